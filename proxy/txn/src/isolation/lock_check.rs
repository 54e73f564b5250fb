//! The global lock check: finds out whether a global transaction holds rows, without locking them.
//!
//! The proxy's view answers if it is current and the rows are free. Every wait happens at the leader, which finds deadlocks.
//! Local writes, locking reads and `read_committed` reads of both dialects go through [`LockCheck`].

use super::{
    locks::{CHECK_LIMIT, Locks},
    read_set::Writers,
    undecided::UndecidedRows,
};
use atone_protocol::{
    CallError, Check, CheckRead, Client, LockKey, Refusal, Xid,
    dependencies::{AwaitDecisions, Decisions, NextStep},
    failpoint,
    undecided::{MAX_LISTED_KEYS, Scope, UndecidedBranch},
    view::{Database, Moment, ReadState},
};
use atone_proxy_backend::{Backend, Reach, Tables};
use atone_proxy_io::net::Packets;
use atone_undo_log::table::Captured;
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
    pub tables: Tables,
    /// Every table of the database.
    pub everything: bool,
}

impl LockRequest {
    /// Whole tables.
    pub fn tables(tables: Tables) -> Self {
        Self { tables, ..Self::default() }
    }

    /// Adds a written row. `linked`: it was inserted or deleted, or its foreign keys may have changed.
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

    /// Replaces more keys than the coordinator accepts by their tables.
    fn limit_keys(&mut self) {
        if self.locks.len() > CHECK_LIMIT {
            self.tables
                .written
                .extend(std::mem::take(&mut self.locks).tables().into_iter().map(str::to_owned));
        }
    }

    /// The request to the coordinator.
    pub(crate) fn into_request(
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

/// A read whose rows must be globally committed.
pub struct ReadCheck<'a> {
    /// The tables that it may have read.
    pub reach: &'a Reach,
    /// The moment before the read's snapshot.
    pub since: Moment,
    /// The session holds row locks, so it must not wait for an undo.
    pub holds_rows: bool,
    pub writers: Writers,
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
    /// The client disconnected while it waited.
    ClientGone,
}

impl From<CallError> for CheckError {
    fn from(error: CallError) -> Self {
        Self::Call(Box::new(error))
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
            Self::ClientGone => None,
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
    pub backend: &'a Backend,
    pub undecided: &'a UndecidedRows,
    /// The session's global transaction. Its own locks are no conflict.
    pub xid: Option<Xid>,
    /// The database's id of the session's connection, for deadlock detection.
    pub connection: u64,
    /// A wait ends when this connection closes.
    pub client: &'a mut Packets,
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
        let request = wanted.into_request(self.backend, self.xid, self.connection, wait);
        if self.undecided.view().read_leased(|view| view.is_free(&request)) == Some(true) {
            return Ok(());
        }
        // The leader's own check costs no more than a question, and its answer is never late about a release.
        let tables = tables_of(&request);
        let check = self.undecided.unless_unenlisted(tables.as_deref(), self.coordinator.check(request));
        Box::pin(unless_gone(self.client, check)).await.map(drop)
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

    /// Waits until the current writers of a read's tables are decided. `Some`: rows were undone, so read again with this mark.
    pub async fn read(&mut self, read: ReadCheck<'_>, wait: Duration) -> Result<Option<Moment>, CheckError> {
        let only = match read.writers {
            Writers::Nobody => return Ok(None),
            Writers::Undone(mark) => return Ok(Some(mark)),
            Writers::Undecided(only) => only,
            Writers::Any => Vec::new(),
        };
        let (tables, everything) = match read.reach {
            Reach::Tables(tables) => (tables.written.iter().cloned().collect(), false),
            Reach::Everything => (Vec::new(), true),
        };
        self.refuse_on_replica()?;
        let request = CheckRead {
            xid: self.xid,
            resource: self.backend.name().to_owned(),
            tables,
            everything,
            since: None,
            wait,
            session: self.connection,
            holds_rows: read.holds_rows,
            only,
        };
        failpoint::reach("proxy.before_check_read").await;
        Box::pin(unless_gone(
            self.client,
            await_writers(self.coordinator, self.undecided, request, read.since),
        ))
        .await
    }

    /// Waits up to `wait` for the decisions of these transactions. A cycle or the end of the wait is no error.
    pub async fn await_decisions(
        &mut self,
        writers: Vec<Xid>,
        before: NextStep,
        wait: Duration,
    ) -> Result<Decisions, CheckError> {
        let resource = self.backend.name().to_owned();
        let request =
            AwaitDecisions { xid: self.xid, resource, session: self.connection, writers, wait, before };
        Box::pin(unless_gone(self.client, self.coordinator.await_decisions(request))).await
    }

    /// The other transactions' undecided branches in the tables of `scope`, with their keys there. It does not wait for them.
    pub async fn undecided(&mut self, scope: &LockRequest) -> Result<Vec<UndecidedBranch>, CheckError> {
        self.refuse_on_replica()?;
        let list = self.undecided.list(self.xid, scope.scope(), MAX_LISTED_KEYS as u32);
        unless_gone(self.client, list).await
    }

    /// A replica's name has no locks, so every check would pass.
    fn refuse_on_replica(&self) -> Result<(), CheckError> {
        if self.backend.is_read_only() { Err(read_only(self.backend).into()) } else { Ok(()) }
    }

    /// Waits until those of `writers` that hold rows of these tables now are decided. Later ones are not waited for.
    ///
    /// This suits a session that already holds the row locks that matter. `since` is a mark from before it took them.
    pub async fn await_holders(
        &mut self,
        reach: &Reach,
        writers: Writers,
        mut since: Moment,
        wait: Duration,
    ) -> Result<(), CheckError> {
        if reach.is_nothing() {
            return Ok(());
        }
        // An earlier undo is harmless here, but the reply that reports one has not waited for anybody.
        while let Some(mark) =
            self.read(ReadCheck { reach, since, holds_rows: true, writers: writers.clone() }, wait).await?
        {
            since = mark;
        }
        Ok(())
    }

    /// Finds up to `limit` globally locked rows among `rows`, whose keys are in `wanted`. It does not wait.
    pub async fn held_rows(
        &mut self,
        mut wanted: LockRequest,
        rows: Vec<LockKey>,
        limit: usize,
    ) -> Result<Option<HeldRows>, CheckError> {
        let mut positions: BTreeMap<LockKey, usize> = rows.into_iter().zip(0..).collect();
        let mut rows = Vec::new();
        let mut first = None;
        while rows.len() < limit {
            let error = match self.await_free(wanted.clone(), Duration::ZERO).await {
                Ok(()) => break,
                Err(CheckError::Call(error)) => error,
                Err(error @ (CheckError::Unskippable(_) | CheckError::ClientGone)) => return Err(error),
            };
            let CallError::Refused(Refusal::Conflict { key, .. }) = &*error else {
                return Err(CheckError::Call(error));
            };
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

/// Waits until the writers that a read may have seen are decided. `Some`: the read is void, and the next needs this mark.
async fn await_writers(
    coordinator: &Client,
    undecided: &UndecidedRows,
    mut read: CheckRead,
    since: Moment,
) -> Result<Option<Moment>, CallError> {
    let deadline = Instant::now() + read.wait;
    let tables = (!read.everything).then(|| read.tables.clone());
    loop {
        let look = |view: &Database| {
            (view.read_state(&read, since), read.xid.filter(|own| view.is_rolled_back(*own)))
        };
        let Some((state, rolled_back)) = undecided.look(|| tables.clone(), look).await? else {
            return Ok(None);
        };
        read.only = match (state, rolled_back) {
            // The reader's own changes may have been undone. The leader refuses its check with the reason.
            (_, Some(own)) => vec![own],
            (ReadState::Committed, None) => return Ok(None),
            (ReadState::Void, None) => return Ok(Some(undecided.mark())),
            // Later writers cannot have changed what it has read.
            (ReadState::Undecided(writers), None) => writers,
        };

        // The leader answers when one of them is decided, or all. The view has those events by then.
        read.wait = deadline.saturating_duration_since(Instant::now());
        let waited =
            undecided.unless_unenlisted(tables.as_deref(), coordinator.check_read(read.clone())).await?;
        if waited.is_none() {
            return Ok(None);
        }
        if rolled_back.is_some() {
            return Ok(Some(undecided.mark()));
        }
    }
}

/// The error of a check on a replica.
pub(super) fn read_only(backend: &Backend) -> CallError {
    CallError::Refused(Refusal::Invalid(backend.read_only_error().to_string()))
}

async fn unless_gone<T>(
    client: &mut Packets,
    request: impl Future<Output = Result<T, CallError>>,
) -> Result<T, CheckError> {
    tokio::select! {
        biased;
        reply = request => Ok(reply?),
        () = client.gone() => Err(CheckError::ClientGone),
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
