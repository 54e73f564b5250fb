//! Runs the SQL for the proxy's own tables, which is nearly the same in both dialects. Results are text.
//!
//! `Side` says whether the database is MySQL or PostgreSQL. `Syntax` has the fragments of SQL that differ between the two. The
//! *identity* of the primary is a text that changes with a restart or failover, after which the server may have lost writes.

use super::{Backend, Side};
use crate::{BackendError, mysql, own_tables::Syntax, postgres};
use atone_protocol::dyn_future;
use std::{fmt::Write, sync::Arc};

impl Backend {
    pub(super) fn syntax(&self) -> &'static Syntax {
        match &self.side {
            Side::MySql(_) => &mysql::SYNTAX,
            Side::Postgres(_) => &postgres::SYNTAX,
        }
    }

    /// A text as an SQL expression in hexadecimal, which is safe under any session's settings.
    pub(super) fn text(&self, text: &str) -> String {
        let (before, after) = self.syntax().hex;
        let hex = text.bytes().fold(before.to_owned(), |mut sql, byte| {
            let _ = write!(sql, "{byte:02x}");
            sql
        });
        hex + after
    }

    /// Like [`Self::text`], but shorter where it can be. Only for service connections, whose settings are known.
    pub(super) fn literal(&self, text: &str) -> String {
        match text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)) {
            true => format!("'{text}'"),
            false => self.text(text),
        }
    }

    pub(super) fn literals(&self, texts: &[&str]) -> String {
        Vec::from_iter(texts.iter().map(|text| self.literal(text))).join(",")
    }

    /// The rows of a query as text, and the identity of the primary that it ran on. The query must have `N` columns. A row with
    /// another number is dropped.
    pub(super) async fn select<const N: usize>(
        &self,
        sql: &str,
    ) -> Result<(Vec<[String; N]>, Arc<str>), BackendError> {
        let (rows, primary) = match &self.side {
            Side::MySql(mysql) => Box::pin(mysql.select_text(sql)).await?,
            Side::Postgres(postgres) => Box::pin(postgres.select_text(sql)).await?,
        };
        Ok((rows.into_iter().filter_map(|row| row.try_into().ok()).collect(), primary))
    }

    /// Runs a statement, and returns the number of changed rows.
    #[dyn_future]
    pub(super) async fn change(&self, sql: &str) -> Result<u64, BackendError> {
        self.change_on(None, sql).await
    }

    /// Like [`Self::change`], but if `server` is given, it fails unless the primary has that identity.
    pub(super) async fn change_on(&self, server: Option<&str>, sql: &str) -> Result<u64, BackendError> {
        match &self.side {
            Side::MySql(mysql) => Box::pin(mysql.change(server, sql)).await,
            Side::Postgres(postgres) => Box::pin(postgres.change(server, sql)).await,
        }
    }

    #[dyn_future]
    pub(super) async fn has_table(&self, table: &str) -> Result<bool, BackendError> {
        let name = table.trim_start_matches("atone.");
        let query = format!(
            "SELECT 1 FROM information_schema.tables WHERE table_schema = 'atone' AND table_name = '{name}'"
        );
        Ok(!self.select::<1>(&query).await?.0.is_empty())
    }

    /// Creates a table unless it exists. On PostgreSQL that fails if a publication would include the table, since a subscriber
    /// that lacks it would stop replicating. The setting `allow_publication` permits it anyway.
    pub(super) async fn create_table(&self, table: &str, create: &str) -> Result<(), BackendError> {
        if self.has_table(table).await? {
            return Ok(());
        }
        let created = match &self.side {
            Side::MySql(mysql) => mysql.change(None, create).await.map(drop),
            Side::Postgres(postgres) => {
                postgres.change_schema(create, self.account().allow_publication).await
            }
        };
        // Another proxy may have created it meanwhile.
        if self.has_table(table).await? { Ok(()) } else { created }
    }
}
