// Fastify and TypeORM, as an ES module.
import { isActive } from "atone-client";
import Fastify from "fastify";
import { DataSource, EntitySchema } from "typeorm";
import steps from "./steps.cjs";

const { describe, directUrl, isPostgres, poolSize, proxyUrl, run, transactions } = steps;
const Entry = new EntitySchema({ name: "entry", columns: { id: { type: "bigint", primary: true } } });
const columns = { id: { type: "int", primary: true }, n: { type: "int" } };
const Account = new EntitySchema({ name: "account", columns });
const options = {
  type: process.env.FAMILY,
  poolSize,
  entities: [Entry, Account],
  extra: { allowPublicKeyRetrieval: true },
};
const open = (url) => new DataSource({ ...options, url }).initialize();
const [source, direct] = await Promise.all([proxyUrl, directUrl].map(open));

function insert(source, isLocal, id) {
  return isLocal ? source.transaction((manager) => manager.save(Entry, { id })) : source.manager.insert(Entry, { id });
}

const database = {
  write: (way, id) => insert(source, way === "orm", id),
  bypass: (way, id) => insert(direct, way === "local", id),
  load: (id) => source.manager.findOneBy(Account, { id }),
  pay: (account) => source.manager.save(Account, Object.assign(account, { n: 1 })),
  abort: (_, id) =>
    source.transaction((manager) => manager.insert(Entry, { id }).then(() => Promise.reject())).catch(() => {}),
  add: (_, id) =>
    source.transaction((manager) =>
      manager.query(`UPDATE account SET n = n + 1 WHERE id = ${isPostgres ? "$1" : "?"}`, [id]),
    ),
};

const app = Fastify();
await app.register(transactions.fastify);
app.setErrorHandler((error, _, reply) => reply.status(error.isHandled ? 200 : 500).send(describe(error)));
app.post("/run", async (request, reply) => {
  if (request.headers["atone-xid"] && !isActive()) throw new Error("`import` and `require` differ");
  await run(request.body, database, reply);
  return "";
});
await app.listen({ port: Number(process.env.PORT), host: "127.0.0.1" });
