// Every public method of the drivers. It has a writer here, or is listed as sending none of the user's SQL.
import assert from "node:assert/strict";
import { EventEmitter, once } from "node:events";
import { pipeline } from "node:stream/promises";
import { detached } from "atone-client";
import OldPool from "mysql/lib/Pool.js";
import OldConnection from "mysql/lib/PoolConnection.js";
import mysql2 from "mysql2";
import promised from "mysql2/promise";
import pg from "pg";

const BUILT_IN = [null, Object.prototype, Function.prototype, Promise.prototype, EventEmitter.prototype];

const PG_OTHERS = `connect getStartupConf cancel setTypeParser getTypeParser escapeIdentifier escapeLiteral ref unref
  getTransactionStatus end newClient`;
// Those from `write` on work with the protocol's packets, and serve to build a server.
const MYSQL_OTHERS = `release end destroy promise format escape escapeId raw pause resume unprepare changeUser
  beginTransaction commit rollback ping reset close createBinlogStream connect getConnection releaseConnection
  acquireConnection statistics write writePacket startTLS protocolError handlePacket addCommand writeColumns
  writeTextRow writeBinaryRow writeTextResult writeEof writeOk writeError serverHandshake`;
// `notify` and `largeObject` are written with `sql` and `begin`.
const POSTGRES_OTHERS = `types typed identifier notify array json largeObject subscribe PostgresError listen close end
  fulfil fail handler join resolve reject build cancel signal transform describe stream raw values parsers handle run
  then watch catch finally`;

function assertKnown(objects, writers, others) {
  const known = ["constructor", ...Object.keys(writers).map((name) => name.split(" ")[0]), ...others.split(/\s+/)];
  for (let object of objects) {
    for (; !BUILT_IN.includes(object); object = Object.getPrototypeOf(object)) {
      for (const [name, { value }] of Object.entries(Object.getOwnPropertyDescriptors(object))) {
        assert(typeof value !== "function" || name.startsWith("_") || known.includes(name), `unknown method: ${name}`);
      }
    }
  }
}

const insert = (id) => `INSERT INTO entry (id) VALUES (${id})`;
const borrowing = (borrow, write) => async (id) => {
  const connection = await borrow();
  try {
    await write(connection, id);
  } finally {
    connection.release();
  }
};

let lastCopy = Promise.resolve();
/** Runs one COPY at a time. postgres.js refuses every query while all connections of its pool are in a COPY. */
const oneCopyAtATime = (copy) => (id) => {
  const result = lastCopy.then(() => copy(id));
  lastCopy = result.catch(() => {});
  return result;
};

export function postgresWriters(atone, pool, sql) {
  const ofPg = {
    query: (id) => pool.query(insert(id)),
    "query with an object": borrowing(
      () => pool.connect(),
      (client, id) => once(client.query(new pg.Query(insert(id))), "end"),
    ),
  };
  /** Tries a write of another entry, in a transaction that rolls back. */
  const leavesNothing = (write, error) => async (id) => {
    const attempt = () => write(id + 1000).then(() => Promise.reject(new Error("planned")));
    await assert.rejects(
      detached(() => atone.transaction("attempt", attempt)),
      error,
    );
    await sql.unsafe(insert(id));
  };
  const returning = (id) => sql`INSERT INTO entry (id) VALUES (${id}) RETURNING id`;
  const ofPostgres = {
    unsafe: (id) => sql.unsafe(insert(id)),
    simple: (id) => sql.unsafe(insert(id)).simple(),
    execute: (id) => returning(id).execute(),
    forEach: (id) => returning(id).forEach(() => {}),
    cursor: (id) => returning(id).cursor(10, () => {}),
    begin: (id) => sql.begin((local) => local.unsafe(insert(id))),
    reserve: borrowing(
      () => sql.reserve(),
      (reserved, id) => reserved.unsafe(insert(id)),
    ),
    writable: (id) =>
      sql.begin(async (local) => pipeline([`${id}\n`], await local`COPY entry (id) FROM STDIN`.writable())),
    readable: leavesNothing(
      async (id) => (await sql.unsafe(`COPY (${insert(id)} RETURNING id) TO STDOUT`).readable()).toArray(),
      /planned|not supported/,
    ),
    batch: leavesNothing((id) => sql.batch([returning(id)]), /not covered/),
    file: leavesNothing(() => sql.file(import.meta.filename), /not covered/),
  };
  ofPostgres.writable = oneCopyAtATime(ofPostgres.writable);
  ofPostgres.readable = oneCopyAtATime(ofPostgres.readable);
  assertKnown([pg.Client.prototype, pg.Pool.prototype], ofPg, PG_OTHERS);
  assertKnown([sql, sql`SELECT 1`], ofPostgres, POSTGRES_OTHERS);
  return [...Object.values(ofPg), ...Object.values(ofPostgres)];
}

export function mysqlWriters(pool) {
  const borrow = () => pool.getConnection();
  const writers = {
    query: (id) => pool.query(insert(id)),
    execute: (id) => pool.execute(insert("?"), [id]),
    "query with events": (id) => once(pool.pool.query(insert(id)), "end"),
    "query of a connection": borrowing(borrow, (connection, id) => connection.query({ sql: insert(id) })),
    "execute of a connection": borrowing(borrow, (connection, id) => connection.execute(insert("?"), [id])),
    prepare: borrowing(borrow, async (connection, id) => (await connection.prepare(insert("?"))).execute([id])),
  };
  const classes = [mysql2.PoolConnection, mysql2.Pool, promised.PromisePoolConnection, promised.PromisePool];
  assertKnown(
    classes.map((one) => one.prototype),
    writers,
    MYSQL_OTHERS,
  );
  // The way "mysql" uses the older driver's one method.
  assertKnown([OldConnection.prototype, OldPool.prototype], { query: undefined }, MYSQL_OTHERS);
  return Object.values(writers);
}
