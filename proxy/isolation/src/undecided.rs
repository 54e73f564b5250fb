//! The undecided rows of a database: those that a branch has committed locally, and that may still be undone.
//!
//! The database shows such changes as committed. The true committed state is each table with its undecided rows replaced
//! by their before images. The set is small, so statements can look at it and need not wait for whole tables. The
//! proxy's view of the global locks lists the branches, and their undo records have the images.
//!
//! The *view* is a copy of the leader's locks, which a stream of events keeps up to date. A *mark* is a time on its clock. The
//! view is certainly current while it has a *lease*, or after a question to the leader has *confirmed* it. `read_leased` and
//! `read_confirmed` look at it in those two ways. `peek` needs neither, so the methods that say "seems" give only advice. All
//! three pass a `Database`, which is the view of one database's locks, and not a connection. Until a leader has sent the first
//! view, `peek` returns `None`.
//!
//! A table is *enlisted* if global transactions have used it lately. No other table has global locks. A database that
//! `is_read_only` is a replica. The coordinator does not know it, so it counts as having no undecided rows.

use super::record_cache::{InView, RecordCache};
use crate::outage::Outage;
use crate::stale_rows::StaleRows;
use crate::starvation::Streaks;
use atone_protocol::{
    BranchId, LockKey, Xid,
    undecided::{Scope, UndecidedBranch},
};
use atone_proxy_coordinator_client::{
    CallError, Client,
    client::DatabaseView,
    view::{Changes, Database, Moment, RowSet, Window},
};
use atone_proxy_database::{Backend, BackendError, Entry, Signer, SigningKey, Stored};
use atone_proxy_io::metrics::database::DatabaseMetrics;
use atone_sql::table::Datum;
use atone_undo_log::record::UndoRecord;
use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};
use tokio::sync::broadcast::error::RecvError;

/// How often all cached records are compared with the view.
const PRUNE_INTERVAL: Duration = Duration::from_secs(5);
/// How often a request without an answer looks whether the coordinator is gone.
const OUTAGE_POLL: Duration = Duration::from_millis(250);

/// What is known of a listed branch's rows.
#[derive(Debug, Clone)]
pub enum Images {
    /// The branch's undo record is at hand. That does not show the branch's state: a proxy caches its own record before the local
    /// commit, and a cached record outlasts an undo. Its tables may have been altered since: see [`UndoRecord::adapt`].
    Known(Arc<UndoRecord>),
    /// The branch has not committed locally, or has finished since it was listed.
    Absent,
    /// A guard row has kept the branch from committing locally.
    NeverCommitted,
    /// The branch has just been undone. A small record outlasts that for a moment.
    Undone(Option<Arc<UndoRecord>>),
    /// The record is too large or damaged, or the query has failed. Or it belongs to another *tenant*, a group of proxies whose
    /// transactions this proxy may not see. Only its keys are known.
    Unreadable,
}

impl Images {
    /// The key values of the rows that the branch has left in a table. `None` if they are unknown.
    pub fn present_keys(&self, entry: &Entry) -> Option<Vec<Vec<Datum>>> {
        let record = match self {
            Self::Known(record) => record,
            Self::Absent | Self::NeverCommitted | Self::Undone(_) => return Some(Vec::new()),
            Self::Unreadable => return None,
        };
        let rows = record.rows.iter().filter(|row| entry.is(&record.tables[row.table as usize]));

        // In a table without a key, each row's `key` is empty. Such a row cannot be named by key values, so the result is `None`.
        let mut keys = Vec::new();
        for row in rows.filter(|row| row.after.is_some()) {
            if row.key.is_empty() {
                return None;
            }
            keys.push(row.key.clone());
        }
        Some(keys)
    }
}

/// Access to the undecided rows of one database, for all its sessions.
pub struct UndecidedRows {
    pub(crate) backend: Arc<Backend>,
    coordinator: Client,
    view: DatabaseView,
    /// The view has got its first list of branches from a leader. It is never without one again.
    has_view: AtomicBool,
    records: Arc<RecordCache>,
    /// The changes that reads have hidden by before images, which their clients must not overwrite (`stale_rows`).
    stale_rows: StaleRows,
    /// The statements that rollbacks have failed several times in a row (`starvation`).
    pub streaks: Streaks,
    /// What the undo table has shown while no coordinator answers (`outage`).
    pub(crate) outage: Outage,
    /// A session has kept a snapshot for several statements.
    has_kept_snapshots: AtomicBool,
}

/// The tables of a scope. `None` stands for all.
fn tables_of(scope: &Scope) -> Option<Vec<String>> {
    match scope {
        Scope::Tables(tables) => Some(tables.clone()),
        Scope::Changed(changed) => Some(changed.iter().map(|one| one.table.clone()).collect()),
        Scope::Keys(keys) => Some(keys.iter().map(|key| key.table().to_owned()).collect()),
        Scope::Everything => None,
    }
}

impl UndecidedRows {
    pub fn new(backend: Arc<Backend>, coordinator: Client) -> Self {
        Self {
            view: coordinator.view(backend.name()),
            has_view: AtomicBool::new(false),
            backend,
            coordinator,
            records: RecordCache::new(),
            stale_rows: StaleRows::default(),
            streaks: Streaks::default(),
            outage: Outage::default(),
            has_kept_snapshots: AtomicBool::new(false),
        }
    }

    pub fn stale_rows(&self) -> &StaleRows {
        &self.stale_rows
    }

    pub(crate) fn metrics(&self) -> &DatabaseMetrics {
        self.backend.metrics()
    }

    pub fn view(&self) -> &DatabaseView {
        &self.view
    }

    pub fn coordinator(&self) -> &Client {
        &self.coordinator
    }

    /// The configured name of the database, under which the coordinator knows it.
    pub fn resource(&self) -> &str {
        self.backend.name()
    }

    /// Whether a coordinator is connected that knows this database. No coordinator knows a replica.
    fn can_list(&self) -> bool {
        self.coordinator.connected() && !self.backend.is_read_only()
    }

    /// Notes that sessions of this proxy keep their snapshots, as at REPEATABLE READ. Such a snapshot may need the undo records
    /// of a transaction that has committed since.
    pub fn note_kept_snapshot(&self) {
        if !self.has_kept_snapshots.load(Ordering::Relaxed) {
            self.has_kept_snapshots.store(true, Ordering::Relaxed);
        }
    }

    /// A moment before any statement that starts after this call.
    pub fn mark(&self) -> Moment {
        self.view.now()
    }

    /// Whether a transaction other than `xid` seems to have global locks in this table. That is only advice.
    pub fn has_holders(&self, table: &str, xid: Option<Xid>) -> bool {
        self.view.peek(|view| view.has_holders(table, xid)).unwrap_or(false)
    }

    /// Whether a read that began at `since` was *quiet*: it has certainly seen only whole, committed transactions, besides `xid`.
    /// Only the `names` of its tables are compared with the view, and no rows. False if that cannot be shown. See
    /// [`Database::is_quiet`].
    pub async fn was_quiet(&self, since: Moment, xid: Option<Xid>, names: &[String]) -> bool {
        let is_quiet = |view: &Database| view.is_quiet(since, xid, names);
        if let Some(is_quiet) = self.view.read_leased(is_quiet) {
            return is_quiet;
        }

        if self.backend.is_read_only() {
            return true;
        }

        // Without a lease, the leader must confirm the view. That round trip is made only if the view seems quiet.
        self.seems_quiet(since, xid, names)
            && Box::pin(self.view.read_confirmed(is_quiet)).await.unwrap_or(false)
    }

    /// Like [`Self::was_quiet`], but only as advice.
    pub fn seems_quiet(&self, since: Moment, xid: Option<Xid>, names: &[String]) -> bool {
        if self.backend.is_read_only() {
            return true;
        }
        self.coordinator.connected() && self.view.peek(|view| view.is_quiet(since, xid, names)) == Some(true)
    }

    /// Whether rows may have been undone after the mark `since` in a table with this name, of any schema. The changes of all
    /// transactions count, except updates of declared counters, whose values are expected to move anyway (`Changes::Storable`).
    ///
    /// It is called when MariaDB has failed a statement because a row has changed since its snapshot. If an undo may be that
    /// change, the client gets an error that it will retry instead. So a wrong `true` is harmless, and that is the answer without
    /// a view.
    pub async fn may_have_undone_table(&self, name: &str, since: Moment) -> bool {
        self.catch_up().await;
        let window = Window::since(since);
        let may_be_undone = |view: &Database| {
            let tables = view.written_tables_named(window, &[name.to_lowercase()])?;
            let rows = tables.iter().map(|table| RowSet::whole(table));
            Some(view.seen_in(window, None, Changes::Storable, &rows).may_be_undone())
        };
        self.view.peek(may_be_undone).flatten().unwrap_or(true)
    }

    /// Whether a write of one of these keys seems to have been undone after a mark. `None` if there is no view, because the
    /// callers differ in what they assume then.
    pub(crate) fn has_undone_key(&self, keys: &[LockKey], since: Moment) -> Option<bool> {
        let rows = RowSet::of_keys(keys);
        self.view.peek(|view| {
            !keys.is_empty()
                && view.seen_in(Window::since(since), None, Changes::Storable, &rows).may_be_undone()
        })
    }

    /// Like [`Self::mark`], but a proxy that has just started first waits until a leader has sent it a view.
    pub async fn await_mark(&self) -> Moment {
        if self.has_view.load(Ordering::Acquire) {
            return self.mark();
        }
        if self.view.peek(|_| ()).is_some() {
            self.has_view.store(true, Ordering::Release);
        } else if !self.backend.is_read_only() {
            self.catch_up().await;
        }
        self.mark()
    }

    /// Waits until the view has every undo that is complete now. A session needs that after a wait for a key, because the
    /// leader's grant can arrive before the event of the previous holder's release.
    pub async fn catch_up(&self) {
        // Without a leader the view stays behind, and the check after the statement fails.
        let _ = Box::pin(self.view.read_confirmed(|_| ())).await;
    }

    /// Whether a write of one of these keys, which `xid` has just reserved, seems to have been undone after the mark `since`.
    /// Without a view the answer is false. A wrong `false` is safe: the check after the statement still finds any global lock on
    /// the rows that it took.
    pub(crate) async fn was_undone_before_grant(
        &self,
        xid: Option<Xid>,
        keys: &[LockKey],
        since: Moment,
    ) -> bool {
        // The leader's grant can arrive before the view learns that the previous writer has ended. Wait for that news, which
        // tells a commit from an undo.
        if self.can_list() && self.view.peek(|view| view.has_writers(keys, xid)) == Some(true) {
            self.catch_up().await;
        }
        self.has_undone_key(keys, since).unwrap_or(false)
    }

    /// Whether the database itself shows that none of these tables can have a global lock. `None` stands for all tables.
    pub(crate) async fn are_unenlisted(&self, tables: Option<&[String]>) -> bool {
        // If the list cannot be read, any table may be in it.
        let Ok(enlisted) = self.backend.enlisted_tables().await else { return false };
        match tables {
            Some(tables) => !tables.iter().any(|table| enlisted.contains(table)),
            None => enlisted.is_empty(),
        }
    }

    /// Waits for a request that needs the leader. `Ok(None)`: there is no leader, but none of the `tables` is enlisted, so there is
    /// nothing to ask about. That keeps the other applications of a database working through an outage.
    pub(crate) async fn unless_unenlisted<T>(
        &self,
        tables: Option<&[String]>,
        request: impl Future<Output = Result<T, CallError>>,
    ) -> Result<Option<T>, CallError> {
        let mut request = pin!(request);
        while self.coordinator.connected() {
            match tokio::time::timeout(OUTAGE_POLL, &mut request).await {
                Ok(Err(CallError::Unavailable(_))) if self.are_unenlisted(tables).await => return Ok(None),
                Ok(answer) => return answer.map(Some),
                // Only the poll interval has passed, and the request goes on. Look at the connection again.
                Err(_) => {}
            }
        }
        if self.are_unenlisted(tables).await { Ok(None) } else { request.await.map(Some) }
    }

    /// Looks at the view once it is current: at once with a lease, and otherwise after a question to the leader. Without a leader
    /// this waits for one, and then fails. `Ok(None)`: the `tables` have no global locks, because they are not enlisted or the
    /// database is a replica. If `tables` returns `None`, all tables are meant.
    pub async fn look<T>(
        &self,
        tables: impl FnOnce() -> Option<Vec<String>>,
        look: impl Fn(&Database) -> T,
    ) -> Result<Option<T>, CallError> {
        if self.backend.is_read_only() {
            return Ok(None);
        }
        if let Some(seen) = self.view.read_leased(&look) {
            return Ok(Some(seen));
        }
        Box::pin(self.unless_unenlisted(tables().as_deref(), self.view.read_confirmed(look))).await
    }

    /// The undecided branches of transactions other than `xid`, each with at most `max_keys` of its keys. None is missing, but
    /// one may have been decided a moment ago.
    pub async fn list(
        &self,
        xid: Option<Xid>,
        scope: Scope,
        max_keys: u32,
    ) -> Result<Vec<UndecidedBranch>, CallError> {
        Ok(self
            .look(|| tables_of(&scope), |view| view.list(xid, &scope, max_keys))
            .await?
            .unwrap_or_default())
    }

    /// Whether the undecided branches are known to have only inserted rows into these tables. False if that cannot be checked.
    pub async fn are_all_inserts(&self, tables: &std::collections::BTreeSet<String>) -> bool {
        let scope = Scope::Tables(tables.iter().cloned().collect());

        // `None` lists the branches of all transactions. One key each is enough, because the undo records have the rows.
        let Ok(listed) = self.list(None, scope, 1).await else { return false };
        self.images(&listed).await.iter().all(|images| {
            let Images::Known(record) = images else { return false };
            let mut overwritten = record.changes.iter().filter(|change| change.before.is_some());
            !overwritten.any(|change| {
                let shape = &record.tables[record.rows[change.row as usize].table as usize];
                tables.contains(&format!("{}.{}", shape.schema, shape.name))
            })
        })
    }

    /// Like [`Self::list`], for the rows that SKIP LOCKED must skip. A lease does not show that a listed branch is still
    /// undecided, and a read must not skip a row whose commit its client has seen. So the leader confirms any list that is not
    /// empty.
    pub async fn list_to_skip(
        &self,
        xid: Option<Xid>,
        scope: Scope,
        max_keys: u32,
    ) -> Result<Vec<UndecidedBranch>, CallError> {
        let list = |view: &Database| view.list(xid, &scope, max_keys);
        if self.backend.is_read_only() || self.view.read_leased(list).is_some_and(|listed| listed.is_empty())
        {
            return Ok(Vec::new());
        }
        let tables = tables_of(&scope);
        let listed =
            Box::pin(self.unless_unenlisted(tables.as_deref(), self.view.read_confirmed(list))).await?;
        Ok(listed.unwrap_or_default())
    }

    /// Caches the record of one of this proxy's own branches, so that no statement has to read it from the database.
    pub fn remember(&self, xid: Xid, branch: BranchId, record: Arc<UndoRecord>) {
        // Look at two older branches for each new one, so that the records of committed branches do not pile up.
        self.prune_records(2);
        self.records.insert(xid, branch, record);
    }

    /// Looks at up to `limit` cached records, and drops those that are no longer needed.
    ///
    /// A branch is `Ended` if the view still remembers its transaction's commit or undo. A running statement may ask what it had
    /// changed, so its record stays, though a large one only for a minute. The record of a `Forgotten` branch is dropped.
    fn prune_records(&self, limit: usize) {
        self.records.prune(limit, Instant::now(), |xid, branch| {
            let in_view = self.view.peek(|view| {
                if view.has_branch(xid, branch) {
                    InView::Undecided
                } else if view.has_ended_lately(xid) {
                    InView::Ended
                } else {
                    InView::Forgotten
                }
            });
            in_view.unwrap_or(InView::Forgotten)
        });
    }

    /// Runs three loops, forever. One caches the records of ending branches, and one drops the records that no statement
    /// will ask for. `follow_outages` polls the undo table while no coordinator answers, once a statement has asked for that.
    pub async fn maintain_records(&self) {
        let pruning = async {
            loop {
                tokio::time::sleep(PRUNE_INTERVAL).await;
                self.prune_records(usize::MAX);
                self.stale_rows.prune();
            }
        };
        tokio::select! {
            () = self.keep_ending_records() => {}
            () = self.follow_outages() => {}
            () = pruning => {}
        }
    }

    /// The images of each of these branches. It takes one query if any are not cached.
    pub async fn images(&self, branches: &[UndecidedBranch]) -> Vec<Images> {
        let id = |branch: &UndecidedBranch| (branch.xid, branch.id);

        // Look in the cache. If another session is reading a missing record, wait for it, and look again. `_loading` makes other
        // sessions wait in the same way until this call returns.
        let from_cache = || Vec::from_iter(branches.iter().map(|branch| self.records.get(branch.id)));
        let mut cached = from_cache();
        let mut _loading = Vec::new();
        if cached.iter().any(Option::is_none) {
            let uncached = branches.iter().zip(&cached).filter(|(_, record)| record.is_none());
            _loading =
                Box::pin(self.records.begin_loading(uncached.map(|(branch, _)| branch.id).collect())).await;
            cached = from_cache();
        }

        // Read the other records from the database, except those that are known to be too large.
        let oversized = Vec::from_iter(
            branches.iter().map(|branch| branch.id).filter(|id| self.records.is_oversized(*id)),
        );
        let is_oversized = |branch: &UndecidedBranch| oversized.contains(&branch.id);
        let missing =
            branches.iter().zip(&cached).filter(|(branch, record)| record.is_none() && !is_oversized(branch));
        let missing: Vec<_> = missing.map(|(branch, _)| id(branch)).collect();
        let mut stored =
            Box::pin(self.backend.peek_records(&missing)).await.inspect_err(|error: &BackendError| {
                tracing::debug!(%error, "cannot read the undo records of undecided branches");
            });
        let mut images = Vec::with_capacity(branches.len());
        for (branch, cached) in branches.iter().zip(cached) {
            images.push(match (cached, &mut stored) {
                (Some(record), _) => Images::Known(record),
                (None, _) if is_oversized(branch) => Images::Unreadable,
                (None, Ok(stored)) => match stored.remove(&id(branch)) {
                    Some(stored_record) => self.decode(branch, stored_record),
                    None => Images::Absent,
                },
                (None, Err(_)) => Images::Unreadable,
            });
        }
        images
    }

    /// Reads the record of each branch that begins to roll back, forever. The record is deleted about a second after its undo, but a
    /// session that has read the branch's rows may write only much later, and must then compare its reads with them.
    ///
    /// For kept snapshots, it also reads those of a commit with several branches, just before their deletion. A snapshot that has
    /// only some of the branches needs them to prove them harmless, or to hide them.
    async fn keep_ending_records(&self) {
        let mut endings = self.view.ending_branches();
        loop {
            let mut batch = match endings.recv().await {
                Ok(first) => vec![first],
                // Some branches were missed. That is safe, because without its record any row of a branch counts as read.
                Err(RecvError::Lagged(_)) => continue,
                Err(RecvError::Closed) => return,
            };
            batch.extend(std::iter::from_fn(|| endings.try_recv().ok()));
            batch.retain(|ending| {
                let (_, branch_id) = ending.branch;
                let is_needed = !ending.is_committed || self.has_kept_snapshots.load(Ordering::Relaxed);
                is_needed && *ending.resource == *self.backend.name() && self.records.get(branch_id).is_none()
            });
            let branches = Vec::from_iter(
                batch.iter().filter_map(|ending| self.view.peek(|view| view.branch(ending.branch)).flatten()),
            );
            if !branches.is_empty() {
                self.images(&branches).await;
            }
        }
    }

    /// Verifies the signature of a stored record, decodes it and caches it. `status` is that of its row in the undo table.
    fn decode(&self, branch: &UndecidedBranch, (status, parts): Stored) -> Images {
        // The undo key is the secret with which the branch's record was signed.
        let key = branch.undo_key.map_or(SigningKey::Unsigned, SigningKey::Known);
        let signer = Signer { xid: branch.xid, branch: branch.id, resource: self.backend.name(), key };
        if status == "GUARD" {
            return Images::NeverCommitted;
        }
        // After an undo, the record is kept only if it is small enough for one row of the undo table. So it may be missing here.
        let record = signer.decode(parts).ok().map(Arc::new);
        if let Some(record) = &record {
            self.records.insert_stored(branch.xid, branch.id, record.clone());
        }
        if status == "UNDONE" {
            Images::Undone(record)
        } else {
            record.map_or(Images::Unreadable, Images::Known)
        }
    }
}
