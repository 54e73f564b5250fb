//! The tables of the schema `atone`: their rows, and the SQL for them that differs between the dialects.
//!
//! | Table | Contents |
//! |---|---|
//! | `undo_log` | The undo records, each in one or more parts |
//! | `coordinators` | The coordinator cluster that owns the database, and how far its log has come |
//! | `enlisted` | The tables that global transactions have used lately |
//! | `outbox` | Published messages, until they are delivered |
//! | `barrier` | The tokens of the calls that a service has handled |
//! | `resolutions` | A record of how rollbacks that met a dirty write were resolved |
//! | `progress` | A time that proxies keep advancing, which shows whether the server has lost commits |

use atone_protocol::log_position::LogPosition;
use std::time::Duration;

/// The undo table, in every database.
pub const UNDO_LOG: &str = "atone.undo_log";

/// The most branches whose undo records one statement deletes.
pub(crate) const BRANCHES_PER_DELETE: usize = 200;

/// Whether the primary is known to accept writes. MySQL's service account could write to a read-only replica too, so it checks
/// before it writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Writability {
    /// The previous step of the same operation has checked it.
    JustChecked,
    /// The next write must check it.
    Unknown,
}

/// An undo record's status and its parts. Each part has the number of parts that the whole record should have, and its own bytes.
pub type Stored = (String, Vec<(u16, Vec<u8>)>);

/// One part of an undo record: xid, branch id, status, part count and bytes.
pub(crate) type RecordPart = (String, u64, String, u16, Vec<u8>);

/// A statement reads the undo record of another transaction only if that has at most this many parts. For a larger record it gets
/// no bytes, and so does not learn the images.
pub(crate) const MAX_PEEKED_PARTS: u16 = 8;

/// The row of `atone.coordinators` expires after this long without an update. Proxies update it every few seconds.
pub(crate) const EXPIRY: Duration = Duration::from_secs(10);
/// A proxy that reaches no leader still updates that row, but writes a time this many seconds in the past. So a newer time shows
/// that another proxy does reach a leader.
pub(crate) const LEADERLESS_LAG_S: u64 = 2;

/// The row of `atone.coordinators`.
pub(crate) struct Known {
    /// The cluster that owns the database.
    pub cluster: String,
    /// The id of the period of leadership in which `entry` was reported.
    pub run: String,
    /// The log index that the cluster's leader had applied.
    pub entry: u64,
    /// A proxy updated the row recently.
    pub alive: bool,
    /// The cluster for which the row was read is not the owner, and the database still has undo records.
    pub open: bool,
}

/// How long the row must have gone without an update before the cluster at the position `now` replaces the cluster `owner` in it.
/// A cluster that an operator has rebuilt from the owner need not wait.
pub(crate) fn expiry(now: &LogPosition, owner: &str) -> Duration {
    if now.succeeds(owner) { Duration::ZERO } else { EXPIRY }
}

/// The SQL that differs between the dialects. Each dialect has one value of it, such as `crate::mysql::outbox::SYNTAX`.
pub(crate) struct Syntax {
    /// The server's time in microseconds. All proxies use this one clock.
    pub now: &'static str,
    /// What stands before and after a text in hexadecimal.
    pub hex: (&'static str, &'static str),
    /// What stands before and after an INSERT that skips an existing key and reports whether it inserted.
    pub insert: (&'static str, &'static str),
    /// A DELETE from the barrier table that uses its primary key.
    pub delete_barriers: &'static str,
    /// What starts a statement that must use indexes. The planner's statistics lag behind a growing backlog.
    pub by_index: &'static str,
    /// The outbox's name for a FROM clause. On MySQL it forces the index with the given name.
    pub outbox_by: fn(&str) -> String,
    /// What stands before the result of `outbox_by` in a DELETE.
    pub delete_from: &'static str,
    /// Repeats a query with `{key}` and `{limit}` for each key and limit.
    pub for_each_key: fn(&str, &[(String, usize)]) -> String,
    pub create_outbox: &'static str,
    pub create_barrier: &'static str,
    pub create_enlisted: &'static str,
    /// What follows an INSERT into `atone.enlisted`, so that it updates an existing row.
    pub renew_enlisted: &'static str,
    pub create_resolutions: &'static str,
    pub create_progress: &'static str,
    /// What follows an INSERT into `atone.progress`, so that it advances an existing row to `{time}`.
    pub advance_progress: &'static str,
}
