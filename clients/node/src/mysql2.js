// The driver `mysql2`.
const { errorMonitor } = require("node:events");
const { carry, carryAll, current, detached, isActive } = require("./scope.js");
const { patch, queued, refusalOf, registered, sessionOf } = require("./session.js");

/** @param {any} mysql2 */
function instrumentMysql2(mysql2) {
  const { Connection, Pool } = mysql2;
  if (!Connection?.createQuery) throw new TypeError("pass the module mysql2, not mysql2/promise");
  patchConnection(Connection);
  patchPool(Pool);
  // A pool's connections may share only this base class.
  const base = Object.getPrototypeOf(Connection);
  registered.push(base.createQuery ? base : Connection);
}

/** @param {any} Connection */
function patchConnection(Connection) {
  patch(Connection.prototype, "query", (connection, query, [sql, ...rest]) => {
    // A pool passes the command that it has already returned to its caller.
    const isCommand = typeof sql?.start === "function";
    return run(connection, textOf(sql), (text) => {
      if (isCommand) sql.sql = text;
      return query(isCommand ? sql : withText(sql, text), ...rest);
    });
  });
  patch(Connection.prototype, "execute", (connection, execute, [sql, ...rest]) => {
    const send = (/** @type {string} */ text) => execute(withText(sql, text), ...rest);
    return run(connection, textOf(sql), (text) =>
      text === textOf(sql) ? send(text) : once(connection, sql, text, send),
    );
  });
  patch(Connection.prototype, "prepare", (connection, prepare, [sql, callback]) => {
    return prepare(sql, (/** @type {unknown} */ error, /** @type {any} */ statement) => {
      if (statement) reuse(connection, statement);
      callback?.(error, statement);
    });
  });
}

/** @param {any} Pool */
function patchPool(Pool) {
  // The socket's events would otherwise stay in the transaction that has opened it.
  patch(Pool.prototype, "getConnection", (_, borrow, args) => detached(() => borrow(...args)));
  for (const name of ["query", "execute"]) {
    patch(Pool.prototype, name, (_, send, args) => carryEvents(queued(textOf(args[0]), () => send(...args))));
  }
}

/** @param {any} sql a text, or options with one */
function textOf(sql) {
  return String(sql?.sql ?? sql);
}

/**
 * @param {any} sql
 * @param {string} text
 */
function withText(sql, text) {
  if (text === textOf(sql)) return sql;
  return typeof sql === "string" ? text : { ...sql, values: sql.values, sql: text };
}

/** @param {any} command */
function carryEvents(command) {
  if (command?.emit && !Object.hasOwn(command, "emit")) command.emit = carry(command.emit);
  return command;
}

/**
 * Queues a statement, and a probe before it if the connection needs one.
 * @param {any} connection
 * @param {string} original
 * @param {(text: string) => any} send returns the driver's command
 */
function run(connection, original, send) {
  const session = sessionOf(connection);
  const scope = current();
  const { text, needsProbe, needsLeave, settle } = session.prepare(original);
  /** @type {unknown} */
  let refusal;
  const call = needsLeave ? "SELECT atone_leave()" : "SELECT atone_xid()";
  const probe =
    (needsProbe || needsLeave) && connection.constructor.createQuery(call, [], undefined, connection.config);
  if (probe) {
    probe.query = probe.sql;
    probe.on("error", (/** @type {unknown} */ error) => {
      refusal = refusalOf(session, scope, error);
    });
    probe.on("result", () => {
      session.isVerified = true;
    });
    connection.addCommand(probe);
  }
  const command = carryEvents(send(text));
  if (!command) return command;
  observe(command, settle);
  if (probe && !command.next) {
    // The driver starts the command once the probe has ended.
    const start = command.start;
    command.start = function (/** @type {unknown[]} */ ...args) {
      if (!refusal) return start.apply(this, args);
      process.nextTick(() => (this.onResult ? this.onResult(refusal) : this.emit("error", refusal)));
      return null;
    };
  }
  return command;
}

/**
 * Reports a command's outcome before its caller learns of it.
 * @param {any} command
 * @param {(error: unknown) => void} settle
 */
function observe(command, settle) {
  const { onResult } = command;
  if (onResult) {
    command.onResult = (/** @type {unknown[]} */ ...args) => {
      settle(args[0]);
      onResult.apply(command, args);
    };
  } else {
    command.prependOnceListener(errorMonitor, settle);
    command.prependOnceListener("end", () => command.listeners(errorMonitor).includes(settle) && settle(undefined));
  }
}

/**
 * Executes a tagged text, and drops it from the driver's cache. No later transaction has this text.
 * @param {any} connection
 * @param {any} sql
 * @param {string} text
 * @param {(text: string) => any} send
 */
function once(connection, sql, text, send) {
  const command = send(text);
  command?.once("end", () => process.nextTick(() => connection.unprepare(withText(sql, text))));
  return command;
}

/**
 * A statement object has its text on the server. Where it needs a tag, the connection executes it anew.
 * @param {any} connection
 * @param {any} statement
 */
function reuse(connection, statement) {
  if (Object.hasOwn(statement, "execute")) return;
  const execute = statement.execute.bind(statement);
  statement.execute = (/** @type {any[]} */ ...args) =>
    isActive() ? connection.execute(statement.query, ...args) : execute(...carryAll(args));
}

module.exports = { instrumentMysql2, patchConnection, patchPool };
