"""Notices a write by PyMySQL that passes neither Django nor SQLAlchemy. It would be outside the transaction."""

from typing import Any

from pymysql.connections import Connection

from .._errors import AtoneError
from .._scope import current
from .._session import followed
from .._settings import not_covered
from .._sql import Kind, kind_of

_NOT_COVERED = (
    "a write by plain PyMySQL is not covered by global transactions; "
    "use Django or SQLAlchemy, or run it within atone.detached() if a rollback must not undo it"
)

_query = Connection.query


def _check(connection: Any, sql: str | bytes, *args: Any, **kwargs: Any) -> int:
    scope = current()
    if scope and connection not in followed:
        text = sql if isinstance(sql, str) else sql.decode(errors="replace")
        # An application may tag its statements by hand.
        if kind_of(text) in (Kind.WRITE, Kind.MIXED) and scope.xid not in text:
            not_covered(scope, AtoneError(_NOT_COVERED))
    return _query(connection, sql, *args, **kwargs)


Connection.query = _check  # type: ignore[assignment,method-assign]
