//! What a proxy learns about its cluster from the leader: the time, and the members' addresses.
//!
//! Xids carry the cluster's time, so that a wrong wall clock on the proxy's host does not make them too old or too new. Only
//! before the first connection, when the cluster's time is unknown, does `new_xid` fall back to that wall clock.

use super::Client;
use atone_protocol::Xid;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::time::Instant;

#[derive(Default)]
pub(super) struct Learned(Mutex<State>);

#[derive(Default)]
struct State {
    /// The leader's clock in Unix milliseconds, and when it arrived.
    clock: Option<(u64, Instant)>,
    members: Vec<String>,
}

impl Learned {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records what a frame from the leader says. A time of 0 and an empty list mean no news.
    pub(super) fn update(&self, clock_ms: u64, members: Vec<String>) {
        let mut state = self.state();
        if clock_ms != 0 {
            state.clock = Some((clock_ms, Instant::now()));
        }
        if !members.is_empty() {
            state.members = members;
        }
    }

    /// The configured addresses, and then the other members.
    pub(super) fn addresses(&self, configured: &[String]) -> Vec<String> {
        let state = self.state();
        configured
            .iter()
            .chain(state.members.iter().filter(|one| !configured.contains(one)))
            .cloned()
            .collect()
    }
}

impl Client {
    /// The cluster's time in Unix milliseconds. It is never ahead of the leader's. `None` before the first connection.
    pub fn cluster_time(&self) -> Option<u64> {
        // A leader in this process is asked directly.
        if let Some(leader) = self.shared.slot.leader().as_ref() {
            return Some(leader.clock_ms());
        }
        self.shared.learned.state().clock.map(|(ms, at)| ms + at.elapsed().as_millis() as u64)
    }

    /// A new xid that ranks like one which began this long ago. The youngest transaction of a deadlock is its victim, so an older
    /// xid is less likely to lose. With `is_strict`, the transaction cannot commit after Atone has failed one of its writes.
    /// Without it, each proxy applies its own default.
    pub fn new_xid(&self, age: Duration, is_strict: bool) -> Xid {
        let wall = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
        let begun = self.cluster_time().unwrap_or_else(wall).saturating_sub(age.as_millis() as u64);
        Xid::new(begun, rand::random()).with_strict_option(is_strict.then_some(true))
    }
}
