//! Reports the tables that both Seata's client and a proxy write.
//!
//! Seata's client is a library that writes its database without a proxy, and takes global locks from this coordinator. It names a
//! row by another key than a proxy does, so each must wait for the other's transactions in the whole table.
//! `memory::table_writers` collects the evidence. A table is a *suspect* if a proxy has written it after Seata's client, and it
//! is not known whether that client is still connected.

use crate::leader::Leader;
use crate::leader::memory::table_writers::{Evidence, ProxyTable};
use atone_tc_server_management::api::{Problem, SeataClients};
use tokio::time::Instant;

impl Leader {
    /// Whether any table is a suspect.
    pub(crate) fn suspects_two_writers(&self) -> bool {
        self.memory().table_writers.has_suspects()
    }

    /// Decides which suspects really have two writers. `connected` are the Seata clients that all nodes have listed, in answer to
    /// a request sent at `asked_at`.
    pub(crate) fn resolve_suspected_writers(&self, connected: &SeataClients, asked_at: Instant) {
        self.memory().table_writers.resolve_suspects(connected, asked_at);
    }

    /// One problem for each table that has both kinds of writer.
    pub(in crate::leader) fn tables_with_two_writers(&self) -> Vec<Problem> {
        let now = Instant::now();
        let problem = |(ProxyTable { resource, table }, Evidence { writer, seen_at }): (&_, &_)| Problem {
            kind: "two_writers".to_owned(),
            resource: Some(resource.clone()),
            table: Some(table.clone()),
            message: format!(
                "{table} in '{resource}' is written through the proxy, and by Seata's client in the application {} ({}), \
                 last seen {} s ago. While one holds rows of it, the other gets lock conflicts on all of them. Move all \
                 writers of this table behind the proxy, or none",
                writer.application,
                writer.table.url(),
                now.duration_since(*seen_at).as_secs()
            ),
            ..Problem::default()
        };
        self.memory().table_writers.current(now).iter().map(problem).collect()
    }
}
