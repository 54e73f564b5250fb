// This service's part in a global transaction. Callbacks inherit it, but see it only until it ends.
const { AsyncLocalStorage } = require("node:async_hooks");
const { AtoneError } = require("./errors.js");

const XID = /^[0-7][0-9A-HJKMNP-TV-Z]{25}$/i;

class Scope {
  /** The writes and calls that may have taken effect. A local rollback takes its own back. */
  writes = 0;
  /** A statement met a deadlock or a lock timeout, here or in a service that was called. */
  hasConflict = false;
  /** @type {{ cause: unknown } | undefined} The error of a nested block that had written. */
  nestedFailure;
  hasEnded = false;

  /**
   * @param {string} xid
   * @param {(() => unknown)[]} [onCommit] only if this service decides the transaction
   */
  constructor(xid, onCommit) {
    if (!XID.test(xid)) throw new AtoneError("the xid is malformed: it must be one that Atone issued");
    this.xid = xid;
    this.onCommit = onCommit;
  }
}

/** @type {AsyncLocalStorage<{ scope: Scope, isPinned: boolean } | undefined>} */
const storage = new AsyncLocalStorage();

function current() {
  const entry = storage.getStore();
  return entry && (entry.isPinned || !entry.scope.hasEnded) ? entry.scope : undefined;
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
exports.detached = detached;
exports.enter = enter;
exports.forward = forward;
exports.isActive = isActive;
exports.onCommit = onCommit;
