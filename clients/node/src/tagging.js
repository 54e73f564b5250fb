// For drivers whose connections cannot be followed. Every statement gets a tag, also within a local transaction.
const { notCovered } = require("./coverage.js");
const { CONFLICT, NOT_ATONE, NotAtoneError, explain, hasCode } = require("./errors.js");
const { detached } = require("./scope.js");
const { kindOf, tagged } = require("./sql.js");

/** @typedef {import("./scope.js").Scope} Scope */

const PROBE = "SELECT atone_xid()";

/** @type {WeakMap<object, Promise<boolean>>} Whether a pool or connection leads to Atone. */
const probes = new WeakMap();

/**
 * Resolves to whether `owner` leads to Atone. If not, it rejects, or only warns if strict mode is turned off.
 * @param {Scope} scope
 * @param {object} owner
 * @param {(text: string) => PromiseLike<unknown>} send
 */
async function verify(scope, owner, send) {
  const probe = probes.get(owner) ?? ask(send);
  probes.set(owner, probe);
  try {
    if (await probe) return true;
  } catch (error) {
    probes.delete(owner);
    throw error;
  }
  if (notCovered(scope, NOT_ATONE)) throw new NotAtoneError(NOT_ATONE);
  return false;
}

/** @param {(text: string) => PromiseLike<unknown>} send */
async function ask(send) {
  try {
    await detached(async () => await send(PROBE));
    return true;
  } catch (error) {
    if (explain(error) instanceof NotAtoneError) return false;
    throw error;
  }
}

/**
 * Returns the text to send, and counts a write.
 * @param {Scope} scope
 * @param {string} text
 */
function tag(scope, text) {
  const kind = kindOf(text);
  if (kind === "write" || kind === "mixed") scope.writes++;
  else if (kind !== "read") return text;
  return tagged(text, scope.xid);
}

/**
 * @param {Scope} scope
 * @param {unknown} error of a statement
 */
function observe(scope, error) {
  if (hasCode(error, CONFLICT)) scope.hasConflict = true;
}

module.exports = { observe, tag, verify };
