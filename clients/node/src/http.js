// Forwards the xid in calls of `fetch`. Its diagnostics channels report each request by itself, redirects too.
const { subscribe } = require("node:diagnostics_channel");
const { current, forward } = require("./scope.js");

const ENTRY = /^(?:(?:\*\.)?[\w.-]+|\[[0-9a-f:]+\])(?::\d+)?$/;

/** @type {string[] | undefined} */
let hosts;
/** @type {WeakMap<object, import("./scope.js").Scope>} */
const calls = new WeakMap();

/** @param {readonly string[]} forwardTo */
function instrumentFetch(forwardTo) {
  const entries = forwardTo.map((entry) => entry.toLowerCase());
  const wrong = entries.find((entry) => !ENTRY.test(entry));
  if (wrong !== undefined) throw new TypeError(`${wrong} is not host, host:port or *.domain`);
  if (!hosts) {
    subscribe("undici:request:create", created);
    subscribe("undici:request:headers", answered);
  }
  hosts = entries;
}

/** @param {URL} url */
function isListed({ protocol, hostname, port }) {
  const names = [hostname, `${hostname}:${port || (protocol === "https:" ? 443 : 80)}`];
  return hosts?.some((one) => names.some((name) => (one.startsWith("*") ? name.endsWith(one.slice(1)) : name === one)));
}

/** @param {any} message */
function created({ request }) {
  const scope = current();
  if (!scope || !URL.canParse(request.origin) || !isListed(new URL(request.origin))) return;
  const xid = forward();
  for (const name of ["Atone-Xid", "TX_XID"]) request.addHeader(name, xid);
  calls.set(request, scope);
}

/** @param {any} message */
function answered({ request, response }) {
  const scope = calls.get(request);
  if (scope && response.headers.some((/** @type {Buffer} */ part) => String(part).toLowerCase() === "atone-conflict")) {
    scope.hasConflict = true;
  }
}

module.exports = { instrumentFetch };
