//! Counts the statements that PostgreSQL runs and plans, by `pg_stat_statements`.

use atone_tests::Result;
use atone_tests::bench::lab::{Server, number, run};

/// They slow the server down.
pub(crate) const SERVER_OPTIONS: &[&str] = &[
    "shared_preload_libraries=pg_stat_statements",
    "pg_stat_statements.track=all",
    "pg_stat_statements.track_planning=on",
];

pub(crate) async fn reset(servers: &mut [Server]) -> Result<()> {
    for server in servers {
        run(&mut server.admin, "CREATE EXTENSION IF NOT EXISTS pg_stat_statements").await?;
        run(&mut server.admin, "SELECT pg_stat_statements_reset()").await?;
    }
    Ok(())
}

/// Describes the counts since [`reset`].
pub(crate) async fn describe(servers: &mut [Server], transactions: f64) -> Result<String> {
    let mut calls = 0;
    let mut plans = 0;
    for server in servers {
        calls += number(&mut server.admin, "SELECT sum(calls) FROM pg_stat_statements").await?;
        plans += number(&mut server.admin, "SELECT sum(plans) FROM pg_stat_statements").await?;
    }
    Ok(format!(
        "{:.1} statements and {:.1} plans for each transaction",
        calls as f64 / transactions,
        plans as f64 / transactions
    ))
}
