// Ordinary operations of Sequelize. See ../../README.md for the arguments.

import { DataTypes, Op, Sequelize, Transaction } from "sequelize";

const [mode, family, port, username, password, xid] = process.argv.slice(2);
const db = new Sequelize({
  dialect: family === "postgres" ? "postgres" : "mysql",
  host: "127.0.0.1",
  port: Number(port),
  username,
  password,
  database: "shop",
  dialectOptions: { allowPublicKeyRetrieval: true },
  logging: false,
  define: { timestamps: false },
  pool: { max: 1, idle: 600000 },
});
const name = { type: DataTypes.STRING(50), unique: true, allowNull: false };
const Author = db.define("author", { name, karma: { type: DataTypes.INTEGER, defaultValue: 0 } });
const Tag = db.define("tag", { name: { ...name } });
const Post = db.define("post", { title: DataTypes.STRING, price: DataTypes.DECIMAL(8, 2), extra: DataTypes.JSON });
const Comment = db.define("comment", { text: DataTypes.TEXT }, { version: true });
Author.hasMany(Post, { onDelete: "CASCADE" });
// By default a delete sets the reference to NULL.
Post.hasMany(Comment);
Post.belongsToMany(Tag, { through: "post_tags" });

async function setup() {
  await db.sync();
  await Tag.bulkCreate([{ name: "a" }, { name: "b" }, { name: "c" }]);
  for (const name of ["ann", "bob", "cy", "dee"]) {
    const author = await Author.create({ name });
    for (const price of [1, 2]) {
      const post = await author.createPost({ title: name, price });
      await post.addTags([1, 2]);
      await post.createComment({ text: "first" });
    }
  }
}

const post = (id) => Post.findByPk(id);
const repeatable = { isolationLevel: Transaction.ISOLATION_LEVELS.REPEATABLE_READ };
const operations = {
  create: async () => (await Author.create({ name: "eve" })).id,
  "create with include": async () =>
    (await Post.create({ title: "t", comments: [{ text: "c" }] }, { include: [Comment] })).id,
  save: async () => (await post(1)).update({ title: "säved", extra: { paid: 12.5 } }),
  "save a versioned row": async () => (await Comment.findByPk(1)).update({ text: "edited" }),
  update: () => Post.update({ price: db.literal("price * 2") }, { where: { id: { [Op.gt]: 2 } } }),
  "update a key": () => Tag.update({ id: 30 }, { where: { name: "b" } }),
  increment: () => Author.increment("karma", { by: 2, where: { name: "bob" } }),
  decrement: async () => (await post(2)).decrement("price"),
  bulkCreate: () => Comment.bulkCreate(["x", "y"].map((text) => ({ text, postId: 2 }))),
  "bulkCreate ignoring duplicates": () => Tag.bulkCreate([{ name: "a" }, { name: "d" }], { ignoreDuplicates: true }),
  "bulkCreate updating duplicates": () =>
    Author.bulkCreate(
      ["ann", "fay"].map((name) => ({ name, karma: 7 })),
      { updateOnDuplicate: ["karma"], conflictAttributes: ["name"] },
    ),
  upsert: async () => (await Author.upsert({ id: 3, name: "cy", karma: 4 }))[1],
  findOrCreate: async () => (await Author.findOrCreate({ where: { name: "gus" }, defaults: { karma: 1 } }))[1],
  findCreateFind: async () => (await Tag.findCreateFind({ where: { name: "e" } }))[1],
  "many-to-many add": async () => (await post(1)).addTag(3),
  "many-to-many remove": async () => (await post(2)).removeTag(1),
  "many-to-many set": async () => (await post(3)).setTags([3]),
  "has-many set": async () => (await post(4)).setComments([5]),
  savepoint: () =>
    db.transaction(async (transaction) => {
      await Tag.create({ id: 60, name: "kept" }, { transaction });
      const duplicate = (transaction) => Tag.create({ id: 61, name: "a" }, { transaction });
      return db.transaction({ transaction }, duplicate).catch((error) => error.name);
    }),
  lock: () => db.transaction((transaction) => Author.findByPk(2, { transaction, lock: true })),
  "lock with include": () =>
    db.transaction((transaction) => {
      const lock = { level: transaction.LOCK.UPDATE, of: Author };
      return Author.findOne({ where: { karma: 2 }, include: Post, order: [[Post, "id"]], transaction, lock });
    }),
  destroy: async () => (await post(8)).destroy(),
  "destroy where": () => Comment.destroy({ where: { text: "x" } }),
  "cascading destroy": () => Author.destroy({ where: { name: "ann" } }),
  "cascading destroy at REPEATABLE READ": () =>
    db.transaction(repeatable, (transaction) => Author.destroy({ where: { name: "cy" }, transaction })),
};

if (mode === "setup") {
  await setup();
} else {
  if (xid) {
    await db.query("SELECT atone_join(?)", { replacements: [xid] });
  }
  for (const [name, operation] of Object.entries(operations)) {
    try {
      console.log(`ok ${name}: ${JSON.stringify(await operation())}`);
    } catch (error) {
      console.log(`FAILED ${name}: ${error.message} in ${error.sql}`);
    }
  }
}
await db.close();
