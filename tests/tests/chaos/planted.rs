//! Planted bugs (`atone_protocol::planted`). A short run must find each one as a violation of the rule that it breaks.

use crate::cluster::{Cluster, Proxies};
use crate::faults::Fault;
use crate::report::{Report, Rule};
use crate::schedule::Schedule;
use atone_tests::servers::binaries::Profile;
use atone_tests::{Context, Failure, Result};
use rand::rngs::StdRng;
use std::time::{Duration, Instant};

const BUGS: [(&str, Rule); 5] = [
    ("counter_restores_image", Rule::Stock),
    ("xa_rollback_commits", Rule::Ledger),
    ("tcc_without_retry", Rule::Tcc),
    ("failed_step_stays", Rule::Saga),
    ("deliver_before_decision", Rule::Message),
];
/// The time between two checks of the invariants.
const ROUND: Duration = Duration::from_secs(5);
/// The most rounds for one bug. Most need one.
const ROUNDS: usize = 20;

/// Looks for the bugs whose names contain this text.
pub(crate) async fn find(name: &str, random: &mut StdRng) -> Result<()> {
    let bugs: Vec<_> = BUGS.into_iter().filter(|(bug, _)| bug.contains(name)).collect();
    bugs.first().or_fail(format!("no planted bug has {name:?} in its name"))?;
    for (bug, rule) in bugs {
        find_one(bug, rule, random).await?;
    }
    Ok(())
}

async fn find_one(bug: &'static str, rule: Rule, random: &mut StdRng) -> Result<()> {
    // A process can build its network of hosts only once.
    let mut cluster = Cluster::begin(false, Profile::Planted(bug), Proxies::Direct)
        .await
        .or_fail("starting the cluster")?;
    let mut schedule = Schedule::new(Fault::all(&cluster, ""), Vec::new());
    let mut report = Report::default();
    for _ in 0..ROUNDS {
        schedule.round(&mut cluster, random, Instant::now() + ROUND, &mut report).await?;
        report.violations = crate::ledger::check_invariants(&cluster, &report.attempts).await?;
        if let Some(found) = report.violations.iter().find(|violation| violation.0 == rule) {
            println!("planted {bug}: found among {} transactions: {found}", report.attempts.len());
            return Ok(());
        }
    }
    Err(Failure::new(format!("the planted bug {bug} is not found: {report}")))
}
