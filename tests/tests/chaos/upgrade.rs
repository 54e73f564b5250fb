//! From a former release to this one while clients work, as the README tells an operator: the coordinators that follow, the
//! one that leads, then the proxies, each when the one before is up again.

use crate::client::{Crowd, Till};
use crate::cluster::Cluster;
use crate::report::Report;
use atone_tests::api::atone;
use atone_tests::servers::binaries::{Profile, binaries};
use atone_tests::{Context, Failure, Result, wait};
use rand::rngs::StdRng;
use serde_json::Value;
use std::time::{Duration, Instant};

/// How long the city runs undisturbed after each step.
const PEACE: Duration = Duration::from_secs(5);

/// Upgrades all, and lets clients work on for so long.
pub async fn upgrade(
    cluster: &mut Cluster,
    random: &mut StdRng,
    then: Duration,
    report: &mut Report,
) -> Result<()> {
    let new = binaries(Profile::OWN)?;
    let crowd = Crowd::enter(cluster, random);
    note(report, "the former release".to_owned(), &crowd.till).await;
    let mut old: Vec<usize> = (0..cluster.coordinators.len()).collect();
    while !old.is_empty() {
        let leader = cluster.leader().or_fail("no coordinator leads")?;
        let next = old.iter().position(|index| *index != leader).unwrap_or_default();
        let index = old.remove(next);
        let part = if index == leader { "leads" } else { "follows" };
        crowd.till.longest_silence();
        cluster.coordinators[index].replace(new.coordinator.clone())?;
        is_up(cluster, index).await;
        note(report, format!("coordinator {}, which {part}", index + 1), &crowd.till).await;
    }
    for (proxy, number) in cluster.proxies.iter_mut().zip(1..) {
        crowd.till.longest_silence();
        proxy.replace(new.proxy.clone())?;
        note(report, format!("proxy {number}"), &crowd.till).await;
    }
    tokio::time::sleep(then).await;
    note(report, "the new release".to_owned(), &crowd.till).await;
    report.attempts.extend(crowd.leave().await?);
    Ok(())
}

/// Waits until another coordinator shows it so.
async fn is_up(cluster: &Cluster, index: usize) {
    let address = cluster.coordinators[index].grpc();
    let other = cluster.coordinators[(index + 1) % cluster.coordinators.len()].url();
    wait::until("the coordinator is up again", async || {
        let (_, shown, error) = atone(&other, &["--json", "cluster", "status"])?;
        let status: Value = serde_json::from_str(&shown).or_fail(error)?;
        let mut nodes = status["nodes"].as_array().into_iter().flatten();
        let up = nodes.any(|node| node["address"] == address && node["state"] == "up");
        (up && !status["leader"].is_null()).then_some(()).ok_or_else(|| Failure::new(shown))
    })
    .await;
}

async fn note(report: &mut Report, step: String, till: &Till) {
    let mended = Instant::now();
    till.next_commit().await;
    let after = mended.elapsed();
    tokio::time::sleep(PEACE).await;
    report.note(step, till.longest_silence(), after);
}
