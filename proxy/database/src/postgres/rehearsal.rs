//! Proves before a local commit that the undo of an unusual table will work, by trying parts of that undo.
//!
//! A table is *plain* if all its types and properties are on a list of safe ones (`super::plain`). It needs no proof. For any
//! other table, the field `unlisted` of its catalog entry says which *rehearsals* it needs:
//!
//! | part of `Unlisted` | what is not on the list | rehearsal |
//! |---|---|---|
//! | `statements` | a reason why the server may reject a kind of statement | plan the undo's statements |
//! | `storage` | an index or a property | insert the old rows into a temporary copy |
//! | `columns` | the types of these columns | have the server send the old values back |
//!
//! All of it runs in a transaction that is rolled back, with the role and the settings that the undo would have. A `Runner` holds
//! both. Its role is the table's `owner` if that is set, and otherwise the service account. Its settings come from the undo
//! record's `Environment`.
//!
//! The errors suggest `mode = "auto"`, which lets the proxy choose an XA branch. Such a branch needs no undo.
//!
//! A table's `Layout` is the binary format of its rows. `images` is a FROM item that builds rows from parameters, which
//! `image_values` gives. `TREE` is a WITH clause that lists the table and its partitions. `Session::finish` marks the connection
//! as idle, and converts the driver's error.

use super::{
    BackendError, Entry, Postgres,
    as_owner::Query,
    owners::qualified,
    partition_tree::TREE,
    pool::Session,
    runner::Runner,
    tx::{bound, image_values, images, records, rows_per_query, values},
};
use crate::catalog::expressions::Dependence;
use atone_protocol::dyn_future;
use atone_sql::{
    postgres::quote,
    table::{Datum, Row, Table},
};
use atone_undo_log::{
    images::postgres::{Layout, Matching},
    record::Environment,
};
use std::collections::BTreeSet;
use tokio_postgres::types::Type;

/// For each index on an expression or with a condition: an expression for what it holds of a row.
const INDEX_VALUES: &str = "SELECT DISTINCT format('CASE WHEN %s THEN pg_catalog.record_send(ROW(%s)) END', \
    coalesce(pg_get_expr(indpred, indrelid), 'true'), coalesce(pg_get_expr(indexprs, indrelid), '0')) \
    FROM tree JOIN pg_index ON indrelid = tree.oid WHERE indisready AND (indexprs IS NOT NULL OR indpred IS NOT NULL)";

/// A kind of statement that an undo runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum UndoStatement {
    Insert,
    Update,
    Delete,
}

/// A query on before images that returns one text.
pub struct ImageQuery {
    pub sql: String,
    /// The OID of each parameter's type, and its value in binary form.
    pub params: Vec<(u32, Option<Datum>)>,
    /// Its result in the undo's environment.
    pub result: String,
}

impl Postgres {
    /// Why the undo would fail or be inexact, if it would.
    ///
    /// * `rows` are the images whose values the undo sends to the server. These are all before images, and also the after images
    ///   if the undo finds rows by a value of an unlisted type.
    /// * `rows_before_branch` has only the images of rows as they were before the branch. Only those go into the temporary copy,
    ///   where two versions of one row would clash in a unique index.
    /// * `statements` are the kinds of statements that the undo would run.
    #[dyn_future]
    pub async fn rehearse(
        &self,
        entry: &Entry,
        rows: &[&Row],
        rows_before_branch: &[&Row],
        statements: &BTreeSet<UndoStatement>,
        environment: &Environment,
    ) -> Result<Option<String>, BackendError> {
        let (Ok(table), Some(layout)) = (&entry.table, &entry.as_postgres().layout) else { return Ok(None) };
        let unlisted = &entry.as_postgres().unlisted;
        let (mut session, runner) = self.reader(entry, (&table.schema, &table.name)).await?;

        // The undo of an INSERT deletes, which makes the server follow each foreign key with the rights of the child's owner. The
        // query finds the child tables whose owner lacks those rights.
        if unlisted.statements.is_some() && statements.contains(&UndoStatement::Delete) {
            let query = format!("{TREE}{}", super::plain::POWERLESS_CHILDREN);
            let found = session.recurring_query(&query, &[(&layout.oid, Type::OID)]).await?;
            if let Some(row) = found.first() {
                let child: String = session.finish(row.try_get(0))?;
                let why = format!(
                    "the undo could not delete a new row, because the owner of {child} lacks the right to follow its foreign key. \
                     Grant that owner SELECT, UPDATE and DELETE on {child}, or set mode = \"auto\""
                );
                session.end_reading().await?;
                return Ok(Some(why));
            }
        }

        // Run the proofs that this table needs.
        if !session.in_transaction() {
            session.begin("").await?;
        }
        let mut rehearsal =
            Rehearsal { session: &mut session, runner: runner.within(environment), entry, table, layout };
        let rehearsed = async {
            if unlisted.statements.is_some() {
                rehearsal.plan(statements).await?;
            }
            if unlisted.storage.is_some() {
                rehearsal.insert_into_copy(rows_before_branch).await?;
            }
            Ok::<_, BackendError>(unlisted.columns.is_empty() || rehearsal.gives_back(rows).await?)
        };
        let why = match rehearsed.await {
            Ok(true) => None,
            Ok(false) => Some(format!(
                "the server does not take an old value of {} back unchanged. Store it as text, or set mode = \"auto\"",
                unlisted.columns.join(" or ")
            )),
            Err(error) => {
                let Some(cause) = error.refusal() else { return Err(error) };
                Some(format!(
                    "the server would reject the undo: {cause}. Remove that cause, or set mode = \"auto\""
                ))
            }
        };
        session.end_reading().await?;
        Ok(why)
    }

    /// Queries for a digest of what the indexes would hold of these before images, each with its result in the undo's
    /// environment. The caller runs them in the writer's session, which must get the same results.
    ///
    /// The server trusts that an index's functions are immutable. A user's function may still read any setting.
    #[dyn_future]
    pub async fn index_value_queries(
        &self,
        entry: &Entry,
        rows: &[&Row],
        environment: &Environment,
    ) -> Result<Vec<ImageQuery>, BackendError> {
        let (Ok(table), Some(layout)) = (&entry.table, &entry.as_postgres().layout) else {
            return Ok(Vec::new());
        };

        // Only a table whose expressions call a function that may run SQL needs this comparison.
        if entry.as_postgres().dependence < Dependence::Code || rows.is_empty() {
            return Ok(Vec::new());
        }
        let (mut session, runner) = self.reader(entry, (&table.schema, &table.name)).await?;
        let runner = runner.within(environment);
        let found =
            session.recurring_query(&format!("{TREE}{INDEX_VALUES}"), &[(&layout.oid, Type::OID)]).await?;
        let expressions: Vec<&str> = session.finish(found.iter().map(|row| row.try_get(0)).collect())?;
        if expressions.is_empty() {
            session.end_reading().await?;
            return Ok(Vec::new());
        }
        let mut queries = Vec::new();
        for rows in rows.chunks(rows_per_query(table.columns.len())) {
            let sql = format!(
                "SELECT pg_catalog.encode(pg_catalog.sha256(pg_catalog.string_agg(pg_catalog.record_send(ROW({})), '')), 'hex') FROM {}",
                expressions.join(", "),
                images(table, layout, rows.len())
            );
            let params = image_values(layout, rows);
            let digests = session
                .read_as(&runner, Query { sql: &sql, params: &bound(&params), columns: &["text"] })
                .await?;
            let result = session.finish(digests.iter().map(|row| row.try_get::<_, &str>(0)).collect())?;
            let params = params.iter().map(|(value, kind)| (kind.oid(), value.0.map(Datum::from))).collect();
            queries.push(ImageQuery { sql, params, result });
        }
        session.end_reading().await?;
        Ok(queries)
    }
}

/// A session in which one table's undo is tried.
struct Rehearsal<'a> {
    session: &'a mut Session,
    runner: Runner,
    entry: &'a Entry,
    table: &'a Table,
    layout: &'a Layout,
}

impl Rehearsal<'_> {
    /// Has the server prepare the statements without running them. It then checks the rights, and whether logical replication
    /// allows them on a published table.
    async fn plan(&mut self, statements: &BTreeSet<UndoStatement>) -> Result<(), BackendError> {
        let name = qualified(&self.table.schema, &self.table.name);
        let only = if self.table.only { "ONLY" } else { "" };
        let column = self.table.columns.first().map(|column| quote(&column.name)).unwrap_or_default();
        for statement in statements {
            let sql = match statement {
                UndoStatement::Insert => {
                    format!(
                        "EXPLAIN INSERT INTO {name} ({column}) OVERRIDING SYSTEM VALUE SELECT {column} FROM {name}"
                    )
                }
                UndoStatement::Update => format!("EXPLAIN UPDATE {only} {name} SET {column} = DEFAULT"),
                UndoStatement::Delete => format!("EXPLAIN DELETE FROM {only} {name}"),
            };
            self.session.query_as(&self.runner, Query { sql: &sql, params: &[], columns: &[] }).await?;
        }
        Ok(())
    }

    /// Inserts these rows into a temporary table that has the same indexes and constraints.
    async fn insert_into_copy(&mut self, rows: &[&Row]) -> Result<(), BackendError> {
        let name = qualified(&self.table.schema, &self.table.name);
        let columns = Vec::from_iter(self.table.columns.iter().map(|column| quote(&column.name))).join(", ");
        let create = format!(
            "CREATE TEMPORARY TABLE atone_copy (LIKE {name} INCLUDING INDEXES INCLUDING GENERATED INCLUDING CONSTRAINTS)"
        );
        // Statements that run as the table's owner go through a function, which takes their three texts as parameters too.
        // Counting two more values for each row leaves room for them.
        for rows in rows.chunks(rows_per_query(self.table.columns.len() + 2)) {
            let source = images(self.table, self.layout, rows.len());
            let insert = format!("INSERT INTO pg_temp.atone_copy ({columns}) SELECT {columns} FROM {source}");
            let params = image_values(self.layout, rows);
            let params = bound(&params);
            let statements = [
                Query { sql: &create, params: &[], columns: &[] },
                Query { sql: &insert, params: &params, columns: &[] },
                Query { sql: "DROP TABLE pg_temp.atone_copy", params: &[], columns: &[] },
            ];
            if let Some(owner) = &self.runner.owner {
                self.session.call_as(owner, &self.runner, &statements).await?;
                continue;
            }
            for query in statements {
                self.session.query_as(&self.runner, query).await?;
            }
        }
        Ok(())
    }

    /// Whether the columns of unlisted types survive an undo. That needs two things. The server must send these images back as it
    /// has received them. And the values that it makes of them must have the same text as the stored values.
    async fn gives_back(&mut self, rows: &[&Row]) -> Result<bool, BackendError> {
        let name = quote(&self.table.name);
        // A cast to text shows what a send function may leave out, such as the declaration of an XML value.
        let digest = |source: &str| {
            let columns = self.entry.as_postgres().unlisted.columns.iter();
            let texts =
                Vec::from_iter(columns.map(|column| format!("{source}.{}::pg_catalog.text", quote(column))));
            format!("pg_catalog.sha256(pg_catalog.record_send(ROW({})))", texts.join(", "))
        };

        // These collect the digests of the values that the server makes of the images, and of the committed rows.
        let mut received = BTreeSet::new();
        let mut stored = BTreeSet::new();
        for rows in rows.chunks(rows_per_query(self.table.columns.len())) {
            let source = images(self.table, self.layout, rows.len());
            let sql = format!("SELECT {}, pg_catalog.record_send({name}.*) FROM {source}", digest(&name));
            let params = image_values(self.layout, rows);
            let query = Query { sql: &sql, params: &bound(&params), columns: &["bytea", "bytea"] };
            let found = self.session.query_as(&self.runner, query).await?;

            // `records` takes the last column, in which the server has sent each row back. Compare its stored columns with the
            // image.
            let returned_records = self.session.finish(records(&found))?;
            let is_unchanged = |(record, image): (&&[u8], &&Row)| {
                self.layout.stored_columns(self.table, record).as_ref() == Some(*image)
            };
            if returned_records.len() != rows.len() || !returned_records.iter().zip(rows).all(is_unchanged) {
                return Ok(false);
            }
            for row in &found {
                received.insert(self.session.finish(row.try_get::<_, Vec<u8>>(0))?);
            }

            // Find the same rows in the table. The branch has not committed, so this session sees them as they were before it.
            let matching = Matching::rows(self.table, rows);
            let sql = matching.select(&digest("t"), self.table);
            let params = values(self.entry, &matching);
            let query = Query { sql: &sql, params: &bound(&params), columns: &["bytea"] };
            for row in self.session.query_as(&self.runner, query).await? {
                stored.insert(self.session.finish(row.try_get::<_, Vec<u8>>(0))?);
            }
        }

        // An image may be of a row version that was never committed, so `received` may have more.
        Ok(stored.is_subset(&received))
    }
}
