//! The PostgreSQL side of the tables that `crate::service` uses with the same code on both servers: the outbox, the barrier, the
//! enlisted tables, the resolutions and the progress. It has their SQL, and the functions that run a statement given as text.
//!
//! The *outbox* holds messages until they are delivered. The *barrier* has the tokens by which a service recognizes repeated
//! calls. The *enlisted* tables are those that global transactions have used lately. The *resolutions* record the branches that
//! were finished despite dirty writes. The *progress* is a time that the proxies keep advancing, so that a restore shows.

use super::{Postgres, Publications};
use crate::{BackendError, own_tables::Syntax};
use std::{sync::Arc, time::Duration};
use tokio_postgres::SimpleQueryMessage;

/// The timeout of a statement, because a dead host never replies.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The parts of those statements that differ between the servers. `Syntax` explains each field.
///
/// Messages and barrier tokens are inserted in the client's own transaction, and so under the client's role. Every role therefore
/// gets INSERT on those columns, and no other right. `atone.progress` has a single row, whose key is `one`.
pub(crate) const SYNTAX: Syntax = Syntax {
    now: "(EXTRACT(epoch FROM pg_catalog.statement_timestamp()) * 1000000)::pg_catalog.int8",
    // Without COLLATE, the result would inherit the collation of the argument `'UTF8'`, whose type is `name`. No index serves
    // that collation.
    hex: ("pg_catalog.convert_from(pg_catalog.decode('", "', 'hex'), 'UTF8') COLLATE pg_catalog.\"default\""),
    insert: ("INSERT INTO", " ON CONFLICT DO NOTHING RETURNING 1"),
    delete_barriers: "DELETE FROM atone.barrier",
    by_index: "SET LOCAL enable_seqscan = off; SET LOCAL enable_bitmapscan = off; SET LOCAL enable_sort = off; ",
    outbox_by: |_| "atone.outbox".to_owned(),
    delete_from: "DELETE FROM",
    for_each_key,
    create_outbox: "CREATE TABLE atone.outbox ( \
        id varchar(26) PRIMARY KEY, \
        xid varchar(26) NOT NULL, \
        target varchar(64) NOT NULL, \
        message_key varchar(255) NOT NULL, \
        payload text NOT NULL CHECK (octet_length(payload) <= 1048576), \
        state varchar(8) NOT NULL, \
        created_at bigint NOT NULL, \
        attempts integer NOT NULL DEFAULT 0, \
        next_at bigint NOT NULL DEFAULT 0, \
        last_error varchar(255) NOT NULL DEFAULT '', \
            traceparent varchar(55) NOT NULL DEFAULT ''); \
        CREATE INDEX ON atone.outbox (state, target, created_at); \
        CREATE INDEX ON atone.outbox (target, message_key, created_at); \
        CREATE INDEX ON atone.outbox (xid); \
        REVOKE ALL ON atone.outbox FROM PUBLIC; \
        GRANT INSERT (id, xid, target, message_key, payload, state, created_at, next_at, traceparent) \
            ON atone.outbox TO PUBLIC",
    create_enlisted: "CREATE TABLE atone.enlisted (name text PRIMARY KEY, used_at timestamptz NOT NULL); \
        REVOKE ALL ON atone.enlisted FROM PUBLIC",
    create_resolutions: "CREATE TABLE atone.resolutions (xid varchar(26), branch varchar(16), recorded_at bigint NOT NULL, \
        summary text NOT NULL, images text NOT NULL, PRIMARY KEY (xid, branch)); \
        CREATE INDEX ON atone.resolutions (recorded_at); \
        REVOKE ALL ON atone.resolutions FROM PUBLIC",
    create_progress: "CREATE TABLE atone.progress (one int PRIMARY KEY, time_ms bigint NOT NULL); \
        REVOKE ALL ON atone.progress FROM PUBLIC",
    advance_progress: "ON CONFLICT (one) DO UPDATE SET time_ms = greatest(progress.time_ms, {time})",
    renew_enlisted: "ON CONFLICT (name) DO UPDATE SET used_at = now()",
    create_barrier: "CREATE TABLE atone.barrier (token varchar(128) PRIMARY KEY, created_at bigint NOT NULL); \
        CREATE INDEX ON atone.barrier (created_at); \
        REVOKE ALL ON atone.barrier FROM PUBLIC; \
        GRANT INSERT (token, created_at) ON atone.barrier TO PUBLIC",
};

/// Migrates the outbox from version 1 to 2. Publishers queue behind it, so it does not wait long.
const MIGRATION: &str = "SET LOCAL lock_timeout = '200ms'; \
    ALTER TABLE atone.outbox ADD traceparent varchar(55) NOT NULL DEFAULT ''; \
    GRANT INSERT (next_at, traceparent) ON atone.outbox TO PUBLIC";

/// Builds one statement that runs `query` for each message key. Each of `keys` is the key's SQL and its row limit, which replace
/// `{key}` and `{limit}`.
fn for_each_key(query: &str, keys: &[(String, usize)]) -> String {
    let values = Vec::from_iter(keys.iter().map(|(key, limit)| format!("({key}, {limit})"))).join(",");
    let query = query.replace("{key}", "lane.key").replace("{limit}", "lane.size");
    format!("SELECT found.* FROM (VALUES {values}) lane (key, size), LATERAL ({query}) found")
}

impl Postgres {
    pub(crate) async fn migrate_outbox(&self, allow_publication: bool) -> Result<(), BackendError> {
        self.change_schema(MIGRATION, allow_publication).await
    }

    /// Runs SQL in the simple protocol, and also returns the server's *identity*, a text that changes whenever it may have lost
    /// commits. If `server` is given, the primary must have that identity.
    async fn simple(
        &self,
        server: Option<&str>,
        sql: &str,
    ) -> Result<(Vec<SimpleQueryMessage>, Arc<str>), BackendError> {
        let (mut session, primary) = self.query_connection().await?;
        BackendError::require_server(&self.name, server, &primary)?;
        let answer = tokio::time::timeout(TIMEOUT, session.ask().simple_query(sql)).await;
        let answer = answer.map_err(|_| BackendError::Timeout(self.name.clone()))?;
        Ok((session.finish(answer)?, primary))
    }

    /// Runs a query, and returns its rows as text with the server's identity. NULL becomes an empty text.
    pub(crate) async fn select_text(&self, sql: &str) -> Result<(Vec<Vec<String>>, Arc<str>), BackendError> {
        let (messages, primary) = self.simple(None, sql).await?;
        let rows = messages.iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => {
                Some((0..row.len()).map(|at| row.get(at).unwrap_or_default().to_owned()).collect())
            }
            _ => None,
        });
        Ok((rows.collect(), primary))
    }

    /// Runs SQL, and returns the number of rows that its last statement has changed. If `server` is given, the primary must have
    /// that identity.
    pub(crate) async fn change(&self, server: Option<&str>, sql: &str) -> Result<u64, BackendError> {
        match self.simple(server, sql).await?.0.last() {
            Some(SimpleQueryMessage::CommandComplete(rows)) => Ok(*rows),
            _ => Ok(0),
        }
    }

    /// Adds a table or a column to the schema `atone`. It fails if a publication would include the change, which would stop a
    /// subscriber of logical replication, unless `allow_publication` is set.
    pub(crate) async fn change_schema(&self, sql: &str, allow_publication: bool) -> Result<(), BackendError> {
        let client = self.connector.get().connect().await?;
        Publications::read(&client, &self.name)
            .await?
            .before_new_table()
            .check(&self.name, allow_publication)?;
        client.batch_execute(sql).await.map_err(|error| BackendError::database(&self.name, error))
    }
}
