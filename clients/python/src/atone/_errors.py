"""The package's errors, and the meaning of the drivers'."""

from collections.abc import Iterator

# MySQL's error numbers, and PostgreSQL's SQLSTATEs.
CONFLICT = frozenset({1205, 1213, "40001", "40P01", "55P03"})
READ_UNDONE = frozenset({1213, "40001"})
"""A commit is refused with these codes if the transaction has read a change that was then rolled back."""
FINISHED = frozenset({1792, "25006"})
# MySQL looks for a stored function: 1046 without a schema, and 1370 without the right.
UNKNOWN_FUNCTION = frozenset({1305, 1046, 1370, "42883"})


class AtoneError(Exception):
    """A global transaction could not be begun, joined or committed."""


class RolledBack(AtoneError):
    """The commit was refused, and the transaction's writes are undone."""


class OutcomeUnknown(AtoneError):
    """The commit got no answer. The transaction has either committed whole, or is undone whole."""

    def __init__(self, xid: str) -> None:
        super().__init__("the outcome of the global transaction is unknown")
        self.xid = xid
        """For `atone tx show`, or for another `atone_commit`."""


class NotAtone(AtoneError):
    """A connection that does not lead to the Atone proxy was used in a global transaction."""

    def __init__(self) -> None:
        super().__init__(
            "this connection does not lead to the Atone proxy, so its writes could not be undone; "
            "point its URL at the proxy, or use it within atone.detached()"
        )


def codes(error: BaseException | None) -> Iterator[int | str]:
    """The database's codes in an error and its causes."""
    while error is not None:
        for code in (getattr(error, "sqlstate", None), getattr(error, "pgcode", None)):
            if isinstance(code, str):
                yield code
        if error.args and isinstance(error.args[0], int):
            yield error.args[0]
        error = error.__cause__


def has_code(error: BaseException, wanted: frozenset[object]) -> bool:
    return not wanted.isdisjoint(codes(error))
