//! Makes DDL wait its turn among global transactions, and makes their statements wait for DDL.
//!
//! DDL could make undo records unusable, so it takes these steps (`QueuedDdl`):
//!
//! 1. It *closes* its tables (`super::closure`): global transactions that do not use them yet must wait.
//! 2. It *drains* them: it waits for their present users.
//! 3. Unless it is *additive*, which means that undo records stay usable, it raises a *fence* (`super::fence`). That keeps global
//!    locks out of those tables while it runs. DDL that runs *online* instead opens its tables again soon after it has started.
//!
//! A statement's *reach* is the set of tables that it may write. A `FenceSite` has the DDL's reach, its database and its session.
//!
//! `DdlWatch` is the other side: it tells a session which closed tables its statement names, and clears the catalog cache after
//! DDL. The statement then waits for each table's *fence key*, the lock key that stands for the whole table. A local transaction
//! that may already use a closed table *enters* it instead: it goes on, and the DDL waits for it.

use super::{
    closure::{Closure, OPTIONAL_WAIT, Users},
    fence::{Fence, FenceSite, Victim},
    interrupt::Interrupt,
    locks::Locks,
    reservations::Reservations,
};
use atone_protocol::{FENCE, LockKey, Refusal, TxStatus, Xid, dyn_future};
use atone_proxy_coordinator_client::{CallError, Client, client::ClosedTables};
use atone_proxy_database::{Backend, Reach};
use atone_proxy_io::{activity::Activity, wire::text::places};
use quick_cache::sync::Cache;
use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

/// How long the tables of online DDL stay closed after it has started. It gets its lock meanwhile, and often ends.
const HEAD_START: Duration = Duration::from_secs(1);
/// The pause before the next drain, if the fence has met a global lock although the tables were drained. The holder of that lock
/// had no reservation for which the drain could wait.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// After a call whose DDL has changed no table, its routine does not queue for this long.
const ROUTINE_QUEUE_INTERVAL: Duration = Duration::from_secs(60);
const MAX_QUEUED_ROUTINES: usize = 1_000;
/// No table has this name. Proxies learn of DDL when a table is closed and opened again. So `announce_names` closes this name for
/// a moment, to tell them of DDL that has closed no table, such as CREATE TABLE.
const NAMES: &str = "atone.atone_names";
/// A statement waits for a closed database only if it has one of these words. So a COMMIT or a control function does not.
const USING_TABLES: [&str; 7] = ["FROM", "INTO", "INSERT", "UPDATE", "REPLACE", "CALL", "EXECUTE"];

/// DDL from when it closes its tables until it has ended.
pub struct QueuedDdl {
    site: FenceSite,
    children: BTreeSet<String>,
    fence: Option<Fence>,
    /// It keeps the tables closed. They open again at the latest when it is dropped.
    closure: Closure,
}

impl QueuedDdl {
    /// Closes the DDL's tables. Their `children`, whose foreign keys reference them, are closed too, because a write to a child
    /// locks its parent's key.
    pub fn new(site: FenceSite, children: BTreeSet<String>) -> Self {
        let tables = tables_of(&site.reach).chain(children.iter().map(String::as_str));
        let closure = Closure::new(&site.coordinator, site.backend.name(), site.session, tables);
        Self { site, children, fence: None, closure }
    }

    /// Waits until the transactions with global locks in its tables have committed or been undone.
    #[dyn_future]
    pub async fn drain(&self, wait: Duration) -> Result<(), CallError> {
        self.closure.drain(tables_of(&self.site.reach), Users::All, wait).await
    }

    /// Waits for the open or prepared local transactions that use its tables (`Users::Open`), but not for global locks. The
    /// database would make the DDL wait for those transactions too. But DDL that waits there blocks later statements on its
    /// tables. Among them are the reads that those transactions need for their commits, and further branches of their global
    /// transactions.
    #[dyn_future]
    pub async fn await_open_transactions(&self, wait: Duration) {
        let tables = tables_of(&self.site.reach).chain(self.children.iter().map(String::as_str));
        if let Err(error) = self.closure.drain(tables, Users::Open, wait).await {
            tracing::debug!(%error, "DDL runs while local transactions are open");
        }
    }

    /// Call this when online DDL starts. Its tables open again after `HEAD_START`, so that others may write while it runs.
    pub fn run_online(&self) {
        self.closure.reopen_in(HEAD_START);
    }

    /// Like [`Self::run_online`], but the tables stay closed while the DDL still waits for its table lock (`is_blocked`), for at
    /// most `wait`. Opening them earlier would gain nothing. A write would queue behind the DDL in the database, and then run
    /// with a plan for the table's old definition.
    pub async fn run_online_once_locked<F: Future<Output = bool>>(
        &self,
        wait: Duration,
        is_blocked: impl Fn() -> F,
    ) {
        self.closure.reopen_in(wait + HEAD_START);
        let mut was_blocked = false;
        while self.closure.is_closed() {
            tokio::time::sleep(HEAD_START).await;
            let blocked = is_blocked().await;

            // A statement that has been blocked must be found running twice in a row, so that it gets a whole head start.
            if !blocked && !was_blocked {
                self.closure.reopen_in(Duration::ZERO);
            }
            was_blocked = blocked;
        }
    }

    /// Drains the tables and raises the fence, within `wait`. `interrupt` stops the statement if it loses its fence. `victim`
    /// says who fails in a deadlock between it and a transaction that waits at the fence.
    pub async fn fence(
        &mut self,
        wait: Duration,
        interrupt: Interrupt,
        victim: Victim,
    ) -> Result<(), CallError> {
        let begun = Instant::now();
        let left = || wait.saturating_sub(begun.elapsed());
        loop {
            self.drain(left()).await?;

            // A fence is a global lock, so it needs a global transaction. `holder` is that transaction, which writes nothing.
            match self.site.try_raise(left()).await {
                Ok(holder) => {
                    self.fence = Some(self.site.clone().keep_raised(holder, interrupt, victim));
                    return Ok(());
                }

                // A blocked rollback keeps its locks until an operator acts, so waiting for it is pointless.
                Err(CallError::Refused(Refusal::Conflict { holder_status, .. }))
                    if holder_status != TxStatus::Blocked && !left().is_zero() =>
                {
                    tokio::time::sleep(RETRY_PAUSE).await
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// The tables that its fence covers, if it has one.
    pub fn fenced(&self) -> Option<&Reach> {
        self.fence.as_ref().map(|_| &self.site.reach)
    }

    /// Hands its fence over to the caller, who must then lift it. The tables stay closed.
    pub fn take_fence(&mut self) -> Option<Fence> {
        self.fence.take()
    }

    /// Lifts its fence, and then opens the tables.
    #[dyn_future]
    pub async fn end(mut self) {
        self.reopen().await;
    }

    /// Like `end`, but the caller keeps this `QueuedDdl` until the DDL's transaction ends. Dropping it then tells the proxies to
    /// read their catalogs again.
    #[dyn_future]
    pub async fn reopen(&mut self) {
        if let Some(fence) = self.fence.take() {
            fence.lift().await;
        }
        self.closure.reopen_in(Duration::ZERO);
    }
}

/// Raises the fence of a statement that commits by itself, such as the CALL of a procedure with its own COMMIT. The proxy cannot
/// check such a statement for global locks before that commit. The statement queues like DDL only if its tables are in use.
#[dyn_future]
pub async fn raise_fence(site: FenceSite, wait: Duration, interrupt: Interrupt) -> Result<Fence, CallError> {
    let begun = Instant::now();

    // Try without closing the tables first, because the end of a closure makes all proxies read their catalogs again. If a global
    // lock is in the way and time is left, queue like DDL.
    let refusal = match site.try_raise(wait).await {
        Ok(holder) => return Ok(site.keep_raised(holder, interrupt, Victim::Statement)),
        Err(refusal @ CallError::Refused(_)) if begun.elapsed() < wait => refusal,
        Err(error) => return Err(error),
    };
    let mut queued = QueuedDdl::new(site, BTreeSet::new());
    queued.fence(wait.saturating_sub(begun.elapsed()), interrupt, Victim::Statement).await?;

    // A successful `fence` has set the field. Only the fence is kept, so the tables open again as `queued` is dropped.
    queued.take_fence().ok_or(refusal)
}

/// The tables that a statement may write. If those are unknown, it gives `FENCE`, which stands for the whole database.
fn tables_of(reach: &Reach) -> impl Iterator<Item = &str> {
    let tables = match reach {
        Reach::Tables(tables) => Vec::from_iter(tables.written.iter().map(String::as_str)),
        Reach::Everything => vec![FENCE],
    };
    tables.into_iter()
}

/// The closed tables of one database, as sessions see them.
pub struct DdlWatch {
    pub closed: Arc<ClosedTables>,
    backend: Arc<Backend>,
    /// PostgreSQL: when each routine with DDL last queued, by OID. It is cleared when DDL changes a table.
    routines_queued_at: Cache<u32, Instant>,
    /// Grows whenever this proxy learns of DDL, so that sessions can drop what they have cached.
    announcements: AtomicU64,
}

/// A closed table whose name occurs in a statement.
pub struct Mentioned {
    /// As lock keys name it, or [`FENCE`] for the whole database.
    pub table: String,
    /// The table's schema occurs too.
    pub is_qualified: bool,
    /// When the table was closed.
    since: Instant,
}

impl Mentioned {
    /// Whether the session's local transaction was already open when the table was closed.
    pub fn was_closed_during(&self, session: &Activity) -> bool {
        session.is_in_transaction_since(self.since)
    }

    /// The table's schema and its own name.
    pub fn parts(&self) -> (&str, &str) {
        self.table.split_once('.').unwrap_or_default()
    }
}

impl DdlWatch {
    pub fn new(closed: Arc<ClosedTables>, backend: Arc<Backend>) -> Self {
        Self {
            closed,
            backend,
            routines_queued_at: Cache::new(MAX_QUEUED_ROUTINES),
            announcements: AtomicU64::new(0),
        }
    }

    /// Whether this call of a routine with DDL should queue like DDL. A routine that is called often, but seldom runs its DDL,
    /// would stall its tables. So it queues only once in `ROUTINE_QUEUE_INTERVAL`, unless `tables_changed` is called meanwhile.
    pub fn routine_queues(&self, oid: u32) -> bool {
        let has_queued_lately =
            self.routines_queued_at.get(&oid).is_some_and(|since| since.elapsed() < ROUTINE_QUEUE_INTERVAL);
        if !has_queued_lately {
            self.routines_queued_at.insert(oid, Instant::now());
        }
        !has_queued_lately
    }

    /// Call this when a local transaction has run DDL on tables that others can see. Each routine with DDL then queues again.
    pub fn tables_changed(&self) {
        self.routines_queued_at.clear();
    }

    /// Clears the catalog cache if DDL has ended, on any proxy.
    pub fn refresh(&self) {
        self.closed.if_reopened(|| {
            self.backend.forget_tables();
            self.announcements.fetch_add(1, Ordering::Relaxed);
        });
    }

    /// A number that changes when any proxy has announced DDL.
    pub fn announcements(&self) -> u64 {
        self.refresh();

        // While `NAMES` is closed, DDL is being announced, so nothing that was cached can be trusted.
        if !self.closed.is_empty() && self.closed.list().contains_key(NAMES) {
            self.backend.forget_tables();
            self.announcements.fetch_add(1, Ordering::Relaxed);
        }
        self.announcements.load(Ordering::Relaxed)
    }

    /// Has the leader tell all proxies that the DDL of this session may have given names another meaning. For example, a new
    /// table may hide one of the same name later in the search path. `session` is the database's id of the connection.
    #[dyn_future]
    pub async fn announce_names(&self, coordinator: &Client, session: u64) {
        self.announcements.fetch_add(1, Ordering::Relaxed);

        // The coordinator does not know a database that is configured as read-only.
        if !coordinator.connected() || self.backend.is_read_only() {
            return;
        }
        // No transaction uses `NAMES`, so the drain is only a round trip. The leader answers it after it has told the proxies of
        // the closure.
        let closure = Closure::new(coordinator, self.backend.name(), session, [NAMES]);
        let drained =
            tokio::time::timeout(OPTIONAL_WAIT, closure.drain([NAMES], Users::Open, Duration::ZERO)).await;
        if !matches!(drained, Ok(Ok(()))) {
            tracing::debug!("DDL was not announced; the other proxies will find it in the catalog");
        }
    }

    /// Whether a statement may use a closed table that its local transaction has not entered. The DDL on that table does not wait
    /// for this transaction, which is *unawaited* in that sense.
    pub fn is_unawaited(&self, text: &[u8], reservations: &Reservations) -> bool {
        self.mentioned_in(text).iter().any(|one| !reservations.has_entered(&one.table))
    }

    /// The closed tables that a statement may use.
    pub fn mentioned_in(&self, text: &[u8]) -> Vec<Mentioned> {
        self.refresh();
        let mut mentioned = Vec::new();
        for (table, since) in self.closed.list() {
            if let Some((schema, name)) = table.split_once('.') {
                if has_word(text, name) {
                    let is_qualified = has_word(text, schema);
                    mentioned.push(Mentioned { table, is_qualified, since });
                }
            } else if table == FENCE && USING_TABLES.iter().any(|word| has_word(text, word)) {
                // `FENCE` stands for the whole database.
                mentioned.push(Mentioned { table, is_qualified: true, since });
            }
        }
        mentioned
    }
}

/// The keys that a statement on these tables must wait for. Where its local transaction `is_ahead` of the DDL, because it may hold
/// the table's lock in the database already, it goes on, and the DDL waits for it.
pub fn keys_to_await(
    tables: Vec<Mentioned>,
    xid: Xid,
    is_ahead: impl Fn(&Mentioned) -> bool,
    reservations: &mut Reservations,
) -> Locks {
    let (tables_to_enter, tables_to_await): (Vec<_>, Vec<_>) = tables.into_iter().partition(is_ahead);

    // `false` asks for the fence key of a table that is written, and not only referenced.
    let fence_keys = |tables: Vec<Mentioned>| Locks {
        shared: tables.iter().map(|one| LockKey::fence(&one.table, false)).collect(),
        ..Locks::default()
    };
    reservations.enter_tables(xid, fence_keys(tables_to_enter));
    fence_keys(tables_to_await)
}

/// Whether the text has this word as a whole, in any case. Strings and comments count too.
fn has_word(text: &[u8], word: &str) -> bool {
    let continues =
        |byte: Option<&u8>| byte.is_some_and(|byte| byte.is_ascii_alphanumeric() || *byte == b'_');
    !word.is_empty()
        && places(text, word.as_bytes())
            .any(|at| !continues(text[..at].last()) && !continues(text.get(at + word.len())))
}
