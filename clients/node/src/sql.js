// What a statement means for its local transaction, judged by its first words.

const FIRST_WORD = /^(?:[\s(]+|\/\*.*?\*\/|--[^\n]*)*(\w*)/s;
const LATER_CONTROL = /;\s*(?:\/\*|--|(?:BEGIN|START|COMMIT|END|ROLLBACK|ABORT|SET)\b)/i;
const CHANGE = /\b(?:INSERT|UPDATE|DELETE|MERGE)\b/i;
const FUNCTION_CALL =
  /^\s+(?:\*\s+FROM\s+)?(?!(?:COUNT|SUM|MIN|MAX|AVG|EXISTS|COALESCE|DISTINCT|VERSION|NOW)\b)[\w."]+\s*\(/i;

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
      return FUNCTION_CALL.test(rest) ? "write" : "read";
    case "WITH":
      return CHANGE.test(rest) ? "write" : "read";
    case "SHOW":
      return "read";
    default:
      return "write";
  }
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

module.exports = { kindOf, tagged };
