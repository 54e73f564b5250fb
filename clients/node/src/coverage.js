// Tells the user about work that a global transaction may not cover.
const { AtoneError } = require("./errors.js");
const { settings } = require("./settings.js");

/** @type {Set<string>} */
const warned = new Set();

/** @param {string} message */
function warnOnce(message) {
  if (warned.has(message)) return;
  warned.add(message);
  process.emitWarning(message, "AtoneWarning");
}

/**
 * Prevents the commit, and returns the error for the caller to raise. If strict mode is turned off, it only warns once.
 * @param {import("./scope.js").Scope} scope
 * @param {string} message
 */
function notCovered(scope, message) {
  if (!settings.strict) return void warnOnce(message);
  const error = new AtoneError(message);
  scope.failure ??= { message, cause: error };
  return error;
}

module.exports = { notCovered, warnOnce };
