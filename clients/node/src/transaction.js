// The block that begins and decides a global transaction, and the hooks for web frameworks.
const { setTimeout: sleep } = require("node:timers/promises");
const { Control } = require("./control.js");
const { warnOnce } = require("./coverage.js");
const { OutcomeUnknownError, RolledBackError } = require("./errors.js");
const { instrumentLibraries } = require("./libraries.js");
const { Owner } = require("./owner.js");
const { fail, join, participate } = require("./participant.js");
const { checkPrisma } = require("./prisma.js");
const { Scope, current, enter } = require("./scope.js");
const { Turns } = require("./turns.js");

const MAX_BACKOFF_MS = 100;
const STILL_OPEN =
  "a local transaction is still open at the end of the block, and the commit would wait for it; begin it inside the block";

/** @typedef {import("./index.d.ts").Atone} Declared */

/** @implements {Declared} */
class Atone {
  #control;
  #turns;
  #acquireOwner;
  /** @type {Promise<void> | undefined} Until the libraries are instrumented. */
  #starting;

  /**
   * @param {import("./index.d.ts").Pool} pool
   * @param {import("./index.d.ts").Options} options
   */
  constructor(pool, { maxConcurrency = Number.MAX_SAFE_INTEGER, ownership = true, ...unknown } = {}) {
    if (Object.keys(unknown).length > 0) throw new TypeError(`unknown option: ${Object.keys(unknown)}`);
    if (!Number.isInteger(maxConcurrency) || maxConcurrency < 1)
      throw new TypeError("maxConcurrency must be at least 1");
    if (typeof ownership !== "boolean") throw new TypeError("ownership must be true or false");
    this.#control = new Control(pool);
    this.#acquireOwner = () => (ownership ? Owner.acquire(pool) : undefined);
    this.#turns = new Turns(maxConcurrency);
    this.#starting = instrumentLibraries().then(() => {
      this.#starting = undefined;
    });
  }

  /** @type {Declared["transaction"]} */
  async transaction(options, work) {
    const {
      name = "",
      timeoutMs = 60_000,
      retries = 0,
      ...unknown
    } = typeof options === "string" ? { name: options } : options;
    if (Object.keys(unknown).length > 0) throw new TypeError(`unknown option: ${Object.keys(unknown)}`);
    if (!Number.isInteger(retries) || retries < 0) throw new TypeError("retries must be an integer, and not negative");
    if (typeof work !== "function") throw new TypeError("call transaction(options, work)");
    const outer = current();
    if (outer) return nested(outer, work);
    await this.#starting;
    for (let attempt = 0; ; attempt++) {
      await this.#turns.take(timeoutMs);
      const owner = await this.#acquireOwner();
      const outcome = await this.#attempt(name, timeoutMs, owner, work).finally(() => {
        owner?.release();
        this.#turns.release();
      });
      if (outcome.isCommitted) {
        for (const action of outcome.actions) await action();
        return outcome.result;
      }
      if (!outcome.mayRepeat || attempt === retries) throw outcome.error;
      if (outcome.obstacleToRetry) {
        warnOnce(`the global transaction "${name}" is not retried, because ${outcome.obstacleToRetry}`);
        throw outcome.error;
      }
      await sleep(Math.random() * MAX_BACKOFF_MS * (attempt + 1));
    }
  }

  /**
   * Runs the work in a new transaction, and decides that.
   * @template T
   * @param {string} name
   * @param {number} timeoutMs
   * @param {Owner | undefined} owner
   * @param {() => T | Promise<T>} work
   * @returns {Promise<{ isCommitted: true, result: T, actions: (() => unknown)[] }
   *   | { isCommitted: false, error: unknown, mayRepeat: boolean, obstacleToRetry?: string }>}
   */
  async #attempt(name, timeoutMs, owner, work) {
    const scope = new Scope(await this.#control.create(name, timeoutMs, owner), []);
    try {
      const uncovered = checkPrisma(scope);
      if (uncovered) throw uncovered;
      // A query builder starts only when it is awaited, so that happens inside too.
      const result = await enter(scope, async () => await work());
      scope.hasEnded = true;
      const obstacle = scope.obstacle();
      if (obstacle) throw new RolledBackError(obstacle.message, obstacle);
      if (scope.outerWriters.size > 0) throw new RolledBackError(STILL_OPEN);
      await this.#control.commit(scope);
      scope.isCommitted = true;
      if (scope.writes === 0) warnOnce(`the global transaction "${name}" committed without a write that Atone saw`);
      return { isCommitted: true, result, actions: scope.onCommit ?? [] };
    } catch (error) {
      scope.isRolledBack = scope.hasEnded = true;
      const isUnknown = error instanceof OutcomeUnknownError && error.xid === scope.xid;
      const isUndone = !isUnknown && (await this.#control.rollback(scope.xid));
      return {
        isCommitted: false,
        error,
        mayRepeat: isUndone && scope.hasConflict,
        obstacleToRetry: scope.obstacleToRetry,
      };
    }
  }

  /** @type {Declared["join"]} */
  async join(xid, work) {
    await this.#starting;
    return join(this.#control, xid, work);
  }

  /** @type {Declared["participant"]} */
  participant = (request, response, next) => {
    const run = () => participate(this.#control, request, response, next);
    if (this.#starting) this.#starting.then(run);
    else run();
  };

  /** @type {Declared["errors"]} */
  errors = (error, request, _, next) => {
    fail(request);
    next(error);
  };

  /** @type {Declared["fastify"]} */
  fastify = Object.assign(
    (/** @type {any} */ instance, /** @type {object} */ _, /** @type {() => void} */ done) => {
      instance.addHook("onRequest", (/** @type {any[]} */ ...[request, reply, next]) => {
        this.participant(request.raw, reply.raw, next);
      });
      instance.addHook("onError", (/** @type {any[]} */ ...[request, , , next]) => {
        fail(request.raw);
        next();
      });
      done();
    },
    // The hooks apply to the routes of the instance that registers the plugin.
    { [Symbol.for("skip-override")]: true },
  );
}

/**
 * @template T
 * @param {import("./scope.js").Scope} scope
 * @param {() => T | Promise<T>} work
 */
async function nested(scope, work) {
  const before = scope.writes;
  try {
    return await work();
  } catch (cause) {
    if (scope.writes > before) scope.failure = { message: "a nested block has failed after it had written", cause };
    throw cause;
  }
}

module.exports = { Atone };
