// What both services share, and the ways to write with the drivers alone.
const { setTimeout: sleep } = require("node:timers/promises");
const { promisify } = require("node:util");
const atone = require("atone-client");
const mysql = require("mysql2");
const pg = require("pg");

atone.instrumentPg(pg);
atone.instrumentMysql2(mysql);
atone.instrumentFetch(["127.0.0.1"]);

const isPostgres = process.env.FAMILY === "postgres";
const query = isPostgres ? "" : "?allowPublicKeyRetrieval=true";
const url = (port) => `${process.env.FAMILY}://app:app-password@127.0.0.1:${port}/shop${query}`;
const [proxyUrl, directUrl] = [process.env.PROXY_PORT, process.env.DIRECT_PORT].map(url);
const INSERT = `INSERT INTO entry (id) VALUES (${isPostgres ? "$1" : "?"})`;

function createPool(uri) {
  const pool = isPostgres
    ? new pg.Pool({ connectionString: uri, max: 4 })
    : mysql.createPool({ uri, connectionLimit: 4 });
  return pool.on("error", () => {}).on("connect", (client) => client.on("error", () => {}));
}

const transactions = new atone.Atone(createPool(proxyUrl));
const pool = createPool(proxyUrl);
let statement;

/** Callbacks, which the drivers call from other requests' contexts. */
const byDriver = {
  callbacks: (id, done) => pool.query("SELECT 1", (error) => (error ? done(error) : pool.query(INSERT, [id], done))),
  reused(id, done) {
    if (isPostgres) return pool.query({ name: "insert", text: INSERT, values: [id] }, done);
    statement ??= new Promise((resolve) =>
      mysql
        .createConnection(proxyUrl)
        .on("error", () => {})
        .prepare(INSERT, (_, made) => resolve(made)),
    );
    statement.then((made) => made.execute([id], done));
  },
  prepared(id, done) {
    pool[isPostgres ? "connect" : "getConnection"]((error, connection) => {
      if (error) return done(error);
      const finish = (failure) =>
        connection.query(failure ? "ROLLBACK" : "COMMIT", (error) => {
          connection.release();
          done(failure ?? error);
        });
      const insert = () =>
        isPostgres
          ? connection.query({ name: "insert", text: INSERT }, [id], finish)
          : connection.execute(INSERT, [id], finish);
      connection.query("BEGIN", (error) => (error ? finish(error) : insert()));
    });
  },
};

/** `database` has the steps that use the ORM. */
async function run(steps, database, response) {
  for (const { op, text, number, steps: inner } of steps) {
    const rest = () => run(inner, database, response);
    const operations = {
      write: () => (text in byDriver ? promisify(byDriver[text])(number) : database.write(text, number)),
      transaction: () => transactions.transaction({ name: "it's conformance", retries: number }, rest),
      detached: () => atone.detached(rest),
      on_commit: () => atone.onCommit(rest),
      carried: () => atone.detached(atone.carry(rest)),
      later: () => void setTimeout(rest, 300),
      try: () => rest().catch(() => {}),
      async call() {
        const headers = { "Content-Type": "application/json" };
        const reply = await fetch(text.split(" ")[1], { method: "POST", headers, body: JSON.stringify(inner) });
        const body = await reply.text();
        if (!reply.ok) throw new Error(body);
      },
      sleep: () => sleep(number),
      status: () => response.status(number) && undefined,
      throw: () => Promise.reject(Object.assign(new Error("planned"), { isHandled: text === "handled" })),
    };
    await (op in operations ? operations[op]() : database[op](text, number));
  }
}

function describe(error) {
  const kinds = {
    rolled_back: atone.RolledBackError,
    unknown: atone.OutcomeUnknownError,
    not_atone: atone.NotAtoneError,
  };
  // The ORMs wrap what a driver reports.
  const cause = error.parent ?? error.driverError ?? error;
  return `${Object.keys(kinds).find((name) => cause instanceof kinds[name]) ?? "other"} ${cause} ${cause.cause}`;
}

module.exports = { describe, directUrl, isPostgres, proxyUrl, run, transactions };
