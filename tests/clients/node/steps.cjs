// What both services share, and the ways to write with the drivers alone.
const http = require("node:http");
const { text: readText } = require("node:stream/consumers");
const { setTimeout: sleep } = require("node:timers/promises");
const { promisify } = require("node:util");
const atone = require("atone-client");
const mariadb = require("mariadb");
const mysql = require("mysql2");
const pg = require("pg");

atone.instrumentPg(pg);
atone.instrumentMysql2(mysql);
atone.instrumentHttp(["127.0.0.1"]);
atone.configure({ deferCommitHooks: process.env.DEFER_HOOKS !== "0" });
if (process.env.ATONE_STRICT === "0") atone.configure({ strict: false });

const isPostgres = process.env.FAMILY === "postgres";
const query = isPostgres ? "" : "?allowPublicKeyRetrieval=true";
const url = (port) => `${process.env.FAMILY}://app:app-password@127.0.0.1:${port}/shop${query}`;
const [proxyUrl, directUrl] = [process.env.PROXY_PORT, process.env.DIRECT_PORT].map(url);
const poolSize = Number(process.env.POOL_SIZE);
const INSERT = `INSERT INTO entry (id) VALUES (${isPostgres ? "$1" : "?"})`;

function createPool(uri) {
  const pool = isPostgres
    ? new pg.Pool({ connectionString: uri, max: poolSize })
    : mysql.createPool({ uri, connectionLimit: poolSize });
  return pool.on("error", () => {}).on("connect", (client) => client.on("error", () => {}));
}

const transactions = new atone.Atone(createPool(url(process.env.DECISION_PORT)), {
  maxConcurrency: Number(process.env.MAX_CONCURRENCY),
  ownership: process.env.OWNERSHIP === "0" ? false : undefined,
});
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

/** Runs the work with a function that sends a statement within one local transaction. What it leaves open is rolled back. */
async function inLocal(work) {
  const connection = await (isPostgres ? pool.connect() : pool.promise().getConnection());
  try {
    await connection.query("BEGIN");
    await work((text, values) => connection.query(text, values));
  } finally {
    await connection.query("ROLLBACK");
    connection.release();
  }
}

async function insertByMariadb(id) {
  const connection = await mariadb.createConnection(proxyUrl.replace("mysql:", "mariadb:"));
  try {
    await connection.query("SELECT 1");
    await connection.query(INSERT, [id]);
  } finally {
    await connection.end();
  }
}

const block = (work) => transactions.transaction("it's conformance", work);

const clients = {
  async fetch(url, options, body) {
    const reply = await fetch(url, { ...options, body });
    return [reply.status, await reply.text()];
  },
  async http(url, options, body) {
    const reply = await new Promise((resolve, reject) =>
      http.request(url, options, resolve).on("error", reject).end(body),
    );
    return [reply.statusCode, await readText(reply)];
  },
};

/** `database` has the steps that use the ORM. */
async function run(steps, database, response) {
  for (const { op, text, number, steps: inner } of steps) {
    const rest = () => run(inner, database, response);
    const timeoutMs = text === "long" ? 600_000 : undefined;
    const operations = {
      write: () => (text in byDriver ? promisify(byDriver[text])(number) : database.write(text, number)),
      transaction: () => transactions.transaction({ name: "it's conformance", timeoutMs, retries: number }, rest),
      detached: () => atone.detached(rest),
      on_commit: () => atone.onCommit(rest),
      carried: () => atone.detached(atone.carry(rest)),
      submitted: () => new Promise((resolve) => setImmediate(() => resolve(rest()))),
      uncovered: () => insertByMariadb(number),
      async load() {
        response.account = await database.load(number);
      },
      pay: async () => database.pay(response.account ?? (await database.load(number))),
      later: () => void setTimeout(rest, 300),
      try: () => rest().catch(() => {}),
      async call() {
        const [client, url] = text.split(" ");
        const options = { method: "POST", headers: { "Content-Type": "application/json" } };
        if (number) options.headers["Idempotency-Key"] = String(number);
        const [status, body] = await clients[client](url, options, JSON.stringify(inner));
        if (status >= 400) throw new Error(body);
      },
      after_commit: () => database.afterCommit(rest),
      after_response: () => void (response.raw ?? response).on("finish", rest),
      tenant: () => database.tenant(rest),
      read: () => (pool.promise?.() ?? pool).query(text),
      reuse: () =>
        inLocal(async (send) => {
          await block(() => send("SELECT id FROM entry"));
          const finish = () => send(INSERT, [number]).then(() => send("COMMIT"));
          await (text === "block" ? block(finish) : finish());
        }),
      unfinished: () => inLocal((send) => block(() => send(INSERT, [number]))),
      rejoin() {
        const xid = atone.current();
        return atone.detached(() => transactions.join(xid, rest));
      },
      sleep: () => {
        console.log(`sleeping for ${number} ms`);
        return sleep(number);
      },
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

module.exports = { describe, directUrl, isPostgres, poolSize, proxyUrl, run, transactions };
