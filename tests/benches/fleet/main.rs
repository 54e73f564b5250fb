//! Measures two things that a production cluster has: many proxies with little traffic, and undos that run as the tables' owner.
//!
//! Each figure compares two clusters that differ in one thing. They take turns, and the figure is the median ratio of those rounds.

mod quiet;
mod system;

use atone_tests::Result;
use atone_tests::bench::lab::{median, run_bench};
use atone_tests::bench::work::Work;
use atone_tests::servers::binaries::Profile;
use std::process::ExitCode;
use std::time::Duration;
use system::{Cost, System};

const ROUNDS: usize = 3;
const ROUND: Duration = Duration::from_secs(4);

/// With this key, the undos run as the service account.
const AS_SERVICE: &str = "trusted_owners = ['app']";

fn main() -> ExitCode {
    run_bench("fleet", measure)
}

async fn measure(profile: Profile) -> Result<()> {
    println!(
        "| CPU time for a transaction | the databases | the leader | the busy proxy |\n|---|---|---|---|"
    );
    // Each row has its work, and the number of proxies and the keys of both clusters.
    let rows = [
        ("an order, with 16 proxies against one", Work::Order, (16, ""), (1, "")),
        (
            "a rollback as the owner, against one as the service account",
            Work::UpdateRolledBack,
            (1, ""),
            (1, AS_SERVICE),
        ),
    ];
    for (title, work, measured, baseline) in rows {
        let mut measured = System::start(profile, measured.0, measured.1).await?;
        let mut baseline = System::start(profile, baseline.0, baseline.1).await?;
        let mut rounds = Vec::new();
        for _ in 0..=ROUNDS {
            rounds.push((measured.run(work, ROUND).await?, baseline.run(work, ROUND).await?));
        }
        // The first round warms the caches.
        let ratio =
            |of: fn(&Cost) -> f64| median(rounds[1..].iter().map(|(ours, theirs)| of(ours) / of(theirs)));
        println!(
            "| {title} | {:.2} | {:.2} | {:.2} |",
            ratio(|cost| cost.databases),
            ratio(|cost| cost.leader),
            ratio(|cost| cost.busy_proxy)
        );
    }

    let (logins, statements) = quiet::in_a_minute(profile).await?;
    println!(
        "\nA proxy with one local write a second adds {logins} logins and {statements} statements in a minute."
    );
    Ok(())
}
