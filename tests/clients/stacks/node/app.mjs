// Popular drivers, clients and frameworks. Only `pg`, `mysql2` and Prisma's client are named to the package.
import { execFileSync } from "node:child_process";
import { existsSync, writeFileSync } from "node:fs";
import { createRequire } from "node:module";
import "reflect-metadata";
import * as nest from "@nestjs/common";
import { NestFactory } from "@nestjs/core";
import { PrismaMariaDb } from "@prisma/adapter-mariadb";
import { PrismaPg } from "@prisma/adapter-pg";
import * as packaged from "atone-client";
import axios from "axios";
import express from "express";
import got from "got";
import mysql from "mysql";
import mysql2 from "mysql2";
import pg from "pg";
import postgres from "postgres";
import secondMysql2 from "second-mysql2/promise";
import secondPg from "second-pg";
import { mysqlWriters, postgresWriters } from "./methods.mjs";
import { enqueue } from "./queue.mjs";

const isPostgres = process.env.FAMILY === "postgres";
const account = {
  host: "127.0.0.1",
  port: Number(process.env.PROXY_PORT),
  user: "app",
  password: "app-password",
  database: "shop",
  allowPublicKeyRetrieval: true,
};
const INSERT = `INSERT INTO entry (id) VALUES (${isPostgres ? "$1" : "?"})`;

packaged.instrumentPg(pg);
packaged.instrumentMysql2(mysql2);
packaged.instrumentHttp(["127.0.0.1"]);
const createPool = () => (isPostgres ? new pg.Pool(account) : mysql2.createPool(account).promise());
const [atone, pool] = [new packaged.Atone(createPool()), createPool()];

function createPrisma() {
  const [family, cwd] = [isPostgres ? "postgresql" : "mysql", import.meta.dirname];
  if (!existsSync(`${cwd}/generated/${family}`)) {
    const schema = `generator client {\n provider = "prisma-client-js"\n output = "./generated/${family}"\n}
      datasource db {\n provider = "${family}"\n}
      model entry {\n id BigInt @id\n}`;
    writeFileSync(`${cwd}/${family}.prisma`, schema);
    // Only migrations need that engine.
    const env = { ...process.env, PRISMA_SCHEMA_ENGINE_BINARY: "/bin/true", CHECKPOINT_DISABLE: "1" };
    execFileSync("node_modules/.bin/prisma", ["generate", `--schema=${family}.prisma`], { cwd, env });
  }
  const { PrismaClient } = createRequire(import.meta.url)(`./generated/${family}`);
  const adapter = isPostgres ? new PrismaPg(account) : new PrismaMariaDb({ ...account, connectTimeout: 20_000 });
  return packaged.instrumentPrisma(
    new PrismaClient({ adapter, transactionOptions: { maxWait: 30_000, timeout: 30_000 } }),
  );
}

/** Returns the URL under which a Nest controller adds an entry. */
async function startNest() {
  class Entries {
    async add(id) {
      await pool.query(INSERT, [id]);
    }
  }
  nest.Post(":id")(Entries.prototype, "add", Object.getOwnPropertyDescriptor(Entries.prototype, "add"));
  nest.Param("id")(Entries.prototype, "add", 0);
  nest.Controller()(Entries);
  class Root {}
  nest.Module({ controllers: [Entries] })(Root);
  const app = await NestFactory.create(Root, { logger: false });
  await app.use(atone.participant).listen(0, "127.0.0.1");
  return app.getUrl();
}

const [prisma, nestUrl] = [createPrisma(), await startNest()];
const self = `http://127.0.0.1:${process.env.PORT}/add`;
const sql = postgres(`postgres://app:app-password@127.0.0.1:${account.port}/shop`, { max: 4 });
const [otherPg, otherMysql2, oldMysql] = [
  new secondPg.Pool(account),
  secondMysql2.createPool(account),
  mysql.createPool(account),
];

/** Requests that read together go on in the same tick, so that Prisma would send their writes together. */
const afterRead = (write) => (id) => prisma.entry.findUnique({ where: { id } }).then(() => write(id));

const writers = isPostgres ? postgresWriters(atone, pool, sql) : mysqlWriters(pool);

const ways = {
  // Three numbers in a row use one method: outside a transaction, with a commit, and with a rollback.
  "every-method": (id) => writers[Math.floor(id / 3) % writers.length](id),
  queue: (id) => enqueue(() => pool.query(INSERT, [id])),
  prisma: afterRead((id) => prisma.entry.create({ data: { id } })),
  "prisma-batch": afterRead((id) => prisma.$transaction([prisma.entry.create({ data: { id } }), prisma.entry.count()])),
  "prisma-interactive": afterRead((id) => prisma.$transaction((local) => local.entry.create({ data: { id } }))),
  "postgres.js": (id) => sql`INSERT INTO entry (id) VALUES (${id})`,
  "postgres.js-begin": (id) => sql.begin((local) => local`INSERT INTO entry (id) VALUES (${id})`),
  "second-pg": (id) => otherPg.query(INSERT, [id]),
  "second-mysql2": (id) => otherMysql2.execute(INSERT, [id]),
  mysql: (id) =>
    new Promise((resolve, reject) => oldMysql.query(INSERT, [id], (error) => (error ? reject(error) : resolve()))),
  axios: (id) => axios.post(`${self}/${id}`, null, { proxy: false }),
  got: (id) => got.post(`${self}/${id}`),
  nest: (id) => got.post(`${nestUrl}/${id}`),
};

async function run(steps) {
  for (const { op, text, number, steps: inner } of steps) {
    if (op === "throw") throw new Error("planned");
    await (op === "write" ? ways[text](number) : atone.transaction("stack", () => run(inner)));
  }
}

express()
  .use(atone.participant, express.json())
  .post("/add/:id", (request, response) => pool.query(INSERT, [request.params.id]).then(() => response.end()))
  .post("/run", (request, response) => run(request.body).then(() => response.end()))
  .use((error, _request, response, _next) => response.status(500).send(error.stack))
  .listen(Number(process.env.PORT), "127.0.0.1");
