// The ways in which TypeORM loads and saves objects. See ../../README.md for the arguments and the steps.

import { DataSource, EntitySchema, In } from "typeorm";
import { account, edited, family, isPostgres, receiptFor, searchPath, serve } from "../steps.js";

const text = { type: "varchar" };

function entity(name, columns = {}, relations = {}) {
  return new EntitySchema({ name, columns: { id: { type: "int", primary: true }, note: text, ...columns }, relations });
}

const toOne = (target) => ({ type: "many-to-one", target, joinColumn: { name: `${target}_id` } });
const toMany = (target, inverseSide) => ({ type: "one-to-many", target, inverseSide });
const labels = {
  type: "many-to-many",
  target: "label",
  joinTable: { name: "book_label", joinColumn: { name: "book_id" }, inverseJoinColumn: { name: "label_id" } },
};

const Author = entity("author", { name: text }, { books: toMany("book", "author") });
const Book = entity(
  "book",
  { author_id: { type: "int" }, genre: text },
  { author: toOne("author"), reviews: toMany("review", "book"), labels },
);
const Review = entity("review", {}, { book: toOne("book") });
const Job = entity("job", { state: text }, { book: toOne("book") });
const Receipt = entity("receipt");

const db = new DataSource({
  ...account,
  type: family,
  username: account.user,
  extra: isPostgres ? { ...searchPath, idleTimeoutMillis: 0 } : {},
  poolSize: 1,
  entities: [Author, Book, Review, Job, Receipt, entity("label")],
});

const novels = { where: { genre: "novel" }, order: { id: "ASC" } };
const ann = { where: { name: "ann" } };

function lockedJobs(tx) {
  // TypeORM names the tables to lock only on PostgreSQL.
  const tables = isPostgres ? ["job"] : undefined;
  const jobs = tx.createQueryBuilder(Job, "job").innerJoinAndSelect("job.book", "book");
  return jobs.setLock("pessimistic_write", undefined, tables);
}

const loads = {
  "load by key": (tx) => tx.findOneBy(Book, { id: 201 }),
  "load by keys": (tx) => tx.findBy(Book, { id: In([201, 202]) }),
  "load by condition": (tx) => tx.find(Book, novels),
  "load by condition on a relation": (tx) => tx.findBy(Book, { author: ann.where }),
  "load by relations and key": (tx) => tx.findOne(Book, { where: { id: 201 }, relations: { author: true } }),
  "load by nested relations": (tx) => tx.find(Author, { ...ann, relations: { books: { reviews: true } } }),
  "load many-to-many by relations": (tx) => tx.find(Book, { ...novels, relations: { labels: true } }),
  "load relations by queries": (tx) =>
    tx.find(Author, { ...ann, relations: { books: { labels: true } }, relationLoadStrategy: "query" }),
  "load a page": (tx) => tx.find(Book, { order: { id: "ASC" }, skip: 1, take: 2 }),
  "load a page with a collection": (tx) =>
    tx.findAndCount(Author, { relations: { books: true }, order: { name: "ASC" }, take: 1 }),
  "load beside a lock": (tx) => lockedJobs(tx).where({ id: 501 }).getOne(),
  "load beside SKIP LOCKED": (tx) =>
    lockedJobs(tx).setOnLocked("skip_locked").where({ state: "open" }).orderBy("job.id").limit(1).getMany(),
};

const writes = {
  copy: (tx, loaded) => tx.insert(Receipt, receiptFor(loaded)),
  "save by update": async (tx, books) => {
    for (const book of edited(books)) {
      await tx.update(Book, book.id, book);
    }
  },
  "save by upsert": (tx, books) => tx.upsert(Book, edited(books), ["id"]),
  "merge by save": (tx, books) => tx.save(Book, edited(books)),
};

await db.initialize();
await serve({ transaction: (work) => db.transaction(work), loads, writes });
