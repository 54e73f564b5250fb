//! Counts the instructions and the allocations of the proxy for each statement of a warm TPC-C.
//!
//! The proxy runs under valgrind's callgrind, with its embedded coordinator. Counting starts after a warm-up, and ends when
//! phase two has finished. Unlike times, the counts hardly depend on the machine.
//!
//! Run `cargo bench --bench instructions -- --help` for the options.

mod callgrind;
mod client;
mod options;
mod profile;
mod transactions;

use atone_tests::bench::lab::{Server, run};
use atone_tests::bench::tpcc::{self, Books, History};
use atone_tests::servers::binaries::{Profile, binaries};
use atone_tests::servers::database::SERVICE;
use atone_tests::servers::{Durability, Proxy};
use atone_tests::{Context, Failure, Result};
use callgrind::Callgrind;
use client::Pool;
use options::{Options, Target, USAGE};
use profile::Costs;
use std::path::Path;
use std::process::ExitCode;
use transactions::{Outcomes, Shop};

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    if args.iter().any(|arg| arg == "--help") {
        println!("{USAGE}");
        return ExitCode::SUCCESS;
    }
    match Options::parse(&args).and_then(|options| measure_all(&options)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            eprintln!("{failure}");
            ExitCode::FAILURE
        }
    }
}

fn measure_all(options: &Options) -> Result<()> {
    let program = match &options.binaries {
        Some(dir) => dir.join("atone-proxy"),
        None => binaries(Profile::Release)?.proxy,
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().or_fail("a runtime")?;
    for target in &options.targets {
        runtime.block_on(Box::pin(measure(options, *target, &program)))?;
    }
    Ok(())
}

async fn measure(options: &Options, target: Target, program: &Path) -> Result<()> {
    // Start two servers, and a proxy that does not count yet.
    let mut servers = [
        Server::start(target.kind(), Durability::Lazy).await?,
        Server::start(target.kind(), Durability::Lazy).await?,
    ];
    for server in &mut servers {
        make_authentication_cheap(server).await?;
    }
    tpcc::load(&mut servers, History::WithoutKey).await?;
    let books = Books::read(&mut servers).await?;
    let callgrind = Callgrind::wrap(program)?;
    let sections = servers.each_ref().map(Server::section);
    let mut proxy = Proxy::launch_by(callgrind.script(), program, &sections, "[tls]\nenabled = false\n")?;
    let shop = Shop {
        orders: Pool::open(target, proxy.port_of(&servers[0].name()), options.terminals).await?,
        stock: Pool::open(target, proxy.port_of(&servers[1].name()), options.terminals).await?,
    };

    // Fill the caches, and open the service account's connections.
    let warm_up = shop.run(0..options.warm_up, options.terminals).await?;
    await_phase_two(&mut servers).await?;

    // Count.
    let statements_before = shop.statements();
    callgrind.start_counting(proxy.pid()?)?;
    let outcomes =
        shop.run(options.warm_up..options.warm_up + options.transactions, options.terminals).await?;
    await_phase_two(&mut servers).await?;
    let dump = callgrind.dump(proxy.pid()?)?;
    let statements = shop.statements() - statements_before;

    // The counts of a run that has broken the tables mean nothing.
    let new_orders = warm_up.new_orders + outcomes.new_orders;
    let faults = Books::read(&mut servers).await?.faults_since(&books, new_orders);
    if !faults.is_empty() {
        return Err(Failure::new(format!("{}: {}", target.title(), faults.join("; "))));
    }

    if let Some(dir) = &options.keep {
        let file = dir.join(format!("callgrind.{}", target.name()));
        std::fs::write(&file, &dump).or_fail(file.display())?;
    }
    report(options, target, &Costs::parse(&dump)?, statements, &outcomes);
    Ok(())
}

/// The proxy's probe logs in to each database on a timer. Callgrind stretches the run to many more seconds, so
/// SCRAM's key derivation would count many times as much as it does at full speed.
async fn make_authentication_cheap(server: &mut Server) -> Result<()> {
    if server.database.kind().is_postgres() {
        let (user, password) = SERVICE;
        run(&mut server.admin, &format!("SET scram_iterations = 1; ALTER ROLE {user} PASSWORD '{password}'"))
            .await?;
    }
    Ok(())
}

async fn await_phase_two(servers: &mut [Server]) -> Result<()> {
    for server in servers {
        server.drain("atone.undo_log WHERE status = 'NORMAL'").await?;
    }
    Ok(())
}

fn report(options: &Options, target: Target, costs: &Costs, statements: u64, outcomes: &Outcomes) {
    let per_statement = |count: u64| count as f64 / statements as f64;
    println!(
        "{}: {:.0} instructions and {:.1} allocations for each statement",
        target.title(),
        per_statement(costs.instructions),
        per_statement(costs.allocations),
    );
    println!(
        "  {statements} statements; {} transactions committed, {} rolled back, {} failed",
        outcomes.committed,
        outcomes.rolled_back,
        outcomes.errors.len(),
    );
    if let Some(error) = outcomes.errors.first() {
        println!("  the first failure: {error}");
    }
    if options.functions == 0 {
        return;
    }
    let listings = [
        ("instructions in the function itself", &costs.exclusive),
        ("instructions in the function and all that it calls", &costs.inclusive),
        ("allocations, by the nearest caller in Atone", &costs.allocations_by_caller),
    ];
    for (title, counts) in listings {
        println!("\n  {title}, for each statement:");
        for (function, count) in profile::largest(counts, options.functions) {
            println!("  {:10.1}  {function}", per_statement(count));
        }
    }
}
