// The ways in which Sequelize loads and saves objects. See ../../README.md for the arguments and the steps.

import { DataTypes, Sequelize, Transaction } from "sequelize";
import { account, edited, isPostgres, receiptFor, searchPath, serve } from "../steps.js";

const db = new Sequelize({
  ...account,
  username: account.user,
  dialect: isPostgres ? "postgres" : "mysql",
  dialectOptions: isPostgres ? searchPath : {},
  logging: false,
  define: { timestamps: false, freezeTableName: true, underscored: true },
  pool: { max: 1, idle: 600000 },
});

function define(table, columns = {}) {
  return db.define(table, { id: { type: DataTypes.INTEGER, primaryKey: true }, note: DataTypes.STRING, ...columns });
}

const Author = define("author", { name: DataTypes.STRING });
const Book = define("book", { genre: DataTypes.STRING });
const Review = define("review");
const Label = define("label");
const Job = define("job", { state: DataTypes.STRING });
const Receipt = define("receipt");
Author.hasMany(Book);
Book.belongsTo(Author);
Book.hasMany(Review);
Book.belongsToMany(Label, { through: "book_label" });
Job.belongsTo(Book);

const novels = { where: { genre: "novel" }, order: ["id"] };
const ann = { where: { name: "ann" } };
const firstPage = { order: [["id", "ASC"]], limit: 1 };
// On MySQL and MariaDB, Sequelize omits `OF`.
const lockedJobs = { include: { model: Book, required: true }, lock: { level: Transaction.LOCK.UPDATE, of: Job } };

const loads = {
  "load by key": (transaction) => Book.findByPk(201, { transaction }),
  "load by condition": (transaction) => Book.findAll({ ...novels, transaction }),
  "load by include and key": (transaction) => Book.findByPk(201, { include: [Author, Review], transaction }),
  "load by nested include": (transaction) =>
    Author.findAll({ ...ann, include: { model: Book, include: Review }, transaction }),
  "load many-to-many by include": (transaction) => Book.findAll({ ...novels, include: Label, transaction }),
  "load by separate include": (transaction) =>
    Author.findAll({ ...ann, include: { model: Book, separate: true }, transaction }),
  "load by separate include with a limit": (transaction) =>
    Author.findAll({ where: { id: [101, 102] }, include: { model: Book, ...firstPage }, transaction }),
  "load by association": (transaction) => Book.build({ id: 201 }).getLabels({ transaction }),
  "load one with a collection": (transaction) =>
    Book.findOne({ where: { genre: "poems" }, include: Review, transaction }),
  "load a page": (transaction) => Book.findAll({ ...firstPage, offset: 1, include: Author, transaction }),
  "load a page with a collection": (transaction) =>
    Author.findAndCountAll({ ...firstPage, include: Book, distinct: true, transaction }),
  "load a page with a required collection": (transaction) =>
    Author.findAll({ ...firstPage, include: { model: Book, where: novels.where }, transaction }),
  "load beside a lock": (transaction) => Job.findByPk(501, { ...lockedJobs, transaction }),
};
// On MySQL and MariaDB, Sequelize omits `SKIP LOCKED`.
if (isPostgres) {
  loads["load beside SKIP LOCKED"] = (transaction) =>
    Job.findAll({ ...lockedJobs, ...firstPage, where: { state: "open" }, skipLocked: true, transaction });
}

const editedRows = (books) => edited(books).map((book) => book.get({ plain: true }));

const writes = {
  copy: (transaction, loaded) => Receipt.create(receiptFor(loaded), { transaction }),
  "save each": async (transaction, books) => {
    for (const book of edited(books)) {
      await book.save({ transaction });
    }
  },
  "save by upsert": async (transaction, books) => {
    for (const row of editedRows(books)) {
      await Book.upsert(row, { transaction });
    }
  },
  "save by bulkCreate": (transaction, books) =>
    Book.bulkCreate(editedRows(books), { updateOnDuplicate: ["genre", "note"], transaction }),
};

await db.authenticate();
await serve({ transaction: (work) => db.transaction(work), loads, writes });
