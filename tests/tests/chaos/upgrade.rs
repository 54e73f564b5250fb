//! A rolling upgrade from a previous release under load, in the documented order: followers, leader, then proxies. Each
//! step waits until the previous process is up.

use crate::client::{Clients, Conduct, Workload};
use crate::cluster::Cluster;
use crate::report::Report;
use atone_tests::api::atone;
use atone_tests::servers::binaries::{Profile, binaries};
use atone_tests::{Context, Failure, Result, wait};
use rand::rngs::StdRng;
use serde_json::Value;
use std::time::{Duration, Instant};

/// How long the cluster runs undisturbed after each step.
const QUIET_PERIOD: Duration = Duration::from_secs(5);

/// Upgrades everything, and then keeps the clients running for this long.
pub(crate) async fn upgrade(
    cluster: &mut Cluster,
    random: &mut StdRng,
    then: Duration,
    report: &mut Report,
) -> Result<()> {
    let new = binaries(Profile::OWN)?;
    let clients = Clients::enter(cluster, random, Conduct::Careful);
    note(report, "the previous release".to_owned(), &clients.workload).await;
    let mut old: Vec<usize> = (0..cluster.coordinators.len()).collect();
    while !old.is_empty() {
        let leader = cluster.leader().or_fail("there is no leader")?;
        let next = old.iter().position(|index| *index != leader).unwrap_or_default();
        let index = old.remove(next);
        let part = if index == leader { "leads" } else { "follows" };
        clients.workload.longest_gap();
        cluster.coordinators[index].replace(new.coordinator.clone())?;
        is_up(cluster, index).await;
        note(report, format!("coordinator {}, which {part}", index + 1), &clients.workload).await;
    }
    for (proxy, number) in cluster.proxies.iter_mut().zip(1..) {
        clients.workload.longest_gap();
        proxy.replace(new.proxy.clone())?;
        note(report, format!("proxy {number}"), &clients.workload).await;
    }
    tokio::time::sleep(then).await;
    note(report, "the new release".to_owned(), &clients.workload).await;
    report.attempts.extend(clients.leave().await?);
    Ok(())
}

/// Waits until another coordinator reports it as up.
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

async fn note(report: &mut Report, step: String, workload: &Workload) {
    let recovered = Instant::now();
    workload.next_commit().await;
    let after = recovered.elapsed();
    tokio::time::sleep(QUIET_PERIOD).await;
    report.note(step, workload.longest_gap(), after);
}
