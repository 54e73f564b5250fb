//! The time to write and roll back many rows, against the same UPDATE sent directly.

use crate::options::Options;
use atone_tests::bench::lab::{self, Server, median, number, run};
use atone_tests::servers::{Proxy, database::Durability};
use atone_tests::session::Session;
use atone_tests::{Failure, Result};
use std::time::{Duration, Instant};

const TIMEOUT_MS: u64 = 600_000;

pub(crate) async fn measure(options: &Options) -> Result<()> {
    println!(
        "\n| server | rows | direct UPDATE, s | write, s | rollback, s | both / direct | both, µs per row |"
    );
    println!("|---|---|---|---|---|---|---|");
    for &kind in &options.servers {
        let mut server = Server::start(kind, Durability::Full).await?;
        server.create_accounts("account", options.rows).await?;
        let proxy = lab::proxy(options.profile, [&server])?;
        for rows in [options.rows.div_ceil(10), options.rows] {
            let mut rounds = Vec::new();
            for _ in 0..options.rounds {
                rounds.push(round(&mut server, &proxy, rows).await?);
            }
            let [direct, write, undo] = [0, 1, 2].map(|at| median(rounds.iter().map(|round| round[at])));
            let (ratio, each) = ((write + undo) / direct, (write + undo) * 1e6 / f64::from(rows));
            println!("| {kind:?} | {rows} | {direct:.3} | {write:.3} | {undo:.3} | {ratio:.1} | {each:.0} |");
        }
    }
    Ok(())
}

/// The seconds of the direct UPDATE, of the global one, and of its rollback.
async fn round(server: &mut Server, proxy: &Proxy, rows: u32) -> Result<[f64; 3]> {
    let (update, sum) =
        (format!("UPDATE account SET v = v + 1 WHERE id <= {rows}"), "SELECT SUM(v) FROM account");
    let direct = timed(&mut server.direct, &update).await?;
    let before = number(&mut server.direct, sum).await?;

    let api = proxy.coordinator_api().with_timeout(Duration::from_millis(TIMEOUT_MS));
    let xid = api.begin("rollback", TIMEOUT_MS)?;
    let mut app = Session::open(server.database.kind(), proxy.port_of(&server.name()), "shop").await?;
    let write = timed(&mut app, &format!("/*atone_xid='{xid}'*/ {update}")).await?;

    let begun = Instant::now();
    // The call waits for the undo, but only for a limited time.
    let mut status = "rolling_back".to_owned();
    while status == "rolling_back" {
        status = run(&mut app, &format!("SELECT atone_rollback('{xid}')")).await?.concat().concat();
    }
    let undo = begun.elapsed().as_secs_f64();
    if status != "rolled_back" || number(&mut server.direct, sum).await? != before {
        return Err(Failure::new(format!(
            "the rollback of {rows} rows ended as {status}, and did not restore them"
        )));
    }
    Ok([direct, write, undo])
}

async fn timed(session: &mut Session, sql: &str) -> Result<f64> {
    let begun = Instant::now();
    run(session, sql).await?;
    Ok(begun.elapsed().as_secs_f64())
}
