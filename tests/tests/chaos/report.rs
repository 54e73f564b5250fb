//! The summary of a chaos run.

use crate::client::{Attempt, Seen, Work};
use crate::growth::Growth;
use crate::latency::HealthyTraffic;
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// What an invariant is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    /// The rows that AT and XA branches write.
    Ledger,
    Stock,
    Tcc,
    Saga,
    Message,
}

/// A violated invariant, and how.
pub(crate) struct Violation(pub Rule, pub String);

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.0, self.1)
    }
}

#[derive(Default)]
pub(crate) struct Report {
    /// By fault: the longest gap between commits, and the time from recovery to the first commit.
    gaps: BTreeMap<String, Vec<(Duration, Duration)>>,
    pub healthy: HealthyTraffic,
    pub growth: Growth,
    pub attempts: Vec<Attempt>,
    pub violations: Vec<Violation>,
    /// The faults during which a healthy leader was deposed.
    pub needless_elections: Vec<String>,
}

impl Report {
    pub(crate) fn note_needless_election(&mut self, fault: &impl fmt::Display) {
        println!("{fault}: a needless election");
        self.needless_elections.push(fault.to_string());
    }

    /// Records the commit gap and recovery time of a fault or upgrade step.
    pub(crate) fn note(&mut self, what: String, gap: Duration, recovered: Duration) {
        let (seconds, after) = (gap.as_secs_f64(), recovered.as_secs_f64());
        println!("{what}: {seconds:.1} s without a commit, the next one {after:.1} s after recovery");
        self.gaps.entry(what).or_default().push((gap, recovered));
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.growth, self.healthy)?;
        let (gap, recovered) = ("s without a commit", "s after recovery");
        if !self.gaps.is_empty() {
            writeln!(f, "\n{:<42} {:>5} {gap:>22} {recovered:>22}", "what happened", "times")?;
        }
        for (name, gaps) in &self.gaps {
            let gap = spread(gaps.iter().map(|(gap, _)| gap));
            let recovered = spread(gaps.iter().map(|(_, recovered)| recovered));
            writeln!(f, "{name:<42} {:>5} {gap:>22} {recovered:>22}", gaps.len())?;
        }
        let seen = |what| self.attempts.iter().filter(|attempt| attempt.seen == what).count();
        writeln!(
            f,
            "{} transactions: {} committed, {} rolled back, {} not known to their clients",
            self.attempts.len(),
            seen(Seen::Committed),
            seen(Seen::RolledBack),
            seen(Seen::Nothing)
        )?;
        let count = |has: fn(&Attempt) -> bool| self.attempts.iter().filter(|attempt| has(attempt)).count();
        writeln!(
            f,
            "among them {} with an XA branch, {} with a TCC branch, {} sagas, {} with a message",
            count(|attempt| matches!(attempt.work, Work::Transfer { xa: true, .. })),
            count(|attempt| matches!(attempt.work, Work::Transfer { tcc: true, .. })),
            count(|attempt| matches!(attempt.work, Work::Saga { .. })),
            count(|attempt| attempt.message_key.is_some())
        )?;
        writeln!(f, "{} needless elections", self.needless_elections.len())?;
        self.needless_elections.iter().try_for_each(|fault| writeln!(f, "  {fault}"))?;
        writeln!(f, "{} violations", self.violations.len())?;
        self.violations.iter().try_for_each(|violation| writeln!(f, "  {violation}"))
    }
}

/// The median and the maximum.
fn spread<'a>(times: impl Iterator<Item = &'a Duration>) -> String {
    let mut seconds: Vec<f64> = times.map(Duration::as_secs_f64).collect();
    seconds.sort_by(f64::total_cmp);
    let most = seconds.last().copied().unwrap_or_default();
    format!("{:.1}, at most {most:.1}", seconds.get(seconds.len() / 2).copied().unwrap_or_default())
}
