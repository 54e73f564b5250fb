//! Errors that the proxy itself returns to clients, independent of the protocol.
//!
//! `mysql/error.rs` and `postgres/error.rs` map each [`ErrorKind`] to that protocol's codes.
//!
//! Most functions here build one error, and its message says when it arises. A `CallError` is a failed request to the
//! coordinator: either no leader has answered, or the leader has sent a `Refusal`. Another transaction's xid is shown only as its
//! `prefix`, the part that other sessions may see.

use crate::CommitError;
use atone_protocol::{LockKey, Refusal, TxStatus, Xid};
use atone_proxy_coordinator_client::CallError;
use atone_proxy_database::BackendError;
use atone_proxy_io::memory::{BUDGET, Overflow};
use atone_proxy_isolation::server_wait::Stopped;
use atone_proxy_isolation::writer_wait::MissError;
use atone_proxy_isolation::{BUFFER_LIMIT, lock_check::CheckError};
use atone_sql::Unsupported;

/// What went wrong. The kind decides the error code, and so whether a driver retries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// The proxy cannot capture, check or undo this statement, or writes to this table.
    Unsupported,
    /// The local transaction changes too many rows or bytes.
    TransactionTooLarge,
    /// A result is too large to buffer until its lock check.
    ResultTooLarge,
    /// The proxy's memory budget has no room for a result or for row images.
    OutOfMemory,
    /// The statement names the schema `atone`, or commits another account's transaction.
    AccessDenied,
    /// Authentication cannot be relayed safely.
    Authentication,
    /// The operation does not fit the session's state.
    InvalidState,
    /// An `atone` setting has an invalid value.
    InvalidValue,
    /// A global lock was not released in time.
    LockTimeout,
    /// The client cancelled the statement during a lock wait, or its statement timeout passed.
    Cancelled,
    /// The session's statement timeout has passed during a lock wait. MySQL and MariaDB each have an error number for that.
    StatementTimeout(u16),
    /// The session is a deadlock victim.
    Deadlock,
    /// The local transaction was rolled back, and a retry may succeed.
    Retry,
    /// A table's definition changed during the local transaction.
    TableChanged,
    /// The global transaction is unknown, finished or rolling back.
    Finished,
    /// The coordinator or the database cannot be reached.
    Unavailable,
    /// It is not known yet whether the branch committed.
    InDoubt,
    /// The session's server is no longer the primary.
    NotPrimary,
    /// The proxy is shutting down.
    Shutdown,
    /// The client violated the wire protocol.
    Protocol,
    /// One of the proxy's own queries failed with this MySQL error number.
    Server(u16),
    /// An unexpected state in the proxy, or a request that the coordinator rejects as invalid.
    Internal,
}

/// An error for the client.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("atone: {message}")]
pub struct ClientError {
    kind: ErrorKind,
    message: String,
    /// The locked row that has caused it.
    key: Option<Box<LockKey>>,
    /// The kind under which the metrics count it. That is its first kind, which `for_whole_transaction` leaves unchanged. A
    /// repeated error has none, so that it is counted once.
    counted_as: Option<ErrorKind>,
}

const RETRY: &str = "the local transaction was rolled back; retry it";
/// A global transaction keeps the locks of its earlier branches, so a retry of the local transaction would meet the same cycle.
const RETRY_GLOBAL: &str =
    "the local transaction was rolled back; roll back the global transaction too, and retry all of it";

impl ClientError {
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), key: None, counted_as: Some(kind) }
    }

    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    pub fn key(&self) -> Option<&LockKey> {
        self.key.as_deref()
    }

    pub(crate) fn counted_as(&self) -> Option<ErrorKind> {
        self.counted_as
    }

    /// The same error, for the later statements of a transaction that it has aborted.
    pub fn repeated(self) -> Self {
        Self { counted_as: None, ..self }
    }

    /// Appends a sentence that says why the proxy could not avoid the error.
    pub fn because(self, reason: &str) -> Self {
        Self { message: format!("{}. {reason}", self.message), ..self }
    }

    /// Marks an error that rolled back the whole local transaction.
    ///
    /// MySQL clients assume that a timeout or KILL QUERY undoes only the statement, and would carry on.
    pub fn for_whole_transaction(self) -> Self {
        let ends_only_a_statement = matches!(
            self.kind,
            ErrorKind::LockTimeout | ErrorKind::Cancelled | ErrorKind::StatementTimeout(_)
        );
        if ends_only_a_statement { Self { kind: ErrorKind::Retry, ..self } } else { self }
    }

    pub fn unsupported(construct: &Unsupported) -> Self {
        let message =
            format!("{construct} is not supported in a global transaction; the statement was not executed");
        Self::new(ErrorKind::Unsupported, message)
    }

    /// A table whose rows cannot be captured or restored.
    pub fn table(table: &str, reason: &str) -> Self {
        Self::new(
            ErrorKind::Unsupported,
            format!("table {table} cannot be written in a global transaction: {reason}"),
        )
    }

    /// Rows changed by a side effect cannot be captured.
    pub fn uncaptured(table: &str, reason: &str) -> Self {
        let message = format!(
            "rows of {table} were changed by a trigger, cascade, rule or function, or by a statement that does not \
             return them, and cannot be undone: {reason}. The local transaction was rolled back"
        );
        Self::new(ErrorKind::Unsupported, message)
    }

    /// Inserted rows were not found under the keys that the statement gave.
    pub fn inserted_rows_not_found(table: &str, inserted: usize, found: usize) -> Self {
        let message = format!(
            "{inserted} rows were inserted into {table}, but only {found} were found by the keys in the statement. \
             Give keys exactly as the column stores them. The local transaction was rolled back"
        );
        Self::new(ErrorKind::Unsupported, message)
    }

    pub fn too_large(limit: &str) -> Self {
        Self::new(ErrorKind::TransactionTooLarge, format!("{limit}. Split the local transaction"))
    }

    /// A statement's tables are not known, and its global transaction has a prepared XA branch, whose rows the statement cannot
    /// see.
    pub fn behind_prepared_branch() -> Self {
        Self::misuse(
            "the statement may miss rows of an earlier local transaction of this global transaction, whose XA branch is \
             prepared and invisible until the decision. Run both in one local transaction",
        )
    }

    /// The client has asked for something that does not fit the session's state.
    pub fn misuse(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::InvalidState, message)
    }

    /// A write without an xid, where `local_writes = "refuse"` or `require_xid` applies.
    pub fn xid_required(table: Option<&str>) -> Self {
        let to = table.map(|table| format!(" to {table}")).unwrap_or_default();
        Self::misuse(format!(
            "the write{to} has no xid, and this account may write only in a global transaction; tag the statement with \
             /*atone_xid='…'*/"
        ))
    }

    pub fn invalid_value(message: &str) -> Self {
        Self::new(ErrorKind::InvalidValue, message)
    }

    pub fn internal(problem: &str) -> Self {
        Self::new(ErrorKind::Internal, format!("{problem}; the local transaction was rolled back"))
    }

    /// The service account could not query the database.
    pub fn backend(error: &BackendError) -> Self {
        match error {
            // The first two errors come from the table's definition, so a retry would not help. The service account cannot
            // compute the table's unique indexes, or cannot safely run the code of its owner.
            BackendError::Uncomputed(..) => Self::unsupported(&Unsupported::new(error.to_string())),
            BackendError::OwnerCode(..) => Self::new(ErrorKind::Unsupported, error.to_string()),
            BackendError::Database { .. }
            | BackendError::Timeout(_)
            | BackendError::ServerChanged(_)
            | BackendError::Misconfigured { .. } => Self::new(ErrorKind::Unavailable, error.to_string()),
        }
    }

    pub fn killed() -> Self {
        Self::new(ErrorKind::Shutdown, "an operator ended this session")
    }

    pub fn not_primary() -> Self {
        let message = "this connection's server is no longer the primary; nothing was committed on it. Reconnect and retry";
        Self::new(ErrorKind::NotPrimary, message)
    }

    /// The proxy interrupted a statement that waited in this cycle.
    pub fn deadlock(cycle: &[String]) -> Self {
        // Repeat the first member at the end, as in "A waits for B waits for A".
        let waits: Vec<&str> = cycle.iter().chain(cycle.first()).map(String::as_str).collect();
        let message = format!(
            "deadlock: {}; the statement was waiting for a row lock and was interrupted; {RETRY_GLOBAL}",
            waits.join(" waits for ")
        );
        Self::new(ErrorKind::Deadlock, message)
    }

    /// The proxy ended the local transaction because its global transaction is rolling back.
    pub(crate) fn rolling_back(xid: Xid) -> Self {
        let reason = "this local transaction was rolled back with it".into();
        Self::refused(Some(xid), &Refusal::Finished { status: TxStatus::RollingBack, reason })
    }

    /// A request to the coordinator about `xid` failed.
    pub fn call(xid: Xid, error: &CallError) -> Self {
        match error {
            CallError::Unavailable(cause) => {
                let message =
                    format!("global transaction {xid}: {cause}. The outcome is unknown; repeat the request");
                Self::new(ErrorKind::Unavailable, message)
            }
            CallError::Refused(refusal) => Self::refused(Some(xid), refusal),
        }
    }

    /// A lock check failed, in the global transaction `xid` or outside any.
    pub fn lock_check(xid: Option<Xid>, error: &CheckError) -> Self {
        match (error, xid) {
            (CheckError::Stopped(stopped), _) => Self::stopped(stopped),
            (CheckError::Call(error), Some(xid)) => Self::call(xid, error),
            (CheckError::Call(error), None) => Self::local_write_check(error),
            (CheckError::Unskippable(error), _) => Self::lock_check(xid, &CheckError::Call(error.clone()))
                .because("SKIP LOCKED cannot skip it, because the rows cannot be identified individually"),
        }
    }

    /// A statement did not get its reservation, which is its place in the queue for a global lock. A lock timeout says only that
    /// the statement was not executed. Any other refusal has its usual message.
    pub fn reservation(xid: Option<Xid>, refusal: &Refusal) -> Self {
        let timeout = Self::conflict(refusal, "the statement was not executed")
            .filter(|error| error.kind == ErrorKind::LockTimeout);
        timeout.unwrap_or_else(|| Self::refused(xid, refusal))
    }

    /// The check after a statement has failed. It looks for rows that the statement has missed because of an undecided change.
    pub fn miss(xid: Option<Xid>, error: &MissError) -> Self {
        match error {
            MissError::Undone => Self::missed_row(),
            MissError::Lock(error) => Self::lock_check(xid, error),
        }
    }

    /// A statement could not learn from the coordinator whether undecided changes hide its rows, so it was not executed.
    pub fn before_statement(xid: Option<Xid>, error: &CallError) -> Self {
        match error {
            CallError::Unavailable(cause) => Self::not_executed(cause),
            CallError::Refused(refusal) => Self::reservation(xid, refusal),
        }
    }

    /// DDL did not get its turn.
    pub fn ddl(error: &CallError) -> Self {
        Self::before_statement(None, error)
    }

    /// A statement needs the coordinator before it can run.
    pub(crate) fn not_executed(cause: &str) -> Self {
        Self::new(ErrorKind::Unavailable, format!("{cause}. The statement was not executed"))
    }

    pub fn cancelled() -> Self {
        Self::new(ErrorKind::Cancelled, "the statement was cancelled while it waited for a global lock")
    }

    /// A wait for a global lock has ended early.
    pub fn stopped(stopped: &Stopped) -> Self {
        let passed =
            |timeout| format!("the {timeout} has passed while the statement waited for a global lock");
        match stopped {
            Stopped::Disconnected => Self::new(ErrorKind::Retry, "a connection has ended during a lock wait"),
            Stopped::Cancelled => Self::cancelled(),
            Stopped::CancelledByServer(message) => {
                Self::cancelled().because(&format!("The server says: {message}"))
            }
            Stopped::StatementTimeout(code) => {
                Self::new(ErrorKind::StatementTimeout(*code), passed("statement timeout"))
            }
            Stopped::LockTimeout => Self::new(ErrorKind::LockTimeout, passed("session's lock_timeout")),
        }
    }

    /// The lock check of a local write failed.
    pub fn local_write_check(error: &CallError) -> Self {
        match error {
            CallError::Unavailable(cause) => {
                let message = format!(
                    "cannot check the written rows for global locks: {cause}. The local transaction was rolled back"
                );
                Self::new(ErrorKind::Unavailable, message)
            }
            CallError::Refused(refusal) => Self::refused(None, refusal),
        }
    }

    /// The check of a `read_committed` read failed. `setting` is the dialect's name of the isolation setting.
    pub fn read(setting: &str, xid: Option<Xid>, error: &CallError) -> Self {
        match error {
            CallError::Unavailable(cause) => Self::new(
                ErrorKind::Unavailable,
                format!("cannot check whether the rows read are committed: {cause}"),
            ),
            CallError::Refused(refusal) => {
                let advice = format!(
                    "the rows read may still be undone ({setting} = 'read_committed'); retry the local transaction"
                );
                Self::conflict(refusal, &advice).unwrap_or_else(|| Self::refused(xid, refusal))
            }
        }
    }

    /// A `read_committed` read has seen a change that was undone since, or may have seen only one of two branches that have
    /// committed together. `repeated`: it was read again as often as allowed.
    pub fn undone(setting: &str, repeated: bool) -> Self {
        let reason =
            if repeated { "on every attempt" } else { "and this local transaction cannot read them again" };
        let message = format!(
            "a global transaction rolled back the rows read, or committed only part of them before the read, {reason} \
             ({setting} = 'read_committed'); retry the local transaction"
        );
        Self::new(ErrorKind::Retry, message)
    }

    /// A statement has waited in vain for the decision of the `holder` of a [guard](crate::guards), which is a lock by which an
    /// application protects a check. `what` describes it.
    pub(crate) fn guard_held(what: &str, holder: Xid, is_deadlock: bool) -> Self {
        let held = format!("{what} is held by global transaction {}", holder.prefix());
        match is_deadlock {
            true => Self::new(
                ErrorKind::Deadlock,
                format!("deadlock: {held}, which waits for this transaction; {RETRY}"),
            ),
            false => Self::new(
                ErrorKind::LockTimeout,
                format!("lock wait timeout: {held}, which is still undecided"),
            ),
        }
    }

    /// A write may store values that its session has read from the before images of the transaction `writer`. That transaction
    /// has not rolled back, so the write could overwrite its change.
    pub(crate) fn stale_save(writer: Xid) -> Self {
        let start = writer.prefix();
        Self::new(
            ErrorKind::Retry,
            format!(
                "this write may overwrite a change of global transaction {start}, which an earlier read of the row did not see; {RETRY}"
            ),
        )
    }

    /// A statement may have missed a row that an undo has brought back while it ran. It had no reservations, so it had not waited
    /// for that undo.
    pub fn missed_row() -> Self {
        let message = "a global transaction that may have changed matching rows was rolled back while the statement ran; \
            retry the local transaction";
        Self::new(ErrorKind::Retry, message)
    }

    /// A result is too large to buffer. `overflow` says whether the buffer's own limit or the proxy's memory budget was reached.
    /// `setting` is given if turning `read_committed` off would help.
    pub fn result_too_large(overflow: Overflow, setting: Option<&str>) -> Self {
        if overflow == Overflow::Budget {
            return Self::out_of_memory();
        }
        let alternative =
            setting.map(|name| format!(", or, if it locks no rows, with SET {name} = 'read_uncommitted'"));
        let message = format!(
            "the result exceeds {} MiB, the most that is buffered until the lock check. Read it in parts{}",
            BUFFER_LIMIT >> 20,
            alternative.unwrap_or_default()
        );
        Self::new(ErrorKind::ResultTooLarge, message)
    }

    /// The RETURNING rows of a write are too large to buffer until it is captured.
    pub fn returned_too_much(overflow: Overflow) -> Self {
        match overflow {
            Overflow::Limit => Self::too_large(&format!("the write returns over {} MiB", BUFFER_LIMIT >> 20)),
            Overflow::Budget => Self::out_of_memory(),
        }
    }

    pub fn out_of_memory() -> Self {
        let message = format!(
            "the proxy's memory budget (memory_mib = {}) has no room for the rows of this statement, which has had no effect. \
             Retry later, use fewer rows at a time, or raise memory_mib",
            BUDGET.limit() >> 20
        );
        Self::new(ErrorKind::OutOfMemory, message)
    }

    /// The memory budget has no room for a statement's text. Its session ends, as at the server's own limit for a packet, because
    /// the proxy does not know what the statement was, or to which global transaction it belonged.
    pub fn no_room_for_text() -> Self {
        let message = format!(
            "the proxy's memory budget (memory_mib = {}) has no room for the text of this statement, which has not run. The \
             connection is closed. Retry later, send less at a time, or raise memory_mib",
            BUDGET.limit() >> 20
        );
        Self::new(ErrorKind::OutOfMemory, message)
    }

    /// A read that `read_committed` cannot check.
    pub fn uncheckable(setting: &str, construct: &str) -> Self {
        let message = format!(
            "{construct} cannot be checked under {setting} = 'read_committed'; no rows were returned. \
             Use SET {setting} = 'read_uncommitted'"
        );
        Self::new(ErrorKind::Unsupported, message)
    }

    /// The commit of a branch of `xid` failed. Without `xid`, it was an ordinary local transaction, whose rows the proxy checks
    /// for global locks at its commit.
    pub fn commit_failed(xid: Option<Xid>, error: &CommitError) -> Self {
        let of = xid.map(|xid| format!(" of global transaction {xid}")).unwrap_or_default();
        match error {
            CommitError::Call(error) => match (xid, &**error) {
                (None, error) => Self::local_write_check(error),
                (Some(_), CallError::Unavailable(cause)) => Self::new(
                    ErrorKind::Unavailable,
                    format!("{cause}. The local transaction{of} was rolled back"),
                ),
                (Some(_), CallError::Refused(refusal)) => Self::refused(xid, refusal),
            },
            CommitError::Stopped(stopped) => Self::stopped(stopped),
            CommitError::Database(error) => Self::database(error.code, &error.message()),
            CommitError::NotFound(table, inserted, found) => {
                Self::inserted_rows_not_found(table, *inserted, *found)
            }
            CommitError::Changed(table) => {
                Self::new(ErrorKind::TableChanged, format!("table {table} was altered concurrently; {RETRY}"))
            }
            CommitError::Unsupported(table, reason) | CommitError::Unsearchable(table, reason) => {
                Self::uncaptured(table, reason)
            }
            CommitError::Unrestorable(table, reason) => Self::new(
                ErrorKind::Unsupported,
                format!(
                    "the changes to {table} could not be undone: {reason}. The local transaction was rolled back"
                ),
            ),
            CommitError::OtherRows(table) => Self::new(
                ErrorKind::Unsupported,
                format!(
                    "a statement has changed other rows of {table} than a query with its condition finds, because the server converts \
                     a value to fit its column. Give the value in the column's own type and precision. The local transaction was \
                     rolled back"
                ),
            ),
            CommitError::Unfinishable(reason) => {
                Self::new(ErrorKind::Unsupported, format!("the local transaction was rolled back: {reason}"))
            }
            CommitError::Backend(error) if error.is_lock_wait() => Self::new(
                ErrorKind::TableChanged,
                format!("DDL holds or waits for a table that the commit must read; {RETRY}"),
            ),
            CommitError::Backend(error) => Self::backend(error),
            CommitError::TooLarge => {
                Self::too_large("the local transaction exceeds the undo size limit and was rolled back")
            }
            CommitError::OutOfMemory => {
                Self::out_of_memory().because("The local transaction was rolled back")
            }
            CommitError::Lost | CommitError::LostUncommitted => {
                let message =
                    format!("lost the connection to the database; the local transaction{of} was rolled back");
                Self::new(ErrorKind::Retry, message)
            }
            CommitError::InDoubt => {
                let advice = xid
                    .map(|xid| format!(". Check with SELECT atone_commit('{xid}') or atone tx show {xid}"));
                let message = format!(
                    "lost the connection to the database while committing a branch{of}; the outcome is in doubt{}",
                    advice.unwrap_or_default()
                );
                Self::new(ErrorKind::InDoubt, message)
            }
            CommitError::NotPrimary => Self::not_primary(),
            CommitError::Malformed(problem) => Self::internal(problem),
        }
    }

    /// One of the proxy's own queries failed, and the local transaction was rolled back.
    pub fn database(code: u16, message: &str) -> Self {
        Self::new(ErrorKind::Server(code), format!("the local transaction was rolled back: {message}"))
    }

    /// The error for a request that the coordinator has refused. `xid` is `None` for a lock check outside a global transaction.
    fn refused(xid: Option<Xid>, refusal: &Refusal) -> Self {
        // The transaction has read a change that was rolled back or stays undecided.
        if let Refusal::ReadUndone { reason } = refusal {
            let advice = "this global transaction can commit no write; retry its work in a new one";
            return Self::new(ErrorKind::Retry, format!("{reason}; {advice}"));
        }
        let is_deadlock = matches!(refusal, Refusal::Conflict { deadlock, .. } if !deadlock.is_empty());
        let advice = if is_deadlock && xid.is_some() { RETRY_GLOBAL } else { RETRY };
        Self::conflict(refusal, advice).unwrap_or_else(|| {
            let kind = match refusal {
                Refusal::Invalid(_) => ErrorKind::Internal,
                Refusal::NotCreator => ErrorKind::AccessDenied,
                Refusal::Unknown
                | Refusal::Finished { .. }
                | Refusal::RollbackOnly { .. }
                | Refusal::ReadUndone { .. }
                | Refusal::Conflict { .. } => ErrorKind::Finished,
            };
            let subject =
                xid.map_or_else(|| "lock check".to_owned(), |xid| format!("global transaction {xid}"));
            Self::new(kind, format!("{subject}: {refusal}"))
        })
    }

    /// The error for a lock conflict; `None` for any other refusal.
    ///
    /// Like the databases' own lock errors, it does not quote the row's key. A statement can wait for a row that its account may
    /// not read: through a foreign key, a trigger or a policy, or because its whole table is checked. The key of a *fence*, a
    /// lock on a whole table, has no row's values and is quoted.
    fn conflict(refusal: &Refusal, advice: &str) -> Option<Self> {
        let Refusal::Conflict { deadlock, holder_status, key, .. } = refusal else { return None };
        let mut refusal = refusal.clone();
        if let Refusal::Conflict { key: quoted, .. } = &mut refusal
            && !key.is_fence()
        {
            *quoted = LockKey::new(key.table(), key.index(), &[], "a row");
        }

        // A holder that is blocked or rolling back is reported as such. Only an ordinary holder makes this a lock timeout.
        let error = if !deadlock.is_empty() {
            Self::new(ErrorKind::Deadlock, format!("{refusal}; {advice}"))
        } else if *holder_status == TxStatus::Blocked {
            let message = format!(
                "{refusal}; the local transaction has failed, and so will a retry until an operator resolves that rollback"
            );
            Self::new(ErrorKind::Retry, message)
        } else if *holder_status == TxStatus::RollingBack {
            Self::new(ErrorKind::Retry, format!("{refusal}; {advice}"))
        } else {
            Self::new(ErrorKind::LockTimeout, format!("lock wait timeout: {refusal}; {advice}"))
        };
        Some(Self { key: Some(Box::new(key.clone())), ..error })
    }
}
