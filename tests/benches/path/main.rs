//! Counts what a global transaction of two branches waits for in a cluster, and how many frames it sends.
//!
//! All links, or the coordinators' flushes, get one long delay. A statement's time in delays is then its number of serial waits.
//! Other work on the machine can only raise a count.

mod flushes;
mod frames;
mod system;

use atone_tests::bench::lab::{median, run_bench};
use atone_tests::bench::work::{Client, Work};
use atone_tests::servers::binaries::Profile;
use atone_tests::{Context, Failure, Result};
use futures_util::future::try_join_all;
use std::process::ExitCode;
use std::time::{Duration, Instant};
use system::{Delayed, System};
use tokio::time::sleep;

/// With a longer delay, a transaction would outlast the proxy's cached table definitions.
const DELAY: Duration = Duration::from_millis(30);
/// The proxy keeps a table's definition for this long.
const CACHE_LIFETIME: Duration = Duration::from_secs(1);
const RUNS: usize = 3;
const BUSY_CLIENTS: u32 = 8;
/// The transactions over which frames are counted.
const TRANSACTIONS: u32 = 64;

fn main() -> ExitCode {
    run_bench("path", measure)
}

async fn measure(profile: Profile) -> Result<()> {
    println!(
        "| mode | work | flushes | round trips | both, with {BUSY_CLIENTS} clients |\n|---|---|---|---|---|"
    );
    for (mode, works) in [("at", &Work::ALL[..]), ("xa", &[Work::Order])] {
        let mut system = System::start(profile, mode).await?;
        system.grow_to(2).await?;
        let mut clients = try_join_all((0..BUSY_CLIENTS).map(|_| system.connect(0))).await?;
        for &work in works {
            warm_up(&mut clients, work).await?;
            let flushes = waits_alone(&system, &mut clients[0], work, Delayed::Flushes).await?;
            let round_trips = waits_alone(&system, &mut clients[0], work, Delayed::Links).await?;
            let busy = waits_together(&system, &mut clients, work).await?;
            println!("| {mode} | {work} | {flushes} | {round_trips} | {busy} |");
        }
    }

    println!("\n| proxies | frames for an order |\n|---|---|");
    let mut system = System::start(profile, "at").await?;
    for proxies in [1, 2, 8] {
        system.grow_to(proxies).await?;
        let mut clients = try_join_all((0..proxies).map(|proxy| system.connect(proxy))).await?;
        warm_up(&mut clients, Work::Order).await?;
        println!("| {proxies} | {:.0} |", frames_per_order(&system, &mut clients).await?);
    }
    Ok(())
}

async fn warm_up(clients: &mut [Client], work: Work) -> Result<()> {
    for client in clients {
        for _ in 0..RUNS {
            client.run(work).await?;
        }
    }
    Ok(())
}

/// Sums the waits of a transaction's statements. `choose` picks one of the times that a statement has taken in the runs.
fn count_waits(runs: &[Vec<Duration>], choose: impl Fn(Vec<f64>) -> f64) -> Result<f64> {
    /// A timer may also fire a little early.
    const TOLERANCE: f64 = 0.2;
    let in_delays =
        |statement: usize| runs.iter().map(|times| times[statement].div_duration_f64(DELAY)).collect();
    let statements = 0..runs.first().or_fail("a run")?.len();
    Ok(statements.map(|statement| (choose(in_delays(statement)) + TOLERANCE).floor()).sum())
}

/// The waits of one client, by each statement's least time.
async fn waits_alone(system: &System, client: &mut Client, work: Work, delayed: Delayed) -> Result<f64> {
    let mut runs = Vec::new();
    for _ in 0..RUNS {
        // The run starts with definitions that have just been renewed.
        sleep(CACHE_LIFETIME).await;
        client.run(work).await?;
        system.settle().await?;
        system.delay(delayed, DELAY)?;
        runs.push(client.run(work).await?);
        system.settle().await?;
    }
    count_waits(&runs, |times| times.into_iter().fold(f64::INFINITY, f64::min))
}

/// The waits of clients that queue for the log, by each statement's median time.
async fn waits_together(system: &System, clients: &mut [Client], work: Work) -> Result<f64> {
    system.delay(Delayed::Links, DELAY)?;
    system.delay(Delayed::Flushes, DELAY)?;
    let run_all = async |(number, client): (u32, &mut Client)| {
        // The clients must be out of step, or they would share each flush.
        sleep(DELAY.mul_f64(2.3) * number).await;
        let mut runs = Vec::new();
        for _ in 0..RUNS {
            runs.push(client.run(work).await?);
        }
        Ok::<_, Failure>(runs)
    };
    let runs = try_join_all((0..).zip(clients).map(run_all)).await?.concat();
    system.settle().await?;
    count_waits(&runs, median)
}

/// The frames between the leader and all proxies, without those of an idle cluster. Only one transaction runs at a time.
async fn frames_per_order(system: &System, clients: &mut [Client]) -> Result<f64> {
    system.settle().await?;
    // On a network, no local transaction ends before its holds are sent.
    system.delay(Delayed::DatabaseLinks, Duration::from_millis(2))?;
    system.frames.take();
    let begun = Instant::now();
    for turn in 0..TRANSACTIONS as usize {
        clients[turn % clients.len()].run(Work::Order).await?;
    }
    system.settle().await?;
    let loaded = system.frames.take();
    sleep(begun.elapsed()).await;
    Ok(f64::from(loaded.saturating_sub(system.frames.take())) / f64::from(TRANSACTIONS))
}
