//! `atone-proxy`: the arguments, the configuration, and nothing else.

use atone_protocol::{log, socket};
use clap::Parser;
use std::{path::PathBuf, process::ExitCode};

/// Gives unchanged applications distributed transactions.
///
/// Applications connect to the addresses in the configuration as they would to their databases. Inside
/// SELECT atone_begin() … SELECT atone_commit() their local transactions, on any number of databases and in any
/// number of services, succeed or are undone together.
#[derive(Parser)]
#[command(version)]
struct Arguments {
    /// The configuration file (TOML): [[database]] with name, listen and url at least; see README.md.
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Checks the configuration against databases, coordinators and ports, says what to mend, and ends; 1 if something
    /// must be mended. Changes nothing, and may be run beside a running proxy.
    #[arg(long)]
    check: bool,
    /// How the log is written to standard error: text or json. RUST_LOG says what is logged.
    #[arg(long, value_name = "FORM", default_value = "text", env = "ATONE_LOG")]
    log: log::Form,
}

#[tokio::main]
async fn main() -> ExitCode {
    let arguments = Arguments::parse();
    log::begin(arguments.log, "info,openraft=warn");
    socket::allow_many();
    if arguments.check {
        return if atone_proxy::doctor(&arguments.config).await {
            ExitCode::SUCCESS
        } else {
            ExitCode::FAILURE
        };
    }
    let result = match atone_proxy::Config::load(&arguments.config) {
        Ok(config) => {
            let file = arguments.config.display().to_string();
            Box::pin(atone_proxy::run(config, &arguments.config)).await.map_err(|e| format!("{file}: {e}"))
        }
        Err(error) => Err(error),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("atone-proxy: {error}");
            ExitCode::FAILURE
        }
    }
}
