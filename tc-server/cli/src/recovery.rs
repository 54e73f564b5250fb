//! The recovery commands: their arguments, their confirmation and audit, and `atone-tc --force-new-cluster`. `atone orphans` and
//! `atone adopt` need database connections. So this file only parses them, and the proxy's program runs them.
//!
//! An *orphan* is a branch in a database that the coordinator does not know. A *lineage* is the random identity of a database,
//! which its backups inherit. `--force-new-cluster` rebuilds a cluster from one node after the others were lost. A transaction
//! that is undecided in that node's log is then *in doubt*, because the lost nodes may have decided it.

use super::http::{CallError, Server};
use super::table::cell;
use super::trust::Trust;
use super::{Arguments, Who, Work, rows};
use atone_protocol::{BranchId, Inspection, Xid};
use atone_tc_server_management::api;
use atone_tc_server_management::audit::{Audit, AuditEvent, FORCED, PendingEvent};
use atone_tc_server_raft::raft::Rebuild;
use clap::{Args, Parser, Subcommand};
use std::error::Error;
use std::ffi::OsString;
use std::fmt::Display;
use std::io::IsTerminal;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// The commands that work on the databases of a proxy's configuration.
#[derive(Debug, Subcommand)]
pub enum Recovery {
    /// Undo or keep branches that no coordinator knows, after its data was lost or a database was restored.
    Orphans {
        /// The proxy's configuration file. It should have all databases that the transactions wrote.
        #[arg(long, global = true, value_name = "FILE")]
        config: Option<PathBuf>,
        /// The most rows to show of each branch.
        #[arg(long, global = true, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(..=1_000))]
        rows: u32,
        /// What to do.
        #[command(subcommand)]
        action: OrphanAction,
    },
    /// Give a restored copy of a database its own name and lineage, so that it can be served beside its source.
    Adopt {
        /// The configuration file of the copy's proxy.
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        /// The copy's name in that file.
        database: String,
        /// Who confirms it.
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

/// What `atone orphans` does.
#[derive(Debug, Subcommand)]
pub enum OrphanAction {
    /// List their transactions, newest first.
    List,
    /// Show the rows of a transaction's orphans.
    Show {
        /// The transaction.
        xid: Xid,
    },
    /// Restore the rows of a transaction's orphans, and roll back its prepared branches.
    Undo {
        /// The transaction.
        xid: Xid,
        /// OVERWRITE rows that have changed since.
        #[arg(long)]
        restore: bool,
        /// Who confirms it.
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Keep the rows of a transaction's orphans, and commit its prepared branches.
    Keep {
        /// The transaction.
        xid: Xid,
        /// Who confirms it.
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

impl Recovery {
    /// The proxy's configuration file.
    pub fn config(&self) -> Result<&Path, &'static str> {
        match self {
            Self::Orphans { config, .. } => {
                config.as_deref().ok_or("give the proxy's configuration file with --config")
            }
            Self::Adopt { config, .. } => Ok(config),
        }
    }
}

/// The operator's consent to a change.
#[derive(Debug, Args)]
pub struct Confirmation {
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    /// The reason, recorded in the audit log.
    #[arg(long)]
    reason: Option<String>,
    #[command(flatten)]
    who: Who,
}

/// A confirmed change, which the audit log shows as begun.
pub struct Audited(PendingEvent);

impl Confirmation {
    /// Whether any of its options was given.
    pub fn is_given(&self) -> bool {
        self.yes || self.reason.is_some() || self.who.by.is_some()
    }

    /// Asks the operator unless `--yes` was given, and records the action as begun in the audit log of `data_dir`. `xid` is empty
    /// if the action concerns no single transaction.
    pub fn obtain(&self, data_dir: &Path, action: &str, xid: &str) -> Result<Audited, String> {
        let mut answer = String::new();
        if !self.yes && std::io::stdin().is_terminal() {
            eprint!("{action}: type yes to go on: ");
            std::io::stdin().read_line(&mut answer).map_err(|error| error.to_string())?;
        }
        if !self.yes && answer.trim() != "yes" {
            return Err("nothing was changed; confirm, or add --yes".into());
        }

        // `FORCED` is the name of the log file for operators' actions.
        let audit = Audit::new(data_dir, FORCED);
        let why = self.reason.clone().unwrap_or_default();
        let event = AuditEvent {
            action: action.into(),
            xid: xid.into(),
            who: self.who.name(),
            why,
            ..AuditEvent::default()
        };
        let begun = std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(data_dir)
            .and_then(|()| audit.begin(&event));
        begun
            .map(Audited)
            .map_err(|error| format!("nothing was changed: cannot write {}: {error}", audit.path().display()))
    }
}

impl Audited {
    /// Records the outcome, and returns it.
    pub fn end<T, E: Display>(self, result: Result<T, E>) -> Result<T, E> {
        self.0.ended(&result.as_ref().map_or_else(|error| format!("failed: {error}"), |_| "done".to_owned()));
        result
    }
}

/// A parsed command line.
pub struct Invocation {
    /// The command.
    pub command: Recovery,
    /// The output is JSON.
    pub json: bool,
    /// The value of `--server`: the coordinator's HTTP API.
    server: String,
    /// The options for the token and the certificates of that API.
    trust: Trust,
}

/// The coordinator of `--server`.
pub struct Coordinator(Server);

/// What the coordinator knows of a transaction: its status, and the resource and id of each unfinished branch.
pub type Known = (String, Vec<(String, BranchId)>);

impl Invocation {
    /// Parses the command line of `atone`.
    pub fn parse(arguments: Vec<OsString>) -> Result<Self, &'static str> {
        let Arguments { server, trust, json, command: Work::Recovery(command) } =
            Arguments::parse_from(arguments)
        else {
            return Err("this is not a recovery command");
        };
        Ok(Self { command, json, server, trust })
    }

    /// A client for the coordinator that the command line names.
    pub fn coordinator(&self) -> Result<Coordinator, CallError> {
        Server::new(&self.server, &self.trust).map(Coordinator)
    }
}

impl Coordinator {
    /// Its cluster's id.
    pub fn cluster(&self) -> Result<String, CallError> {
        Ok(self.0.get::<api::Cluster>("/v1/cluster", &[])?.body.cluster)
    }

    /// Asks the coordinator for a transaction. `None` if it does not know the xid.
    pub fn transaction(&self, xid: Xid) -> Result<Option<Known>, CallError> {
        let details = match self.0.get::<api::TransactionDetails>(&format!("/v1/transactions/{xid}"), &[]) {
            Err(CallError::NotFound(_)) => return Ok(None),
            reply => reply?.body,
        };
        let open = details
            .branches
            .into_iter()
            .filter(|branch| !matches!(branch.status.as_str(), "done" | "failed"));
        Ok(Some((
            details.transaction.status,
            open.filter_map(|branch| Some((branch.resource, branch.branch.parse().ok()?))).collect(),
        )))
    }
}

/// The rows of a branch, as `atone tx show` prints them. An `Inspection` is what the proxy has read of those rows.
pub fn rows_as_text(xid: Xid, id: BranchId, resource: &str, inspection: Inspection) -> String {
    let branch = api::Branch { branch: id.to_string(), resource: resource.to_owned(), ..Default::default() };
    rows::shown(&branch, &Ok(api::BranchRows::new(xid, id, resource, inspection)))
}

/// The rows of a branch, as the HTTP API returns them.
pub fn rows_as_json(xid: Xid, id: BranchId, resource: &str, inspection: Inspection) -> serde_json::Value {
    serde_json::to_value(api::BranchRows::new(xid, id, resource, inspection)).unwrap_or_default()
}

/// Makes this data directory's node the only member of a new cluster, after the other nodes were lost. It shows the consequences
/// first, and changes nothing until the operator has confirmed them.
pub fn force_new_cluster(data_dir: &Path, confirmation: &Confirmation) -> Result<(), Box<dyn Error>> {
    let rebuild = Rebuild::plan(data_dir)?;
    let me = rebuild.identity;
    println!("Node {} of cluster {} will be the only member of a new cluster.", me.node, me.cluster);
    println!(
        "Its log ends at {}. Later decisions are lost.",
        atone_tc_server_management::audit::time(rebuild.state.clock())
    );
    for (node, address) in rebuild.voters.iter().filter(|(node, _)| **node != me.node) {
        println!("Node {node} at {address} is dropped, and must never start with its old data again.");
    }
    for (xid, tx) in rebuild.state.transactions().filter(|(_, tx)| tx.is_in_doubt()) {
        println!("in doubt until atone tx decide: {xid} {}", cell(&tx.name));
    }
    let audited = confirmation.obtain(data_dir, "force-new-cluster", "")?;
    println!(
        "The new cluster is {}. Start this node without --force-new-cluster.",
        audited.end(rebuild.write())?
    );
    Ok(())
}
