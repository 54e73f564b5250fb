//! The place of DDL in the lock queue.
//!
//! DDL *closes* its tables, by reserving their fence keys. The leader tells all proxies, whose global transactions then
//! wait before their first statement on such a table. Once the present holders have finished, a fence goes up. Like any
//! reservation this is advice: the fence decides.

use super::{
    fence::{Fence, FenceSite},
    interrupt::Interrupt,
    locks::Locks,
    reservations::Reservations,
};
use crate::{
    activity::Activity,
    backend::{Backend, Reach},
    wire::text::places,
};
use atone_protocol::{
    CallError, Client, LockKey, Refusal, TxStatus, Xid, client::ClosedTables, reservations::Reserve,
};
use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

/// The longest wait of a statement that runs whether or not the holders have finished.
pub const OPTIONAL_WAIT: Duration = Duration::from_secs(2);
/// The pause after a transaction without a reservation was found behind the fence.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// Keeps tables closed until it is dropped.
pub struct Closure {
    coordinator: Client,
    request: Reserve,
}

impl Closure {
    fn new<'t>(site: &FenceSite, tables: impl IntoIterator<Item = &'t String>, wait: Duration) -> Self {
        let request = Reserve {
            ticket: site.coordinator.ticket(),
            xid: None,
            resource: site.backend.name().to_owned(),
            session: site.session,
            keys: tables.into_iter().map(|table| LockKey::fence(table, false)).collect(),
            shared: Vec::new(),
            parents: Vec::new(),
            wait,
        };
        Self { coordinator: site.coordinator.clone(), request }
    }

    /// Sends it to the current leader.
    pub(super) fn renew(&self) {
        self.coordinator.hold(self.request.clone());
    }
}

impl Drop for Closure {
    fn drop(&mut self) {
        self.coordinator.release(vec![self.request.ticket]);
    }
}

/// DDL that waits for its turn.
pub struct QueuedDdl {
    site: FenceSite,
    tables: BTreeSet<String>,
    closure: Closure,
}

impl QueuedDdl {
    /// Their `children` are closed too, because a write to a child locks its parent's key.
    pub fn new(site: FenceSite, children: &BTreeSet<String>) -> Self {
        let tables = match &site.reach {
            Reach::Tables(tables) => tables.written.clone(),
            Reach::Everything => BTreeSet::new(),
        };
        let closure = Closure::new(&site, tables.union(children), Duration::ZERO);
        Self { site, tables, closure }
    }

    /// Closes the tables, and waits until their holders have committed or been undone.
    pub async fn drain(&self, wait: Duration) -> Result<(), CallError> {
        if !self.site.coordinator.connected() {
            return Ok(());
        }
        self.closure.renew();
        let waiting = Closure::new(&self.site, &self.tables, wait);
        self.site.coordinator.reserve(waiting.request.clone()).await.map(drop)
    }

    /// Drains the tables and raises the fence. `None` if it is `cancelled` first.
    pub async fn fence(
        self,
        wait: Duration,
        interrupt: Interrupt,
        cancelled: impl Future<Output = ()>,
    ) -> Result<Option<Fence>, CallError> {
        let (begun, mut cancelled) = (Instant::now(), std::pin::pin!(cancelled));
        let left = || wait.saturating_sub(begun.elapsed());
        loop {
            tokio::select! {
                drained = self.drain(left()) => drained?,
                () = &mut cancelled => return Ok(None),
            }
            match self.site.try_raise(left()).await {
                Ok(holder) => return Ok(Some(self.site.stand(holder, interrupt, Some(self.closure)))),
                Err(CallError::Refused(Refusal::Conflict { holder_status, .. }))
                    if holder_status != TxStatus::Blocked && !left().is_zero() =>
                {
                    tokio::time::sleep(RETRY_PAUSE).await
                }
                Err(error) => return Err(error),
            }
        }
    }
}

/// The closed tables of one database, as sessions see them.
pub struct DdlWatch {
    pub closed: Arc<ClosedTables>,
    pub backend: Arc<Backend>,
}

/// A closed table whose name occurs in a statement.
pub struct Mentioned {
    /// As lock keys name it.
    pub table: String,
    /// Its schema occurs too.
    pub is_qualified: bool,
    since: Instant,
}

impl Mentioned {
    /// Its schema and its own name.
    pub fn parts(&self) -> (&str, &str) {
        self.table.split_once('.').unwrap_or_default()
    }
}

impl DdlWatch {
    /// Clears the catalog cache if DDL has ended, on any proxy.
    pub fn refresh(&self) {
        self.closed.if_reopened(|| self.backend.forget_tables());
    }

    /// The closed tables that a statement may use.
    pub fn mentioned_in(&self, text: &[u8]) -> Vec<Mentioned> {
        self.refresh();
        let mentioned = |(table, since): (String, Instant)| {
            let (schema, name) = table.split_once('.')?;
            let (is_named, is_qualified) = (has_word(text, name), has_word(text, schema));
            is_named.then_some(Mentioned { table, is_qualified, since })
        };
        self.closed.list().into_iter().filter_map(mentioned).collect()
    }
}

/// The keys that a statement on these tables must wait for. A local transaction that is older than the DDL goes on, and the
/// DDL waits for it: it may hold the table's lock in the database already.
pub fn keys_to_await(
    tables: Vec<Mentioned>,
    xid: Xid,
    session: &Activity,
    reservations: &mut Reservations,
) -> Locks {
    let (later, earlier): (Vec<_>, Vec<_>) =
        tables.into_iter().partition(|table| session.is_in_transaction_since(table.since));
    let keys = |tables: Vec<Mentioned>| Locks {
        shared: tables.iter().map(|one| LockKey::fence(&one.table, false)).collect(),
        ..Locks::default()
    };
    reservations.enter_tables(xid, keys(later));
    keys(earlier)
}

fn has_word(text: &[u8], word: &str) -> bool {
    let continues =
        |byte: Option<&u8>| byte.is_some_and(|byte| byte.is_ascii_alphanumeric() || *byte == b'_');
    !word.is_empty()
        && places(text, word.as_bytes())
            .any(|at| !continues(text[..at].last()) && !continues(text.get(at + word.len())))
}
