// The ways in which Prisma loads and saves objects. See ../../README.md for the arguments and the steps.

import { execFileSync } from "node:child_process";
import { readFileSync, writeFileSync } from "node:fs";
import { createRequire } from "node:module";
import { PrismaMariaDb } from "@prisma/adapter-mariadb";
import { PrismaPg } from "@prisma/adapter-pg";
import { account, edited, family, isPostgres, receiptFor, schema, serve } from "../steps.js";

const TIMEOUT_MS = 600000;

/** Generates the client for this server, and returns its class. */
function generateClient() {
  const cwd = import.meta.dirname;
  const header = `
    generator client {
      provider = "prisma-client-js"
      output = "./generated/${family}"
      previewFeatures = ["relationJoins"]
    }
    datasource db {
      provider = "${isPostgres ? "postgresql" : "mysql"}"
    }
  `;
  writeFileSync(`${cwd}/${family}.prisma`, header + readFileSync(`${cwd}/models.prisma`, "utf8"));
  // Only migrations need that engine, which Prisma would otherwise download.
  const env = { ...process.env, PRISMA_SCHEMA_ENGINE_BINARY: "/bin/true", CHECKPOINT_DISABLE: "1" };
  execFileSync("../node_modules/.bin/prisma", ["generate", `--schema=${family}.prisma`], { cwd, env });
  return createRequire(import.meta.url)(`./generated/${family}`).PrismaClient;
}

const PrismaClient = generateClient();
const adapter = isPostgres
  ? new PrismaPg({ ...account, max: 1, idleTimeoutMillis: 0 }, { schema })
  : new PrismaMariaDb({ ...account, connectionLimit: 1, connectTimeout: TIMEOUT_MS, allowPublicKeyRetrieval: true });
const prisma = new PrismaClient({ adapter, transactionOptions: { maxWait: TIMEOUT_MS, timeout: TIMEOUT_MS } });

const novels = { where: { genre: "novel" }, orderBy: { id: "asc" } };
const ann = { where: { name: "ann" } };

const loads = {
  "load by key": (tx) => tx.book.findUnique({ where: { id: 201 } }),
  "load by batched keys": (tx) => Promise.all([201, 202].map((id) => tx.book.findUnique({ where: { id } }))),
  "load by condition": (tx) => tx.book.findMany(novels),
  "load by condition on a relation": (tx) => tx.author.findMany({ where: { books: { some: novels.where } } }),
  "load with a count": (tx) => tx.author.findMany({ ...ann, include: { _count: true } }),
  "load a page by cursor": (tx) => tx.book.findMany({ cursor: { id: 201 }, orderBy: { id: "asc" }, skip: 1, take: 2 }),
};

// The strategy `join` returns relations as JSON, by subqueries that MariaDB rejects.
const strategies = family === "mariadb" ? ["query"] : ["query", "join"];
for (const relationLoadStrategy of strategies) {
  Object.assign(loads, {
    [`load a parent by ${relationLoadStrategy}`]: (tx) =>
      tx.book.findUnique({ where: { id: 201 }, include: { author: true }, relationLoadStrategy }),
    [`load nested children by ${relationLoadStrategy}`]: (tx) =>
      tx.author.findUnique({ ...ann, include: { books: { include: { reviews: true } } }, relationLoadStrategy }),
    [`load many-to-many by ${relationLoadStrategy}`]: (tx) =>
      tx.book.findMany({ ...novels, include: { labels: { include: { label: true } } }, relationLoadStrategy }),
    [`load a page with children by ${relationLoadStrategy}`]: (tx) =>
      tx.author.findMany({ orderBy: { id: "asc" }, take: 1, include: { books: true }, relationLoadStrategy }),
  });
}

const forEach = (save) => async (tx, books) => {
  for (const book of edited(books)) {
    await save(tx.book, book, { id: book.id });
  }
};
// On MySQL and MariaDB, Prisma reads a row before it updates it.
const kind = isPostgres ? "save" : "merge";

const writes = {
  copy: (tx, loaded) => tx.receipt.create({ data: receiptFor(loaded) }),
  "save by updateMany": forEach((books, data, where) => books.updateMany({ where, data })),
  [`${kind} by update`]: forEach((books, data, where) => books.update({ where, data })),
  [`${kind} by upsert`]: forEach((books, data, where) => books.upsert({ where, create: data, update: data })),
};

await prisma.receipt.count();
await serve({ transaction: (work) => prisma.$transaction(work), loads, writes });
