//! Begins global transactions.
//!
//! A pipelined begin is accepted before it is logged. It precedes every later entry in the log, so it usually shares the
//! write of its first Register. If the leader fails in between, the proxy sends it to the next one. Until then the xid is
//! unknown, and nothing can be registered under it.

use super::Leader;
use super::requests::{plain, unavailable};
use crate::state::{DEFAULT_TIMEOUT_MS, Entry, MAX_TIMEOUT_MS, State};
use atone_protocol::messages::{Answer, Request};
use atone_protocol::{Refusal, Xid};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The state may refuse an xid whose time is further from the leader's clock, so its begin waits for the log.
const MAX_SKEW_MS: u64 = 60_000;
const MAX_NAME: usize = 256;

/// The tenants of the accepted begins. Logged ones are removed as others are accepted. It is locked after the state.
#[derive(Default)]
pub(super) struct Accepted(Mutex<BTreeMap<Xid, String>>);

impl Accepted {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Xid, String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The tenant of a begin that the state does not know yet.
    pub fn tenant_of(&self, xid: Xid) -> Option<String> {
        self.lock().get(&xid).cloned()
    }

    fn unlogged(&self, state: &State) -> MutexGuard<'_, BTreeMap<Xid, String>> {
        let mut accepted = self.lock();
        let is_over =
            |xid: Xid| state.status(xid).is_some() || xid.begun_ms() + 2 * MAX_SKEW_MS < state.clock();
        while let Some(first) = accepted.first_entry().filter(|first| is_over(*first.key())) {
            first.remove();
        }
        accepted
    }
}

fn entry(xid: Xid, name: &str, timeout: Duration, tenant: &str) -> Result<Entry, String> {
    let timeout_ms = match u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX) {
        0 => DEFAULT_TIMEOUT_MS,
        ms if ms > MAX_TIMEOUT_MS => {
            return Err(format!("timeout of {ms} ms exceeds the limit of {MAX_TIMEOUT_MS} ms"));
        }
        ms => ms,
    };
    if name.len() > MAX_NAME {
        return Err(format!("the transaction name exceeds {MAX_NAME} bytes"));
    }
    Ok(Entry::BeginFor { xid, name: name.to_owned(), timeout_ms, tenant: tenant.to_owned() })
}

impl Leader {
    /// Begins a transaction, and waits for the log.
    pub(super) async fn begin(&self, xid: Xid, name: String, timeout: Duration, tenant: &str) -> Answer {
        match entry(xid, &name, timeout, tenant) {
            Ok(entry) => self.propose(entry).await,
            Err(why) => Answer::Refused(Refusal::Invalid(why)),
        }
    }

    /// Accepts a pipelined begin, and returns the answer that follows once it is logged. `None`: the request must be
    /// answered like any other.
    pub fn accept_begin(
        &self,
        tenant: &str,
        request: &Request,
    ) -> Option<impl Future<Output = Answer> + use<>> {
        let Request::PipelinedBegin { xid, name, timeout } = request else { return None };
        let usual = xid.begun_ms().abs_diff(self.now()) < MAX_SKEW_MS;
        let entry = entry(*xid, name, *timeout, tenant).ok().filter(|_| usual)?;
        let logged = self.node.read(|state| {
            let mut accepted = self.accepted.unlogged(state);
            if state.status(*xid).is_some() || accepted.contains_key(xid) {
                return None;
            }
            let logged = self.proposer.propose_later(entry)?;
            accepted.insert(*xid, tenant.to_owned());
            Some(logged)
        })?;
        Some(async { logged.await.map_or_else(unavailable, plain) })
    }

    /// Waits until the accepted begins are in the state.
    pub async fn flush_begins(&self) {
        if self.node.read(|state| !self.accepted.unlogged(state).is_empty()) {
            // On failure this node no longer leads, and the proxies send them to the next leader.
            let _ = self.proposer.propose(Entry::Tick).await;
        }
    }
}
