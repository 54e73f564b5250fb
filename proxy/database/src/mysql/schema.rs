//! Creates or verifies the schema `atone`. After a failover it must already exist, because the new primary is
//! a copy of the old one.
//!
//! The schema records the *resource's name*, under which all proxies know this server, and its *lineage*, a random id that
//! replicas and backups inherit.
//!
//! A table with the column `one` has a single row, in which `one` is 1.

use super::text_query::with_values;
use crate::{BackendError, lineage};
use atone_protocol::Lineage;
use mysql_async::{Conn, prelude::Queryable};

/// Creates the schema, the undo table and `atone.resource`. That table comes last, so its existence shows that the rest was
/// created.
///
/// A large undo record is split into `parts` rows, numbered by `part`. Its `status` is `GUARD` for a guard row, and `UNDONE`
/// after its undo. The undo table has no auto-increment column, which would change the application's LAST_INSERT_ID().
const CREATE: [&str; 3] = [
    "CREATE DATABASE IF NOT EXISTS atone",
    "CREATE TABLE IF NOT EXISTS atone.undo_log (
        xid CHAR(26) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
        branch_id BIGINT UNSIGNED NOT NULL,
        part SMALLINT UNSIGNED NOT NULL,
        parts SMALLINT UNSIGNED NOT NULL,
        status ENUM('NORMAL', 'GUARD', 'UNDONE') CHARACTER SET ascii NOT NULL,
        record LONGBLOB NOT NULL,
        created_at TIMESTAMP(6) NOT NULL DEFAULT CURRENT_TIMESTAMP(6),
        PRIMARY KEY (xid, branch_id, part)
    ) ENGINE = InnoDB COMMENT 'Before and after images of global transactions. Kept by atone-proxy; do not touch.'",
    "CREATE TABLE IF NOT EXISTS atone.resource (
        one TINYINT NOT NULL PRIMARY KEY,
        name VARCHAR(64) CHARACTER SET ascii COLLATE ascii_bin NOT NULL
    ) ENGINE = InnoDB COMMENT 'The one name under which proxies know this server.'",
];

/// Created separately, because older installations lack it.
const LINEAGE: &str = "CREATE TABLE IF NOT EXISTS atone.lineage (
        one TINYINT NOT NULL PRIMARY KEY,
        lineage CHAR(16) CHARACTER SET ascii COLLATE ascii_bin NOT NULL
    ) ENGINE = InnoDB COMMENT 'By which proxies tell this server, and all that is made from it, from others of its name.'";

/// Ties the server to one cluster of coordinators and its log position (`service::coordinators`). `entry` is a log index, and
/// `run` is the random id of a period of leadership. Older installations lack this table too.
const COORDINATORS: &str = "CREATE TABLE IF NOT EXISTS atone.coordinators (
        one TINYINT NOT NULL PRIMARY KEY,
        cluster VARCHAR(64) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
        run VARCHAR(16) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
        entry BIGINT UNSIGNED NOT NULL,
        seen TIMESTAMP(6) NOT NULL DEFAULT CURRENT_TIMESTAMP(6)
    ) ENGINE = InnoDB COMMENT 'Which coordinators decide about this server, how far their log had come, and when.'";

/// `name type` of each column of `atone.undo_log`, in order.
const EXPECTED: &str = "xid char(26), branch_id bigint unsigned, part smallint unsigned, parts smallint unsigned, \
    status enum('NORMAL','GUARD','UNDONE'), record longblob, created_at timestamp(6)";

/// Creates or verifies the schema, records the resource's name, and returns the lineage. The proxy calls it when it opens a
/// writable server.
pub(super) async fn prepare(conn: &mut Conn, name: &str) -> Result<Lineage, BackendError> {
    let database = |source| BackendError::database(name, source);
    if !has(conn, "resource").await.map_err(database)? {
        for statement in CREATE {
            conn.query_drop(statement).await.map_err(database)?;
        }
    }
    // The first proxy records its name for the server, and `check` refuses any other. Global locks are kept by that name, so
    // under two names the same row could be locked twice.
    conn.query_drop(with_values("INSERT IGNORE INTO atone.resource (one, name) VALUES (1, ?)", (name,)))
        .await
        .map_err(database)?;
    check(conn, name).await?;
    let mut read_lineage = read_lineage(conn).await.map_err(database)?;
    if read_lineage.is_none() {
        conn.query_drop(LINEAGE).await.map_err(database)?;
        // If two proxies start at once, the first insert wins.
        let insert = "INSERT IGNORE INTO atone.lineage (one, lineage) VALUES (1, ?)";
        conn.query_drop(with_values(insert, (atone_proxy_io::ids::lineage().to_string(),)))
            .await
            .map_err(database)?;
        read_lineage = self::read_lineage(conn).await.map_err(database)?;
    }
    if !has(conn, "coordinators").await.map_err(database)? {
        conn.query_drop(COORDINATORS).await.map_err(database)?;
    }
    lineage::read(name, read_lineage.as_deref())
}

/// Verifies the schema if it exists, for `--check`. Creates nothing.
pub(super) async fn verify(conn: &mut Conn, name: &str) -> Result<(), BackendError> {
    match has(conn, "resource").await.map_err(|source| BackendError::database(name, source))? {
        true => check(conn, name).await,
        false => Ok(()),
    }
}

/// Like `prepare`, for a server that refuses writes. Verifies a complete schema and returns its lineage, or None if there is
/// none. Creates nothing.
pub(super) async fn existing(conn: &mut Conn, name: &str) -> Result<Option<Lineage>, BackendError> {
    let stored = read_lineage(conn).await.map_err(|source| BackendError::database(name, source))?;
    let Some(stored) = stored else { return Ok(None) };
    check(conn, name).await?;
    lineage::read(name, Some(&stored)).map(Some)
}

/// Verifies the schema and lineage of a server that replaces the known one.
pub(super) async fn check_replacement(
    conn: &mut Conn,
    name: &str,
    ours: Lineage,
) -> Result<(), BackendError> {
    check(conn, name).await?;
    let read_lineage = read_lineage(conn).await.map_err(|source| BackendError::database(name, source))?;
    lineage::same(name, ours, read_lineage.as_deref())
}

/// The stored lineage, if any.
async fn read_lineage(conn: &mut Conn) -> Result<Option<String>, mysql_async::Error> {
    match has(conn, "lineage").await? {
        true => conn.query_first("SELECT lineage FROM atone.lineage WHERE one = 1").await,
        false => Ok(None),
    }
}

/// Whether this table exists in `atone`.
async fn has(conn: &mut Conn, table: &str) -> Result<bool, mysql_async::Error> {
    let query = "SELECT 1 FROM information_schema.TABLES WHERE TABLE_SCHEMA = 'atone' AND TABLE_NAME = ?";
    let there: Option<u8> = conn.query_first(with_values(query, (table,))).await?;
    Ok(there.is_some())
}

/// Verifies the tables and the resource's name.
async fn check(conn: &mut Conn, name: &str) -> Result<(), BackendError> {
    let database = |source| BackendError::database(name, source);
    let misconfigured = |what: String| BackendError::misconfigured(name, what);
    if !has(conn, "resource").await.map_err(database)? {
        let what = "it has no table atone.resource, so it is not a replica or backup of the previous server. To \
             use it as a separate resource, give it its own name and address";
        return Err(misconfigured(what.into()));
    }
    let columns: Vec<(String, String)> = conn
        .query(
            "SELECT COLUMN_NAME, COLUMN_TYPE FROM information_schema.COLUMNS \
             WHERE TABLE_SCHEMA = 'atone' AND TABLE_NAME = 'undo_log' ORDER BY ORDINAL_POSITION",
        )
        .await
        .map_err(database)?;
    // Servers before MySQL 8.0.19, and MariaDB, show a display width.
    let plain = |kind: &str| kind.replace("bigint(20)", "bigint").replace("smallint(5)", "smallint");
    let found: Vec<String> = columns.iter().map(|(name, kind)| format!("{name} {}", plain(kind))).collect();
    if found.join(", ") != EXPECTED {
        return Err(misconfigured(format!(
            "the table atone.undo_log does not have the columns that this version needs ({}). When \
                 no transaction is open, drop the schema atone and start again",
            found.join(", ")
        )));
    }
    let known: Option<String> =
        conn.query_first("SELECT name FROM atone.resource WHERE one = 1").await.map_err(database)?;
    match known {
        Some(known) if known == name => Ok(()),
        Some(known) => Err(misconfigured(format!(
            "this server is already known as '{known}', and one server must have one name everywhere. \
             Set database.name = \"{known}\". If it is a restored copy, rename it in atone.resource with: atone adopt \
             --config FILE {name}. If it is a replica, set read_only = true"
        ))),
        None => Err(misconfigured("atone.resource is empty, so the resource cannot be identified".into())),
    }
}
