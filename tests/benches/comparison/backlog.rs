//! How fast a backlog of messages is delivered, by its size and its number of keys.

use crate::modes::{CLIENTS, Target};
use crate::options::Options;
use atone_tests::bench::lab::{Server, median, number, run};
use atone_tests::servers::database::{Durability, SERVICE};
use atone_tests::servers::{Kind, Proxy, atone::Section};
use atone_tests::{Failure, Result, session::Session};
use futures_util::future::try_join_all;
use std::time::{Duration, Instant};

const SIZES: [u64; 2] = [10_000, 100_000];
const PAYLOAD: &str = r#"{"order": 7}"#;

pub(crate) async fn measure(options: &Options) -> Result<()> {
    let target = Target::start().await?;
    println!(
        "\n| server | keys | 10,000, per s | 100,000, per s | ratio | published, per s | 100,000 over that | added MiB |"
    );
    println!("|---|---|---|---|---|---|---|---|");
    for &kind in &options.servers {
        let server = Server::start(kind, Durability::Full).await?;
        let section = Section::new(&server.name(), &server.database.url(), "outbox = true");
        let mut proxy = Proxy::launch(options.profile, None, &[section], &target.section)?;
        let mut direct = Session::open_as(SERVICE, kind, server.database.port(), "shop").await?;
        let idle = proxy.reset_peak_memory()?;
        for keys in [1_000, 1] {
            let mut rounds = Vec::new();
            for _ in 0..options.rounds {
                let published = publish(kind, proxy.port_of(&server.name()), keys, options.seconds).await?;
                let small = drain(&target, &mut direct, SIZES[0], keys).await?;
                rounds.push([published, small, drain(&target, &mut direct, SIZES[1], keys).await?]);
            }
            let [published, small, large] = [0, 1, 2].map(|at| median(rounds.iter().map(|round| round[at])));
            let (ratio, lead, added) =
                (large / small, large / published, (proxy.peak_memory()? - idle) >> 20);
            println!(
                "| {kind:?} | {keys} | {small:.0} | {large:.0} | {ratio:.2} | {published:.0} | {lead:.2} | {added} |"
            );
        }
    }
    Ok(())
}

/// Messages per second, each in its own local transaction. They are delayed, so that no delivery competes with them.
async fn publish(kind: Kind, port: u16, keys: u64, seconds: f64) -> Result<f64> {
    let sessions = try_join_all((0..CLIENTS).map(|_| Session::open(kind, port, "shop"))).await?;
    let begun = Instant::now();
    let client = async |mut session: Session| {
        let mut count = 0_u32;
        while begun.elapsed().as_secs_f64() < seconds {
            run(
                &mut session,
                &format!(
                    "SELECT atone_publish('sink', '{}', '{PAYLOAD}', 3600000)",
                    rand::random_range(0..keys)
                ),
            )
            .await?;
            count += 1;
        }
        Ok::<_, Failure>(count)
    };
    let count: u32 = try_join_all(sessions.into_iter().map(client)).await?.iter().sum();
    Ok(f64::from(count) / begun.elapsed().as_secs_f64())
}

/// Messages per second, from the first delivery to the last.
async fn drain(target: &Target, direct: &mut Session, size: u64, keys: u64) -> Result<f64> {
    run(direct, "TRUNCATE atone.outbox").await?;
    run(direct, "BEGIN").await?;
    for first in (0..size).step_by(1_000) {
        let rows = (first..first + 1_000)
            .map(|n| format!("('{n:026}', '', 'sink', '{}', '{PAYLOAD}', 'ready', {n})", n % keys));
        let columns = "id, xid, target, message_key, payload, state, created_at";
        run(
            direct,
            &format!("INSERT INTO atone.outbox ({columns}) VALUES {}", Vec::from_iter(rows).join(",")),
        )
        .await?;
    }
    let before = target.calls();
    run(direct, "COMMIT").await?;
    let begun = target.until(before + 1).await?;
    // Waiting for the count would wake this task for every message.
    while target.calls() < before + size {
        target.until(target.calls().min(before + size - 1) + 1).await?;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let ended = target.until(before + size).await?;
    while number(direct, "SELECT count(*) FROM atone.outbox").await? > 0 {}
    Ok(size as f64 / (ended - begun).as_secs_f64())
}
