//! `atone seata`: the connected Seata clients.
//!
//! Seata is another system for distributed transactions. Applications that use its client library can connect to Atone's
//! coordinator.

use super::Shown;
use super::http::{CallError, Server};
use super::table::{cell, table};
use atone_tc_server_management::api;
use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub(super) enum Seata {
    /// List the connections to all nodes, with their resources.
    Clients,
}

impl Seata {
    pub(super) fn run(&self, server: &Server) -> Result<Shown, CallError> {
        let Self::Clients = self;
        Ok(server.get("/v1/seata/clients", &[])?.show(list))
    }
}

fn list(answer: &api::SeataClients) -> String {
    // `missing` has the reasons why the clients of some nodes could not be listed.
    let missing: String = answer.missing.iter().map(|why| format!("incomplete: {}\n", cell(why))).collect();
    table(
        &answer.clients,
        "no Seata client is connected",
        &[
            ("application", |client| cell(&client.application)),
            ("address", |client| cell(&client.address)),
            ("node", |client| cell(&client.node)),
            ("role", |client| cell(&client.role)),
            ("version", |client| cell(&client.version)),
            ("resources", |client| cell(&client.resources)),
        ],
    ) + &missing
}
