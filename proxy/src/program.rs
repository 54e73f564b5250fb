//! The command line of `atone-proxy`: its arguments, its runtime and its exit code.

use atone_protocol::{log, socket};
use clap::Parser;
use std::{ffi::OsString, path::PathBuf, process::ExitCode};

/// A database proxy that gives unchanged applications distributed transactions.
///
/// Applications connect to the configured addresses as they would to their databases. Between SELECT
/// atone_begin() and SELECT atone_commit(), their local transactions in any number of databases and services
/// commit or roll back together.
#[derive(Parser)]
#[command(name = "atone-proxy", version)]
struct Arguments {
    /// The configuration file (TOML). It needs at least one [[database]] with name, listen and url.
    #[arg(long, value_name = "FILE", required_unless_present_any = ["database", "for_cli"], conflicts_with = "Flags")]
    config: Option<PathBuf>,
    #[command(flatten)]
    flags: atone_proxy_config::Flags,
    /// Check the configuration, databases, coordinators and ports, then exit (1 if a check fails). Changes
    /// nothing, and may run beside a running proxy.
    #[arg(long)]
    check: bool,
    /// List the tables that global transactions cannot fully protect, then exit (1 if there is one). Changes nothing.
    #[arg(long, conflicts_with = "check")]
    check_tables: bool,
    /// Make that list for this application account, with the rights that it lacks. On MySQL it may be USER@HOST.
    #[arg(long, value_name = "NAME", requires = "check_tables", conflicts_with = "sql")]
    account: Option<String>,
    /// Print that list as JSON.
    #[arg(long, requires = "check_tables")]
    json: bool,
    /// In place of that list, print the statements that make refused MySQL triggers skip the undo. They are not run.
    #[arg(long, requires = "check_tables", conflicts_with = "json")]
    sql: bool,
    /// Write a configuration file for each --database, print the grants that their accounts lack, then exit.
    #[arg(long, value_name = "FILE", requires = "database",
        conflicts_with_all = ["check", "check_tables", "defaults", "http", "coordinator_http", "data_dir"])]
    init: Option<PathBuf>,
    /// With --init: a schema that global transactions may write. May be repeated.
    #[arg(long = "schema", value_name = "NAME", requires = "init")]
    schemas: Vec<String>,
    /// The command line of `atone`, for its commands that need the databases.
    #[arg(long, hide = true, num_args = 1.., allow_hyphen_values = true)]
    for_cli: Option<Vec<OsString>>,
    /// The log format on standard error: text or json. RUST_LOG sets the level.
    #[arg(long, value_name = "FORM", default_value = "text", env = "ATONE_LOG")]
    log: log::Format,
}

/// In an unoptimised build, a session's nested futures need nearly all of the default 2 MiB.
const THREAD_STACK: usize = 8 << 20;

/// Runs `atone-proxy` with the arguments of this process.
pub fn main() -> ExitCode {
    // Only for tests. The SQL analysis then treats each query that names a table as unreadable, to show that this is safe.
    if cfg!(debug_assertions) && std::env::var_os("ATONE_BLIND_OUTLINE").is_some() {
        atone_proxy_database::blind_queries();
    }
    match tokio::runtime::Builder::new_multi_thread().thread_stack_size(THREAD_STACK).enable_all().build() {
        Ok(runtime) => runtime.block_on(run()),
        Err(error) => {
            eprintln!("atone-proxy: cannot start the runtime: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run() -> ExitCode {
    let arguments = Arguments::parse();
    if let Some(command_line) = arguments.for_cli {
        let Err(error) = Box::pin(crate::app::recovery::run(command_line)).await else {
            return ExitCode::SUCCESS;
        };
        eprintln!("atone: {}", error.to_string().replace(char::is_control, " "));
        return ExitCode::FAILURE;
    }
    if let Some(file) = &arguments.init {
        let Err(error) = Box::pin(crate::app::init::run(&arguments.flags, &arguments.schemas, file)).await
        else {
            return ExitCode::SUCCESS;
        };
        eprintln!("atone: {error}");
        return ExitCode::FAILURE;
    }
    log::init(arguments.log, "info,openraft=warn");
    socket::raise_open_file_limit();
    let config = arguments
        .config
        .as_deref()
        .map_or_else(|| arguments.flags.config(), atone_proxy_config::Config::load);
    if arguments.check {
        return if crate::app::doctor::run(config).await { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    }
    if arguments.sql {
        let Err(error) = Box::pin(crate::app::check::print_sql(config)).await else {
            return ExitCode::SUCCESS;
        };
        eprintln!("atone-proxy: {error}");
        return ExitCode::FAILURE;
    }
    if arguments.check_tables {
        return if crate::app::check::run(config, arguments.json, arguments.account.as_deref()).await {
            ExitCode::SUCCESS
        } else {
            ExitCode::FAILURE
        };
    }
    let result = match config {
        Ok(config) => {
            let file = config.source();
            Box::pin(crate::app::run(config)).await.map_err(|e| format!("{file}: {e}"))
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
