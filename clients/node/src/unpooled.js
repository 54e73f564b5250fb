// Opens a connection with a pool's settings. It takes no slot of the pool, and does not keep the process alive.
const { AtoneError } = require("./errors.js");

/** @typedef {{ query(text: string): Promise<unknown>, close(): Promise<unknown> }} Connection */

const UNKNOWN_POOL = "no connection can be opened outside this pool; pass a pool of pg or mysql2 itself";

/**
 * Starts to connect. The caller must send a query at once, which reports a failure.
 * @param {any} pool
 * @returns {Connection}
 */
function connectLike(pool) {
  if (pool.Client && pool.options) return connectPg(pool);
  const core = withoutPromises(pool);
  if (core.config?.connectionConfig) return connectMysql2(core);
  throw new AtoneError(UNKNOWN_POOL);
}

/**
 * Whether the application has called the pool's `end`.
 * @param {any} pool
 */
function hasEnded(pool) {
  return Boolean(pool.ending || withoutPromises(pool)._closed);
}

/** @param {any} pool a pool of `mysql2/promise` wraps one of `mysql2` */
function withoutPromises(pool) {
  return pool.pool ?? pool;
}

/**
 * @param {any} pool
 * @returns {Connection}
 */
function connectPg(pool) {
  refuseSingleStream(pool.options);
  const client = new pool.Client(pool.options);
  // `pg.native` has no socket.
  const socket = client.connection?.stream;
  if (!socket?.unref) throw new AtoneError(UNKNOWN_POOL);
  // The next query reports a broken connection.
  client.on("error", () => {});
  const connected = client.connect();
  socket.unref();
  return {
    query: (text) => connected.then(() => client.query(text)),
    async close() {
      const ended = client.end();
      socket.destroy();
      await ended;
    },
  };
}

/**
 * A pool does not expose the class of its connections, so a second pool opens this one.
 * @param {any} pool
 * @returns {Connection}
 */
function connectMysql2(pool) {
  // A pool writes itself into these settings, so it gets a copy.
  const settings = pool.config.connectionConfig;
  refuseSingleStream(settings);
  const connectionConfig = Object.create(Object.getPrototypeOf(settings), Object.getOwnPropertyDescriptors(settings));
  const own = new pool.constructor({ config: { ...pool.config, connectionConfig, connectionLimit: 1, maxIdle: 1 } });
  const connected = new Promise((resolve, reject) => {
    own.getConnection((/** @type {unknown} */ error, /** @type {any} */ connection) => {
      if (error) return reject(error);
      // The next query reports a broken connection.
      connection.on("error", () => {});
      connection.stream.unref?.();
      resolve(connection);
    });
  });
  // A handshake without an answer must not keep the process alive either. TLS replaces the stream later.
  own._allConnections.get(0)?.stream.unref?.();
  return {
    query: (text) => connected.then((connection) => connection.promise().query(text)),
    async close() {
      const connection = await connected;
      // The driver only half-closes the socket, and a dead host never closes the other half.
      connection.destroy();
      connection.stream.destroy();
    },
  };
}

/**
 * Two connections cannot share one stream, such as that of an SSH tunnel.
 * @param {{ stream?: unknown }} settings
 */
function refuseSingleStream({ stream }) {
  if (stream && typeof stream !== "function") throw new AtoneError("the pool's option `stream` is not a function");
}

module.exports = { connectLike, hasEnded };
