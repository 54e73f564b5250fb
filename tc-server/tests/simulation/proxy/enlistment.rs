//! A proxy's lease on a database's enlisted tables. It follows the proxy's `isolation::enlistment` module.

use crate::bugs::Bug;
use crate::client::{BUDGET, CoordinatorClient};
use crate::environment::Env;
use atone_protocol::enlistment::{EnlistmentRequest, LEASE, Lease, LeaseRequest};
use atone_protocol::messages::{Answer, Request};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The pause before a renewal that reports running statements.
const DRAIN_WAIT: Duration = Duration::from_millis(50);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

pub(crate) struct Enlistment {
    env: Arc<Env>,
    resource: String,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    leased_until: Option<Instant>,
    /// How often the lease has run out.
    lapses: u64,
    version: u64,
    tables: BTreeSet<String>,
    /// The table of each unchecked statement that is running.
    running: Vec<String>,
    /// The tables that this proxy has enlisted.
    requested: BTreeSet<String>,
}

/// A running statement that is not checked.
pub(crate) struct Unchecked<'a> {
    enlistment: &'a Enlistment,
    table: String,
    lapses: u64,
}

impl Enlistment {
    pub(crate) fn new(env: &Arc<Env>, resource: String) -> Self {
        Self { env: Arc::clone(env), resource, state: Mutex::default() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_leased(&self, state: &State) -> bool {
        state.leased_until.is_some_and(|until| Instant::now() < until || self.env.has(Bug::ExpiredLease))
    }

    /// Lets a statement run unchecked, if its table is not enlisted.
    pub(crate) fn admit(&self, table: String) -> Option<Unchecked<'_>> {
        let mut state = self.state();
        if !self.is_leased(&state) || state.tables.contains(&table) {
            return None;
        }
        state.running.push(table.clone());
        Some(Unchecked { enlistment: self, table, lapses: state.lapses })
    }

    /// Enlists a table before a global transaction locks rows in it. A failure is left to Register, which enlists too.
    pub(crate) async fn enlist(&self, client: &CoordinatorClient, table: String) {
        if self.state().requested.contains(&table) {
            return;
        }
        let request =
            EnlistmentRequest::Enlist { resource: self.resource.clone(), tables: vec![table.clone()] };
        if client.call(Request::Enlistment(request), BUDGET).await == Some(Answer::Done) {
            self.state().requested.insert(table);
        }
    }

    fn busy(&self) -> Vec<String> {
        let state = self.state();
        let reported =
            |table: &&String| state.tables.contains(*table) && !self.env.has(Bug::AcknowledgeWhileBusy);
        state.running.iter().filter(reported).cloned().collect()
    }

    /// Renews the lease, forever.
    pub(crate) async fn keep_lease(&self, client: &CoordinatorClient) {
        let mut holder = self.env.random(0..=u64::MAX);
        loop {
            if !self.busy().is_empty() {
                sleep(DRAIN_WAIT).await;
            }
            let (seen, asked) = (self.state().version, Instant::now());
            let request = LeaseRequest { resource: self.resource.clone(), holder, seen, busy: self.busy() };
            match client.call(Request::Enlistment(EnlistmentRequest::Lease(request)), LEASE).await {
                Some(Answer::Lease(lease)) => self.install(lease, asked),
                refused => {
                    if refused.is_some() {
                        holder = self.env.random(0..=u64::MAX);
                    }
                    sleep(RETRY_PAUSE).await;
                }
            }
        }
    }

    fn install(&self, Lease { version, tables }: Lease, asked: Instant) {
        let mut state = self.state();
        state.lapses += u64::from(!self.is_leased(&state));
        if version != state.version {
            (state.version, state.tables) = (version, tables.into_iter().collect());
        }
        state.leased_until = Some(asked + LEASE);
    }
}

impl Unchecked<'_> {
    /// Ends the statement. Returns whether the lease has lasted all the while.
    pub(crate) fn end(self) -> bool {
        let state = self.enlistment.state();
        self.enlistment.is_leased(&state) && state.lapses == self.lapses
    }
}

impl Drop for Unchecked<'_> {
    fn drop(&mut self) {
        let running = &mut self.enlistment.state().running;
        if let Some(at) = running.iter().position(|table| *table == self.table) {
            running.swap_remove(at);
        }
    }
}
