"""What a statement means for its local transaction, judged by its first words."""

import enum
import re

_FLAGS = re.IGNORECASE | re.DOTALL
_FIRST_WORD = re.compile(r"(?:[\s(]+|/\*.*?\*/|--[^\n]*)*(\w*)", _FLAGS)
_LATER_CONTROL = re.compile(r";\s*(?:/\*|--|(?:BEGIN|START|COMMIT|END|ROLLBACK|ABORT|SET)\b)", _FLAGS)
_CHANGE = re.compile(r"\b(?:INSERT|UPDATE|DELETE|MERGE)\b", _FLAGS)
_FUNCTION_CALL = re.compile(
    r'\s+(?:\*\s+FROM\s+)?(?!(?:COUNT|SUM|MIN|MAX|AVG|EXISTS|COALESCE|DISTINCT|VERSION|NOW)\b)[\w."]+\s*\(', _FLAGS
)
_TRAILING = "; \t\r\n"


class Kind(enum.Enum):
    BEGIN = enum.auto()
    COMMIT = enum.auto()
    ROLLBACK = enum.auto()
    SETTING = enum.auto()
    """A setting or a savepoint, which needs no xid."""
    READ = enum.auto()
    WRITE = enum.auto()
    """Anything that may write."""
    MIXED = enum.auto()
    """A text that may write, and may also begin or end a local transaction."""


def kind_of(text: str) -> Kind:
    body = text.rstrip(_TRAILING)
    first = _FIRST_WORD.match(body)
    assert first, "the pattern matches the empty string"
    rest = body[first.end() :]
    kind = _of_first(first[1].upper(), rest)
    if ";" not in rest:
        return kind
    return Kind.WRITE if kind in (Kind.READ, Kind.WRITE) and not _LATER_CONTROL.search(rest) else Kind.MIXED


def _of_first(word: str, rest: str) -> Kind:
    match word:
        case "BEGIN" | "START":
            return Kind.BEGIN
        case "COMMIT" | "END":
            return Kind.COMMIT
        case "ROLLBACK" | "ABORT":
            return Kind.SETTING if "TO" in rest.upper().split() else Kind.ROLLBACK
        case "SAVEPOINT" | "RELEASE":
            return Kind.SETTING
        case "SET":
            return Kind.MIXED if "autocommit" in rest.lower() else Kind.WRITE if "(" in rest else Kind.SETTING
        case "SELECT":
            return Kind.WRITE if _FUNCTION_CALL.match(rest) else Kind.READ
        case "WITH":
            return Kind.WRITE if _CHANGE.search(rest) else Kind.READ
        case "SHOW":
            return Kind.READ
    return Kind.WRITE


def tagged(text: str, xid: str) -> str:
    """Puts the tag last, because some code reads a statement's first word."""
    body = text.rstrip(_TRAILING)
    return f"{body}\n/*atone_xid='{xid}'*/{text[len(body) :]}"
