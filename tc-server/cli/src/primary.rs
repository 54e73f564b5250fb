//! `atone primary` and `atone retire`, with which an operator says which server is a database's primary, or that the database is
//! gone.
//!
//! A *refused* server is one that a proxy has found at the database's address, and that the leader does not accept as the
//! primary. `atone retire` makes the coordinator stop expecting a database that has been dropped, or removed from all proxies.

use super::http::{CallError, Server, segment};
use super::table::cell;
use super::{Shown, Who};
use atone_tc_server_management::api;
use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub(super) enum Primary {
    /// Declare that a refused server has replaced the primary.
    ///
    /// Unfinished branches are finished on it from then on, and one that it lacks counts as never committed. Refused
    /// while a proxy still finds the old primary writable.
    Set {
        /// The database's name.
        resource: String,
        /// The server's address or identity, as `atone health` prints it.
        address: String,
        /// The reason, recorded in the audit log.
        #[arg(long)]
        reason: Option<String>,
        #[command(flatten)]
        who: Who,
    },
}

impl Primary {
    pub(super) fn run(&self, server: &Server) -> Result<Shown, CallError> {
        let Self::Set { resource, address, reason, who } = self;
        let body = api::PrimaryBody {
            server: address.clone(),
            reason: reason.clone().unwrap_or_default(),
            by: who.name(),
        };
        Ok(server.post(&format!("/v1/resources/{}/primary", segment(resource)), &body)?.show(show))
    }
}

fn show(answer: &api::Primary) -> String {
    format!("the primary of {} is {}\n", cell(&answer.resource), cell(&answer.primary))
}

#[derive(Debug, Args)]
pub(super) struct Retire {
    /// The database's name.
    resource: String,
    /// The reason, recorded in the audit log.
    #[arg(long)]
    reason: Option<String>,
    #[command(flatten)]
    who: Who,
}

impl Retire {
    pub(super) fn run(&self, server: &Server) -> Result<Shown, CallError> {
        let Self { resource, reason, who } = self;
        let body = api::DecideBody { reason: reason.clone().unwrap_or_default(), by: who.name() };
        let answer = server.post(&format!("/v1/resources/{}/retire", segment(resource)), &body)?;
        Ok(answer.show(|_: &api::Databases| format!("{} is retired\n", cell(resource))))
    }
}
