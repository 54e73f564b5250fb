// What a statement means for its local transaction, judged by its first words.

const FIRST_WORD = /^(?:[\s(]+|\/\*.*?\*\/|--[^\n]*)*(\w*)/s;
const LATER_CONTROL = /;\s*(?:\/\*|--|(?:BEGIN|START|COMMIT|END|ROLLBACK|ABORT|SET)\b)/i;
const CHANGE = /\b(?:INSERT|UPDATE|DELETE|MERGE)\b/i;
const LEADING_CALL = /\s*(?:\*\s+FROM\s+)?([\w."]+)\s*\(/giy;
/** The built-in functions and keywords that write nothing. All packages have the same list. */
const READ_FUNCTIONS = new Set(
  `ABS ADDDATE AGE ALL ANY_VALUE ARRAY ARRAY_AGG ARRAY_LENGTH ARRAY_TO_JSON ARRAY_TO_STRING AVG BIN_TO_UUID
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
UTC_TIMESTAMP UUID VERSION WEEK YEAR`.split(/\s/),
);

/**
 * A `setting` or savepoint needs no xid. A `write` is anything that may write. A `mixed` text may write, and may also
 * begin or end a local transaction.
 * @typedef {"begin" | "commit" | "rollback" | "setting" | "read" | "write" | "mixed"} Kind
 */

/**
 * @param {string} text
 * @returns {Kind}
 */
function kindOf(text) {
  const body = text.slice(0, end(text));
  const [start = "", word = ""] = FIRST_WORD.exec(body) ?? [];
  const rest = body.slice(start.length);
  const kind = ofFirst(word.toUpperCase(), rest);
  if (!rest.includes(";")) return kind;
  return (kind === "read" || kind === "write") && !LATER_CONTROL.test(rest) ? "write" : "mixed";
}

/**
 * @param {string} word
 * @param {string} rest
 * @returns {Kind}
 */
function ofFirst(word, rest) {
  switch (word) {
    case "BEGIN":
    case "START":
      return "begin";
    case "COMMIT":
    case "END":
      return "commit";
    case "ROLLBACK":
    case "ABORT":
      return /\bTO\b/i.test(rest) ? "setting" : "rollback";
    case "SAVEPOINT":
    case "RELEASE":
      return "setting";
    case "SET":
      return /autocommit/i.test(rest) ? "mixed" : rest.includes("(") ? "write" : "setting";
    case "SELECT":
      return startsWithUnknownCall(rest) ? "write" : "read";
    case "WITH":
      return CHANGE.test(rest) ? "write" : "read";
    case "SHOW":
      return "read";
    default:
      return "write";
  }
}

/**
 * True for `take(1)` and for `IFNULL(take(1), 0)`.
 * @param {string} selectList
 */
function startsWithUnknownCall(selectList) {
  return [...selectList.matchAll(LEADING_CALL)].some(([, name = ""]) => !READ_FUNCTIONS.has(name.toUpperCase()));
}

/**
 * Puts the tag last, because some code reads a statement's first word.
 * @param {string} text
 * @param {string} xid
 */
function tagged(text, xid) {
  const at = end(text);
  return `${text.slice(0, at)}\n/*atone_xid='${xid}'*/${text.slice(at)}`;
}

/** @param {string} text */
function end(text) {
  let at = text.length;
  while (at > 0 && "; \t\r\n".includes(text.charAt(at - 1))) at--;
  return at;
}

module.exports = { READ_FUNCTIONS, kindOf, tagged };
