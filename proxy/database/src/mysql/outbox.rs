//! The outbox and barrier tables on MySQL. Their texts are binary, so that no collation makes two of them equal.
//!
//! The *outbox* holds published messages until they are delivered. The *barrier* holds the tokens of calls that a service has
//! handled. `SYNTAX` also creates `atone.enlisted`, `atone.resolutions` and `atone.progress`: see `crate::own_tables`.
//!
//! The statements on these tables are built once for both dialects, in `crate::service`. This file has what that code needs from
//! MySQL: the fragments in `SYNTAX`, and `select_text` and `change`, with which `service::portable` runs the finished SQL.

use super::{MySql, connect::close_quietly};
use crate::{BackendError, own_tables::Syntax};
use mysql_async::{Row, Value, prelude::Queryable};
use std::sync::Arc;

pub(crate) const SYNTAX: Syntax = Syntax {
    // The server's time in Unix microseconds, for columns such as `created_at`.
    now: "TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6))",
    // These enclose a text in hexadecimal: `X'6162'` is `ab`.
    hex: ("X'", "'"),
    // These enclose `table (…) VALUES (…)`, for an INSERT that skips an existing key. Only PostgreSQL needs a suffix.
    insert: ("INSERT IGNORE INTO", ""),
    // `WHERE token IN (…)` follows. Both DELETEs use the multi-table form, which accepts an index hint.
    delete_barriers: "DELETE atone.barrier FROM atone.barrier FORCE INDEX (PRIMARY)",
    // The prefix of a statement that must use indexes. The planner might not choose them, because its statistics lag behind a
    // growing backlog. MySQL needs no prefix, because `outbox_by` puts a hint after the table's name.
    by_index: "",
    outbox_by: |index| format!("atone.outbox FORCE INDEX ({index})"),
    // With `outbox_by`, this makes `DELETE atone.outbox FROM atone.outbox FORCE INDEX (PRIMARY) WHERE id IN (…)`.
    delete_from: "DELETE atone.outbox FROM",
    for_each_key,
    create_outbox: "CREATE TABLE IF NOT EXISTS atone.outbox (
        id VARBINARY(26) NOT NULL PRIMARY KEY,
        xid VARBINARY(26) NOT NULL,
        target VARBINARY(64) NOT NULL,
        message_key VARBINARY(255) NOT NULL,
        payload MEDIUMBLOB NOT NULL,
        state VARBINARY(8) NOT NULL,
        created_at BIGINT NOT NULL,
        attempts INT NOT NULL DEFAULT 0,
        next_at BIGINT NOT NULL DEFAULT 0,
        last_error VARBINARY(255) NOT NULL DEFAULT '',
        traceparent VARBINARY(55) NOT NULL DEFAULT '',
        KEY due (state, target, created_at),
        KEY in_order (target, message_key, created_at),
        KEY of_xid (xid)
    ) ENGINE = InnoDB",
    create_enlisted: "CREATE TABLE IF NOT EXISTS atone.enlisted (
        name VARBINARY(768) NOT NULL PRIMARY KEY,
        used_at DATETIME NOT NULL
    ) ENGINE = InnoDB ROW_FORMAT = DYNAMIC",
    create_resolutions: "CREATE TABLE IF NOT EXISTS atone.resolutions (
        xid VARBINARY(26) NOT NULL,
        branch VARBINARY(16) NOT NULL,
        recorded_at BIGINT NOT NULL,
        summary MEDIUMBLOB NOT NULL,
        images LONGBLOB NOT NULL,
        PRIMARY KEY (xid, branch),
        KEY (recorded_at)) ENGINE = InnoDB",
    create_progress: "CREATE TABLE IF NOT EXISTS atone.progress (one INT PRIMARY KEY, time_ms BIGINT NOT NULL) ENGINE = InnoDB",
    // This follows `INSERT INTO atone.progress VALUES (1, time)`. The caller replaces `{time}` with the same time.
    advance_progress: "ON DUPLICATE KEY UPDATE time_ms = GREATEST(time_ms, {time})",
    // This follows `INSERT INTO atone.enlisted VALUES (name, now())`.
    renew_enlisted: "ON DUPLICATE KEY UPDATE used_at = now()",
    create_barrier: "CREATE TABLE IF NOT EXISTS atone.barrier (
        token VARBINARY(128) NOT NULL PRIMARY KEY,
        created_at BIGINT NOT NULL,
        KEY age (created_at)
    ) ENGINE = InnoDB",
};

/// Migrates the outbox from version 1 to 2. Publishers queue behind it, so it does not wait long.
const MIGRATION: [&str; 2] = [
    "SET SESSION lock_wait_timeout = 1, innodb_lock_wait_timeout = 1",
    "ALTER TABLE atone.outbox ADD traceparent VARBINARY(55) NOT NULL DEFAULT ''",
];

/// Repeats a query for each key and its limit, in one UNION. `query` has the placeholders `{key}` and `{limit}`, as in
/// `… WHERE message_key = {key} LIMIT {limit}`. Keys are inserted unescaped, so each must be an SQL literal already. `keys` must
/// not be empty.
fn for_each_key(query: &str, keys: &[(String, usize)]) -> String {
    let each =
        keys.iter().map(|(key, limit)| query.replace("{limit}", &limit.to_string()).replace("{key}", key));
    format!("({})", Vec::from_iter(each).join(") UNION ALL ("))
}

impl MySql {
    pub(crate) async fn migrate_outbox(&self) -> Result<(), BackendError> {
        let mut conn = self.connector.get().connect().await?;
        let migrated = self
            .with_catalog_timeout(async {
                for sql in MIGRATION {
                    conn.query_drop(sql).await.map_err(|error| self.wrap(error))?;
                }
                Ok(())
            })
            .await;
        close_quietly(conn).await;
        migrated
    }

    /// Runs a query, and returns its rows as text with the identity of the server. NULL becomes an empty string.
    pub(crate) async fn select_text(&self, sql: &str) -> Result<(Vec<Vec<String>>, Arc<str>), BackendError> {
        self.with_catalog_timeout(async {
            let (mut conn, primary) = self.query_connection().await?;
            let rows: Vec<Row> = conn.query(sql).await.map_err(|error| self.wrap(error))?;
            let text = |value| match value {
                Some(Value::Bytes(bytes)) => String::from_utf8_lossy(&bytes).into_owned(),
                _ => String::new(),
            };
            Ok((
                rows.into_iter().map(|row| row.unwrap_raw().into_iter().map(text).collect()).collect(),
                primary,
            ))
        })
        .await
    }

    /// Runs a write, and returns the number of changed rows. If `server` is given, the primary must have that identity.
    pub(crate) async fn change(&self, server: Option<&str>, sql: &str) -> Result<u64, BackendError> {
        self.with_catalog_timeout(async {
            let (mut conn, primary) = self.write_connection().await?;
            BackendError::require_server(&self.name, server, &primary)?;
            conn.query_drop(sql).await.map_err(|error| self.wrap(error))?;
            Ok(conn.affected_rows())
        })
        .await
    }
}
