// Tells the user about work that a global transaction may not cover.
const { AtoneError } = require("./errors.js");

let isStrict = false;
/** @type {Set<string>} */
const warned = new Set();

/** @param {{ strict?: boolean }} options */
function configure({ strict = isStrict, ...unknown }) {
  if (Object.keys(unknown).length > 0) throw new TypeError(`unknown option: ${Object.keys(unknown)}`);
  if (typeof strict !== "boolean") throw new TypeError("strict must be true or false");
  isStrict = strict;
}

/** @param {string} message */
function warnOnce(message) {
  if (warned.has(message)) return;
  warned.add(message);
  process.emitWarning(message, "AtoneWarning");
}

/**
 * Warns once. In strict mode, prevents the commit instead, and returns the error for the caller to raise.
 * @param {import("./scope.js").Scope} scope
 * @param {string} message
 */
function notCovered(scope, message) {
  if (!isStrict) return void warnOnce(message);
  const error = new AtoneError(message);
  scope.failure ??= { message, cause: error };
  return error;
}

module.exports = { configure, notCovered, warnOnce };
