//! Runs a transaction directly and through the proxy, rolls it back, and judges the result.

use super::fixture::Fixture;
use super::tables::Table;
use super::triggers::{COUNT, TOUCH};
use super::writes::{Transaction, Write};
use atone_tests::servers::database::APP;
use atone_tests::{form, sql};
use mysql_async::{Conn, prelude::Queryable};
use std::ops::RangeInclusive;
use std::time::UNIX_EPOCH;

const NOT_SUPPORTED: u16 = 1235;

/// The numbers of writes by outcome.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub undone: usize,
    refused: usize,
    failed_as_directly: usize,
}

impl Counts {
    pub(crate) fn writes(&self) -> usize {
        self.undone + self.refused + self.failed_as_directly
    }
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Row {
    /// All columns but the two below, which an undo may advance.
    values: String,
    version: i64,
    /// In microseconds since 1970.
    stamp: Option<u64>,
}

/// The result of a write on the direct connection.
struct Expected {
    /// Its error number, or 0.
    error: u16,
    rows: Vec<Row>,
}

/// The sessions for one table.
pub(crate) struct Checker<'a> {
    table: &'a Table,
    /// What `atone check` has reported.
    warnings: &'a str,
    direct: Conn,
    app: Conn,
}

impl<'a> Checker<'a> {
    pub(crate) async fn connect(
        fixture: &Fixture,
        schema: &str,
        table: &'a Table,
        warnings: &'a str,
    ) -> Self {
        let connect = async |port: u16| {
            let options = sql::options(port, APP, Some(schema));
            let mut conn = Conn::new(options.client_found_rows(table.counts_found_rows)).await.unwrap();
            conn.query_drop(&table.settings).await.unwrap();
            conn
        };
        let direct = connect(fixture.database.port()).await;
        let app = connect(fixture.proxy.port(fixture.kind())).await;
        Self { table, warnings, direct, app }
    }

    /// Checks one transaction. The error says what is wrong.
    pub(crate) async fn check(
        &mut self,
        transaction: &Transaction,
        counts: &mut Counts,
    ) -> Result<(), String> {
        let before = self.rows().await;
        let expected = self.run_directly(transaction).await;
        let start = UNIX_EPOCH.elapsed().unwrap().as_secs();
        let xid = sql::create(&mut self.app).await.unwrap();
        let written = self.run_tagged(transaction, &xid, &before, &expected, counts).await;
        if written.is_err() {
            self.app.query_drop("ROLLBACK").await.unwrap();
        }
        let status = sql::roll_back_xid(&mut self.app, &xid).await.unwrap();
        written?;
        if status != "rolled_back" {
            return Err(format!("the rollback ends as {status}"));
        }

        // A column without fractional digits may round the time up.
        let seconds = start..=UNIX_EPOCH.elapsed().unwrap().as_secs() + 1;
        let after = self.rows().await;
        let mut pairs = before.iter().zip(&after);
        if before.len() != after.len()
            || !pairs.all(|(before, after)| self.is_restored(before, after, &seconds))
        {
            return Err(format!("the undo is not exact: {}", difference(&before, &after)));
        }
        Ok(())
    }

    async fn run_directly(&mut self, transaction: &Transaction) -> Vec<Expected> {
        let mut expected = Vec::new();
        self.direct.query_drop("BEGIN").await.unwrap();
        for write in &transaction.writes {
            let error = sql::errno(&send(&mut self.direct, &write.sql, write).await);
            expected.push(Expected { error, rows: self.rows().await });
        }
        self.direct.query_drop("ROLLBACK").await.unwrap();
        expected
    }

    /// Runs the writes through the proxy until one is refused, and commits locally.
    async fn run_tagged(
        &mut self,
        transaction: &Transaction,
        xid: &str,
        before: &[Row],
        expected: &[Expected],
        counts: &mut Counts,
    ) -> Result<(), String> {
        if transaction.is_explicit {
            self.app.query_drop("BEGIN").await.unwrap();
        }
        let mut right = before;
        let mut accepted = 0;
        let mut is_refused = false;
        for (write, expected) in transaction.writes.iter().zip(expected) {
            let result = send(&mut self.app, &form::tagged(&write.sql, xid), write).await;
            match (sql::errno(&result), result) {
                (NOT_SUPPORTED, Err(error)) => {
                    self.check_refusal(transaction, &error.to_string())?;
                    counts.refused += 1;
                    is_refused = true;
                    break;
                }
                (_, Ok(())) if expected.error == 0 => accepted += 1,
                (error @ 1.., _) if error == expected.error => counts.failed_as_directly += 1,
                (_, result) => {
                    return Err(format!("{} gives {result:?}, and directly {}", write.sql, expected.error));
                }
            }
            right = &expected.rows;
        }
        if transaction.is_explicit {
            let result = self.app.query_drop("COMMIT").await;
            match (sql::errno(&result), result) {
                (_, Ok(())) => {}
                (NOT_SUPPORTED, Err(error)) => {
                    self.check_refusal(transaction, &error.to_string())?;
                    counts.refused += std::mem::take(&mut accepted);
                    right = before;
                }
                (_, Err(error)) => return Err(format!("COMMIT gives {error}")),
            }
        }

        // A refusal after the statement has run rolls the whole local transaction back.
        let rows = self.rows().await;
        if is_refused && transaction.is_explicit && rows == before {
            counts.refused += accepted;
            return Ok(());
        }
        counts.undone += accepted;
        if !rows.iter().map(|row| &row.values).eq(right.iter().map(|row| &row.values)) {
            return Err(format!(
                "the rows differ from those of the direct run: {}",
                difference(right, &rows)
            ));
        }
        Ok(())
    }

    fn check_refusal(&self, transaction: &Transaction, message: &str) -> Result<(), String> {
        let names = self.table.triggers.iter().map(|trigger| self.table.name_of(trigger));
        let named = Vec::from_iter(names.filter(|name| message.contains(name)));
        if named.is_empty() && transaction.writes.iter().any(|write| write.has_rounded_key) {
            return Ok(());
        }
        if named.is_empty() || self.table.is_supported() {
            return Err(format!("a supported write is refused: {message}"));
        }
        match named.iter().find(|name| !self.warnings.contains(*name)) {
            Some(name) => Err(format!("atone check has not warned of {name}: {message}")),
            None => Ok(()),
        }
    }

    /// Whether a row is as it was, apart from what its triggers advance. The transaction ran in these `seconds`.
    fn is_restored(&self, before: &Row, after: &Row, seconds: &RangeInclusive<u64>) -> bool {
        let is_current = after.stamp.is_some_and(|stamp| seconds.contains(&(stamp / 1_000_000)));
        before.values == after.values
            && (after.version == before.version || self.table.has(COUNT) && after.version > before.version)
            && (after.stamp == before.stamp || self.table.has(TOUCH) && is_current)
    }

    /// The table's rows, sorted.
    async fn rows(&mut self) -> Vec<Row> {
        let mut columns = Vec::from(["id", "n", "name", "former"].map(String::from));
        columns.extend(
            self.table.types.iter().enumerate().map(|(at, of)| of.exact.replace('#', &format!("c{at}"))),
        );
        let texts = Vec::from_iter(columns.iter().map(|column| format!("QUOTE(CAST({column} AS CHAR))")));
        let query = format!(
            "SELECT CONCAT_WS(' ', {}), version, CAST(UNIX_TIMESTAMP(stamp) * 1000000 AS UNSIGNED) FROM {}",
            texts.join(", "),
            self.table.name
        );
        let mut rows = self
            .direct
            .query_map(query, |(values, version, stamp)| Row { values, version, stamp })
            .await
            .unwrap();
        rows.sort();
        rows
    }
}

/// Runs `sql` as text, or with the write's parameters.
async fn send(conn: &mut Conn, sql: &str, write: &Write) -> mysql_async::Result<()> {
    match &write.params {
        Some(params) => conn.exec_drop(sql, params.clone()).await,
        None => conn.query_drop(sql).await,
    }
}

fn difference(right: &[Row], found: &[Row]) -> String {
    let copies = |rows: &[Row], row: &Row| rows.iter().filter(|other| *other == row).count();
    let missing = Vec::from_iter(right.iter().filter(|row| copies(found, row) < copies(right, row)));
    let extra = Vec::from_iter(found.iter().filter(|row| copies(found, row) > copies(right, row)));
    format!("missing {missing:?}, extra {extra:?}")
}
