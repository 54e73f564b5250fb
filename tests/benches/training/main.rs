//! The load on which the published programs are trained for profile-guided optimisation. `.ci/release` runs it with instrumented
//! programs, which write their profiles when they stop. It measures nothing.
//!
//! It shares no table, statement or seed with the benches whose figures the manual reports.

mod library;

use atone_tests::api::run_cli;
use atone_tests::bench::lab::{Server, run_bench};
use atone_tests::servers::atone::Section;
use atone_tests::servers::binaries::{Profile, binaries};
use atone_tests::servers::{Coordinator, Durability, Kind, Proxy};
use atone_tests::{Context, Result};
use futures_util::future::try_join_all;
use library::Client;
use std::process::{ExitCode, ExitStatus};

const CLIENTS: usize = 8;

fn main() -> ExitCode {
    run_bench("training", async |profile| {
        // A database belongs to one coordinator, so each set-up gets its own servers.
        train_cluster(profile, &start_servers().await?).await?;
        train_embedded(profile, &start_servers().await?, "", 200).await?;
        train_embedded(profile, &start_servers().await?, "mode = 'xa'", 50).await
    })
}

async fn start_servers() -> Result<Vec<Server>> {
    let mut servers = Vec::new();
    for kind in [Kind::MySql, Kind::Pg18] {
        let mut server = Server::start(kind, Durability::Full).await?;
        library::create_tables(&mut server).await?;
        servers.push(server);
    }
    Ok(servers)
}

fn sections(servers: &[Server], keys: &str) -> Vec<Section> {
    Vec::from_iter(servers.iter().map(|server| Section::new(&server.name(), &server.database.url(), keys)))
}

/// A program that is killed writes no profile.
fn expect_clean_end(status: ExitStatus) -> Result<()> {
    status.success().then_some(()).or_fail(format!("a program has ended with {status}"))
}

/// Each client runs this many transactions. The clients take the proxies in turn.
async fn load(proxies: &[Proxy], servers: &[Server], transactions: usize) -> Result<()> {
    let run = async |number: usize| {
        Client::connect(&proxies[number % proxies.len()], servers, number as u64)
            .await?
            .run(transactions)
            .await
    };
    let failed: usize = try_join_all((0..CLIENTS).map(run)).await?.iter().sum();
    let all = CLIENTS * transactions;
    println!("{all} transactions, of which {failed} met a lock error");
    (failed * 10 < all).then_some(()).or_fail("the profile would be one of failures")
}

async fn train_cluster(profile: Profile, servers: &[Server]) -> Result<()> {
    let join = |_| Coordinator::joining_behind(profile, |port| port);
    let mut coordinators = (0..3).map(join).collect::<Result<Vec<_>>>()?;
    let addresses = Vec::from_iter(coordinators.iter().map(Coordinator::grpc));
    let init = ["cluster", "init", &addresses[1], &addresses[2]];
    let (code, _, error) = run_cli(&binaries(profile)?.atone, &coordinators[0].url(), &init)?;
    (code == 0).then_some(()).or_fail(error)?;

    let launch = |_| Proxy::launch(profile, Some(&addresses.join(",")), &sections(servers, ""), "");
    let mut proxies = (0..2).map(launch).collect::<Result<Vec<_>>>()?;
    load(&proxies, servers, 400).await?;
    proxies.iter_mut().try_for_each(|proxy| expect_clean_end(proxy.stop()?))?;
    coordinators.iter_mut().rev().try_for_each(|coordinator| expect_clean_end(coordinator.stop()?))
}

async fn train_embedded(profile: Profile, servers: &[Server], keys: &str, transactions: usize) -> Result<()> {
    let mut proxies = [Proxy::launch(profile, None, &sections(servers, keys), "")?];
    load(&proxies, servers, transactions).await?;
    expect_clean_end(proxies[0].stop()?)
}
