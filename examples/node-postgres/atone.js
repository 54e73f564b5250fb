// Tags each statement with the xid of the current request.
import { AsyncLocalStorage } from "node:async_hooks";

/** @type {AsyncLocalStorage<string | undefined>} Holds the request's Atone-Xid header. */
export const currentXid = new AsyncLocalStorage();

/**
 * Use it in place of `db.query`, on the pool or on a client. A hook inside the pool would be wrong: the pool runs a
 * queued query in the context of the request that released the connection.
 * @param {import("pg").Pool | import("pg").PoolClient} db
 * @param {string} sql
 * @param {unknown[]} [values]
 */
export function query(db, sql, values) {
  const xid = currentXid.getStore();
  if (xid !== undefined && !/^\w+$/.test(xid)) throw new Error("malformed Atone-Xid");
  return db.query(xid === undefined ? sql : `/*atone_xid='${xid}'*/ ${sql}`, values);
}
