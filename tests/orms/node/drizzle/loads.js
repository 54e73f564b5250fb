// The ways in which Drizzle loads and saves objects. See ../../README.md for the arguments and the steps.

import { eq, inArray, sql } from "drizzle-orm";
import { drizzle as onMysql } from "drizzle-orm/mysql2";
import { drizzle as onPostgres } from "drizzle-orm/node-postgres";
import mysql from "mysql2/promise";
import pg from "pg";
import { account, edited, family, isPostgres, receiptFor, searchPath, serve } from "../steps.js";
import * as schema from "./schema.js";

const { author, bike, book, bookLabel, car, job, label, receipt } = schema;

async function connect() {
  if (isPostgres) {
    const client = new pg.Client({ ...account, ...searchPath });
    await client.connect();
    return onPostgres(client, { schema });
  }
  // MariaDB has no lateral joins. The mode `planetscale` uses subqueries instead.
  const mode = family === "mariadb" ? "planetscale" : "default";
  return onMysql(await mysql.createConnection(account), { schema, mode });
}

const isNovel = eq(book.genre, "novel");
const isAnn = eq(author.name, "ann");
// Drizzle names the tables to lock only on PostgreSQL.
const onlyTheJob = isPostgres ? { of: job } : {};

const novels = (tx) => tx.select().from(book).where(isNovel);
const jobsWithBooks = (tx) => tx.select().from(job).innerJoin(book, eq(book.id, job.bookId));
const free = (tx, vehicle) => tx.select().from(vehicle).where(eq(vehicle.state, "free"));

const loads = {
  "load by key": (tx) => tx.query.book.findFirst({ where: eq(book.id, 201) }),
  "load by keys": (tx) => tx.query.book.findMany({ where: inArray(book.id, [201, 202]) }),
  "load by condition": (tx) => novels(tx).orderBy(book.id),
  "load by join": (tx) => tx.select().from(author).leftJoin(book, eq(book.authorId, author.id)).where(isAnn),
  "load many-to-many by joins": (tx) =>
    novels(tx).leftJoin(bookLabel, eq(bookLabel.bookId, book.id)).leftJoin(label, eq(label.id, bookLabel.labelId)),
  "load from a subquery": (tx) => tx.select().from(novels(tx).as("novels")),
  "load from a CTE": (tx) => {
    const cte = tx.$with("novels").as(novels(tx));
    return tx.with(cte).select().from(cte);
  },
  "load a union of classes": (tx) => free(tx, car).unionAll(free(tx, bike)),
  "load JSON children": (tx) => tx.query.author.findFirst({ where: eq(author.id, 101), with: { books: true } }),
  "load nested JSON children": (tx) =>
    tx.query.author.findMany({ where: isAnn, with: { books: { with: { reviews: true } } } }),
  "load a page with JSON children": (tx) =>
    tx.query.book.findMany({ orderBy: book.id, offset: 1, limit: 2, with: { reviews: true } }),
  "load beside a lock": (tx) => jobsWithBooks(tx).where(eq(job.id, 501)).for("update", onlyTheJob),
  "load beside SKIP LOCKED": (tx) =>
    jobsWithBooks(tx)
      .where(eq(job.state, "open"))
      .orderBy(job.id)
      .limit(1)
      .for("update", { ...onlyTheJob, skipLocked: true }),
};
// These use derived tables that refer to the outer query, which MariaDB rejects.
if (family !== "mariadb") {
  Object.assign(loads, {
    "load a JSON parent": (tx) => tx.query.job.findFirst({ where: eq(job.id, 501), with: { book: true } }),
    "load the first JSON child": (tx) =>
      tx.query.author.findMany({ where: isAnn, with: { books: { orderBy: book.id, limit: 1 } } }),
    "load many-to-many as JSON": (tx) =>
      tx.query.book.findMany({ where: isNovel, with: { author: true, labels: { with: { label: true } } } }),
  });
}

/** The bulk update from Drizzle's guides. */
function updateMany(tx, books) {
  const cases = books.map((row) => sql`when ${book.id} = ${row.id} then ${row.note}`);
  const ids = books.map((row) => row.id);
  const note = sql`(case ${sql.join(cases, sql` `)} end)`;
  return tx.update(book).set({ note }).where(inArray(book.id, ids));
}

function upsert(tx, books) {
  const insert = tx.insert(book).values(books);
  if (isPostgres) {
    return insert.onConflictDoUpdate({ target: book.id, set: { note: sql`excluded.note` } });
  }
  return insert.onDuplicateKeyUpdate({ set: { note: sql`values(${book.note})` } });
}

const writes = {
  copy: (tx, loaded) => tx.insert(receipt).values(receiptFor(loaded)),
  "save each": async (tx, books) => {
    for (const row of edited(books)) {
      await tx.update(book).set(row).where(eq(book.id, row.id));
    }
  },
  "save by CASE": (tx, books) => updateMany(tx, edited(books)),
  "save by upsert": (tx, books) => upsert(tx, edited(books)),
};

const db = await connect();
await serve({ transaction: (work) => db.transaction(work), loads, writes });
