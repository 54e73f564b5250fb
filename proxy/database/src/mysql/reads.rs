//! Reads of applications' rows before a write and during phase one.
//!
//! They run on the service account's connections, and take no row locks. The session's own connection would not do. There, a
//! locking read of a missing row would lock a gap, and make concurrent inserts deadlock. A plain read would fix the session's
//! snapshot too early.

use super::MySql;
use crate::BackendError;
use atone_protocol::dyn_future;
use atone_sql::mysql::sql::{hex, identifier};
use atone_sql::table::Datum;
use mysql_async::Value;
use mysql_async::prelude::Queryable;

/// How many seconds a read waits for a metadata lock. The limit breaks a cycle that the server cannot see: an ALTER TABLE waits
/// for the client's session, this read queues behind the ALTER TABLE, and the session waits for this read.
const METADATA_LOCK_WAIT: u8 = 3;

/// Which version of each row a read returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Visibility {
    /// The last committed one.
    Committed,
    /// The latest, including every session's uncommitted changes.
    Latest,
}

impl Visibility {
    fn level(self) -> &'static str {
        match self {
            Self::Committed => "READ COMMITTED",
            Self::Latest => "READ UNCOMMITTED",
        }
    }
}

impl MySql {
    /// Runs a SELECT that finds the rows which a client's statement is expected to choose. It runs in `schema`, and in
    /// `time_zone` if that is given, once for each visibility, in one round trip. Each run returns up to `max_rows` rows, and
    /// stops after a second. The result has the rows of all runs together.
    ///
    /// The query runs with the service account's rights. So it must not contain a client's own text, only SQL that
    /// `atone_undo_log` has generated from that text. The caller must also have checked that the client's own account may run the
    /// query.
    #[dyn_future]
    pub async fn read_expected(
        &self,
        (schema, time_zone): (&str, Option<&str>),
        query: &str,
        visibilities: &[Visibility],
        max_rows: usize,
    ) -> Result<Vec<Vec<Option<Datum>>>, BackendError> {
        let query = match self.mariadb {
            true => format!(
                "SET STATEMENT max_statement_time = 1, lock_wait_timeout = 1, sql_select_limit = {max_rows} FOR {query}"
            ),
            false => query.replacen(
                "SELECT",
                &format!("SELECT /*+ MAX_EXECUTION_TIME(1000) SET_VAR(sql_select_limit = {max_rows}) */"),
                1,
            ),
        };

        // SET TRANSACTION applies only to the next transaction, and the COMMIT ends that. `AND NO CHAIN NO RELEASE` overrides the
        // server's `completion_type`, under which a COMMIT might begin another one or close the connection.
        let run = |visibility: &Visibility| {
            format!(
                "SET TRANSACTION ISOLATION LEVEL {}, READ ONLY; {query}; COMMIT AND NO CHAIN NO RELEASE",
                visibility.level()
            )
        };
        let mut statements = Vec::from_iter(visibilities.iter().map(run));
        if let Some(zone) = time_zone {
            statements.insert(0, format!("SET SESSION time_zone = _utf8mb4 {}", hex(zone.as_bytes())));
            statements.push("SET SESSION time_zone = '+00:00'".to_owned());
        }
        let (statements, max_rows) =
            (format!("USE {}; {}", identifier(schema), statements.join("; ")), max_rows * visibilities.len());
        let (mut conn, _) = self.query_connection().await?;

        // Have the pool reset the connection when it returns, unless the read succeeds. After an error, the isolation level would
        // otherwise apply to its next user.
        conn.reset_connection(true);
        let read = async {
            let mut result = conn.query_iter(statements).await?;
            let mut rows = Vec::new();
            while !result.is_empty() {
                result
                    .for_each(|row| {
                        if rows.len() < max_rows {
                            rows.push(row.unwrap().into_iter().map(bytes).collect());
                        }
                    })
                    .await?;
            }
            result.drop_result().await.map(|()| rows)
        };
        let rows = read.await;
        conn.reset_connection(rows.is_err());
        rows.map_err(|error| self.wrap(error))
    }

    /// Runs SELECTs, and returns the rows of each. They must contain no SQL from a client.
    #[dyn_future]
    pub async fn read_rows(
        &self,
        visibility: Visibility,
        queries: &[String],
    ) -> Result<Vec<Vec<Vec<Option<Datum>>>>, BackendError> {
        if queries.is_empty() {
            return Ok(Vec::new());
        }
        let level = visibility.level();
        let (mut conn, _) = self.query_connection().await?;

        // As in `read_expected`, the connection is reset unless all reads succeed.
        conn.reset_connection(true);
        let mut results = Vec::with_capacity(queries.len());
        for query in queries {
            let wait = format!("lock_wait_timeout = {METADATA_LOCK_WAIT}");
            let query = match self.mariadb {
                true => format!("SET STATEMENT {wait} FOR {query}"),
                false => query.replacen("SELECT", &format!("SELECT /*+ SET_VAR({wait}) */"), 1),
            };
            let read = async {
                let mut result =
                    conn.query_iter(format!("SET TRANSACTION ISOLATION LEVEL {level}; {query}")).await?;

                // Skip the empty result of the SET.
                result.collect::<mysql_async::Row>().await?;
                let rows = result.collect::<mysql_async::Row>().await?;
                result.drop_result().await.map(|()| rows)
            };
            let rows = read.await.map_err(|error| self.wrap(error))?;
            results.push(rows.into_iter().map(|row| row.unwrap().into_iter().map(bytes).collect()).collect());
        }
        conn.reset_connection(false);
        Ok(results)
    }
}

/// A value of a result in the text protocol. `None` stands for NULL.
pub(super) fn bytes(value: Value) -> Option<Datum> {
    match value {
        Value::Bytes(bytes) => Some(bytes.into()),
        _ => None,
    }
}
