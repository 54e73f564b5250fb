// A request in its caller's transaction. If it fails after it has written, it rolls that transaction back, so that the
// caller's fallback cannot commit half of it.
const { SAFE_METHODS } = require("./call.js");
const { RolledBackError } = require("./errors.js");
const { checkPrisma } = require("./prisma.js");
const { Scope, carry, enter } = require("./scope.js");

/** @typedef {import("node:http").IncomingMessage} Request */

/** @type {WeakSet<Request>} */
const failed = new WeakSet();

/**
 * Records an error, whatever status it is answered with.
 * @param {Request} request
 */
function fail(request) {
  failed.add(request);
}

/**
 * @param {import("./control.js").Control} control
 * @param {Request} request
 * @param {import("node:http").ServerResponse} response
 * @param {() => void} next
 */
function participate(control, request, response, next) {
  const xid = request.headers["atone-xid"] ?? request.headers.tx_xid;
  if (xid === undefined) {
    // A caller in a block then knows that it has lost work.
    if (!SAFE_METHODS.includes(String(request.method))) response.setHeader("Atone-Unjoined", "true");
    return enter(undefined, next);
  }
  let scope;
  try {
    scope = new Scope(String(xid), undefined, control.awaitCommit);
  } catch (malformed) {
    response.writeHead(400, { "Content-Type": "text/plain" }).end(Object(malformed).message);
    return;
  }
  checkPrisma(scope);
  response.setHeader("Atone-Joined", "true");
  guard(control, scope, request, response);
  enter(scope, () => {
    // A body's events come from the socket's context.
    request.emit = carry(request.emit);
    next();
  });
}

/**
 * Holds the response back until a rollback is decided, since the caller could otherwise commit. The scope ends with the
 * response, and not when the client disconnects: the handler's further writes would escape.
 * @param {import("./control.js").Control} control
 * @param {import("./scope.js").Scope} scope
 * @param {Request} request
 * @param {any} response
 */
function guard(control, scope, request, response) {
  /** @type {Promise<unknown> | undefined} */
  let rollback;
  let isHeld = false;
  // What listens for the response's end, such as an access log, is outside the scope after a rollback too.
  const emit = response.emit.bind(response);
  response.emit = (/** @type {unknown[]} */ ...args) =>
    scope.hasEnded ? enter(undefined, () => emit(...args)) : emit(...args);
  const writeHead = response.writeHead.bind(response);
  response.writeHead = (/** @type {unknown[]} */ ...args) => {
    if (scope.hasConflict) response.setHeader("Atone-Conflict", "true");
    return writeHead(...args);
  };
  for (const name of ["flushHeaders", "write", "end"]) {
    const send = response[name].bind(response);
    response[name] = (/** @type {unknown[]} */ ...args) => {
      scope.hasEnded ||= name === "end";
      const hasFailed = response.statusCode >= 500 || failed.has(request) || scope.hasFailed;
      if (!rollback && ((hasFailed && scope.writes > 0) || scope.obstacle())) {
        isHeld = scope.isRolledBack = true;
        rollback = control.rollback(scope.xid).then(() => {
          isHeld = false;
        });
      }
      if (!isHeld) return send(...args);
      rollback?.then(() => send(...args)).catch((error) => response.destroy(error));
      return name === "end" ? response : true;
    };
  }
}

/**
 * Runs work in a transaction whose xid has come over any transport.
 * @template T
 * @param {import("./control.js").Control} control
 * @param {string} xid
 * @param {() => T | Promise<T>} work
 */
async function join(control, xid, work) {
  const scope = new Scope(xid, undefined, control.awaitCommit);
  try {
    const result = await enter(scope, async () => await work());
    const obstacle = scope.obstacle();
    if (obstacle) throw new RolledBackError(obstacle.message, obstacle);
    return result;
  } catch (error) {
    scope.isRolledBack = scope.writes > 0 || scope.obstacle() !== undefined;
    if (scope.isRolledBack) await control.rollback(xid);
    throw error;
  } finally {
    scope.hasEnded = true;
  }
}

module.exports = { fail, join, participate };
