// The block that begins and decides a global transaction, and the hooks for web frameworks.
const { setTimeout: sleep } = require("node:timers/promises");
const { Control } = require("./control.js");
const { OutcomeUnknownError, RolledBackError } = require("./errors.js");
const { fail, participate } = require("./participant.js");
const { Scope, current, enter } = require("./scope.js");

const MAX_BACKOFF_MS = 100;

/** @typedef {import("./index.d.ts").Atone} Declared */

/** @implements {Declared} */
class Atone {
  #control;

  /** @param {import("./index.d.ts").Pool} pool */
  constructor(pool) {
    this.#control = new Control(pool);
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
    for (let attempt = 0; ; attempt++) {
      const scope = new Scope(await this.#control.create(name, timeoutMs), []);
      let result;
      try {
        result = await this.#runAndCommit(scope, work);
      } catch (error) {
        if (error instanceof OutcomeUnknownError && error.xid === scope.xid) throw error;
        const isUndone = await this.#control.rollback(scope.xid);
        if (!isUndone || !scope.hasConflict || attempt === retries) throw error;
        await sleep(Math.random() * MAX_BACKOFF_MS * (attempt + 1));
        continue;
      }
      for (const action of scope.onCommit ?? []) await action();
      return result;
    }
  }

  /**
   * @template T
   * @param {import("./scope.js").Scope} scope
   * @param {() => T | Promise<T>} work
   */
  async #runAndCommit(scope, work) {
    let result;
    try {
      // A query builder starts only when it is awaited, so that happens inside too.
      result = await enter(scope, async () => await work());
    } finally {
      scope.hasEnded = true;
    }
    if (scope.nestedFailure)
      throw new RolledBackError("a nested block has failed after it had written", scope.nestedFailure);
    await this.#control.commit(scope);
    return result;
  }

  /** @type {Declared["participant"]} */
  participant = (request, response, next) => participate(this.#control, request, response, next);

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
    if (scope.writes > before) scope.nestedFailure = { cause };
    throw cause;
  }
}

module.exports = { Atone };
