//! pgbench with its built-in scripts: direct, through the relay, and through the proxy.

use crate::Size;
use crate::report::Report;
use atone_tests::bench::relay::Relay;
use atone_tests::servers::database::APP;
use atone_tests::servers::postgres::SHOP;
use atone_tests::servers::{Database, Proxy};
use atone_tests::session::Session;
use atone_tests::{Context, Result, install};

/// 100,000 accounts per unit. There must be more bank branches than clients, or clients would queue for them.
const SCALE: &str = "8";

/// Concurrent clients.
const CLIENTS: &str = "4";

/// How long each runs.
const SECONDS: &str = "1";

const PROTOCOLS: [&str; 3] = ["simple", "extended", "prepared"];

/// Measures each script in each protocol.
pub(crate) async fn measure(
    database: &Database,
    proxy: &Proxy,
    size: Size,
    report: &mut Report,
) -> Result<()> {
    let rounds = if size.rounds > 1 { 3 } else { 1 };
    let (kind, relay) = (database.kind(), Relay::start(database.port())?);
    let paths = [database.port(), relay.port(), proxy.port(kind)];
    run(database, database.port(), &["--initialize", "--quiet", "--scale", SCALE])?;
    let mut compare = |script: &str, label: &str| -> Result<()> {
        for protocol in PROTOCOLS {
            let arguments = ["-n", "-b", script, "-M", protocol, "-c", CLIENTS, "-j", "1", "-T", SECONDS];
            for round in 0..rounds {
                let mut all = [0.0; 3];
                for step in 0..paths.len() {
                    // Each round starts with another path.
                    let path = (round + step) % paths.len();
                    all[path] = tps(database, paths[path], &arguments)?;
                }
                let ([direct, relay, proxy], name) = (all, format!("pgbench {script}{label}, {protocol}"));
                report.throughput(&format!("{name}: relay / direct"), relay / direct);
                report.throughput(&format!("{name}: proxy / relay"), proxy / relay);
            }
        }
        Ok(())
    };
    compare("select-only", "")?;
    compare("simple-update", "")?;
    let mut app = Session::open(kind, proxy.port(kind), APP.0).await?;
    app.enlist(&["pgbench_accounts", "pgbench_history"])
        .await
        .map_err(|(_, why)| why)
        .or_fail("enlisting")?;
    compare("simple-update", ", enlisted tables")
}

fn tps(database: &Database, port: u16, arguments: &[&str]) -> Result<f64> {
    let out = run(database, port, arguments)?;
    let line = out.lines().find_map(|line| line.strip_prefix("tps = "));
    let tps = line.and_then(|line| line.split_whitespace().next()?.parse().ok());
    tps.or_fail(format!("pgbench printed no tps: {out}"))
}

fn run(database: &Database, port: u16, arguments: &[&str]) -> Result<String> {
    let mut command = database.program("pgbench");
    // Only the proxy offers TLS, so pgbench would encrypt on one path alone.
    command.env("PGSSLMODE", "disable");
    command.args(arguments).arg(format!("postgres://{}:{}@127.0.0.1:{port}/{SHOP}", APP.0, APP.1));
    install::run(&mut command).or_fail(format!("pgbench {arguments:?}"))
}
