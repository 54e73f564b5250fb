// Puts the statements of one connection into their global transaction.
const { notCovered } = require("./coverage.js");
const { CONFLICT, NOT_ATONE, NotAtoneError, explain, hasCode } = require("./errors.js");
const { carryAll, current, enter } = require("./scope.js");
const { kindOf, tagged } = require("./sql.js");

/** @typedef {import("./scope.js").Scope} Scope */

const MAX_CONTROL_LENGTH = 80;

/**
 * A local transaction joins by a tag on its BEGIN, so that its texts stay the same and drivers' caches keep working.
 * Any other statement gets a tag of its own.
 */
class Session {
  /** The user has passed its driver to the package, so a connection that does not lead to Atone is always an error. */
  isRegistered = false;
  /** The last that is known of the connection is that a local transaction has begun. */
  isInLocal = false;
  /** @type {Scope | undefined} A scope that an earlier local transaction has entered, by the tag of a statement. */
  #entered;
  #hasWrittenThere = false;
  /** The connection is known to lead to Atone. A database would ignore the tags, and nothing would be undone. */
  isVerified = false;
  /** @type {Scope | undefined} The scope of the open local transaction. */
  #joined;
  #uncommitted = 0;
  /** After an error, or while a statement runs, MySQL may have ended the local transaction. */
  #hasFailed = false;
  #running = 0;

  /**
   * Returns the text to send. Call `settle` once, with the statement's error if it has one. `failed` reports a later one.
   * @param {string} text
   */
  prepare(text) {
    const scope = current();
    // Outside all transactions, only a short text can be a BEGIN.
    const kind = scope || this.isInLocal || this.#joined || text.length <= MAX_CONTROL_LENGTH ? kindOf(text) : "write";
    const needsLeave = this.#leave(kind, scope);
    const isJoined = scope === this.#joined && !this.#hasFailed && this.#running === 0;
    const needsTag = (scope || this.#joined) && this.#follow(kind, scope, isJoined);
    const wasInLocal = this.isInLocal;
    this.#followLocal(kind, scope);
    this.#running++;
    const failed = (/** @type {unknown} */ error) => {
      this.#hasFailed = true;
      // The server may have ended the local transaction.
      this.#followLocal("rollback", scope);
      if (scope && hasCode(error, CONFLICT)) scope.hasConflict = true;
    };
    const settle = (/** @type {unknown} */ error) => {
      this.#running--;
      if (error) failed(error);
    };
    const sent = scope && needsTag ? tagged(text, scope.xid) : text;
    return { text: sent, needsProbe: sent !== text && !this.isVerified, needsLeave, wasInLocal, failed, settle };
  }

  /**
   * A local transaction that has only read in a block that has committed is free again. Returns whether the proxy must
   * be told so before this statement.
   * @param {import("./sql.js").Kind} kind
   * @param {Scope | undefined} scope
   */
  #leave(kind, scope) {
    const earlier = this.#joined ?? this.#entered;
    const hasWritten = this.#uncommitted > 0 || this.#hasWrittenThere;
    if (!earlier?.isCommitted || earlier === scope || hasWritten || (kind !== "read" && kind !== "write")) return false;
    this.#joined = this.#entered = undefined;
    return true;
  }

  /**
   * Follows a local transaction that has not joined at its BEGIN.
   * @param {import("./sql.js").Kind} kind
   * @param {Scope | undefined} scope
   */
  #followLocal(kind, scope) {
    if (kind === "read" || kind === "write") {
      if (!scope || !this.isInLocal || this.#joined) return;
      this.#entered = scope;
      this.#hasWrittenThere ||= kind === "write";
      if (kind === "write") scope.outerWriters.add(this);
    } else if (kind !== "setting") {
      this.#entered?.outerWriters.delete(this);
      this.#entered = undefined;
      this.#hasWrittenThere = false;
      this.isInLocal = kind === "begin";
    }
  }

  /**
   * Returns whether the statement needs a tag.
   * @param {import("./sql.js").Kind} kind
   * @param {Scope | undefined} scope
   * @param {boolean} isJoined
   */
  #follow(kind, scope, isJoined) {
    if (kind === "setting") return false;
    if (kind === "read") return !isJoined;
    if (kind === "write" || kind === "mixed") {
      if (scope) scope.writes++;
      if (kind === "write" && scope === this.#joined && !this.#hasFailed) this.#uncommitted++;
      if (kind === "write") return !isJoined;
    }
    if (kind === "rollback" && this.#joined) this.#joined.writes -= this.#uncommitted;
    this.#joined = kind === "begin" ? scope : undefined;
    this.#uncommitted = 0;
    this.#hasFailed = false;
    return kind === "begin" || kind === "mixed";
  }
}

/** @type {WeakMap<object, Session>} */
const sessions = new WeakMap();

/** @type {Function[]} The connection classes that the user has passed. */
const registered = [];

/** @param {object} connection */
function sessionOf(connection) {
  const session = sessions.get(connection) ?? new Session();
  sessions.set(connection, session);
  session.isRegistered ||= registered.some((type) => connection instanceof type);
  return session;
}

/**
 * Judges the error of a session's probe. Returns the error for its statement, or nothing if that may run.
 * @param {Session} session
 * @param {Scope | undefined} scope
 * @param {unknown} cause
 */
function refusalOf(session, scope, cause) {
  const error = explain(cause);
  if (!(error instanceof NotAtoneError) || session.isRegistered || !scope || notCovered(scope, NOT_ATONE)) return error;
  // The user is warned, so the session need not be probed again.
  session.isVerified = true;
  return undefined;
}

/** @type {WeakSet<object>} */
const patches = new WeakSet();

/**
 * Replaces a method, once, in the class that defines it.
 * @param {any} prototype
 * @param {string} name
 * @param {(self: any, original: (...args: any[]) => any, args: any[]) => unknown} replacement
 */
function patch(prototype, name, replacement) {
  if (!Object.hasOwn(prototype, name)) return patch(Object.getPrototypeOf(prototype), name, replacement);
  const original = prototype[name];
  if (patches.has(original)) return;
  prototype[name] = function (/** @type {any[]} */ ...args) {
    return replacement(this, original.bind(this), carryAll(args));
  };
  patches.add(prototype[name]);
}

/**
 * Runs a pool's query. It stays in its transaction even if it gets a connection only after the block has ended.
 * @template T
 * @param {string} text
 * @param {() => T} query
 */
function queued(text, query) {
  const scope = current();
  if (scope && kindOf(text) !== "read") scope.writes++;
  return enter(scope, query, true);
}

module.exports = { Session, patch, queued, refusalOf, registered, sessionOf };
