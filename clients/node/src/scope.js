// This service's part in a global transaction. Callbacks inherit it, and see it until it ends. After a rollback they
// stay in it, so that the proxy refuses their writes.
const { AsyncLocalStorage } = require("node:async_hooks");
const { AtoneError } = require("./errors.js");

const XID = /^[0-7][0-9A-HJKMNP-TV-Z]{25}$/i;

let lastId = 0;

class Scope {
  /** Tells scopes apart where the xid must not show. */
  id = ++lastId;
  /** The writes and calls that may have taken effect. A local rollback takes its own back. */
  writes = 0;
  /** A statement met a deadlock or a lock timeout, here or in a service that was called. */
  hasConflict = false;
  /** @type {{ message: string, cause?: unknown } | undefined} What prevents the commit, such as a nested block's error. */
  failure;
  /** @type {Map<object, string>} The calls that have no answer, each with its host. */
  unanswered = new Map();
  /** @type {Set<object>} The sessions whose local transaction began before this scope, has written in it, and is open. */
  outerWriters = new Set();
  /** @type {string | undefined} Why a further attempt would not find the state that this one has found. */
  obstacleToRetry;
  /** A participant's handler has thrown, whatever status that is answered with. */
  hasFailed = false;
  hasEnded = false;
  isRolledBack = false;
  isCommitted = false;
  #awaitCommit;

  /**
   * @param {string} xid
   * @param {(() => unknown)[]} [onCommit] only if this service decides the transaction
   * @param {(xid: string, action: () => unknown) => void} [awaitCommit] otherwise
   */
  constructor(xid, onCommit, awaitCommit) {
    if (!XID.test(xid)) throw new AtoneError("the xid is malformed: it must be one that Atone issued");
    this.xid = xid;
    this.onCommit = onCommit;
    this.#awaitCommit = awaitCommit;
  }

  /** Why the transaction must not commit, if there is a reason. */
  obstacle() {
    const [host] = this.unanswered.values();
    if (this.failure || host === undefined) return this.failure;
    return { message: `a call to ${host} got no answer, so half of its work may be done` };
  }

  /**
   * Runs a framework's own commit hook after the global commit, whichever service decides.
   * @param {() => unknown} action
   */
  afterCommit(action) {
    if (this.isCommitted) return action();
    if (this.onCommit) return void this.onCommit.push(action);
    return this.#awaitCommit?.(this.xid, action);
  }
}

/** @type {AsyncLocalStorage<{ scope: Scope, isPinned: boolean } | undefined>} */
const storage = new AsyncLocalStorage();

function current() {
  const entry = storage.getStore();
  return entry && (entry.isPinned || !entry.scope.hasEnded || entry.scope.isRolledBack) ? entry.scope : undefined;
}

/**
 * @template T
 * @param {Scope | undefined} scope
 * @param {() => T} work
 * @param {boolean} isPinned whether the work stays in the scope after its end, as a query in a pool's queue must
 */
function enter(scope, work, isPinned = false) {
  return storage.run(scope && { scope, isPinned }, work);
}

function currentXid() {
  return current()?.xid;
}

function isActive() {
  return current() !== undefined;
}

/**
 * @template T
 * @param {() => T} work
 */
function detached(work) {
  return enter(undefined, work);
}

/**
 * @template {unknown[]} A
 * @template T
 * @param {(...args: A) => T} callback
 * @returns {(...args: A) => T}
 */
function carry(callback) {
  const entry = storage.getStore();
  /** @this {unknown} */
  return function (...args) {
    return storage.run(entry, () => callback.apply(this, args));
  };
}

/**
 * Carries the callbacks among a call's arguments. A driver would run them in the context of its socket, or of the
 * request that released the connection.
 * @param {any[]} args
 */
function carryAll(args) {
  return args.map((one) => (typeof one === "function" ? carry(one) : one));
}

function forward() {
  const scope = current();
  // That service may write, so a later failure here rolls back.
  if (scope) scope.writes++;
  return scope?.xid;
}

/** @param {() => unknown} action */
function onCommit(action) {
  const scope = current();
  if (!scope) action();
  else if (scope.onCommit) scope.onCommit.push(action);
  else throw new AtoneError("onCommit works only in the service that began the transaction; use atone_publish");
}

exports.Scope = Scope;
exports.carry = carry;
exports.carryAll = carryAll;
exports.current = current;
exports.currentXid = currentXid;
exports.detached = detached;
exports.enter = enter;
exports.forward = forward;
exports.isActive = isActive;
exports.onCommit = onCommit;
