// The older driver `mysql`, which TypeORM prefers to `mysql2` if both are installed.
const { promisify } = require("node:util");
const { carry, current, detached } = require("./scope.js");
const { patch, queued } = require("./session.js");
const { observe, tag, verify } = require("./tagging.js");

/** @type {WeakMap<object, Promise<unknown>>} The last statement of a connection that waits for a probe. */
const waiting = new WeakMap();

/** @param {any} type the class `Connection` or `Pool` */
function patchMysql(type) {
  if (!type.createQuery) {
    // The socket's events would otherwise stay in the transaction that has opened it.
    patch(type.prototype, "getConnection", (_, borrow, args) => detached(() => borrow(...args)));
    patch(type.prototype, "query", (_, send, args) => queued(String(args[0]?.sql ?? args[0]), () => send(...args)));
    return;
  }
  patch(type.prototype, "query", (connection, send, args) => {
    const scope = current();
    const before = waiting.get(connection);
    if (!scope && !before) return send(...args);
    const query = type.createQuery(...args);
    query.emit = carry(query.emit);
    const reply = query._callback;
    if (scope) query.sql = tag(scope, query.sql);
    if (scope && reply) {
      query._callback = (/** @type {unknown[]} */ ...result) => {
        observe(scope, result[0]);
        reply.apply(query, result);
      };
    }
    // Later statements wait for this one, so that they keep their order.
    /** @type {Promise<unknown>} */
    const sent = Promise.resolve(before)
      .then(() => scope && verify(scope, connection, (text) => promisify(send)(text)))
      .then(() => send(query))
      .catch((error) => query.end(error))
      .then(() => waiting.get(connection) === sent && waiting.delete(connection));
    waiting.set(connection, sent);
    return query;
  });
}

module.exports = { patchMysql };
