//! The turns that a local transaction's DDL has got in the lock queue (`atone_proxy_isolation::ddl_queue`).
//!
//! A *turn* is the DDL's place in that queue for some tables. It has up to three steps:
//!
//! 1. A *closure* makes those global transactions wait that do not use the tables yet.
//! 2. The DDL *drains* the tables: it waits for their present users to finish.
//! 3. A *fence* keeps global transactions out of the tables while the DDL runs.
//!
//! DDL keeps its table locks until the commit, and no undo can run there meanwhile. A *migration* is a transaction in which
//! further statements follow DDL. If one of those waited for a global transaction whose write or undo needs a locked table, that
//! would be a deadlock. So a migration first closes the whole database: the present global transactions finish, and new ones wait
//! briefly.
//!
//! A smaller closure would not do, because the migration's later statements are not known when it takes its first table lock. The
//! closure is brief, so that a long migration does not stop unrelated tables.

use crate::{catalog::backend_of, link::Link};
use atone_protocol::FENCE;
use atone_proxy_branch::resource::Resource;
use atone_proxy_coordinator_client::CallError;
use atone_proxy_database::{Family, Reach};
use atone_proxy_isolation::{
    closure::{BRIEF_CLOSURE, Closure, OPTIONAL_WAIT, Users},
    ddl_queue::QueuedDdl,
    fence::Victim,
    interrupt::Interrupt,
    lock_check::CheckError,
    server_wait::WaitKind,
};
use std::time::{Duration, Instant};

/// How often the server is asked whether the open transactions have ended.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// What DDL does to its tables. That decides which steps its turn has (`await_turn`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Undo records from before the DDL still apply after it.
    Additive,
    /// The DDL runs CONCURRENTLY.
    Online,
    /// The DDL takes locks that keep writers away.
    LocksTables,
    /// The DDL changes a type, schema or index, perhaps without locking the tables.
    ChangesParts,
}

/// The turn that a statement needs.
pub(crate) struct Wanted {
    /// The statement's tables, with their children and parents by foreign keys.
    pub family: Family,
    pub kind: Kind,
    /// No other statement shares its transaction.
    pub is_alone: bool,
    /// The DDL may also lock the tables that foreign keys connect with its own.
    pub reaches_further: bool,
    /// The DDL's tables are not all known, so it may lock any.
    pub is_computed: bool,
}

/// The session that wants a turn.
#[derive(Clone, Copy)]
struct DdlSession<'a> {
    resource: &'a Resource,
    /// The server's process id.
    id: u64,
}

/// The turns of one session.
#[derive(Default)]
pub(crate) struct Turns {
    /// The turns in the order of their statements. A `QueuedDdl` owns the closure and any fence of one turn.
    taken: Vec<(Kind, QueuedDdl)>,
    /// How many of the turns belong to statements that have succeeded.
    succeeded: usize,
    /// The closure of the whole database, for a migration.
    database: Option<Closure>,
}

impl Turns {
    /// Whether the session has a turn, or has closed the database.
    pub(crate) fn any(&self) -> bool {
        !self.taken.is_empty() || self.database.is_some()
    }

    /// Waits for a turn. `wait` limits each of its steps. The client's cancel request or statement timeout ends the wait, but the
    /// server's lock timeout does not (`WaitKind::Optional`).
    pub(crate) async fn take(
        &mut self,
        link: &mut Link,
        wanted: Wanted,
        wait: Duration,
    ) -> Result<(), CheckError> {
        let resource = link.resource.clone();
        let session = DdlSession { resource: &resource, id: link.server.id };
        let turn = self.await_turn(session, link.server.cancellable.interrupt(), wanted, wait);
        Ok(link.waiter().wait(WaitKind::Optional, Instant::now(), turn).await??)
    }

    /// Closes the tables that no earlier turn has fenced, waits for their users, and raises a fence if the kind of DDL needs one.
    /// `interrupt` stops the DDL if it loses that fence. The turn is kept even if the wait fails, because the DDL may still run:
    /// a statement of a migration, for example, then goes on, and its tables are checked for global locks at the commit.
    async fn await_turn(
        &mut self,
        session: DdlSession<'_>,
        interrupt: Interrupt,
        wanted: Wanted,
        wait: Duration,
    ) -> Result<(), CallError> {
        self.close_database(session, &wanted, wait).await;
        let Wanted { family: Family { mut tables, children, .. }, kind, is_alone, .. } = wanted;

        // Leave out the tables that an earlier statement of the transaction has fenced.
        for (_, earlier) in &self.taken {
            if let Some(Reach::Tables(fenced)) = earlier.fenced() {
                tables.retain(|table| !fenced.written.contains(table));
            }
        }
        if tables.is_empty() {
            return Ok(());
        }

        // `QueuedDdl::new` closes the tables. It closes their children too, because a write to a child locks its parent's key.
        let mut queued =
            QueuedDdl::new(session.resource.fence_site(Reach::only(tables.clone()), session.id), children);

        // Wait for the local transactions that the server shows on the tables, for a few seconds at most. Additive DDL in a
        // migration skips this, because `close_database` has waited for the whole database.
        if kind != Kind::Additive || is_alone {
            let names = Vec::from_iter(tables.iter().map(String::as_str));
            await_open_transactions(session, &names, wait.min(BRIEF_CLOSURE)).await;
        }
        let taken = match kind {
            // Undo records stay usable, so only the open local transactions that the coordinator knows are awaited, and not the
            // holders of global locks.
            Kind::Additive if is_alone => {
                queued.await_open_transactions(wait).await;
                Ok(())
            }
            // Others may keep writing, so there is no fence.
            Kind::Online => queued.drain(wait).await,
            // Additive DDL in a migration. Its table locks will last until the commit, so a fence is useful, but the undo records
            // do not need one. `close_database` has already given the others their time to finish. So raise the fence only if
            // that needs no wait, and otherwise go on without it.
            Kind::Additive => queued.fence(Duration::ZERO, interrupt, Victim::Transaction).await.or(Ok(())),
            Kind::LocksTables | Kind::ChangesParts => {
                // `Victim::Transaction`: if the DDL waits for the row locks of a transaction that waits at its fence, that
                // transaction fails, and the DDL goes on.
                queued.fence(wait, interrupt, Victim::Transaction).await
            }
        };

        // Without a fence, the tables open again after a short head start, so that others may write while the DDL runs.
        if queued.fenced().is_none() {
            queued.run_online();
        }
        self.taken.push((kind, queued));
        taken
    }

    /// Closes the database for a statement that may be followed by others, or whose tables are not all known.
    async fn close_database(&mut self, session: DdlSession<'_>, wanted: &Wanted, wait: Duration) {
        let is_due = match &self.database {
            // A first closure is due if statements may follow, or if the DDL may lock tables that it does not name.
            None => !wanted.is_alone || wanted.reaches_further,
            // The earlier closure was brief, and new global transactions may have begun since. Additive DDL need not wait for
            // their undo records.
            Some(closure) => !closure.is_closed() && wanted.kind != Kind::Additive,
        };
        if !is_due {
            return;
        }

        // Known tables that no global transaction uses need no closure.
        let resource = session.resource;
        if !wanted.is_computed && !is_enlisted(resource, &wanted.family).await {
            return;
        }

        // The table name `FENCE` stands for the whole database.
        let closure = Closure::new(&resource.coordinator, resource.backend.name(), session.id, [FENCE]);
        let closure = self.database.insert(closure);

        // The DDL runs whether or not the others finish, so both limits are only a few seconds.
        let limit = wait.min(if wanted.is_computed { BRIEF_CLOSURE } else { OPTIONAL_WAIT });
        let begun = Instant::now();
        await_open_transactions(session, &[], limit).await;

        // `Users::All` waits for the holders of global locks as well as for open local transactions.
        if let Err(error) = closure.drain([FENCE], Users::All, limit.saturating_sub(begun.elapsed())).await {
            tracing::debug!(%error, "a migration starts while rows have global locks");
        }
        closure.reopen_in(BRIEF_CLOSURE);
    }

    /// Lifts the fences and ends the closures after ROLLBACK TO SAVEPOINT, whichever side of the savepoint their DDL is on. DDL
    /// that was rolled back must not delay other sessions, and earlier DDL is still protected by its table locks. Only a turn of
    /// the kind `ChangesParts` stays as it is, since such DDL may have no table locks.
    pub(crate) async fn rolled_back_to_savepoint(&mut self) {
        for (_, queued) in self.taken.iter_mut().filter(|(kind, _)| *kind != Kind::ChangesParts) {
            queued.reopen().await;
        }
        self.database = None;
    }

    /// Records that the statements so far have succeeded. Their turns then last until the transaction is over, even if a later
    /// statement fails.
    pub(crate) fn keep(&mut self) {
        self.succeeded = self.taken.len();
    }

    /// Ends the turns of the statements that have failed or, if the transaction `is_over`, all.
    pub(crate) async fn end(&mut self, is_over: bool) {
        if is_over {
            self.succeeded = 0;
        }
        for (_, queued) in self.taken.split_off(self.succeeded) {
            queued.end().await;
        }
        self.database = None;
    }
}

/// Waits up to `limit` for the transactions that have the server's locks on these tables now. An empty list means any table.
///
/// The server is asked, because the coordinator does not know a transaction that has only read so far. Without this wait, the DDL
/// would raise its fence and then wait for that transaction's table lock. A write of the transaction would wait for the fence,
/// which is a deadlock.
async fn await_open_transactions(session: DdlSession<'_>, tables: &[&str], limit: Duration) {
    let users = async || {
        backend_of(session.resource).transactions_using(tables, session.id).await.unwrap_or_default()
    };
    let ended = async {
        // The other proxies learn of the closure meanwhile.
        tokio::time::sleep(POLL_INTERVAL).await;
        let mut open = users().await;
        while !open.is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;

            // Transactions that have begun since are not awaited, so the set only shrinks.
            open = &open & &users().await;
        }
    };
    if tokio::time::timeout(limit, ended).await.is_err() {
        tracing::debug!("DDL starts while transactions that use its tables are open");
    }
}

/// Whether one of these tables is *enlisted*: a global transaction has written or locked it lately. True if that is not known.
async fn is_enlisted(resource: &Resource, Family { tables, children, parents }: &Family) -> bool {
    let enlisted = resource.backend.enlisted_tables().await;
    enlisted.map_or(true, |enlisted| {
        tables.iter().chain(children).chain(parents).any(|table| enlisted.contains(table))
    })
}
