// The wide bench's worker for `pg` and `mysql2`. `tests/src/bench/width/packages.rs` describes its input and output.

import { createInterface } from "node:readline";
import mysql2 from "mysql2";
import pg from "pg";

const [mode, family, port] = process.argv.slice(2);
const settings = { host: "127.0.0.1", port: Number(port), user: "app", password: "app-password", database: "shop" };

/** Makes the package roll back. */
class Cancelled extends Error {}

/**
 * @typedef {object} Driver
 * @property {import("atone-client").Pool} decisions A further pool, to begin and decide.
 * @property {(sql: string, count: number) => Promise<number>} runLocally Returns the rows affected or read.
 */

/** @returns {Driver} */
function postgres() {
  const open = () => new pg.Pool({ ...settings, options: "-c search_path=shop" });
  const pool = open();
  return {
    decisions: open(),
    async runLocally(sql, count) {
      const text = sql.replace("?", () => "$1");
      const connection = await pool.connect();
      let rows = 0;
      await connection.query("BEGIN");
      for (let value = 1; value <= count; value++) {
        rows += (await connection.query(text, [value])).rowCount ?? 0;
      }
      await connection.query("COMMIT");
      connection.release();
      return rows;
    },
  };
}

/** @returns {Driver} */
function mysql() {
  const pool = mysql2.createPool(settings).promise();
  return {
    decisions: mysql2.createPool(settings),
    async runLocally(sql, count) {
      const connection = await pool.getConnection();
      let rows = 0;
      await connection.beginTransaction();
      for (let value = 1; value <= count; value++) {
        const [result] = await connection.query(sql, [value]);
        rows += Array.isArray(result) ? result.length : result.affectedRows;
      }
      await connection.commit();
      connection.release();
      return rows;
    },
  };
}

// The import hooks into the drivers, so the plain worker must not have it.
const client = mode === "atone" ? await import("atone-client") : undefined;
client?.instrumentPg(pg);
client?.instrumentMysql2(mysql2);
const driver = family === "postgres" ? postgres() : mysql();
const atone = client && new client.Atone(driver.decisions);

for await (const line of createInterface({ input: process.stdin })) {
  const [decision, count, sql] = line.split("\t");
  const begun = process.hrtime.bigint();
  let rows = 0;
  const work = async () => {
    rows = await driver.runLocally(sql, Number(count));
    if (decision === "rollback") throw new Cancelled();
  };
  try {
    await (atone ? atone.transaction("bench", work) : work());
  } catch (error) {
    if (!(error instanceof Cancelled)) throw error;
  }
  console.log(`${(process.hrtime.bigint() - begun) / 1000n}\t${rows}`);
}
process.exit();
