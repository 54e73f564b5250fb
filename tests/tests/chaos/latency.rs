//! The errors and latency of the healthy traffic during each kind of sickness, beside the periods just before it.

use crate::orders::{Order, Outcome};
use crate::sickness::Sickness;
use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;
use std::time::Instant;

/// The errors that are printed for each line of the table.
const SHOWN_ERRORS: usize = 3;

/// One sickness. An order belongs to the period in which it has begun.
pub(crate) struct Episode {
    pub sickness: Sickness,
    pub baseline: Range<Instant>,
    pub sick: Range<Instant>,
    pub leadership_losses: usize,
}

#[derive(Default)]
pub(crate) struct HealthyTraffic {
    pub episodes: Vec<Episode>,
    pub orders: Vec<Order>,
}

/// The orders of some periods.
struct Summary<'o> {
    orders: usize,
    errors: Vec<&'o str>,
    /// In milliseconds: the median commit, the median rollback, and the 99th percentile of all orders.
    latencies: [Option<f64>; 3],
}

fn percentile(mut values: Vec<f64>, percent: usize) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    values.get(values.len() * percent / 100).copied()
}

impl HealthyTraffic {
    fn summarize(&self, includes: impl Fn(&Episode, &Instant) -> bool) -> Summary<'_> {
        let mut all = Vec::new();
        let mut commits = Vec::new();
        let mut rollbacks = Vec::new();
        let mut errors = Vec::new();
        for order in &self.orders {
            if !self.episodes.iter().any(|episode| includes(episode, &order.begun)) {
                continue;
            }
            let ms = order.latency.as_secs_f64() * 1e3;
            all.push(ms);
            match &order.outcome {
                Outcome::Committed => commits.push(ms),
                Outcome::RolledBack => rollbacks.push(ms),
                Outcome::Failed(why) => errors.push(why.as_str()),
            }
        }
        let orders = all.len();
        Summary {
            orders,
            errors,
            latencies: [percentile(commits, 50), percentile(rollbacks, 50), percentile(all, 99)],
        }
    }
}

impl Summary<'_> {
    /// Ends a line of the table.
    fn write_beside(&self, baseline: &Self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, " {:>6} {:>6}", self.orders, self.errors.len())?;
        for (ms, usual) in self.latencies.into_iter().zip(baseline.latencies) {
            match ms.zip(usual) {
                Some((ms, usual)) => write!(f, " {ms:>7.1} ms {:>6.2}x", ms / usual)?,
                None => write!(f, " {:>18}", "-")?,
            }
        }
        writeln!(f)?;
        self.errors.iter().take(SHOWN_ERRORS).try_for_each(|error| writeln!(f, "    {error}"))
    }
}

impl fmt::Display for HealthyTraffic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.episodes.is_empty() {
            return Ok(());
        }
        write!(f, "\n{:<36} times deposed orders errors", "orders on a healthy proxy")?;
        writeln!(f, " {:>18} {:>18} {:>18}", "median commit", "median rollback", "99th percentile")?;
        let usual = self.summarize(|episode, at| episode.baseline.contains(at));
        write!(f, "{:<36} {:>5} {:>7}", "no fault", self.episodes.len(), "-")?;
        usual.write_beside(&usual, f)?;
        for kind in BTreeSet::from_iter(self.episodes.iter().map(|episode| episode.sickness)) {
            let episodes = Vec::from_iter(self.episodes.iter().filter(|episode| episode.sickness == kind));
            let losses: usize = episodes.iter().map(|episode| episode.leadership_losses).sum();
            let baseline =
                self.summarize(|episode, at| episode.sickness == kind && episode.baseline.contains(at));
            let sick = self.summarize(|episode, at| episode.sickness == kind && episode.sick.contains(at));
            write!(f, "{kind:<36} {:>5} {losses:>7}", episodes.len())?;
            sick.write_beside(&baseline, f)?;
        }
        Ok(())
    }
}
