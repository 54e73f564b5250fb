//! The `atone` command: parses arguments, calls the coordinator's HTTP API and prints the result.
//!
//! `Work` lists all subcommands, and `run` runs them. Those that call a coordinator are `Command`, and go through `ask`. The
//! others work on local files, or run the program `atone-proxy` or `atone-tc` (`doctor`).
//!
//! The doc comments on the arguments are the text of `--help`.

mod activity;
mod certs;
mod cluster;
mod coverage;
mod doctor;
mod files;
mod http;
mod lost;
mod messages;
mod primary;
pub mod recovery;
mod resolutions;
mod rows;
mod seata;
mod table;
mod token;
mod top;
mod trust;

use atone_tc_server_management::api;
use clap::{Args, CommandFactory, Parser, Subcommand};
use std::io::IsTerminal;
use std::time::Duration;

/// Inspect and manage Atone's global transactions, locks and coordinator cluster.
#[derive(Debug, Parser)]
#[command(
    name = "atone",
    version,
    after_help = "Examples:\n  atone top\n  atone locks tree\n  atone tx list --status active\n  atone tx show 01K…\n  atone locks list --table shop.item --key 42\n  atone tx rollback 01K… --reason 'stuck since noon'\n  atone tx resolve --table stock --difference\n  atone audit --limit 20\n  atone cluster status\n\nWhere the coordinator asks for a token, it is the text of --token-file, or of the variable ATONE_TOKEN."
)]
pub struct Arguments {
    /// The coordinator's HTTP address. For a cluster, any node, or several separated by commas.
    #[arg(
        long,
        global = true,
        env = "ATONE_SERVER",
        value_name = "URL",
        default_value = "http://127.0.0.1:7091"
    )]
    pub server: String,
    #[command(flatten)]
    trust: trust::Trust,
    /// Print the API's JSON instead of a table.
    #[arg(long, global = true)]
    pub json: bool,
    #[command(subcommand)]
    command: Work,
}

#[derive(Debug, Subcommand)]
enum Work {
    #[command(flatten)]
    Ask(Command),
    /// Create TLS certificates for coordinators and proxies (offline).
    #[command(subcommand)]
    Certs(certs::Certs),
    /// Create tokens for the HTTP API (offline).
    #[command(subcommand)]
    Token(token::TokenCommand),
    /// Write a proxy.toml for these databases, and print the grants that their service accounts lack.
    ///
    /// It never overwrites a file, and changes nothing in the databases. It runs `atone-proxy --init`.
    Init {
        /// mysql://user:password@host:port or postgres://user:password@host:port/database, with the proxy's own account.
        /// The default NAME is "mysql", or the PostgreSQL database's name.
        #[arg(value_name = "[NAME=]URL", required = true)]
        databases: Vec<String>,
        /// Let global transactions write only this schema, so that the service account needs no right to write others. May be
        /// repeated. The default is the schema that a URL names, or else all.
        #[arg(long = "schema", value_name = "NAME")]
        schemas: Vec<String>,
        /// The file to write.
        #[arg(long, value_name = "FILE", default_value = "proxy.toml")]
        config: std::path::PathBuf,
    },
    /// Check proxy.toml or tc.toml against the environment and report what to fix.
    ///
    /// Checks databases, coordinators, certificates, clocks and ports, prints one line per check, and exits
    /// with 1 if any fails. Changes nothing. It runs `atone-proxy --check` or `atone-tc --check`.
    Doctor {
        /// The configuration file.
        #[arg(long, value_name = "FILE")]
        config: std::path::PathBuf,
    },
    /// List the tables that global transactions cannot fully protect, with the reason and the fix.
    ///
    /// Reads the catalog of each database in proxy.toml, and exits with 1 if there is such a table. Changes nothing. It
    /// runs `atone-proxy --check-tables`.
    Check {
        /// The proxy's configuration file.
        #[arg(long, value_name = "FILE")]
        config: std::path::PathBuf,
        /// In place of the list, print the statements that make refused MySQL triggers skip the undo. They are not run.
        #[arg(long)]
        sql: bool,
        /// Say what this application account can write in a global transaction, and what to grant. On MySQL it may be USER@HOST.
        #[arg(long, value_name = "NAME", conflicts_with = "sql")]
        account: Option<String>,
    },
    #[command(flatten)]
    Recovery(recovery::Recovery),
    /// Print a completion script for a shell.
    ///
    /// For bash, add this to ~/.bashrc: source <(atone completions bash)
    Completions {
        /// The shell.
        shell: clap_complete::Shell,
    },
}

/// The commands that call a coordinator.
#[derive(Debug, Subcommand)]
enum Command {
    /// List, inspect and decide global transactions.
    #[command(subcommand)]
    Tx(Tx),
    /// List global locks, and show who waits for them.
    #[command(subcommand)]
    Locks(activity::Locks),
    /// List and end the proxies' client sessions.
    #[command(subcommand)]
    Sessions(activity::Sessions),
    /// List writes with and without an xid, to find those that a rollback would miss.
    Coverage(coverage::Coverage),
    /// List and retry undelivered messages.
    #[command(subcommand)]
    Messages(messages::Messages),
    /// List the branches that were finished although their rows had been changed directly, newest first.
    Resolutions {
        /// Only those of this transaction, with their rows.
        xid: Option<String>,
        /// The most resolutions to list.
        #[arg(long, default_value_t = 50)]
        limit: u32,
    },
    /// List the transactions that a database has lost in a failover or a restore.
    #[command(subcommand)]
    Lost(lost::Lost),
    /// Name the server that has replaced a database's primary.
    #[command(subcommand)]
    Primary(primary::Primary),
    /// Stop expecting a database that has been dropped, or removed from all proxies.
    Retire(primary::Retire),
    /// Inspect Seata's clients.
    #[command(subcommand)]
    Seata(seata::Seata),
    /// Watch rates, the oldest transactions, the hottest rows and blocked rollbacks.
    Top {
        /// The time between updates, such as 500ms or 5s.
        #[arg(long, value_name = "TIME", default_value = "1s", value_parser = duration)]
        interval: Duration,
        /// Print one screen and exit. This is the default when the output is not a terminal.
        #[arg(long)]
        once: bool,
    },
    /// Manage the coordinator cluster.
    #[command(subcommand)]
    Cluster(cluster::Cluster),
    /// Show the cluster's readiness, nodes, proxies and blocked rollbacks.
    Health,
    /// Show the audit logs of all nodes, newest first.
    ///
    /// Each event is on disk before its action starts: in `audit.log` in the data directory, or in
    /// `requests.log` for applications that manage their own transactions over HTTP. An event without an
    /// outcome was in progress when the coordinator stopped.
    Audit {
        /// Only events for this transaction.
        #[arg(long)]
        xid: Option<String>,
        /// Only operator actions (`audit.log`).
        #[arg(long)]
        forced: bool,
        /// Maximum number of events.
        #[arg(long, default_value_t = 100)]
        limit: u32,
    },
}

#[derive(Debug, Subcommand)]
enum Tx {
    /// List the newest transactions. Finished ones are retained for an hour.
    List {
        /// Only this status: active, committed, rolling_back, blocked or rolled_back.
        #[arg(long)]
        status: Option<String>,
        /// Only those whose name contains this text, in any case.
        #[arg(long)]
        name: Option<String>,
        /// Only those that this database account began or wrote in.
        #[arg(long)]
        account: Option<String>,
        /// Only those begun at least this long ago, such as 30s, 5m or 1h.
        #[arg(long, value_name = "TIME", value_parser = duration)]
        older_than: Option<Duration>,
        /// Only those begun at most this long ago.
        #[arg(long, value_name = "TIME", value_parser = duration)]
        newer_than: Option<Duration>,
        /// Maximum number of transactions.
        #[arg(long, default_value_t = 100)]
        limit: u32,
    },
    /// Show a transaction with its branches, locks, timeline and any dirty rows.
    ///
    /// For each blocked branch, a proxy reads the dirty rows and shows each column's before image, after
    /// image and current value. `*` marks columns changed by a dirty write. Nothing is locked or changed.
    /// Text and times are quoted, times are in UTC, bytes are x'…', and - means no such row.
    Show {
        /// The transaction.
        xid: String,
        /// Show up to N rows (default 20) of every unfinished branch, not only of blocked ones.
        #[arg(long, value_name = "N", num_args = 0..=1, default_missing_value = "20")]
        rows: Option<u32>,
        /// Also show rows that are not dirty.
        #[arg(long)]
        all: bool,
        /// Maximum number of locks. `atone locks list --xid` can filter them.
        #[arg(long, value_name = "N", default_value_t = 100)]
        locks: u32,
    },
    /// Begin a global transaction and print its xid.
    Begin {
        /// Let a write that fails because of Atone prevent the commit, unless it is repeated. Without this
        /// flag, each database's key `strict` decides, which is true by default.
        #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        strict: Option<bool>,
        /// A label for the transaction.
        #[arg(long)]
        name: Option<String>,
        /// Roll back if it is not decided within this many milliseconds.
        #[arg(long)]
        timeout_ms: Option<u64>,
        /// The tenant that owns the transaction.
        #[arg(long)]
        tenant: Option<String>,
        #[command(flatten)]
        who: Who,
    },
    /// Commit a global transaction.
    Commit {
        /// The transaction.
        xid: String,
        #[command(flatten)]
        who: Who,
    },
    /// Roll back a global transaction, or retry a blocked rollback. Exits with 3 if it is blocked.
    Rollback {
        /// The transaction.
        xid: String,
        /// The reason, recorded in the timeline.
        #[arg(long)]
        reason: Option<String>,
        #[command(flatten)]
        who: Who,
    },
    /// Decide a transaction that is in doubt after `atone-tc --force-new-cluster`.
    ///
    /// The lost nodes may have decided it, and finished some branches. Run `atone tx show XID --rows --all` first, and choose
    /// the outcome that matches those.
    Decide {
        /// The transaction.
        xid: String,
        /// The outcome. A saga that has steps left goes on after commit.
        outcome: api::OperatorDecision,
        /// The reason, recorded in the timeline and the audit log.
        #[arg(long)]
        reason: String,
        #[command(flatten)]
        who: Who,
    },
    /// Resolve blocked rollbacks, or a branch whose database is lost, and release their locks.
    ///
    /// A branch is blocked when its rows were changed without going through the proxy (a dirty write), so
    /// that its undo would overwrite that change. Choose exactly one resolution. The command shows each row
    /// as it would become, and prints a code. Run it again with --confirm CODE to apply that. A resolution
    /// appears in the timeline, in `atone audit` and in `atone resolutions`.
    Resolve(resolutions::Resolve),
}

/// Parses a positive time. A number alone is seconds.
fn duration(text: &str) -> Result<Duration, String> {
    let parsed = text.parse().or_else(|_| format!("{text}s").parse()).ok();
    let positive = parsed.filter(jiff::SignedDuration::is_positive).map(jiff::SignedDuration::unsigned_abs);
    positive.ok_or_else(|| "expected a time such as 500ms, 30s, 5m or 1h".to_owned())
}

/// The operator's name.
#[derive(Debug, Args)]
struct Who {
    /// The name recorded in the audit log [default: your user name].
    #[arg(long, value_name = "WHO")]
    by: Option<String>,
}

impl Who {
    fn name(&self) -> String {
        // If the process's account has no name, a command that needs one asks for `--by`.
        self.by.clone().or_else(|| whoami::username().ok()).unwrap_or_default()
    }
}

/// An API response in both output formats.
struct Shown {
    json: serde_json::Value,
    text: String,
}

/// The URL path of an action on a transaction. `page` names the action, such as `commit`.
fn path(xid: &str, page: &str) -> String {
    format!("/v1/transactions/{}/{page}", http::segment(xid))
}

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    /// A call to a coordinator failed.
    #[error(transparent)]
    Call(#[from] http::CallError),
    /// A file could not be created.
    #[error(transparent)]
    File(#[from] files::FileError),
    /// A configuration check failed.
    #[error(transparent)]
    Doctor(#[from] doctor::DoctorError),
}

/// What a command has to say.
#[derive(Debug, Default)]
pub struct Output {
    /// The text for standard output.
    pub text: String,
    /// Its rollback is blocked, which the exit code must show.
    pub blocked: bool,
}

impl From<String> for Output {
    fn from(text: String) -> Self {
        Self { text, blocked: false }
    }
}

/// Runs a command and returns its output.
pub fn run(arguments: &Arguments) -> Result<Output, CommandError> {
    match &arguments.command {
        Work::Ask(command) => Ok(ask(arguments, command)?),
        Work::Certs(command) => Ok(certs::run(command)?.into()),
        Work::Token(command) => Ok(token::run(command)?.into()),
        // `init` and `hand_over` replace this process with the proxy's program. They return only if that fails. The `Recovery`
        // commands need that program because they work directly on the databases.
        Work::Init { databases, schemas, config } => Err(doctor::init(databases, schemas, config).into()),
        Work::Check { config, sql, account } => {
            Ok(doctor::check_tables(config, arguments.json, *sql, account.as_deref())?.into())
        }
        Work::Recovery(_) => Err(doctor::hand_over().into()),
        Work::Doctor { config } => Ok(doctor::run(config)?.into()),
        Work::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(*shell, &mut Arguments::command(), "atone", &mut script);
            Ok(String::from_utf8_lossy(&script).into_owned().into())
        }
    }
}

/// Runs a command that calls a coordinator, and formats its answer as text or JSON.
fn ask(arguments: &Arguments, command: &Command) -> Result<Output, http::CallError> {
    let server = http::Server::new(&arguments.server, &arguments.trust)?;
    let mut blocked = false;
    let Shown { json, text } = match command {
        Command::Cluster(command) => command.run(&server)?,
        Command::Health => {
            let mut answer = server.get("/v1/health", &[])?;
            // `/v1/health` needs no token, but the verdict and the list of nodes do. If one of those two calls fails, the rest is
            // still shown.
            let verdict = server.get::<api::HealthVerdict>("/v1/health/verdict", &[]);
            let verdict = verdict.map_or_else(|error| table::unknown_verdict(&error), |answer| answer.body);
            answer.json["verdict"] = serde_json::json!(verdict.verdict);
            answer.json["reasons"] = serde_json::json!(verdict.reasons);
            let mut cluster = server.get::<api::Cluster>("/v1/cluster", &[]).ok();
            if let Some(cluster) = &mut cluster {
                answer.json["nodes"] = cluster.json["nodes"].take();
            }
            answer
                .show(|health| table::health(&verdict, health, cluster.as_ref().map(|cluster| &cluster.body)))
        }
        Command::Top { interval, once } => {
            if !once && !arguments.json && std::io::stdout().is_terminal() {
                return top::watch(&server, *interval).map(|()| Output::default());
            }
            server.get("/v1/overview", &[])?.show(top::screen)
        }
        Command::Tx(Tx::List { status, name, account, older_than, newer_than, limit }) => {
            let limit = limit.to_string();
            let [older, newer] =
                [older_than, newer_than].map(|age| age.map(|age| age.as_millis().to_string()));
            let query = [
                ("status", status.as_deref()),
                ("name", name.as_deref()),
                ("account", account.as_deref()),
                ("older_than_ms", older.as_deref()),
                ("newer_than_ms", newer.as_deref()),
                ("limit", Some(limit.as_str())),
            ];
            server.get("/v1/transactions", &query)?.show(table::transactions)
        }
        Command::Audit { xid, forced, limit } => {
            let limit = limit.to_string();
            let forced = forced.then_some("true");
            let query = [("xid", xid.as_deref()), ("forced", forced), ("limit", Some(limit.as_str()))];
            server.get("/v1/audit", &query)?.show(table::audit)
        }
        Command::Tx(Tx::Show { xid, rows, all, locks }) => {
            let page = format!("/v1/transactions/{}", http::segment(xid));
            let mut answer = server.get(&page, &[("limit", Some(&locks.to_string()))])?;

            // This reads the rows of the branches in further calls, and also adds them to the JSON in `answer`.
            let rows = rows::fetch(&server, &mut answer, *rows, *all);
            answer.show(|details| table::transaction(details, &rows))
        }
        Command::Tx(Tx::Begin { name, strict, timeout_ms, tenant, who }) => {
            let [name, tenant] = [name, tenant].map(|text| text.clone().unwrap_or_default());
            let body =
                api::BeginBody { strict: *strict, name, timeout_ms: *timeout_ms, tenant, by: who.name() };
            server.post("/v1/transactions", &body)?.show(table::begun)
        }
        Command::Tx(Tx::Commit { xid, who }) => {
            let body = api::DecideBody { reason: String::new(), by: who.name() };
            server.post(&path(xid, "commit"), &body)?.show(table::decided)
        }
        Command::Tx(Tx::Rollback { xid, reason, who }) => {
            let reason = reason.clone().unwrap_or_default();
            let body = api::DecideBody { reason, by: who.name() };
            let answer = server.post::<api::Outcome>(&path(xid, "rollback"), &body)?;
            blocked = answer.body.status == "blocked";
            answer.show(table::decided)
        }
        Command::Tx(Tx::Resolve(command)) => {
            let shown;
            (shown, blocked) = command.run(&server)?;
            shown
        }
        Command::Resolutions { xid, limit } => resolutions::list(&server, xid.as_deref(), *limit)?,
        Command::Tx(Tx::Decide { xid, outcome, reason, who }) => {
            let body = api::InDoubtBody { outcome: Some(*outcome), reason: reason.clone(), by: who.name() };
            server.post(&path(xid, "decide"), &body)?.show(table::decided)
        }
        Command::Messages(command) => command.run(&server)?,
        Command::Lost(command) => command.run(&server)?,
        Command::Primary(command) => command.run(&server)?,
        Command::Retire(command) => command.run(&server)?,
        Command::Seata(command) => command.run(&server)?,
        Command::Locks(command) => command.run(&server)?,
        Command::Coverage(command) => command.run(&server)?,
        Command::Sessions(command) => command.run(&server)?,
    };
    Ok(Output { text: if arguments.json { format!("{json:#}\n") } else { text }, blocked })
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    #[test]
    fn the_arguments_are_well_formed() {
        super::Arguments::command().debug_assert();
    }

    #[test]
    fn a_time_has_a_unit_or_is_seconds() {
        let milliseconds = |text| super::duration(text).map(|time| time.as_millis()).ok();
        let times = ["500ms", "30", "1.5s", "5m", "1h 30m", "0", "-1s", "soon"].map(milliseconds);
        assert_eq!(
            times,
            [Some(500), Some(30_000), Some(1_500), Some(300_000), Some(5_400_000), None, None, None]
        );
    }

    #[test]
    fn exactly_one_way_to_resolve_must_be_named() {
        let parse = |ways: &[&str]| {
            let first = ["atone", "tx", "resolve", "X", "--branch", "B", "--reason", "counted"];
            super::Arguments::try_parse_from(first.iter().chain(ways)).map_err(|error| error.to_string())
        };
        for way in ["--retry", "--restore", "--keep-current", "--gone"] {
            assert!(parse(&[way]).is_ok(), "{way}");
        }
        assert!(parse(&[]).unwrap_err().contains("--restore"));
        assert!(parse(&["--retry", "--restore"]).unwrap_err().contains("cannot be used with"));
        let show = ["atone", "tx", "show", "X", "--rows"];
        assert!(super::Arguments::try_parse_from(show).is_ok());
    }
}
