//! Reads of applications' rows during phase one.
//!
//! They take no locks. On the session's own connection a locking read of a missing row would lock a gap, and make
//! concurrent inserts deadlock. A plain read there would fix the session's snapshot too early.

use super::{MySql, tx::bytes};
use crate::backend::BackendError;
use mysql_async::prelude::Queryable;

/// In seconds. An ALTER TABLE that waits for the session also blocks these reads, and the server cannot see that cycle.
const METADATA_LOCK_WAIT: u8 = 3;

/// Which version of each row a read returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Visibility {
    /// The last committed one.
    Committed,
    /// The latest, including every session's uncommitted changes.
    Latest,
}

impl MySql {
    /// Runs SELECTs, and returns the rows of each. They must contain no SQL from a client.
    pub async fn read_rows(
        &self,
        visibility: Visibility,
        queries: &[String],
    ) -> Result<Vec<Vec<Vec<Option<Vec<u8>>>>>, BackendError> {
        if queries.is_empty() {
            return Ok(Vec::new());
        }
        let level = match visibility {
            Visibility::Committed => "READ COMMITTED",
            Visibility::Latest => "READ UNCOMMITTED",
        };
        let (mut conn, _) = self.query_connection().await?;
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
                result.collect::<mysql_async::Row>().await?;
                let rows = result.collect::<mysql_async::Row>().await?;
                result.drop_result().await.map(|()| rows)
            };
            let rows = read.await.map_err(|error| self.wrap(error))?;
            results.push(rows.into_iter().map(|row| row.unwrap().into_iter().map(bytes).collect()).collect());
        }
        Ok(results)
    }
}
