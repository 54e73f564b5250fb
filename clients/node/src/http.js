// Forwards the xid in calls of `fetch` and `node:http`, on which axios and got build. Each redirect is a call of its own.
const { subscribe } = require("node:diagnostics_channel");
const { Agent } = require("node:http");
const { Call, refusalOfUnlisted } = require("./call.js");
const { notCovered } = require("./coverage.js");
const { current } = require("./scope.js");

const ENTRY = /^(?:(?:\*\.)?[\w.-]+|\[[0-9a-f:]+\])(?::\d+)?$/;
const XID_HEADERS = ["Atone-Xid", "TX_XID"];
const IDEMPOTENCY_HEADER = "idempotency-key";

/** @type {string[]} */
let hosts = [];
let isWatching = false;
/** @type {WeakMap<object, import("./call.js").Call>} */
const fetches = new WeakMap();
/** @type {WeakMap<object, { scope: import("./scope.js").Scope, url: URL }>} */
const unlistedFetches = new WeakMap();

/** @param {readonly string[]} forwardTo */
function instrumentHttp(forwardTo) {
  const entries = forwardTo.map((entry) => entry.toLowerCase());
  const wrong = entries.find((entry) => !ENTRY.test(entry));
  if (wrong !== undefined) throw new TypeError(`${wrong} is not host, host:port or *.domain`);
  watchHttp();
  hosts = entries;
}

/** Starts once. Without a listed host, it still notices a call to a participant. */
function watchHttp() {
  if (isWatching) return;
  isWatching = true;
  watchFetch();
  patchAgent();
}

/** @param {string} address */
function parse(address) {
  return URL.canParse(address) ? new URL(address) : undefined;
}

/**
 * Whether the host gets the xid.
 * @param {URL} url
 */
function isListed(url) {
  const names = [url.hostname, `${url.hostname}:${url.port || (url.protocol === "https:" ? 443 : 80)}`];
  const matches = (/** @type {string} */ one) =>
    names.some((name) => (one.startsWith("*") ? name.endsWith(one.slice(1)) : name === one));
  return hosts.some(matches);
}

/** @param {string[] | string} headers names and values in turn, or lines in older releases */
function idempotencyKeyIn(headers) {
  const list = Array.isArray(headers) ? headers : headers.split("\r\n").flatMap((line) => line.split(/: (.*)/, 2));
  return list.find((_, at) => at % 2 === 1 && String(list[at - 1]).toLowerCase() === IDEMPOTENCY_HEADER);
}

function watchFetch() {
  subscribe("undici:request:create", (/** @type {any} */ { request }) => {
    const scope = current();
    const url = scope && parse(`${String(request.origin).replace(/\/$/, "")}${request.path}`);
    if (!scope || !url) return;
    if (!isListed(url)) return void unlistedFetches.set(request, { scope, url });
    for (const name of XID_HEADERS) request.addHeader(name, scope.xid);
    const call = new Call(scope, request.method, url);
    fetches.set(request, call);
    call.content.idempotencyKey = idempotencyKeyIn(request.headers);
    // Node.js 20 has no channel for the parts of a body.
    const { onBodySent } = request;
    request.onBodySent = (/** @type {unknown} */ chunk) => {
      call.content.append(chunk);
      return onBodySent.call(request, chunk);
    };
  });
  subscribe("undici:request:bodySent", (/** @type {any} */ { request }) => {
    const call = fetches.get(request);
    if (call) call.content.isComplete = true;
  });
  subscribe("undici:request:headers", (/** @type {any} */ { request, response }) => {
    const call = fetches.get(request);
    const unlisted = unlistedFetches.get(request);
    if (!(call || unlisted) || response.statusCode < 200) return;
    // Names and values alternate.
    const names = [...response.headers].filter((_, at) => at % 2 === 0).map((name) => String(name).toLowerCase());
    call?.answered(response.statusCode, names);
    const refusal = unlisted && refusalOfUnlisted(unlisted.scope, unlisted.url, names);
    // Older releases cannot abort the request here. Only the commit fails then.
    if (refusal) request.abort?.(refusal);
  });
  subscribe("undici:request:error", (/** @type {any} */ { request, error }) => fetches.get(request)?.failed(error));
}

/** A request passes its agent while it is constructed, so still in its caller's context. */
function patchAgent() {
  /** @type {any} */
  const prototype = Agent.prototype;
  const { addRequest } = prototype;
  prototype.addRequest = function (/** @type {any[]} */ ...args) {
    const scope = current();
    if (scope) forward(scope, args[0], args[1]);
    return addRequest.apply(this, args);
  };
}

/**
 * @param {import("./scope.js").Scope} scope
 * @param {any} request
 * @param {{ port?: number }} options
 */
function forward(scope, request, { port }) {
  const host = request.host.includes(":") ? `[${request.host}]` : request.host;
  // The path of a request to an HTTP proxy is the whole URL.
  const isProxied = !request.path.startsWith("/");
  const url = parse(isProxied ? request.path : `${request.protocol}//${host}:${port}${request.path}`);
  if (!url) return;
  if (!isListed(url)) return watchUnlisted(scope, request, url);
  if (request.headersSent) {
    const advice = "leave out Expect, and give the headers as an object";
    const error = notCovered(
      scope,
      `a request to ${url.host} with Expect or raw headers cannot carry the xid; ${advice}`,
    );
    if (error) throw error;
    return;
  }
  for (const name of XID_HEADERS) request.setHeader(name, scope.xid);
  const call = new Call(scope, request.method, url);
  for (const name of ["write", "end"]) {
    const send = request[name];
    request[name] = function (/** @type {unknown[]} */ ...args) {
      call.content.idempotencyKey = request.getHeader(IDEMPOTENCY_HEADER);
      call.content.append(args[0], args[1]);
      call.content.isComplete ||= name === "end";
      return send.apply(this, args);
    };
  }
  // A listener would change what Node.js does with a response or an error that has no other.
  const { emit } = request;
  request.emit = function (/** @type {string} */ event, /** @type {any[]} */ ...args) {
    if (event === "response") call.answered(args[0].statusCode, Object.keys(args[0].headers));
    if (event === "error" || event === "timeout") call.failed(args[0]);
    return emit.call(this, event, ...args);
  };
}

/**
 * @param {import("./scope.js").Scope} scope
 * @param {any} request
 * @param {URL} url
 */
function watchUnlisted(scope, request, url) {
  const { emit } = request;
  request.emit = function (/** @type {string} */ event, /** @type {any[]} */ ...args) {
    const refusal = event === "response" && refusalOfUnlisted(scope, url, Object.keys(args[0].headers));
    if (!refusal) return emit.call(this, event, ...args);
    args[0].destroy();
    return emit.call(this, "error", refusal);
  };
}

module.exports = { instrumentHttp, watchHttp };
