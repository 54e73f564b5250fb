// Puts the statements of one connection into their global transaction.
const { CONFLICT, hasCode } = require("./errors.js");
const { carryAll, current, enter } = require("./scope.js");
const { kindOf, tagged } = require("./sql.js");

/** @typedef {import("./scope.js").Scope} Scope */

/**
 * A local transaction joins by a tag on its BEGIN, so that its texts stay the same and drivers' caches keep working.
 * Any other statement gets a tag of its own.
 */
class Session {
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
    const isJoined = scope === this.#joined && !this.#hasFailed && this.#running === 0;
    const needsTag = (scope || this.#joined) && this.#follow(kindOf(text), scope, isJoined);
    this.#running++;
    const failed = (/** @type {unknown} */ error) => {
      this.#hasFailed = true;
      if (scope && hasCode(error, CONFLICT)) scope.hasConflict = true;
    };
    const settle = (/** @type {unknown} */ error) => {
      this.#running--;
      if (error) failed(error);
    };
    const sent = scope && needsTag ? tagged(text, scope.xid) : text;
    return { text: sent, needsProbe: sent !== text && !this.isVerified, failed, settle };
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

/** @param {object} connection */
function sessionOf(connection) {
  const session = sessions.get(connection) ?? new Session();
  sessions.set(connection, session);
  return session;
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

module.exports = { Session, patch, queued, sessionOf };
