"""Refuses a write by PyMySQL that passes neither Django nor SQLAlchemy."""

from typing import Any

from pymysql.connections import Connection

from .._uncovered import refuse_write

_query = Connection.query


def _check(connection: Any, sql: str | bytes, *args: Any, **kwargs: Any) -> int:
    refuse_write("PyMySQL", connection, sql)
    return _query(connection, sql, *args, **kwargs)


Connection.query = _check  # type: ignore[assignment,method-assign]
