//! The proxy's CPU time and peak memory for statements of 1 MB and 10 MB.

use crate::cpu::Cpu;
use atone_tests::servers::database::SERVICE;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};
use atone_tests::session::Session;
use atone_tests::{Context, Result};

/// Each size runs until it has sent this much, so that the CPU clock's ticks do not matter.
const TOTAL: usize = 30_000_000;
const SIZES: [usize; 2] = [1_000_000, 10_000_000];

/// A statement's start, and one element of its list.
type Shape = (&'static str, fn(usize) -> String);

/// A name, whether it runs in a global transaction, and the statement.
const WORKLOADS: [(&str, bool, Shape); 4] = [
    ("local INSERT of short rows", false, ("INSERT INTO t VALUES (0, '')", |id| format!(",({id},'x')"))),
    ("local UPDATE with an IN list", false, ("UPDATE t SET s = 'y' WHERE id IN (0", |id| format!(",{id}"))),
    ("global UPDATE with an IN list", true, ("UPDATE t SET s = 'y' WHERE id IN (0", |id| format!(",{id}"))),
    (
        "global INSERT of 1 kB rows",
        true,
        ("INSERT INTO t VALUES (0, '')", |id| format!(",({id},'{}')", "x".repeat(1_000))),
    ),
];

fn statement((start, element): Shape, size: usize) -> String {
    let (mut sql, mut id) = (start.to_owned(), 0);
    while sql.len() < size {
        id += 1;
        sql += &element(id);
    }
    if start.ends_with(')') { sql } else { sql + ")" }
}

async fn run(session: &mut Session, sql: &str) -> Result<()> {
    session.query(sql).await.map(drop).map_err(|(_, message)| message).or_fail(&sql[..sql.len().min(40)])
}

/// Prints one line per server and workload.
pub(crate) async fn measure() -> Result<()> {
    println!("| server | statement | CPU per byte, 10 MB against 1 MB | added memory at 1 MB | at 10 MB |");
    println!("|---|---|---|---|---|");
    for (kind, home) in [(Kind::Maria, "mysql"), (Kind::Pg18, "public")] {
        let (database, coordinator) = (Database::start(kind)?, Coordinator::start(crate::profile())?);
        let mut admin = Session::open_as(SERVICE, kind, database.port(), home).await?;
        let owner = if kind.is_postgres() { "AUTHORIZATION app" } else { "" };
        run(&mut admin, &format!("CREATE SCHEMA shop {owner}")).await?;
        let mut direct = Session::open(kind, database.port(), "shop").await?;
        run(&mut direct, "CREATE TABLE t (id INT PRIMARY KEY, s TEXT)").await?;
        for (name, global, shape) in WORKLOADS {
            let mut costs = Vec::new();
            for size in SIZES {
                costs.push(
                    cost((&database, &coordinator), &mut direct, &statement(shape, size), global).await?,
                );
            }
            let (ratio, small, large) = (costs[1].0 / costs[0].0, costs[0].1 >> 20, costs[1].1 >> 20);
            println!("| {kind:?} | {name} | {ratio:.2} | {small} MiB | {large} MiB |");
        }
    }
    Ok(())
}

/// The CPU seconds for [`TOTAL`] bytes, and the memory that one statement adds to a new proxy.
async fn cost(
    (database, coordinator): (&Database, &Coordinator),
    direct: &mut Session,
    sql: &str,
    global: bool,
) -> Result<(f64, usize)> {
    let mut proxy = Proxy::start(crate::profile(), Some(&coordinator.grpc()), &[database])?;
    let mut app = Session::open(database.kind(), proxy.port(database.kind()), "shop").await?;
    let (cpu, idle, mut added) = (Cpu::of(proxy.pid()?)?, proxy.reset_peak_memory()?, None);
    let start = cpu.seconds()?;
    for _ in 0..TOTAL.div_ceil(sql.len()) {
        if global {
            run(&mut app, "SELECT atone_begin()").await?;
        }
        run(&mut app, sql).await?;
        added.get_or_insert(proxy.peak_memory()?.saturating_sub(idle));
        if global {
            run(&mut app, "SELECT atone_commit()").await?;
        }
        run(direct, "DELETE FROM t").await?;
    }
    Ok((cpu.seconds()? - start, added.unwrap_or_default()))
}
