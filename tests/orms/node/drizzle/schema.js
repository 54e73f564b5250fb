// The tables of ../../loads.sql.

import { relations } from "drizzle-orm";
import * as mysql from "drizzle-orm/mysql-core";
import * as postgres from "drizzle-orm/pg-core";
import { isPostgres } from "../steps.js";

const table = isPostgres ? postgres.pgTable : mysql.mysqlTable;
const integer = isPostgres ? postgres.integer : mysql.int;
const text = isPostgres ? postgres.text : mysql.text;

const noted = (name, columns = {}) => table(name, { id: integer().primaryKey(), note: text(), ...columns });

export const author = noted("author", { name: text() });
export const book = noted("book", { authorId: integer("author_id"), genre: text() });
export const review = noted("review", { bookId: integer("book_id") });
export const label = noted("label");
export const bookLabel = table("book_label", { bookId: integer("book_id"), labelId: integer("label_id") });
export const job = noted("job", { bookId: integer("book_id"), state: text() });
export const car = noted("car", { state: text() });
export const bike = noted("bike", { state: text() });
export const receipt = noted("receipt");

const by = (column, parent) => ({ fields: [column], references: [parent.id] });

export const authorRelations = relations(author, ({ many }) => ({ books: many(book) }));
export const bookRelations = relations(book, ({ one, many }) => ({
  author: one(author, by(book.authorId, author)),
  reviews: many(review),
  labels: many(bookLabel),
}));
export const reviewRelations = relations(review, ({ one }) => ({ book: one(book, by(review.bookId, book)) }));
export const bookLabelRelations = relations(bookLabel, ({ one }) => ({
  book: one(book, by(bookLabel.bookId, book)),
  label: one(label, by(bookLabel.labelId, label)),
}));
export const jobRelations = relations(job, ({ one }) => ({ book: one(book, by(job.bookId, book)) }));
