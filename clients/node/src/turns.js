// Limits how many global transactions run at once.
const { AtoneError } = require("./errors.js");

class Turns {
  #free;
  /** @type {Set<() => void>} In the order of arrival. */
  #waiters = new Set();

  /** @param {number} limit */
  constructor(limit) {
    this.#free = limit;
  }

  /**
   * Resolves when it is the caller's turn. The caller must then call `release`.
   * @param {number} timeoutMs
   * @returns {Promise<void>}
   */
  async take(timeoutMs) {
    if (this.#free > 0) return void this.#free--;
    return new Promise((resolve, reject) => {
      const wake = () => {
        clearTimeout(timer);
        resolve();
      };
      const timer = setTimeout(() => {
        this.#waiters.delete(wake);
        reject(new AtoneError("the transaction did not get its turn within its timeout; see maxConcurrency"));
      }, timeoutMs);
      this.#waiters.add(wake);
    });
  }

  release() {
    const [next] = this.#waiters;
    if (!next) return void this.#free++;
    this.#waiters.delete(next);
    next();
  }
}

module.exports = { Turns };
