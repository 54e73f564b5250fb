//! Decides whether a lease on the view is worth its cost.
//!
//! A lease saves its proxy one question to the leader for each check of the locks. In return the proxy acknowledges every branch
//! that another proxy registers, and that registration waits for it. So a proxy with few checks among many branches asks instead.
//!
//! The *view* is the proxy's copy of the global locks. A *lease* guarantees for a short time that it has every lock.

use std::time::Duration;
use tokio::time::Instant;

/// A lease costs two log writes. So it is taken only after this many checks have had to ask the leader.
const CHECKS_BEFORE_LEASE: u32 = 4;
/// A lease is not renewed after this long without a check.
const IDLE: Duration = Duration::from_secs(10);
/// A lease is taken while there are at most this many branches for each check.
const TAKE_AT_MOST: f64 = 8.0;
/// It is given up above this many. The gap between the two keeps ordinary swings of the traffic from changing the decision.
const KEEP_AT_MOST: f64 = 32.0;
/// Checks and branches count half as much after this time.
const HALF_LIFE: Duration = Duration::from_secs(5);
/// The least time without a lease, after one was given up because of the others' branches.
const PAUSE: Duration = Duration::from_secs(10);

/// The recent checks of one proxy, and the branches that its view has got.
#[derive(Default)]
pub struct LeasePolicy {
    /// The counts since the last decision.
    new_checks: u32,
    new_branches: u32,
    /// The earlier counts, weighted by their age at `decided_at`.
    checks: f64,
    branches: f64,
    decided_at: Option<Instant>,
    /// When a decision last found a check. It is `None` while no lease is wanted.
    used_at: Option<Instant>,
    paused_until: Option<Instant>,
}

impl LeasePolicy {
    /// Counts a check of the locks. Returns true if a proxy without a lease should now [decide](Self::wants_lease) again.
    pub fn count_check(&mut self) -> bool {
        self.new_checks = self.new_checks.saturating_add(1);
        self.new_checks == CHECKS_BEFORE_LEASE
    }

    /// Counts a branch that has been registered. The caller need not count while no other proxy serves the database, since no
    /// registration then waits for this one.
    pub fn count_branch(&mut self) {
        self.new_branches = self.new_branches.saturating_add(1);
    }

    /// Whether to take or renew a lease now.
    pub fn wants_lease(&mut self, now: Instant) -> bool {
        if self.used_at.is_none() && self.new_checks < CHECKS_BEFORE_LEASE {
            return false;
        }
        let has_new_checks = self.new_checks > 0;
        self.add_new_counts(now);
        self.used_at = match self.used_at {
            // Without a lease: take one if the pause is over and the branches are few enough.
            None if self.paused_until.is_some_and(|until| now < until) => None,
            None => (self.branches <= TAKE_AT_MOST * self.checks).then_some(now),
            // With a lease: give it up if the branches are too many, and otherwise keep it until the proxy is idle.
            Some(_) if self.branches > KEEP_AT_MOST * self.checks => {
                self.paused_until = Some(now + PAUSE);
                None
            }
            Some(_) if has_new_checks => Some(now),
            Some(used_at) => (now - used_at < IDLE).then_some(used_at),
        };
        self.used_at.is_some()
    }

    /// Ages the weighted counts, and adds the new ones as if they had been spread evenly since the last decision.
    fn add_new_counts(&mut self, now: Instant) {
        let elapsed = self.decided_at.replace(now).map_or(Duration::ZERO, |before| now - before);

        // A count of age `t` has the weight `exp(-t)`, with `t` in time constants. The new counts get the mean of that weight
        // over the elapsed time. After one half-life, the old counts weigh 0.5 and the new ones 0.72. For a very short time the
        // mean is 1, and the division is avoided.
        let time_constants = elapsed.div_duration_f64(HALF_LIFE) * std::f64::consts::LN_2;
        let old_weight = (-time_constants).exp();
        let new_weight = if time_constants > 0.01 { (1.0 - old_weight) / time_constants } else { 1.0 };
        for (weighted, new) in
            [(&mut self.checks, &mut self.new_checks), (&mut self.branches, &mut self.new_branches)]
        {
            *weighted = *weighted * old_weight + f64::from(std::mem::take(new)) * new_weight;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{Rng, SeedableRng, rngs::StdRng};

    const STEP: Duration = Duration::from_millis(10);
    const STEPS_PER_RENEWAL: u32 = 50;

    /// Simulates a proxy for so many seconds. `rates` gives its checks and the branches per second at a time. Events arrive at
    /// random. Returns the times at which the proxy has taken a lease or given it up, in turns.
    fn changes(seed: u64, seconds: u32, rates: impl Fn(f64) -> (f64, f64)) -> Vec<f64> {
        let (mut random, start) = (StdRng::seed_from_u64(seed), Instant::now());
        let (mut policy, mut changes) = (LeasePolicy::default(), Vec::new());
        for step in 0..seconds * 100 {
            let time = (STEP * step).as_secs_f64();
            let mut events = |rate: f64| (rate * STEP.as_secs_f64() + random.random::<f64>()) as u32;
            let (checks, branches) = rates(time);
            (0..events(branches)).for_each(|_| policy.count_branch());
            let is_woken = (0..events(checks)).filter(|_| policy.count_check()).count() > 0;
            let holds = changes.len() % 2 == 1;
            let is_due = if holds { step % STEPS_PER_RENEWAL == 0 } else { is_woken };
            if is_due && policy.wants_lease(start + STEP * step) != holds {
                changes.push(time);
            }
        }
        changes
    }

    #[test]
    fn a_quiet_proxy_among_busy_ones_holds_no_lease_and_a_busy_one_does() {
        for seed in 0..10 {
            assert_eq!(changes(seed, 600, |_| (3.0, 500.0)), [0.0; 0]);
            assert_eq!(changes(seed, 600, |_| (3.0, 0.0)).len(), 1);
            // One of sixteen that are equally busy.
            assert_eq!(changes(seed, 600, |_| (100.0, 500.0)).len(), 1);
        }
    }

    #[test]
    fn it_follows_a_change_of_the_traffic_within_seconds() {
        for seed in 0..10 {
            let others_begin = changes(seed, 90, |time| (3.0, if time < 60.0 { 0.0 } else { 500.0 }));
            assert!(matches!(others_begin[..], [_, 60.0..65.0]), "{others_begin:?}");
            let own_begins = changes(seed, 90, |time| (if time < 60.0 { 3.0 } else { 500.0 }, 500.0));
            assert!(matches!(own_begins[..], [60.0..62.0]), "{own_begins:?}");
            let all_end = changes(seed, 90, |time| if time < 60.0 { (500.0, 500.0) } else { (0.0, 0.0) });
            assert!(matches!(all_end[..], [_, 69.0..72.0]), "{all_end:?}");
        }
    }

    #[test]
    fn it_does_not_flap_at_any_ratio_or_in_bursts() {
        for (seed, branches_per_check) in (0..).zip([1, 4, 7, 8, 9, 12, 16, 24, 30, 32, 34, 64]) {
            for checks in [3.0, 10.0, 100.0] {
                let branches = checks * f64::from(branches_per_check);
                let steady = changes(seed, 600, |_| (checks, branches));
                assert!(steady.len() <= 2, "{checks}, {branches}: {steady:?}");
                // The same average, with all of the others' traffic in two seconds of four.
                let bursts =
                    changes(seed, 600, |time| (checks, if time % 4.0 < 2.0 { 0.0 } else { 2.0 * branches }));
                assert!(bursts.len() <= 2, "{checks}, {branches}: {bursts:?}");
            }
        }
    }
}
