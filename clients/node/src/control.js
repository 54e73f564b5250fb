// Begins and decides global transactions, with Atone's SQL functions.
const { setTimeout: sleep } = require("node:timers/promises");
const {
  FINISHED,
  NotAtoneError,
  OutcomeUnknownError,
  READ_UNDONE,
  RolledBackError,
  explain,
  hasCode,
} = require("./errors.js");
const { detached } = require("./scope.js");

const REPEAT_MS = 10_000;
const REPEAT_PAUSE_MS = 250;
/** A transaction lasts for at most ten minutes. */
const AWAIT_COMMIT_MS = 660_000;
const MAX_POLL_PAUSE_MS = 1000;
const REFUSED = [...FINISHED, ...READ_UNDONE];

class Control {
  #pool;
  /** @type {Map<string, (() => unknown)[]>} The commit hooks that wait, by xid. */
  #awaited = new Map();

  /** @param {any} pool */
  constructor(pool) {
    if (typeof pool?.query !== "function") throw new TypeError("Atone needs a pool of pg or mysql2");
    this.#pool = pool.promise?.() ?? pool;
    // A pool of pg emits this when a proxy closes an idle connection, and without a listener the process would exit. The pool has
    // dropped that connection already, and the next call opens another.
    pool.on?.("error", () => {});
  }

  /**
   * @param {string} name
   * @param {number} timeoutMs
   * @param {import("./owner.js").Owner | undefined} owner
   */
  async create(name, timeoutMs, owner) {
    const options = owner ? `strict,owner=${owner.id}` : "strict";
    return await this.#call("atone_create", name, String(timeoutMs), options);
  }

  /** @param {import("./scope.js").Scope} scope */
  async commit(scope) {
    try {
      await this.#decide("atone_commit", scope.xid);
    } catch (cause) {
      if (!hasCode(cause, REFUSED)) throw new OutcomeUnknownError(scope.xid, cause);
      if (hasCode(cause, READ_UNDONE)) scope.hasConflict = true;
      throw new RolledBackError("the commit was refused, and the global transaction was rolled back", { cause });
    }
  }

  /**
   * Resolves to whether everything is undone. If Atone cannot be reached, the timeout undoes it.
   * @param {string} xid
   */
  async rollback(xid) {
    try {
      return (await this.#decide("atone_rollback", xid)) === "rolled_back";
    } catch (error) {
      // The message may contain the xid.
      process.emitWarning(`a global rollback failed with ${Object(error).code}`, "AtoneWarning");
      return false;
    }
  }

  /**
   * Runs the action in the background once another service has committed the transaction.
   * @param {string} xid
   * @param {() => unknown} action
   */
  awaitCommit = (xid, action) => {
    const actions = this.#awaited.get(xid);
    if (actions) return void actions.push(action);
    this.#awaited.set(xid, [action]);
    detached(async () => {
      const isCommitted = await this.#poll(xid);
      const due = isCommitted ? this.#awaited.get(xid) : [];
      this.#awaited.delete(xid);
      for (const one of due ?? []) {
        try {
          await one();
        } catch (error) {
          process.emitWarning(`a commit hook failed: ${error}`, "AtoneWarning");
        }
      }
    });
  };

  /**
   * Resolves to whether the transaction has committed.
   * @param {string} xid
   */
  async #poll(xid) {
    const deadline = performance.now() + AWAIT_COMMIT_MS;
    for (let pause = 20; performance.now() < deadline; pause = Math.min(2 * pause, MAX_POLL_PAUSE_MS)) {
      await sleep(pause);
      // An error leaves the outcome open.
      const status = await this.#call("atone_status", xid).catch(() => "active");
      if (status === "unknown") break;
      if (status !== "active") return status === "committed";
    }
    process.emitWarning("commit hooks were dropped, because their transaction's outcome is unknown", "AtoneWarning");
    return false;
  }

  /**
   * Both decisions are idempotent, so they are repeated until there is an answer.
   * @param {string} name
   * @param {string} xid
   */
  async #decide(name, xid) {
    const deadline = performance.now() + REPEAT_MS;
    while (true) {
      try {
        return await this.#call(name, xid);
      } catch (error) {
        if (error instanceof NotAtoneError || hasCode(error, REFUSED) || performance.now() > deadline) throw error;
      }
      await sleep(REPEAT_PAUSE_MS);
    }
  }

  /**
   * @param {string} name
   * @param {string[]} values
   * @returns {Promise<string>}
   */
  async #call(name, ...values) {
    const isMysql = "execute" in this.#pool;
    const marks = values.map((_, at) => (isMysql ? "?" : `$${at + 1}`));
    try {
      const sql = `SELECT ${name}(${marks.join(", ")})`;
      const result = await detached(() => this.#pool[isMysql ? "execute" : "query"](sql, values));
      return String(Object.values((isMysql ? result[0] : result.rows)[0])[0]);
    } catch (error) {
      throw explain(error);
    }
  }
}

exports.Control = Control;
