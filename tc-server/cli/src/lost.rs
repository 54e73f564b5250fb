//! `atone lost`: what a database has lost in a failover or a restore.
//!
//! Each such event is a numbered *loss*. A committed transaction is *half-done* if the database lacks one of its branches. A
//! rolled-back one has *come back* if its undo was lost, so that its changes reappeared.

use super::http::{CallError, Server};
use super::table::{cell, table};
use super::{Shown, Who};
use atone_tc_server_management::api;
use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub(super) enum Lost {
    /// List the times that a database went back, newest first.
    List,
    /// Name the committed transactions that have lost a branch, and the rolled-back ones that came back.
    Show {
        /// The number from `atone lost list`.
        loss: u64,
    },
    /// Declare that the transactions are reconciled. It ends the alarm, and changes no data.
    Ack {
        /// The number from `atone lost list`.
        loss: u64,
        /// The reason, recorded in the audit log.
        #[arg(long)]
        reason: Option<String>,
        #[command(flatten)]
        who: Who,
    },
}

impl Lost {
    pub(super) fn run(&self, server: &Server) -> Result<Shown, CallError> {
        Ok(match self {
            Self::List => server.get("/v1/losses", &[])?.show(|all: &api::Losses| losses(&all.losses)),
            Self::Show { loss } => server.get(&format!("/v1/losses/{loss}"), &[])?.show(details),
            Self::Ack { loss, reason, who } => {
                let body = api::DecideBody { reason: reason.clone().unwrap_or_default(), by: who.name() };
                let answer = server.post(&format!("/v1/losses/{loss}/ack"), &body)?;
                answer.show(|loss: &api::Loss| losses(std::slice::from_ref(loss)))
            }
        })
    }
}

fn losses(all: &[api::Loss]) -> String {
    table(
        all,
        "no database has lost commits",
        &[
            ("loss", |loss| cell(&loss.loss)),
            ("resource", |loss| cell(&loss.resource)),
            ("complete until", |loss| cell(&loss.since)),
            ("noticed", |loss| cell(&loss.noticed_at)),
            ("lost", |loss| format!("{}{}", loss.lost_count, if loss.incomplete { " or more" } else { "" })),
            ("came back", |loss| cell(&loss.returned_count)),
            ("acknowledged by", |loss| cell(&loss.acknowledged_by)),
        ],
    )
}

/// Lists the transaction's lost branches if `lost` is set, and otherwise those that were kept.
fn branches(tx: &api::LostTransaction, lost: bool) -> String {
    let branch = |one: &api::LostBranch| match one.statements.first().filter(|_| lost) {
        Some(statement) => format!("{} ({statement})", one.resource),
        None => format!("{} ({})", one.resource, one.kind),
    };
    cell(&Vec::from_iter(tx.branches.iter().filter(|one| one.lost == lost).map(branch)).join(", "))
}

fn lost_rows(tx: &api::LostTransaction) -> String {
    let rows = tx.branches.iter().filter(|branch| branch.lost).flat_map(|branch| &branch.rows);
    cell(&Vec::from_iter(rows.map(|row| format!("{} ({})", row.table, row.key))).join(", "))
}

fn details(answer: &api::LossDetails) -> String {
    let mut text = losses(std::slice::from_ref(&answer.summary));
    if answer.summary.incomplete {
        text += "\nThe loss is older than what was retained. Earlier transactions are affected too, but not listed.\n";
    }
    text += "\ncommitted, but half-done\n";
    text += &table(
        &answer.lost,
        "none",
        &[
            ("xid", |tx| cell(&tx.xid)),
            ("name", |tx| cell(&tx.name)),
            ("committed", |tx| cell(&tx.committed_at)),
            ("kept", |tx| branches(tx, false)),
            ("lost", |tx| branches(tx, true)),
            ("lost rows", lost_rows),
        ],
    );
    text += "\nrolled back, but came back\n";
    text + &table(&answer.returned, "none", &[("xid", |tx| cell(&tx.xid)), ("status", |tx| cell(&tx.status))])
}
