//! A *planted bug*, which only test builds have, to show that the tests find it (`atone_protocol::planted`). Lock checks are
//! answered from a stale copy of the state.

use super::obstacle;
use atone_protocol::{
    Check,
    planted::{Bug, WINDOW, planted},
};
use atone_tc_server_raft::state::State;
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

static COPY: Mutex<Option<(Instant, State)>> = Mutex::new(None);

/// Whether all keys were free when the copy was made. The copy is renewed after three times `WINDOW`, the time for which a
/// planted bug holds a race open. Always false unless this bug is switched on.
pub(in crate::leader) fn was_free(state: &State, check: &Check) -> bool {
    if !planted(Bug::StaleLockRead) {
        return false;
    }
    let mut copy = COPY.lock().unwrap_or_else(PoisonError::into_inner);
    if copy.as_ref().is_none_or(|(at, _)| at.elapsed() > 3 * WINDOW) {
        *copy = Some((Instant::now(), state.clone()));
    }
    copy.as_ref().is_some_and(|(_, old)| obstacle(old, check).is_none())
}
