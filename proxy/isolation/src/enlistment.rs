//! The proxy's lease on a database's enlisted tables. A *local write* is one outside any global transaction. While the lease
//! lasts, a local write that reaches no enlisted table needs no lock check, and is relayed. Without the lease, every write is
//! checked.
//!
//! A table is *enlisted* at the coordinator before a global transaction locks rows in it, so no other table can have global
//! locks. It *retires* from that list after an hour without such a lock. The *lease* is the coordinator's promise that this
//! proxy's list of those tables is complete for a short time. A write that is *admitted* under the lease runs *unchecked*. A
//! write *reaches* its own table and those that foreign keys connect it with (`Neighborhood`). The list has each table's name in
//! lower case and without its schema (`enlisted_name`).
//!
//! A table may be enlisted while an unchecked write on it still runs. That table is *busy*, and each renewal of the lease reports
//! the busy tables. The first global write to a table waits until it is no longer busy.

use atone_protocol::enlistment::{LEASE, Lease, LeaseRequest, RETIRE_AFTER, enlisted_name};
use atone_proxy_coordinator_client::Client;
use atone_proxy_database::{BackendError, Neighborhood, Reach};
use futures_util::future::join_all;
use quick_cache::sync::Cache;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};
use tokio::sync::Notify;

/// A lease costs two log writes and its renewals, so it is taken only after this many local writes.
const WRITES_BEFORE_LEASE: u32 = 16;
/// The lease is not renewed after this long without a local write.
const IDLE: Duration = Duration::from_secs(10);
/// The longest wait for statements on newly enlisted tables before the lease is renewed anyway.
const DRAIN_WAIT: Duration = Duration::from_millis(300);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// The most entries in each of the caches `requested` and `followed`.
const CAPACITY: usize = 10_000;

/// The enlisted tables of one database, as this proxy knows them.
pub struct Enlistment {
    state: Mutex<State>,
    /// Wakes `keep_lease` after enough local writes.
    wanted: Notify,
    /// Signals the end of the last unchecked statement on some tables.
    drained: Notify,
    /// When this proxy last enlisted each table.
    requested: Cache<String, Instant>,
    /// When it last enlisted the tables that a statement may write through triggers and routines, by the names in that statement.
    followed: Cache<String, Instant>,
}

#[derive(Default)]
struct State {
    leased_until: Option<Instant>,
    /// The coordinator's version of `tables`.
    version: u64,
    tables: BTreeSet<String>,
    /// The number of unchecked statements that are running, by the tables that they reach.
    running: BTreeMap<Neighborhood, usize>,
    /// The number of local writes since the last request for the lease.
    writes: u32,
}

/// A running statement that is not checked. Drop it when the server has finished it.
pub struct Unchecked {
    enlistment: Arc<Enlistment>,
    reach: Neighborhood,
}

impl State {
    fn is_leased(&self) -> bool {
        self.leased_until.is_some_and(|until| Instant::now() < until)
    }

    /// The enlisted tables that unchecked statements are still using. Those statements began before the tables were enlisted.
    fn busy(&self) -> Vec<String> {
        let reached = self.running.keys().flat_map(|reach| reach.iter());
        reached.filter(|name| self.tables.contains(*name)).cloned().collect()
    }
}

impl Default for Enlistment {
    fn default() -> Self {
        Self {
            state: Mutex::default(),
            wanted: Notify::new(),
            drained: Notify::new(),
            requested: Cache::new(CAPACITY),
            followed: Cache::new(CAPACITY),
        }
    }
}

impl Enlistment {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts a local write to this table, and returns whether [`Self::admit`] is worth trying.
    pub fn may_admit(&self, table: &str) -> bool {
        let mut state = self.state();
        state.writes = state.writes.saturating_add(1);
        if state.writes == WRITES_BEFORE_LEASE {
            self.wanted.notify_one();
        }
        state.is_leased() && !state.tables.contains(&enlisted_name(table))
    }

    /// Whether a table is enlisted, by its [`enlisted_name`]. `None` if that is unknown: the proxy has no record of the table,
    /// and no lease that would prove its list complete.
    pub fn has(&self, name: &str) -> Option<bool> {
        if self.requested.peek(name).is_some_and(|at| at.elapsed() < RETIRE_AFTER) {
            return Some(true);
        }
        let state = self.state();
        if state.tables.contains(name) {
            Some(true)
        } else if state.is_leased() {
            Some(false)
        } else {
            None
        }
    }

    /// Lets a statement run unchecked, if it reaches no enlisted table.
    pub fn admit(self: &Arc<Self>, reach: Neighborhood) -> Option<Unchecked> {
        let mut state = self.state();
        if !state.is_leased() || reach.iter().any(|name| state.tables.contains(name)) {
            return None;
        }
        *state.running.entry(reach.clone()).or_default() += 1;
        Some(Unchecked { enlistment: self.clone(), reach })
    }

    /// Enlists a table before a global transaction locks rows in it. The request is repeated after half the time in which the
    /// table would retire. A failure is ignored, because the registration of the branch enlists its tables too.
    pub async fn enlist(&self, coordinator: &Client, resource: &str, table: &str) {
        let is_requested =
            |name: &str| self.requested.get(name).is_some_and(|at| at.elapsed() < RETIRE_AFTER / 2);

        // An enlisted name is in lower case and has no schema. Most names are in lower case already, so this first
        // try allocates nothing.
        let name_start = table.bytes().rposition(|byte| byte == b'.').map_or(0, |dot| dot + 1);
        if is_requested(&table[name_start..]) {
            return;
        }
        let name = enlisted_name(table);
        if is_requested(&name) || !coordinator.connected() {
            return;
        }
        let asked = Instant::now();
        match Box::pin(coordinator.enlist_tables(resource, vec![name.clone()])).await {
            Ok(()) => self.requested.insert(name, asked),
            Err(error) => tracing::debug!(resource, table, %error, "cannot enlist a table"),
        }
    }

    /// Enlists the tables that a statement may write through triggers and routines. `names` are the names in that statement, and
    /// `reach` finds the tables from them. It runs only if this has not been done for the same names lately. Nothing is enlisted
    /// if it fails, or finds that any table may be written. That is safe, because the registration of the branch enlists the
    /// tables that it has really written.
    pub async fn enlist_reach(
        &self,
        coordinator: &Client,
        resource: &str,
        names: &str,
        reach: impl Future<Output = Result<Reach, BackendError>>,
    ) {
        if self.followed.get(names).is_some_and(|at| at.elapsed() < RETIRE_AFTER / 2) {
            return;
        }
        if let Ok(Reach::Tables(tables)) = reach.await {
            join_all(tables.written.iter().map(|table| self.enlist(coordinator, resource, table))).await;
        }
        self.followed.insert(names.to_owned(), Instant::now());
    }

    /// Holds a lease whenever there are local writes, forever.
    pub async fn keep_lease(&self, coordinator: &Client, resource: &str) {
        loop {
            while self.state().writes < WRITES_BEFORE_LEASE {
                self.wanted.notified().await;
            }

            // Renew the lease until the local writes stop. Each request tells the coordinator which version of the list this
            // proxy has, and which of its tables are still busy. The loop needs no pause, because the coordinator holds back the
            // answer to a renewal for a short time unless the list changes or a table is busy.
            let mut holder = rand::random();
            let mut last_write_seen = Instant::now();
            while last_write_seen.elapsed() < IDLE {
                if !self.state().busy().is_empty() {
                    // After a timeout, the tables that are still busy are reported as such below.
                    let _ = tokio::time::timeout(DRAIN_WAIT, self.await_drained()).await;
                }
                let (seen, busy) = {
                    let mut state = self.state();
                    if std::mem::take(&mut state.writes) > 0 || !state.running.is_empty() {
                        last_write_seen = Instant::now();
                    }
                    (state.version, state.busy())
                };
                let asked = Instant::now();
                match coordinator
                    .lease(LeaseRequest { resource: resource.to_owned(), holder, seen, busy })
                    .await
                {
                    Ok(lease) => self.install(lease, asked),
                    Err(error) => {
                        tracing::debug!(resource, %error, "cannot renew the lease on the enlisted tables");

                        // `holder` is this proxy's random id for the lease. The coordinator refuses that id while it logs the end
                        // of the lease, so the next request has a new one.
                        if matches!(error, atone_proxy_coordinator_client::CallError::Refused(_)) {
                            holder = rand::random();
                        }
                        tokio::time::sleep(RETRY_PAUSE).await;
                    }
                }
            }
        }
    }

    /// Stores a granted lease. Its time counts from when it was `asked` for, so it ends here no later than at the coordinator.
    /// `tables` is empty if the version has not changed.
    fn install(&self, Lease { version, tables }: Lease, asked: Instant) {
        let mut state = self.state();
        if version != state.version {
            state.version = version;
            state.tables = tables.into_iter().collect();
        }
        state.leased_until = Some(asked + LEASE);
    }

    async fn await_drained(&self) {
        while !self.state().busy().is_empty() {
            self.drained.notified().await;
        }
    }
}

impl Drop for Unchecked {
    fn drop(&mut self) {
        let mut state = self.enlistment.state();
        let Some(count) = state.running.get_mut(&self.reach) else { return };
        *count -= 1;
        if *count == 0 {
            state.running.remove(&self.reach);
            self.enlistment.drained.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(names: &[&str]) -> Vec<String> {
        names.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn only_a_valid_lease_admits_and_a_running_statement_is_reported() {
        let enlistment = Arc::new(Enlistment::default());
        let admit = |reach: &[&str]| enlistment.admit(names(reach).into());
        let lease = |version, tables: &[&str], asked| {
            enlistment.install(Lease { version, tables: names(tables) }, asked)
        };
        assert!(admit(&["log"]).is_none());
        lease(1, &["account"], Instant::now() + RETIRE_AFTER);
        assert!(admit(&["log", "account"]).is_none() && !enlistment.may_admit("Account"));
        let running = admit(&["log"]).expect("it is not enlisted");
        lease(2, &["account", "log"], Instant::now() + RETIRE_AFTER);
        assert!(admit(&["log"]).is_none());
        assert_eq!(enlistment.state().busy(), ["log"]);
        drop(running);
        assert!(enlistment.state().busy().is_empty());
        lease(2, &[], Instant::now() - LEASE);
        assert!(admit(&["other"]).is_none());
    }
}
