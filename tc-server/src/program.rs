//! The command line of `atone-tc`: its arguments, its runtime and its exit code.
//!
//! A *target* is a service or broker that the coordinator calls, and has a `[[target]]` section in the configuration.

use crate::doctor;
use crate::server::{Running, start};
use atone_protocol::{log, socket};
use atone_tc_server_cli::recovery::{Confirmation, force_new_cluster};
use atone_tc_server_management::config::Config;
use clap::Parser;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use tokio::signal::unix::{SignalKind, signal};

/// Atone's coordinator: stores global transactions and global locks in a Raft log.
///
/// Proxies connect over gRPC (`listen`), and operators and monitoring over HTTP (`http`). When both ports are
/// open, it prints `atone-tc ready grpc=… http=…`. SIGTERM and SIGINT shut it down cleanly. RUST_LOG sets the
/// log level (default: info). SIGHUP reloads the targets.
#[derive(Parser)]
#[command(name = "atone-tc", version)]
struct Arguments {
    /// The TOML configuration file. Without it, every key has its default.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Check the configuration against this machine and exit, with 1 if a check fails.
    #[arg(long, requires = "config")]
    check: bool,
    /// Make this stopped node the only member of a new cluster, and exit. Use it only if most nodes have lost their data.
    #[arg(long, conflicts_with = "check")]
    force_new_cluster: bool,
    #[command(flatten)]
    confirmation: Confirmation,
    /// The format of the log on standard error: text or json.
    #[arg(long, value_name = "FORMAT", default_value = "text", env = "ATONE_LOG")]
    log: log::Format,
}

/// Runs `atone-tc` with the arguments of this process.
#[tokio::main]
pub async fn main() -> ExitCode {
    let arguments = Arguments::parse();
    // openraft logs every failed message to a dead node. Atone logs the changes that matter itself.
    log::init(arguments.log, "info,openraft=off");
    socket::raise_open_file_limit();

    // `--check` prints its findings and exits. A note does not change the exit code.
    if let Some(file) = arguments.config.as_ref().filter(|_| arguments.check) {
        let mut found = doctor::check(file);
        // Nacos is the service registry in which the clients of Seata, another coordinator, can find this one. If the file cannot
        // be loaded, `check` has reported that, and the probes use the defaults.
        found.extend(doctor::probe_nacos(&Config::load(file).unwrap_or_default()).await);
        for found in &found {
            match found {
                Ok(text) => println!("ok    {text}"),
                Err(text) => println!("FAIL  {text}"),
            }
        }
        for probed in doctor::probe_targets(&Config::load(file).unwrap_or_default()).await {
            match probed {
                Ok(text) => println!("ok    {text}"),
                Err(text) => println!("note  {text}"),
            }
        }
        if let Some(text) = Config::load(file).ok().as_ref().and_then(doctor::missing_tokens) {
            println!("note  {text}");
        }
        return if found.iter().all(Result::is_ok) { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    }
    match run(arguments).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("atone-tc: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the coordinator until a signal or a fatal error stops it, or rebuilds the cluster if asked to.
async fn run(arguments: Arguments) -> Result<(), Box<dyn std::error::Error>> {
    let config = match &arguments.config {
        Some(path) => Config::load(path)?,
        None => Config::default(),
    };
    if arguments.force_new_cluster {
        return force_new_cluster(&config.data_dir, &arguments.confirmation);
    }
    if arguments.confirmation.is_given() {
        return Err("--yes, --reason and --by need --force-new-cluster".into());
    }

    // Start. A signal also ends a start that takes long.
    let of = arguments.config.as_ref().map(|path| format!("{}: ", path.display())).unwrap_or_default();
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut reload = signal(SignalKind::hangup())?;

    // The file is watched only if the cluster forms by itself, from the addresses in the key `members`.
    let members_file = arguments.config.as_deref().filter(|_| !config.members.is_empty());
    let running = tokio::select! {
        running = start(config) => running.map_err(|error| format!("{of}{error}"))?,
        _ = terminate.recv() => return Ok(()),
        _ = interrupt.recv() => return Ok(()),
    };
    let mut out = std::io::stdout();
    writeln!(out, "atone-tc ready grpc={} http={}", running.grpc, running.http)?;
    out.flush()?;

    // Serve, and follow changes of the configuration.
    let failed = loop {
        tokio::select! {
            _ = terminate.recv() => break None,
            _ = interrupt.recv() => break None,
            never = follow_members(&running, members_file) => match never {},
            why = running.failed() => break Some(why),
            _ = reload.recv() => match reload_targets(&running, arguments.config.as_deref()) {
                Ok(()) => tracing::info!("reloaded the targets; other keys take effect only after a restart"),
                Err(why) => tracing::error!("reload failed, configuration unchanged: {why}"),
            },
        }
    };
    running.stop().await;
    failed.map_or(Ok(()), |why| Err(format!("stopped after a fatal error: {why}").into()))
}

/// Rereads the configuration key `members`, the addresses of the cluster's nodes, every two seconds. When Kubernetes adds pods,
/// it replaces the file of the running ones, and sends no signal.
async fn follow_members(running: &Running, file: Option<&Path>) -> std::convert::Infallible {
    const INTERVAL: std::time::Duration = std::time::Duration::from_secs(2);
    let Some(file) = file else { return std::future::pending().await };
    let mut logged = None;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let config = Config::load(file).map_err(|error| error.to_string());
        match config.and_then(|config| config.check_members().map(|()| config.members)) {
            // The file may be half written.
            Ok(members) if members.is_empty() => {}
            Ok(members) => running.set_members(members),
            Err(why) if logged.as_ref() == Some(&why) => {}
            Err(why) => {
                tracing::warn!("cannot read the key members again: {why}");
                logged = Some(why);
            }
        }
    }
}

/// Reads the `[[target]]` sections again. They replace the current targets only if all of them are valid.
fn reload_targets(running: &Running, file: Option<&Path>) -> Result<(), String> {
    let config = Config::load(file.ok_or("there is no --config")?).map_err(|error| error.to_string())?;
    running.prepare_targets(&config).map(|apply| apply())
}
