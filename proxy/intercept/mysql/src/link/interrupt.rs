//! Interrupts of a statement that waits for a row lock in a global transaction.
//!
//! The database cannot see a deadlock that runs through a global lock. The proxy's monitor can, and ends it with KILL QUERY.
//! The victim's client must then get a deadlock error, and a late KILL QUERY must not hit its next statement.
//!
//! A statement that MariaDB fails because of another transaction's undo gets the same error, which applications retry.

use crate::error::{self, CHANGED_SINCE_SNAPSHOT, INTERRUPTED};
use atone_proxy_branch::{ClientError, ServerError, WriteLog, resource::Resource, xa::PreparedWait};
use atone_proxy_coordinator_client::view::Moment;
use atone_proxy_isolation::interrupt::InterruptGate;
use bytes::Bytes;
use std::sync::Arc;

/// What a session needs to recognize an error that the proxy itself has caused, and to replace it.
///
/// The *gate* is open while the client's statement runs. The monitor sends KILL QUERY only through an open gate, and leaves the
/// deadlock's cycle in it. A KILL QUERY without a cycle came from a client, and its error stays as it is.
#[derive(Default)]
pub(crate) struct Interrupts {
    /// The gate of the running statement, and the session's `WriteLog`. That reports failed writes to the coordinator, so that an
    /// application cannot swallow the error and commit.
    gate: Option<(Arc<InterruptGate>, Arc<WriteLog>)>,
    /// A second user of the gate. It interrupts a statement that waits too long or in vain for a row lock of a prepared XA
    /// branch, and then has the client's error.
    prepared_wait: Option<Arc<PreparedWait>>,
    /// The client's error, if the statement was interrupted as a deadlock victim.
    deadlock: Option<ClientError>,
    /// The session's database, and a moment before the snapshot of its transaction. A `Moment` is a point in the order in which
    /// this proxy learns of registrations and undos.
    snapshot: Option<(Arc<Resource>, Moment)>,
}

impl Interrupts {
    /// A statement begins that the monitor may interrupt through this gate.
    pub(crate) fn gate_opened(
        &mut self,
        gate: (Arc<InterruptGate>, Arc<WriteLog>),
        prepared_wait: Option<Arc<PreparedWait>>,
    ) {
        self.gate = Some(gate);
        self.prepared_wait = prepared_wait;
    }

    /// Records a moment before the snapshot that the next statement uses. Only an undo after that `mark` can explain MariaDB's
    /// error for a row that has changed since the snapshot.
    pub(crate) fn snapshot_follows(&mut self, resource: &Arc<Resource>, mark: Moment) {
        match &mut self.snapshot {
            Some((_, since)) => *since = mark,
            None => self.snapshot = Some((resource.clone(), mark)),
        }
    }

    /// Whether [`Self::translate_error`] may replace an error with this number.
    pub(super) fn may_translate(&self, code: u16) -> bool {
        (code == INTERRUPTED && self.gate.is_some()) || code == CHANGED_SINCE_SNAPSHOT
    }

    /// Whether the proxy has interrupted the statement, and `deadlock_handled` has not taken its error yet.
    pub(crate) fn is_victim(&self) -> bool {
        self.deadlock.is_some()
    }

    /// Takes the client's error, if the statement was a deadlock victim. The caller must then roll the transaction back.
    pub(crate) fn deadlock_handled(&mut self) -> Option<ClientError> {
        self.deadlock.take()
    }

    /// Returns the error that the client gets for this error of the server. It differs in two cases: the proxy has interrupted
    /// the statement, or an undo may have caused the error.
    pub(super) async fn translate_error(&mut self, code: u16, payload: Bytes) -> ServerError {
        if code == INTERRUPTED
            && let Some((gate, write_log)) = &self.gate
            && let Some(cycle) = gate.cycle().await
        {
            // This is the error of `prepared_wait` if that has interrupted the statement, and otherwise a deadlock error.
            // `repeated` marks it for the later statements of the aborted transaction, which get it too.
            let failure = PreparedWait::error(self.prepared_wait.as_ref(), &cycle);
            write_log.note_error(&failure);
            let failure = self.deadlock.insert(failure.repeated());
            return ServerError { code: error::code(failure), payload: error::payload(failure).into() };
        }
        let error = ServerError { code, payload };

        // With `innodb_snapshot_isolation`, MariaDB fails a statement whose row has changed since the snapshot. Its message names
        // the table in quotes. If an undo may be that change, the client gets an error that it will retry.
        if code == CHANGED_SINCE_SNAPSHOT
            && let Some((resource, since)) = &self.snapshot
            && let Some(table) = error.message().split('\'').nth(1)
            && Box::pin(resource.undecided.may_have_undone_table(table, *since)).await
        {
            let failure = error::rolled_back(&format!("rows of {table} were undone after its snapshot"));
            if let Some((_, write_log)) = &self.gate {
                write_log.note_error(&failure);
            }
            return ServerError { code: error::code(&failure), payload: error::payload(&failure).into() };
        }
        error
    }

    /// Closes the gate. Returns true if an interrupt was sent but has not hit the statement, so that it might hit the next one.
    pub(super) async fn close_gate(&mut self) -> bool {
        let Some((gate, _)) = self.gate.take() else { return false };
        let has_hit = self.deadlock.take().is_some();
        gate.close().await && !has_hit
    }
}
