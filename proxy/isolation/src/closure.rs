//! Closes tables to the global transactions that do not use them yet, so that the present ones can finish. A session does that
//! before DDL, for example.
//!
//! A table's *fence key* is the lock key that stands for the whole table (`fence`). A *closure* reserves the tables' fence keys,
//! which means that it takes a place in the leader's queue for them. The leader tells all proxies, whose global transactions then
//! wait before their first statement on such a table. The session can then *drain* the table, which is to wait for its present
//! users. When the closure ends, the proxies read their catalogs again.
//!
//! Like any reservation, a closure is only advice, and makes nobody fail. Safety comes from a *fence*, a real lock on those keys,
//! or from a check for global locks.

use atone_protocol::{LockKey, reservations::Reserve};
use atone_proxy_coordinator_client::{CallError, Client};
use atone_proxy_io::tasks;
use std::time::Duration;
use tokio::{sync::watch, time::Instant};

/// The longest wait of a statement that runs whether or not the holders have finished.
pub const OPTIONAL_WAIT: Duration = Duration::from_secs(2);
/// How long a closure lasts whose only purpose is to spare its session conflicts. It is brief, because it may hold up
/// transactions that would have had none.
pub const BRIEF_CLOSURE: Duration = Duration::from_secs(5);
/// How often a closure's reservation is sent again, because a new leader does not know of it.
const RENEW: Duration = Duration::from_secs(5);

/// Whom a drain waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Users {
    /// Local transactions that are open or prepared. The database would make DDL wait for them too.
    Open,
    /// Also the holders of global locks, until they have committed or been undone.
    All,
}

/// Keeps tables closed until it is dropped. The table [`atone_protocol::FENCE`] stands for the whole database.
pub struct Closure {
    /// The model for the request of each `drain`. It is never sent itself. The task `keep` holds a copy of it, which is what
    /// closes the tables.
    reservation: Reservation,
    /// When the tables open again. `None`: only when the closure is dropped.
    reopens: watch::Sender<Option<Instant>>,
}

/// A request that is released when it is dropped.
struct Reservation {
    coordinator: Client,
    request: Reserve,
}

impl Reservation {
    /// The same request under a new *ticket*, the id by which it can be released on its own.
    fn another(&self) -> Self {
        let request = Reserve { ticket: self.coordinator.ticket(), ..self.request.clone() };
        Self { coordinator: self.coordinator.clone(), request }
    }

    /// Reserves the keys at the leader without queueing for them. The message is not awaited, and may be lost.
    fn hold(&self) {
        self.coordinator.hold(self.request.clone());
    }

    fn release(&self) {
        self.coordinator.release(vec![self.request.ticket]);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.release();
    }
}

impl Closure {
    /// Closes these tables of the database `resource`. `session` is the database's id of the session's connection.
    pub fn new<'t>(
        coordinator: &Client,
        resource: &str,
        session: u64,
        tables: impl IntoIterator<Item = &'t str>,
    ) -> Self {
        let request = Reserve {
            ticket: coordinator.ticket(),
            xid: None,
            resource: resource.into(),
            session,
            keys: fence_keys(tables),
            shared: Vec::new(),
            parents: Vec::new(),
            keeps_turn: false,
            wait: Duration::ZERO,
        };
        let reservation = Reservation { coordinator: coordinator.clone(), request };

        // The task `keep` holds and renews a copy of the request. Its fence keys close the tables.
        let (kept, (reopens, watched)) = (reservation.another(), watch::channel(None));
        kept.hold();
        tasks::spawn("closure", keep(kept, watched));
        Self { reservation, reopens }
    }

    /// Waits for the present users of some of its tables. When `wait` has passed, a remaining global lock is an error, but any
    /// other user is ignored. Without a coordinator it returns at once.
    pub async fn drain<'t>(
        &self,
        tables: impl IntoIterator<Item = &'t str>,
        users: Users,
        wait: Duration,
    ) -> Result<(), CallError> {
        let mut waiting = self.reservation.another();
        if !waiting.coordinator.connected() {
            return Ok(());
        }

        // The mode of the fence keys tells the leader whom to wait for: shared for `Open`, and exclusive for `All`.
        let (keys, shared) = match users {
            Users::Open => (Vec::new(), fence_keys(tables)),
            Users::All => (fence_keys(tables), Vec::new()),
        };
        waiting.request = Reserve { keys, shared, wait, ..waiting.request.clone() };
        waiting.coordinator.reserve(waiting.request.clone()).await.map(drop)
    }

    /// Opens the tables after this time, even if the closure still exists. The proxies still learn when it is dropped.
    pub fn reopen_in(&self, time: Duration) {
        self.reopens.send_replace(Some(Instant::now() + time));
    }

    /// Whether the time that `reopen_in` has set is still to come, or none is set.
    pub fn is_closed(&self) -> bool {
        self.reopens.borrow().is_none_or(|at| Instant::now() < at)
    }
}

/// The fence keys of these tables. With `false`, each is the key for a written table, and not the weaker one for a referenced
/// table.
fn fence_keys<'t>(tables: impl IntoIterator<Item = &'t str>) -> Vec<LockKey> {
    tables.into_iter().map(|table| LockKey::fence(table, false)).collect()
}

/// Renews a closure's reservation until the time in `reopens` has come, or the closure is dropped.
async fn keep(reservation: Reservation, mut reopens: watch::Receiver<Option<Instant>>) {
    loop {
        let renewal = Instant::now() + RENEW;
        let until = *reopens.borrow_and_update();
        match tokio::time::timeout_at(until.map_or(renewal, |until| until.min(renewal)), reopens.changed())
            .await
        {
            // The time has been changed.
            Ok(Ok(())) => {}
            // The closure has been dropped. Dropping the reservation releases it.
            Ok(Err(_)) => return,
            // The renewal is due first.
            Err(_) if until.is_none_or(|until| until > renewal) => reservation.hold(),
            // It is time to reopen.
            Err(_) => break,
        }
    }

    // Open the tables, and wait until the closure is dropped.
    reservation.release();
    while reopens.changed().await.is_ok() {}

    // The proxies read their catalogs again only when a closure ends, and the DDL may have ended long after the release above. So
    // the tables close once more, and open at once as the reservation is dropped.
    reservation.hold();
}
