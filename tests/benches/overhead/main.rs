//! The proxy's overhead, as ratios between three paths: direct, through a relay that only copies bytes, and through
//! Atone. The paths are interleaved in one run, because only measurements from the same minute and machine are
//! comparable.
//!
//! Local work runs on MariaDB and PostgreSQL: point select, bulk read, update by key, and a local transaction of four
//! statements, as text and prepared. Global work runs on MySQL with MariaDB and on two PostgreSQL servers: transactions
//! of one and two branches, against the same writes as local transactions and with two-phase commit (XA, PREPARE
//! TRANSACTION). pgbench runs too. The only absolute figure is CPU time per transaction.
//!
//! Run `cargo bench --bench overhead`. After `--`: `--test` runs everything once and briefly, and `mysql`, `postgres`,
//! `pgbench` or `hot` (one contended row) selects one part. `size` measures large statements instead. `--binaries DIR` uses
//! the programs in that directory, and builds none.

mod cpu;
mod hot_row;
mod mysql;
mod paths;
mod pgbench;
mod postgres;
mod report;
mod rounds;
mod statement_size;

use atone_tests::bench::relay;
use atone_tests::servers::binaries::Profile;
use atone_tests::{Context, Result};
use std::{process::ExitCode, sync::OnceLock};

static BINARIES: OnceLock<Profile> = OnceLock::new();

/// The programs that are measured.
fn profile() -> Profile {
    BINARIES.get().copied().unwrap_or(Profile::Release)
}

/// The size of a run.
#[derive(Clone, Copy)]
pub struct Size {
    /// Interleaved rounds. Each gives one ratio, and the median is reported.
    pub rounds: usize,
    /// Transactions per client, round and path. Short transactions run several times as often. Rounds are short, so
    /// that other load on the machine affects all paths of a round alike.
    pub operations: u32,
}

impl Size {
    const SHORT: Self = Self { rounds: 1, operations: 5 };
    const WHOLE: Self = Self { rounds: 25, operations: 40 };
}

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = runtime.expect("a runtime");
    let result = match args.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
        ["relay", port, target] => runtime.block_on(relay::run(port, target)),
        args => runtime.block_on(measure(args)),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            eprintln!("{failure}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the selected parts, or all.
async fn measure(args: &[&str]) -> Result<()> {
    let parts = ["mysql", "postgres", "pgbench", "hot"];
    let binaries = args.iter().position(|arg| *arg == "--binaries");
    for (at, arg) in args.iter().enumerate() {
        // Cargo passes `--bench`.
        let is_known = parts.contains(arg) || ["size", "--test", "--bench", "--binaries"].contains(arg);
        (is_known || binaries.is_some_and(|flag| at == flag + 1)).then_some(()).or_fail(format!(
            "unknown argument {arg}: use {}, size, --test or --binaries DIR",
            parts.join(", ")
        ))?;
    }
    if let Some(at) = binaries {
        let dir = args.get(at + 1).or_fail("--binaries needs a directory")?;
        BINARIES.get_or_init(|| Profile::prebuilt(dir));
    }
    if args.contains(&"size") {
        return statement_size::measure().await;
    }
    let size = if args.contains(&"--test") { Size::SHORT } else { Size::WHOLE };
    let all = !parts.iter().any(|part| args.contains(part));
    let [mysql, postgres, pgbench, hot] = parts.map(|part| all || args.contains(&part));
    // Flushes are part of what is measured.
    atone_tests::servers::temp_dir::use_disk();
    let mut report = report::Report::default();
    if mysql {
        mysql::measure(size, &mut report).await?;
    }
    if postgres || pgbench || hot {
        let servers = postgres::Servers::start().await?;
        if hot {
            hot_row::measure(&servers, size, &mut report).await?;
        }
        if postgres {
            postgres::measure(servers, size, &mut report).await?;
        } else if pgbench {
            pgbench::measure(&servers.ledger, &servers.proxy, size, &mut report).await?;
        }
    }
    report.print();
    // One short round only shows that the bench works.
    if size.rounds > 1 { report.write() } else { Ok(()) }
}
