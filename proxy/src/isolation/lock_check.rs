//! The global lock check: asks the coordinator whether a global transaction holds rows, without locking them.
//!
//! Local writes, locking reads and `read_committed` reads of both dialects go through [`LockCheck`].

use super::{
    locks::{CHECK_LIMIT, Locks},
    read_committed::UndoMarks,
    read_set::Writers,
    undecided::UndecidedRows,
};
use crate::{
    backend::{Backend, Reach, Tables},
    net::Packets,
};
use atone_protocol::{
    CallError, Check, CheckRead, Client, LockKey, Refusal, UndoMark, Xid,
    undecided::{MAX_LISTED_KEYS, Scope, UndecidedBranch},
};
use atone_undo_log::table::Captured;
use std::{
    collections::BTreeMap,
    pin::pin,
    time::{Duration, Instant},
};

/// How many globally locked rows one SKIP LOCKED attempt looks for.
pub const HELD_ROWS_PER_ATTEMPT: usize = 64;

/// How often a check without an answer looks whether the coordinator is gone.
const OUTAGE_POLL: Duration = Duration::from_millis(250);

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

    /// Every table that it concerns. `None` stands for all.
    fn table_names(&self) -> Option<Vec<String>> {
        let mut names = self.locks.tables();
        names.extend(self.tables.written.union(&self.tables.referred).map(String::as_str));
        (!self.everything).then(|| names.into_iter().map(str::to_owned).collect())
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

/// A read whose rows must be globally committed.
pub struct ReadCheck<'a> {
    /// The tables that it may have read.
    pub reach: &'a Reach,
    /// The undo mark from before the read's snapshot.
    pub since: Option<UndoMark>,
    /// The session holds row locks, so it must not wait for an undo.
    pub holds_rows: bool,
    pub writers: Writers,
}

/// Rows of a SKIP LOCKED read that global transactions hold.
pub struct HeldRows {
    /// Their positions among the read's rows.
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
    pub marks: &'a UndoMarks,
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
        if wanted.is_empty() {
            return Ok(());
        }
        let tables = wanted.table_names();
        let request = wanted.into_request(self.backend, self.xid, self.connection, wait);
        self.answer(tables, pin!(self.coordinator.check(request))).await
    }

    /// Waits until the current writers of a read's tables are decided. `Some`: rows were undone, so read again with this mark.
    pub async fn read(
        &mut self,
        read: ReadCheck<'_>,
        wait: Duration,
    ) -> Result<Option<UndoMark>, CheckError> {
        let only = match read.writers {
            Writers::Nobody => return Ok(None),
            Writers::Undone(mark) => return Ok(Some(mark)),
            Writers::Undecided(only) => only,
        };
        let (tables, everything) = match read.reach {
            Reach::Tables(tables) => (tables.written.iter().cloned().collect(), false),
            Reach::Everything => (Vec::new(), true),
        };
        let request = CheckRead {
            xid: self.xid,
            resource: self.backend.name().to_owned(),
            tables,
            everything,
            since: read.since,
            wait,
            session: self.connection,
            holds_rows: read.holds_rows,
            only,
        };
        let tables = (!everything).then(|| request.tables.clone());
        self.answer(tables, pin!(self.marks.check(self.coordinator, request))).await
    }

    /// The other transactions' undecided branches in the tables of `scope`, with their keys there. It does not wait.
    pub async fn undecided(
        &mut self,
        rows: &UndecidedRows,
        scope: &LockRequest,
    ) -> Result<Vec<UndecidedBranch>, CheckError> {
        let (tables, xid) = (scope.table_names(), self.xid);
        let scope = tables.clone().map_or(Scope::Everything, Scope::Tables);
        let list = async { Ok(rows.list(xid, scope, None, MAX_LISTED_KEYS as u32).await?.branches) };
        self.answer(tables, pin!(list)).await
    }

    /// The coordinator's answer. Without a coordinator, a check passes if none of its `tables` is enlisted. `None` stands for all.
    async fn answer<T: Default>(
        &mut self,
        tables: Option<Vec<String>>,
        mut request: impl Future<Output = Result<T, CallError>> + Unpin,
    ) -> Result<T, CheckError> {
        let (backend, coordinator) = (self.backend, self.coordinator);
        if backend.is_read_only() {
            return Err(CheckError::Call(Box::new(read_only(backend))));
        }
        let is_unenlisted = async || {
            let Ok(enlisted) = Box::pin(backend.enlisted_tables()).await else { return false };
            tables
                .as_ref()
                .map_or(enlisted.is_empty(), |tables| !tables.iter().any(|table| enlisted.contains(table)))
        };
        let answer = async {
            while coordinator.connected() {
                match tokio::time::timeout(OUTAGE_POLL, &mut request).await {
                    Ok(Err(CallError::Unavailable(_))) if is_unenlisted().await => return Ok(T::default()),
                    Ok(answer) => return answer,
                    Err(_) => {}
                }
            }
            if is_unenlisted().await { Ok(T::default()) } else { request.await }
        };
        unless_gone(self.client, answer).await
    }

    /// Waits until those of `writers` that hold rows of these tables now are decided. Later ones are not waited for.
    ///
    /// This suits a session that already holds the row locks that matter. `since` is a mark from before it took them.
    pub async fn await_holders(
        &mut self,
        reach: &Reach,
        writers: Writers,
        mut since: Option<UndoMark>,
        wait: Duration,
    ) -> Result<(), CheckError> {
        if reach.is_nothing() {
            return Ok(());
        }
        if let Writers::Undecided(only) = &writers
            && !only.is_empty()
        {
            // The reply comes at once if one of them has been undone, however often it is asked.
            let deadline = Instant::now() + wait;
            for writer in only {
                let read =
                    ReadCheck { reach, since, holds_rows: true, writers: Writers::Undecided(vec![*writer]) };
                self.read(read, deadline.saturating_duration_since(Instant::now())).await?;
            }
            return Ok(());
        }
        // An earlier undo is harmless here, but the reply that reports one has not waited for anybody.
        while let Some(mark) =
            self.read(ReadCheck { reach, since, holds_rows: true, writers: writers.clone() }, wait).await?
        {
            since = Some(mark);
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
        let (mut rows, mut first) = (Vec::new(), None);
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

/// A replica's name has no locks, so every check would pass.
pub(super) fn read_only(backend: &Backend) -> CallError {
    CallError::Refused(Refusal::Invalid(backend.read_only_error().to_string()))
}

async fn unless_gone<T>(
    client: &mut Packets,
    request: impl Future<Output = Result<T, CallError>>,
) -> Result<T, CheckError> {
    tokio::select! {
        reply = request => reply.map_err(|error| CheckError::Call(Box::new(error))),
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
        let (fits, exceeds) = (request(CHECK_LIMIT), request(CHECK_LIMIT + 1));
        assert_eq!((fits.locks.len(), fits.tables.written.len()), (CHECK_LIMIT, 0));
        assert_eq!((exceeds.locks.len(), exceeds.tables.written), (0, ["s.t".to_owned()].into()));
    }
}
