"""Refuses a write by a driver that is covered only below Django or SQLAlchemy. It would be outside the transaction."""

from ._errors import AtoneError
from ._scope import current
from ._session import followed
from ._settings import not_covered
from ._sql import Kind, kind_of


def refuse_write(driver: str, connection: object, statement: str | bytes | bytearray) -> None:
    scope = current()
    if scope is None or connection in followed:
        return
    text = statement if isinstance(statement, str) else statement.decode(errors="replace")
    # An application may tag its statements by hand.
    if kind_of(text) in (Kind.WRITE, Kind.MIXED) and scope.xid not in text:
        message = (
            f"a write by plain {driver} is not covered by global transactions; "
            "use Django or SQLAlchemy, or run it within atone.detached() if a rollback must not undo it"
        )
        not_covered(scope, AtoneError(message))
