// The driver `pg`.
const { carry, current, detached } = require("./scope.js");
const { patch, queued, refusalOf, registered, sessionOf } = require("./session.js");

/** @type {WeakMap<object, Promise<unknown>>} The running probe of a client. It resolves to its error, if any. */
const probes = new WeakMap();

/** @param {any} pg */
function instrumentPg(pg) {
  patchClient(pg.Client);
  patchPool(pg.Pool);
  registered.push(pg.Client);
}

/** @param {any} Client */
function patchClient(Client) {
  patch(Client.prototype, "query", query);
  // The socket's events would otherwise stay in the transaction that has opened it.
  patch(Client.prototype, "connect", (_, connect, args) => detached(() => connect(...args)));
}

/** @param {any} Pool */
function patchPool(Pool) {
  patch(Pool.prototype, "connect", (_, connect, args) => detached(() => connect(...args)));
  patch(Pool.prototype, "query", (_, query, args) => queued(textOf(args[0]) ?? "", () => query(...args)));
}

/**
 * Runs what must precede a statement. Resolves to the error that the statement then gets, if any.
 * @param {ReturnType<typeof sessionOf>} session
 * @param {(text: string) => Promise<unknown>} send
 * @param {{ needsProbe: boolean, needsLeave: boolean, wasInLocal: boolean }} needs
 */
async function precede(session, send, { needsProbe, needsLeave, wasInLocal }) {
  const scope = current();
  // On a plain database the probe fails, which must not abort a local transaction that may go on.
  const needsSavepoint = needsProbe && wasInLocal && !session.isRegistered;
  try {
    if (needsLeave && !needsProbe) await send("SELECT atone_leave()");
    if (!needsProbe) return undefined;
    if (needsSavepoint) await send("SAVEPOINT atone_probe");
    await send("SELECT atone_xid()");
    session.isVerified = true;
    return undefined;
  } catch (cause) {
    // If this fails too, so does the statement, with the server's own error.
    if (needsSavepoint) await send("ROLLBACK TO atone_probe").catch(() => {});
    return refusalOf(session, scope, cause);
  }
}

/** @param {any} config a text, a configuration, or a submittable such as a cursor or a stream */
function textOf(config) {
  const text = typeof config === "string" ? config : (config?.cursor ?? config)?.text;
  return typeof text === "string" ? text : undefined;
}

/**
 * @param {object} client
 * @param {(...args: any[]) => any} send
 * @param {any[]} args
 */
function query(client, send, [config, values, callback]) {
  if (config == null) return send(config);
  const session = sessionOf(client);
  const before = textOf(config) ?? "";
  const { text, failed, settle, ...needs } = session.prepare(before);
  const needsProbe = needs.needsProbe || needs.needsLeave;
  if (needsProbe && !probes.has(client)) {
    const probe = precede(session, send, needs);
    probes.set(client, probe);
    probe.then(() => probes.delete(client));
  }
  /**
   * All statements wait for a running probe, so that they keep their order.
   * @param {() => unknown} run
   * @param {(error: unknown) => void} fail
   */
  const whenVerified = (run, fail) => {
    const probe = probes.get(client);
    if (!probe) return run();
    probe.then((error) => (error && needsProbe ? Promise.reject(error) : run())).catch(fail);
  };

  if (typeof config.submit === "function") {
    const target = config.cursor ?? config;
    // A name stands for one text.
    if (text !== before) Object.assign(target, { text, name: undefined });
    const handleError = config.handleError?.bind(config);
    config.handleError = (/** @type {any[]} */ ...args) => {
      failed(args[0]);
      return handleError(...args);
    };
    if (config.emit) config.emit = carry(config.emit);
    settle(undefined);
    const fail = (/** @type {unknown} */ error) => config.handleError(error, Reflect.get(client, "connection"));
    whenVerified(() => send(config, values, callback), fail);
    return config;
  }

  const given = typeof config === "string" ? { text } : config;
  const reply = [callback, values, given.callback && carry(given.callback)].find((one) => typeof one === "function");
  const copy = { ...given, text: text || given.text, name: text === before ? given.name : undefined };
  copy.values = typeof values === "function" ? given.values : (values ?? given.values);
  if (reply) {
    copy.callback = (/** @type {unknown} */ error, /** @type {unknown} */ result) => {
      settle(error);
      reply(error, result);
    };
    whenVerified(() => send(copy), copy.callback);
    return undefined;
  }
  return new Promise((resolve, reject) => whenVerified(() => resolve(send(copy)), reject)).then(
    (result) => {
      settle(undefined);
      return result;
    },
    (error) => {
      settle(error);
      throw error;
    },
  );
}

module.exports = { instrumentPg, patchClient, patchPool };
