// The package's errors, and the meaning of the drivers'.

/** MySQL's error numbers, and PostgreSQL's SQLSTATEs. */
const CONFLICT = [1205, 1213, "40001", "40P01", "55P03"];
// A commit is refused with these codes if the transaction has read a change that was then rolled back.
const READ_UNDONE = [1213, "40001"];
const FINISHED = [1792, "25006"];
/** MySQL looks for a stored function: 1046 without a schema, and 1370 without the right. */
const UNKNOWN_FUNCTION = [1305, 1046, 1370, "42883"];
const NOT_ATONE =
  "this connection does not lead to the Atone proxy, so its writes could not be undone; " +
  "point its URL at the proxy, or use it within detached()";

class AtoneError extends Error {
  name = this.constructor.name;
}

class RolledBackError extends AtoneError {}

class OutcomeUnknownError extends AtoneError {
  #xid;

  /**
   * @param {string} xid
   * @param {unknown} cause
   */
  constructor(xid, cause) {
    super("the outcome of the global transaction is unknown", { cause });
    this.#xid = xid;
  }

  /** A getter, so that logging the error does not show it. */
  get xid() {
    return this.#xid;
  }
}

class NotAtoneError extends AtoneError {}

/**
 * @param {any} error
 * @param {(number | string)[]} codes
 */
function hasCode(error, codes) {
  // Prisma's adapters report the database's code as a text, in the cause.
  const adapted = error?.cause?.originalCode;
  return codes.some((code) => code === error?.errno || code === error?.code || String(code) === adapted);
}

/**
 * Explains the error of a call to one of Atone's functions, if the server does not know it.
 * @param {unknown} cause
 */
function explain(cause) {
  return hasCode(cause, UNKNOWN_FUNCTION) ? new NotAtoneError(NOT_ATONE, { cause }) : cause;
}

module.exports = {
  AtoneError,
  CONFLICT,
  FINISHED,
  NOT_ATONE,
  NotAtoneError,
  OutcomeUnknownError,
  READ_UNDONE,
  RolledBackError,
  explain,
  hasCode,
};
