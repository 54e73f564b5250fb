//! The global lock check: finds out whether a global transaction holds rows, without locking them.
//!
//! Local writes (those outside a global transaction), locking reads and `read_committed` reads of both dialects go through
//! [`LockCheck`]. The *view*, which is the proxy's copy of the global locks, answers if the rows are free and a *lease* from the
//! leader shows that the view is current. Otherwise the leader answers. Every wait happens there, because the leader finds
//! deadlocks.
//!
//! Only *enlisted* tables, which global transactions have written or locked lately, can have global locks. So a check of other
//! tables passes even while no leader answers.

use super::{
    locks::{CHECK_LIMIT, Locks},
    starvation::Turn,
    undecided::UndecidedRows,
};
use crate::server_wait::{Stopped, WaitKind, Waiter};
use atone_protocol::{
    Check, LockKey, Refusal, Xid,
    dependencies::{AwaitDecisions, Decisions, NextStep},
    undecided::{MAX_LISTED_KEYS, Scope, UndecidedBranch},
};
use atone_proxy_coordinator_client::{CallError, Client};
use atone_proxy_database::{Backend, Reach, Tables};
use atone_proxy_io::net::Packets;
use atone_sql::table::Captured;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

/// How many globally locked rows one SKIP LOCKED attempt looks for.
pub const HELD_ROWS_PER_ATTEMPT: usize = 64;

/// The keys and tables that must be free of global locks.
#[derive(Debug, Clone, Default)]
pub struct LockRequest {
    pub locks: Locks,
    /// The tables that must be free as a whole: those that are written, and the parents to which their foreign keys refer.
    pub tables: Tables,
    /// Every table of the database.
    pub everything: bool,
}

impl LockRequest {
    /// Whole tables.
    pub fn tables(tables: Tables) -> Self {
        Self { tables, ..Self::default() }
    }

    /// Adds the key and the unique values of a written row. `linked` also adds the parent values that the row references, and its
    /// own values that other rows may reference. The caller sets it if the row was inserted or deleted, or if its foreign keys
    /// may have changed.
    pub fn row(&mut self, table: &str, row: &Captured, linked: bool) {
        self.locks.row(table, row);
        if linked {
            self.locks.references(table, row);
        }
    }

    /// Adds every table that a statement may write.
    pub fn reach(&mut self, reach: &Reach) {
        match reach {
            Reach::Tables(Tables { written, referred }) => {
                self.tables.written.extend(written.iter().cloned());
                self.tables.referred.extend(referred.iter().cloned());
            }
            Reach::Everything => self.everything = true,
        }
    }

    /// Every table that it concerns.
    pub fn scope(&self) -> Scope {
        if self.everything {
            return Scope::Everything;
        }
        let mut names = self.locks.tables();
        names.extend(self.tables.written.union(&self.tables.referred).map(String::as_str));
        Scope::Tables(names.into_iter().map(str::to_owned).collect())
    }

    fn is_empty(&self) -> bool {
        self.locks.is_empty() && self.tables.is_empty() && !self.everything
    }

    /// If there are more keys than the coordinator accepts, replaces them all by their whole tables, which may only wait for
    /// more. `LockCheck::await_free` avoids that by asking in parts, so this concerns the callers that send a request themselves.
    fn limit_keys(&mut self) {
        if self.locks.len() > CHECK_LIMIT {
            self.tables
                .written
                .extend(std::mem::take(&mut self.locks).tables().into_iter().map(str::to_owned));
        }
    }

    /// The request to the coordinator, which waits up to `wait`. The locks of `xid` are no conflict. `session` is the database's
    /// id of the connection.
    pub fn into_request(
        mut self,
        backend: &Backend,
        xid: Option<Xid>,
        session: u64,
        wait: Duration,
    ) -> Check {
        self.limit_keys();
        let [keys, shared] = self.locks.into_keys(backend.counters());
        Check {
            xid,
            resource: backend.name().to_owned(),
            keys,
            shared,
            tables: self.tables.written.into_iter().collect(),
            referred: self.tables.referred.into_iter().collect(),
            everything: self.everything,
            wait,
            session,
        }
    }
}

/// Rows of a SKIP LOCKED read that global transactions hold.
pub struct HeldRows {
    /// The rows' positions among the read's rows.
    pub rows: Vec<usize>,
    /// The first conflict, to report if they cannot be skipped.
    pub conflict: CheckError,
}

/// Why a check did not pass.
#[derive(Debug)]
pub enum CheckError {
    /// A lock is held, or the coordinator did not reply.
    Call(Box<CallError>),
    /// A SKIP LOCKED read conflicts with a lock that is not on one of its rows.
    Unskippable(Box<CallError>),
    /// The wait was cancelled, has timed out on the server, or has lost a connection.
    Stopped(Stopped),
}

impl From<CallError> for CheckError {
    fn from(error: CallError) -> Self {
        Self::Call(Box::new(error))
    }
}

impl From<Stopped> for CheckError {
    fn from(stopped: Stopped) -> Self {
        Self::Stopped(stopped)
    }
}

impl CheckError {
    /// The coordinator's refusal, if it replied.
    pub fn into_refusal(self) -> Option<Box<Refusal>> {
        match self {
            Self::Call(error) | Self::Unskippable(error) => match *error {
                CallError::Refused(refusal) => Some(Box::new(refusal)),
                CallError::Unavailable(_) => None,
            },
            Self::Stopped(_) => None,
        }
    }

    /// Whether the coordinator replied and refused.
    pub fn is_refusal(&self) -> bool {
        matches!(self, Self::Call(error) if matches!(**error, CallError::Refused(_)))
    }
}

/// Lock checks on behalf of one session.
pub struct LockCheck<'a> {
    pub coordinator: &'a Client,
    /// Gives access to the view, and lists the database's undecided branches.
    pub undecided: &'a UndecidedRows,
    /// The session's global transaction. Its own locks are no conflict.
    pub xid: Option<Xid>,
    /// The database's id of the session's connection, for deadlock detection.
    pub connection: u64,
    /// The session's two connections. Through them a wait notices a cancel request, a timeout or the client's disconnect.
    pub waiter: Waiter<'a>,
    /// Counts how often others' rollbacks have failed the session's statement. After several failures, the statement's tables are
    /// closed to new global transactions for its next run (`starvation`).
    pub turn: &'a mut Turn,
}

impl LockCheck<'_> {
    /// Waits up to `wait` until no other global transaction holds anything in `wanted`.
    pub async fn await_free(&mut self, wanted: LockRequest, wait: Duration) -> Result<(), CheckError> {
        if wanted.locks.len() > CHECK_LIMIT {
            return Box::pin(self.await_free_in_parts(wanted, wait)).await;
        }
        if wanted.is_empty() {
            return Ok(());
        }
        self.refuse_on_replica()?;
        let request = wanted.into_request(self.waiter.backend, self.xid, self.connection, wait);
        if self.undecided.view().read_leased(|view| view.is_free(&request)) == Some(true) {
            return Ok(());
        }

        // The view shows a conflict or has no lease, so the leader checks the locks itself. That costs no more than asking it
        // whether the view is current, and the view may still show a lock that has been released. Without a leader,
        // `unless_unenlisted` lets the check pass if none of the tables is enlisted.
        let tables = tables_of(&request);
        let check = self.undecided.unless_unenlisted(tables.as_deref(), self.coordinator.check(request));
        Box::pin(self.ask_leader(WaitKind::Check, Instant::now(), wait, check)).await.map(drop)
    }

    /// Like [`Self::await_free`], for more keys than the coordinator accepts in one check. The session holds the row locks, so
    /// the keys of an earlier part stay free.
    async fn await_free_in_parts(
        &mut self,
        mut wanted: LockRequest,
        wait: Duration,
    ) -> Result<(), CheckError> {
        let begun = Instant::now();
        let parts = std::mem::take(&mut wanted.locks).into_parts(CHECK_LIMIT);
        let of_keys =
            Vec::from_iter(parts.into_iter().map(|locks| LockRequest { locks, ..LockRequest::default() }));
        for part in of_keys.into_iter().chain([wanted]) {
            self.await_free(part, wait.saturating_sub(begun.elapsed())).await?;
        }
        Ok(())
    }

    /// Waits up to `wait` for the decisions of these transactions. `before` is what the session does next, which decides how the
    /// wait treats a rollback: before a commit the first rollback ends the wait, and before a read the wait includes the undo. A
    /// cycle of waits or the end of the wait is no error. `begun` is the start of the statement. Any cancel request since then
    /// ends the wait.
    pub async fn await_decisions(
        &mut self,
        writers: Vec<Xid>,
        before: NextStep,
        begun: Instant,
        wait: Duration,
    ) -> Result<Decisions, CheckError> {
        let resource = self.waiter.backend.name().to_owned();
        let request =
            AwaitDecisions { xid: self.xid, resource, session: self.connection, writers, wait, before };
        let decisions = self.coordinator.await_decisions(request);
        Box::pin(self.ask_leader(WaitKind::Optional, begun, wait, decisions)).await
    }

    /// The other transactions' undecided branches in the tables of `scope`, with their keys there. It does not wait for them.
    pub async fn undecided(&mut self, scope: &LockRequest) -> Result<Vec<UndecidedBranch>, CheckError> {
        self.refuse_on_replica()?;
        let list = self.undecided.list(self.xid, scope.scope(), MAX_LISTED_KEYS as u32);
        unless_gone(self.waiter.client, list).await
    }

    /// Sends a request for which the leader waits up to `wait`. `kind` says whether the database's own lock timeout applies to
    /// that wait.
    pub(crate) async fn ask_leader<T: Send>(
        &mut self,
        kind: WaitKind,
        begun: Instant,
        wait: Duration,
        request: impl Future<Output = Result<T, CallError>> + Send,
    ) -> Result<T, CheckError> {
        if wait.is_zero() {
            return unless_gone(self.waiter.client, request).await;
        }
        Ok(self.waiter.wait(kind, begun, request).await??)
    }

    /// Fails on a replica. The locks are under the primary's name, so every check would pass.
    pub(crate) fn refuse_on_replica(&self) -> Result<(), CheckError> {
        if self.waiter.backend.is_read_only() { Err(read_only(self.waiter.backend).into()) } else { Ok(()) }
    }

    /// For SKIP LOCKED: finds up to `limit` globally locked rows. `rows` has the key of each row of the read, in order. `wanted`
    /// has all that must be free, including those keys. `None` if no row is locked. It does not wait.
    pub async fn held_rows(
        &mut self,
        mut wanted: LockRequest,
        rows: Vec<LockKey>,
        limit: usize,
    ) -> Result<Option<HeldRows>, CheckError> {
        let mut positions: BTreeMap<LockKey, usize> = rows.into_iter().zip(0..).collect();
        let mut rows = Vec::new();
        let mut first = None;

        // A check reports only one conflict. So it is repeated without that key, until it passes.
        while rows.len() < limit {
            let error = match self.await_free(wanted.clone(), Duration::ZERO).await {
                Ok(()) => break,
                Err(CheckError::Call(error)) => error,
                Err(error @ (CheckError::Unskippable(_) | CheckError::Stopped(_))) => return Err(error),
            };
            let CallError::Refused(Refusal::Conflict { key, .. }) = &*error else {
                return Err(CheckError::Call(error));
            };

            // A conflict on any other key belongs to no single row, so it cannot be skipped.
            let Some(at) = positions.remove(key) else { return Err(CheckError::Unskippable(error)) };
            wanted.locks.exclusive.remove(key);
            wanted.locks.shared.remove(key);
            rows.push(at);
            first.get_or_insert(CheckError::Call(error));
        }
        Ok(first.map(|conflict| HeldRows { rows, conflict }))
    }
}

/// Every table that a check concerns. `None` stands for all.
fn tables_of(check: &Check) -> Option<Vec<String>> {
    let of_keys = check.keys.iter().chain(&check.shared).map(LockKey::table);
    let names: BTreeSet<&str> =
        of_keys.chain(check.tables.iter().chain(&check.referred).map(String::as_str)).collect();
    (!check.everything).then(|| names.into_iter().map(str::to_owned).collect())
}

/// The error of a check on a replica.
pub(crate) fn read_only(backend: &Backend) -> CallError {
    CallError::Refused(Refusal::Invalid(backend.read_only_error().to_string()))
}

/// Awaits a request, unless the client disconnects first.
async fn unless_gone<T>(
    client: &mut Packets,
    request: impl Future<Output = Result<T, CallError>>,
) -> Result<T, CheckError> {
    tokio::select! {
        biased;
        reply = request => Ok(reply?),
        () = client.gone() => Err(Stopped::Disconnected.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(keys: usize) -> LockRequest {
        let key = |n: usize| LockKey::new("s.t", "PRIMARY", &n.to_be_bytes(), "");
        let locks = Locks { exclusive: (0..keys).map(key).collect(), ..Locks::default() };
        let mut request = LockRequest { locks, ..LockRequest::default() };
        request.limit_keys();
        request
    }

    #[test]
    fn too_many_keys_are_checked_by_table() {
        let fits = request(CHECK_LIMIT);
        let exceeds = request(CHECK_LIMIT + 1);
        assert_eq!((fits.locks.len(), fits.tables.written.len()), (CHECK_LIMIT, 0));
        assert_eq!((exceeds.locks.len(), exceeds.tables.written), (0, ["s.t".to_owned()].into()));
    }
}
