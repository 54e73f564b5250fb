// Makes this process the owner of its global transactions, so that Atone rolls them back when it ends.
//
// An owner is an id that one connection announces with `atone_own`. A background loop keeps that connection, repeats the
// announcement, and reopens the connection when it breaks. A transaction names the owner only while that works.
const { randomBytes } = require("node:crypto");
const { hostname } = require("node:os");
const { setTimeout: sleep } = require("node:timers/promises");
const { AtoneError } = require("./errors.js");
const { detached } = require("./scope.js");
const { connectLike, hasEnded } = require("./unpooled.js");

/** How long after an owner's start a begin may wait for the first announcement. */
const FIRST_WAIT_MS = 2000;
const REPEAT_MS = 2000;
/** The pause after a failure while transactions are open. Atone waits 5 s for a new announcement. */
const REOPEN_MS = 500;
/** An older announcement does not show that the connection is still open. */
const VALID_MS = 4000;
const ANSWER_MS = 10_000;
/** An owner ends after this long without a transaction. */
const IDLE_MS = 60_000;
const MAX_HOST_LENGTH = 63;

/** @type {WeakMap<object, Owner>} By pool, because two pools may lead to different clusters. */
const owners = new WeakMap();
let hasWarned = false;

/** One id, and the loop that announces it. */
class Owner {
  id = newId();
  #pool;
  /** @type {import("./unpooled.js").Connection | undefined} */
  #connection;
  /** @type {Promise<unknown> | undefined} What a begin waits for. */
  #started;
  /** @type {string | undefined} Why the last announcement has failed. */
  #failure;
  #hasEnded = false;
  #transactions = 0;
  #lastUsed = 0;
  #validUntil = 0;

  /**
   * Resolves to the owner that a new transaction may name, if there is one. `release` must follow the decision.
   * @param {object} pool
   */
  static async acquire(pool) {
    let owner = owners.get(pool);
    if (!owner || owner.#hasEnded) {
      const shouldWait = owner ? !owner.#failure : true;
      owner = detached(() => new Owner(pool, shouldWait));
      owners.set(pool, owner);
    }
    owner.#lastUsed = performance.now();
    await owner.#started;
    if (performance.now() >= owner.#validUntil) {
      warn(owner.#failure ?? "the announcement is late");
      return undefined;
    }
    owner.#transactions++;
    return owner;
  }

  /**
   * @param {object} pool
   * @param {boolean} shouldWait
   */
  constructor(pool, shouldWait) {
    this.#pool = pool;
    const first = this.#announce();
    if (shouldWait) {
      // This timer keeps the process alive for the begin that waits. The connection does not.
      this.#started = new Promise((resolve) => {
        const timer = setTimeout(resolve, FIRST_WAIT_MS);
        first.then(resolve).then(() => clearTimeout(timer));
      });
    }
    first.then((pause) => this.#repeat(pause));
  }

  release() {
    this.#transactions--;
    this.#lastUsed = performance.now();
  }

  /** @param {number} firstPause */
  async #repeat(firstPause) {
    await sleep(firstPause, undefined, { ref: false });
    while (this.#isNeeded()) await sleep(await this.#announce(), undefined, { ref: false });
    this.#hasEnded = true;
    this.#close();
  }

  #isNeeded() {
    if (this.#transactions > 0) return true;
    return !hasEnded(this.#pool) && performance.now() - this.#lastUsed < IDLE_MS;
  }

  /** Resolves to the pause until the next announcement. It never rejects. */
  async #announce() {
    try {
      this.#connection ??= connectLike(this.#pool);
      await withTimeout(this.#connection.query(`SELECT atone_own('${this.id}')`));
    } catch (error) {
      this.#failure = describe(error);
      this.#close();
      if (this.#transactions > 0) return REOPEN_MS;
      return REPEAT_MS;
    }
    this.#failure = undefined;
    this.#validUntil = performance.now() + VALID_MS;
    return REPEAT_MS;
  }

  #close() {
    this.#validUntil = 0;
    // Only a connection that is already broken fails to close.
    this.#connection?.close().catch(() => {});
    this.#connection = undefined;
  }
}

function newId() {
  const host = hostname().replace(/[^A-Za-z0-9._-]/g, "-");
  return `${process.pid}@${host.slice(0, MAX_HOST_LENGTH)}:${randomBytes(8).toString("hex")}`;
}

/** @param {Promise<unknown>} answer */
function withTimeout(answer) {
  return new Promise((resolve, reject) => {
    // After a pause of the process, timers run before the answer that has arrived meanwhile is read.
    const expire = () => setImmediate(reject, new AtoneError("the announcement got no answer"));
    const timer = setTimeout(expire, ANSWER_MS).unref();
    answer.then(resolve, reject).then(() => clearTimeout(timer));
  });
}

/** @param {any} error */
function describe(error) {
  // A driver's message may contain the connection's URL.
  return error instanceof AtoneError ? error.message : `the announcement failed with ${error?.code ?? error?.name}`;
}

/** @param {string} cause */
function warn(cause) {
  if (hasWarned) return;
  hasWarned = true;
  const message = `a global transaction has no owner, so a crash would leave its locks until its timeout: ${cause}`;
  process.emitWarning(message, "AtoneWarning");
}

exports.Owner = Owner;
