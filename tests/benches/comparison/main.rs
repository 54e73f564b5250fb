//! Atone against Seata, XA and the least that an AT branch must do. Compare only figures from one run.
//!
//! Run `cargo bench --bench comparison -- --help` for the parts and options.

mod backlog;
mod branch_cpu;
mod java;
mod links;
mod middle;
mod modes;
mod options;
mod plans;
mod seata;
mod setup;
mod store;

use atone_tests::bench::relay;
use atone_tests::servers::{Kind, binaries::binaries, network, temp_dir};
use atone_tests::{Failure, Result, install};
use options::{Options, Part, USAGE};
use std::process::ExitCode;

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    if args.iter().any(|arg| arg == "--help") {
        println!("{USAGE}");
        return ExitCode::SUCCESS;
    }
    let result = match &args[..] {
        [command, port, target] if command == "relay" => runtime().block_on(relay::run(port, target)),
        _ => Options::parse(&args).and_then(|options| measure(&options)),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            eprintln!("{failure}");
            ExitCode::FAILURE
        }
    }
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime")
}

fn measure(options: &Options) -> Result<()> {
    // The private network cannot download, so everything is installed first.
    binaries(options.profile)?;
    install::server(Kind::MySql)?;
    install::server(Kind::Pg18)?;
    install::server(options.store())?;
    let java = options.parts.contains(&Part::Seata).then(java::Java::install).transpose()?;
    if options.starts_seata() && !network::enter()? {
        return Err(Failure::new(
            "Seata's server listens on every interface, so it runs in a network namespace. That needs root and iproute2.",
        ));
    }
    // Flushes are part of what is measured.
    temp_dir::use_disk();
    runtime().block_on(async {
        if let Some(java) = &java {
            seata::measure(options, java).await?;
        }
        if options.parts.contains(&Part::Cpu) {
            branch_cpu::measure(options).await?;
        }
        if options.parts.contains(&Part::Tables) {
            branch_cpu::measure_with_many_tables(options).await?;
        }
        if options.parts.contains(&Part::Modes) {
            modes::measure(options).await?;
        }
        if options.parts.contains(&Part::Backlog) {
            backlog::measure(options).await?;
        }
        Ok(())
    })
}
