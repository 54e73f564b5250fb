"""What a statement means for its local transaction, judged by its first words."""

import enum
import re

_FLAGS = re.IGNORECASE | re.DOTALL
_FIRST_WORD = re.compile(r"(?:[\s(]+|/\*.*?\*/|--[^\n]*)*(\w*)", _FLAGS)
_LATER_CONTROL = re.compile(r";\s*(?:/\*|--|(?:BEGIN|START|COMMIT|END|ROLLBACK|ABORT|SET)\b)", _FLAGS)
_CHANGE = re.compile(r"\b(?:INSERT|UPDATE|DELETE|MERGE)\b", _FLAGS)
_LEADING_CALL = re.compile(r'\s*(?:\*\s+FROM\s+)?([\w."]+)\s*\(', _FLAGS)
_READ_FUNCTION_NAMES = """
ABS ADDDATE AGE ALL ANY_VALUE ARRAY ARRAY_AGG ARRAY_LENGTH ARRAY_TO_JSON ARRAY_TO_STRING AVG BIN_TO_UUID
BIT_AND BIT_OR BOOL_AND BOOL_OR CARDINALITY CASE CAST CEIL CEILING CHAR_LENGTH COALESCE CONCAT CONCAT_WS
CONVERT CONVERT_TZ COUNT CURDATE CURRENT_DATABASE CURRENT_DATE CURRENT_SCHEMA CURRENT_SETTING
CURRENT_TIMESTAMP CURRVAL CURTIME DATABASE DATE DATEDIFF DATE_ADD DATE_FORMAT DATE_PART DATE_SUB DATE_TRUNC
DAY DENSE_RANK DISTINCT ENCODE EXISTS EXTRACT FIND_IN_SET FIRST_VALUE FLOOR FORMAT FOUND_ROWS FROM_UNIXTIME
GENERATE_SERIES GEN_RANDOM_UUID GREATEST GROUP_CONCAT HEX HOUR IF IFNULL INSTR ISNULL JSONB_AGG
JSONB_BUILD_ARRAY JSONB_BUILD_OBJECT JSON_AGG JSON_ARRAY JSON_ARRAYAGG JSON_BUILD_ARRAY JSON_BUILD_OBJECT
JSON_CONTAINS JSON_EXTRACT JSON_LENGTH JSON_OBJECT JSON_OBJECTAGG JSON_UNQUOTE JSON_VALUE LAG LASTVAL
LAST_INSERT_ID LAST_VALUE LEAD LEAST LEFT LENGTH LOCATE LOWER LPAD LTRIM MAX MD5 MIN MOD MONTH NOT NOW NULLIF
POSITION POWER RAND RANDOM RANK REGEXP_REPLACE REPLACE RIGHT ROUND ROW ROW_COUNT ROW_NUMBER ROW_TO_JSON RPAD
RTRIM SELECT SIGN SPLIT_PART SQRT STDDEV STRING_AGG STR_TO_DATE SUBSTR SUBSTRING SUBSTRING_INDEX SUM SYSDATE
TIMESTAMPDIFF TO_CHAR TO_DATE TO_JSON TO_JSONB TO_TIMESTAMP TRIM TRUNC TRUNCATE UNIX_TIMESTAMP UNNEST UPPER
UTC_TIMESTAMP UUID VERSION WEEK YEAR
"""
READ_FUNCTIONS = frozenset(_READ_FUNCTION_NAMES.split())
"""The built-in functions and keywords that write nothing. All packages have the same list."""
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
            return Kind.WRITE if _starts_with_unknown_call(rest) else Kind.READ
        case "WITH":
            return Kind.WRITE if _CHANGE.search(rest) else Kind.READ
        case "SHOW":
            return Kind.READ
    return Kind.WRITE


def _starts_with_unknown_call(select_list: str) -> bool:
    """True for `take(1)` and for `IFNULL(take(1), 0)`."""
    at = 0
    while call := _LEADING_CALL.match(select_list, at):
        if call[1].upper() not in READ_FUNCTIONS:
            return True
        at = call.end()
    return False


def tagged(text: str, xid: str) -> str:
    """Puts the tag last, because some code reads a statement's first word."""
    body = text.rstrip(_TRAILING)
    return f"{body}\n/*atone_xid='{xid}'*/{text[len(body) :]}"
