// Express and Sequelize, as CommonJS.
const { AsyncLocalStorage } = require("node:async_hooks");
const express = require("express");
const { DataTypes, Sequelize, Transaction } = require("sequelize");
const { describe, directUrl, poolSize, proxyUrl, run, transactions } = require("./steps.cjs");

const [sequelize, direct] = [proxyUrl, directUrl].map((url) => {
  const source = new Sequelize(url, { logging: false, pool: { max: poolSize } });
  source.define(
    "entry",
    { id: { type: DataTypes.BIGINT, primaryKey: true } },
    { tableName: "entry", timestamps: false },
  );
  return source;
});

const Account = sequelize.define("account", { n: DataTypes.INTEGER }, { tableName: "account", timestamps: false });

const schema = new AsyncLocalStorage();

function insert(source, isLocal, id) {
  if (schema.getStore()) return source.query(`INSERT INTO ${schema.getStore()}.entry (id) VALUES (${id})`);
  const create = (transaction) => source.models.entry.create({ id }, { transaction });
  return isLocal
    ? source.transaction({ isolationLevel: Transaction.ISOLATION_LEVELS.READ_COMMITTED }, create)
    : create();
}

const database = {
  write: (way, id) => insert(sequelize, way === "orm", id),
  bypass: (way, id) => insert(direct, way === "local", id),
  load: (id) => Account.findByPk(id),
  pay: (account) => account.update({ n: 1 }),
  afterCommit: (hook) => sequelize.transaction(async (transaction) => transaction.afterCommit(hook)),
  tenant: (work) => schema.run("shop_tenant", work),
  async abort(_, id) {
    const transaction = await sequelize.transaction();
    await sequelize.models.entry.create({ id }, { transaction });
    await transaction.rollback();
  },
  add: (_, id) =>
    sequelize.transaction((transaction) =>
      sequelize.query("UPDATE account SET n = n + 1 WHERE id = $1", { bind: [id], transaction }),
    ),
};

express()
  .use(transactions.participant, express.json())
  .post("/run", async (request, response) => {
    await run(request.body, database, response);
    response.end();
  })
  .use(transactions.errors)
  .use((error, _request, response, _next) => response.status(error.isHandled ? 200 : 500).send(describe(error)))
  .listen(Number(process.env.PORT), "127.0.0.1");
