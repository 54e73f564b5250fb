//! Finds the tables that both Seata's client and a proxy write, to report them to operators.
//!
//! Seata is another system for global transactions, whose client library can use this coordinator. Its lock keys differ from the
//! proxies'. So in a shared table, each kind of writer waits for all of the other's transactions (`table_claims`).
//!
//! In a correct migration from Seata, one kind of writer follows the other, so it is not enough that both have written a table.
//! There are two kinds of evidence:
//!
//! * One asks to register a branch on the table while the other holds a lock in it.
//! * A proxy writes the table after an application with Seata's client has written it, and that application is still connected to
//!   the same database. Its connections may be at other nodes, so the table is a *suspect* until those have listed their clients.
//!
//! The result only serves a warning, and no lock or transaction depends on it. A new leader knows only the writers of unfinished
//! branches.
//!
//! One table has two names: a `SeataTable` for Seata's client, and a `ProxyTable` for the proxies. `SeataTable::may_be` decides
//! whether they match.

use crate::leader::proxies::Proxies;
use crate::leader::seata_tables::{SEATA_PREFIX, SeataTable, bare_name};
use atone_protocol::{BranchId, Xid};
use atone_tc_server_management::api::SeataClients;
use atone_tc_server_raft::state::{Branch, State};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// How long a write of Seata's client is remembered, and how long a table is reported.
const REMEMBER_FOR: Duration = Duration::from_secs(15 * 60);
/// The most table names that are remembered, and the most writers for each.
const MAX_NAMES: usize = 4_096;
const MAX_WRITERS_OF_NAME: usize = 64;
/// The most tables that are suspects, and the most that are reported.
const MAX_REPORTED: usize = 100;
/// The most locks of a table that are searched for an exclusive one.
const MAX_SEARCHED: usize = 1_000;

/// An application that writes a table with Seata's client.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::leader) struct SeataWriter {
    pub application: String,
    pub table: SeataTable,
}

/// A table as proxies name it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::leader) struct ProxyTable {
    pub resource: String,
    pub table: String,
}

/// The last evidence that a table has both kinds of writer.
#[derive(Debug)]
pub(in crate::leader) struct Evidence {
    pub writer: SeataWriter,
    pub seen_at: Instant,
}

#[derive(Debug, Default)]
pub(in crate::leader) struct TableWriters {
    /// The time of each writer's last branch, by the table's [`bare_name`].
    seata: BTreeMap<String, BTreeMap<SeataWriter, Instant>>,
    /// The tables that a proxy has written after a Seata writer, which may have gone since. Each has the time of the first such
    /// write.
    suspects: BTreeMap<(ProxyTable, SeataWriter), Instant>,
    /// The tables that are known to have both kinds of writer.
    reported: BTreeMap<ProxyTable, Evidence>,
}

impl TableWriters {
    /// Remembers the writers of the branches that earlier leaders have registered.
    pub(crate) fn inherit(&mut self, state: &State, now: Instant) {
        for (_, tx) in state.active().chain(state.unfinished()) {
            for writer in tx.branches.values().flat_map(|branch| seata_writers(branch)) {
                self.remember(writer, now);
            }
        }
    }

    /// Seata's client has registered a branch.
    pub(crate) fn seata_registered(&mut self, state: &State, proxies: &Proxies, xid: Xid, id: BranchId) {
        let Some(branch) = state.transaction(xid).and_then(|tx| tx.branch(id)) else { return };
        let now = Instant::now();
        for writer in seata_writers(branch) {
            // Look for the first kind of evidence: a proxy's branch holds a written row in a table that may be this one.
            // `tables("")` lists the locked tables of all resources, which are the databases. Those of Seata's clients have names
            // with `SEATA_PREFIX`.
            for (resource, table) in state.locks().tables("") {
                if !resource.starts_with(SEATA_PREFIX)
                    && writer.table.may_be(table, proxies.address_of(resource))
                    && has_written_row(state, resource, table)
                {
                    let table = ProxyTable { resource: resource.to_owned(), table: table.to_owned() };
                    self.report(table, writer.clone(), now);
                }
            }
            self.remember(writer, now);
        }
    }

    /// A proxy has registered a branch. Without Seata's clients, this costs one comparison.
    pub(crate) fn proxy_registered(&mut self, state: &State, proxies: &Proxies, xid: Xid, id: BranchId) {
        if self.seata.is_empty() {
            return;
        }
        let Some(branch) = state.transaction(xid).and_then(|tx| tx.branch(id)) else { return };
        let now = Instant::now();
        for name in branch.keys.tables() {
            let Some(writers) = self.seata.get(&bare_name(name)) else { continue };
            let address = proxies.address_of(&branch.resource);
            let writers =
                Vec::from_iter(writers.keys().filter(|one| one.table.may_be(name, address)).cloned());
            for writer in writers {
                let table = ProxyTable { resource: branch.resource.clone(), table: name.to_owned() };

                // If Seata's client still holds a row there, both kinds write the table. Otherwise it is only a suspect.
                if has_written_row(state, &writer.table.resource, &writer.table.table) {
                    self.report(table, writer, now);
                } else if self.suspects.len() < MAX_REPORTED {
                    // The time of the first write stays. If each write renewed it, then under steady traffic every list of
                    // clients would be older than the last write, and could not decide the suspect.
                    self.suspects.entry((table, writer)).or_insert(now);
                }
            }
        }
    }

    pub(crate) fn has_suspects(&self) -> bool {
        !self.suspects.is_empty()
    }

    /// Decides the suspects with a list of the `connected` clients, which the nodes were asked for at `asked_at`. A suspect is
    /// reported if its application is on the list, and dropped if that is gone. It stays if the list cannot tell.
    pub(crate) fn resolve_suspects(&mut self, connected: &SeataClients, asked_at: Instant) {
        for ((table, writer), written_at) in std::mem::take(&mut self.suspects) {
            let is_connected = connected.clients.iter().any(|client| {
                client.application == writer.application && client.resources.contains(&writer.table.resource)
            });
            if written_at > asked_at {
                // The list is older than the write.
                self.suspects.insert((table, writer), written_at);
            } else if is_connected {
                self.report(table, writer, written_at);
            } else if !connected.missing.is_empty() {
                // It may be connected to a node that has not answered.
                self.suspects.insert((table, writer), written_at);
            } else if let Some(writers) = self.seata.get_mut(&bare_name(&writer.table.table)) {
                // The application is gone. Forget it, unless it has registered a branch since the list was requested.
                writers.retain(|known, last_branch| *known != writer || *last_branch > asked_at);
            }
        }
    }

    /// Forgets what is too old, and returns the tables that have both kinds of writer.
    pub(crate) fn current(&mut self, now: Instant) -> &BTreeMap<ProxyTable, Evidence> {
        let is_recent = |at: Instant| now.duration_since(at) < REMEMBER_FOR;
        self.seata.retain(|_, writers| {
            writers.retain(|_, last_branch| is_recent(*last_branch));
            !writers.is_empty()
        });
        self.suspects.retain(|_, written_at| is_recent(*written_at));
        self.reported.retain(|_, evidence| is_recent(evidence.seen_at));
        &self.reported
    }

    fn remember(&mut self, writer: SeataWriter, now: Instant) {
        let name = bare_name(&writer.table.table);
        if self.seata.len() >= MAX_NAMES && !self.seata.contains_key(&name) {
            return;
        }
        let writers = self.seata.entry(name).or_default();
        if writers.len() < MAX_WRITERS_OF_NAME || writers.contains_key(&writer) {
            writers.insert(writer, now);
        }
    }

    /// Records evidence that a table has both kinds of writer.
    pub(crate) fn report(&mut self, table: ProxyTable, writer: SeataWriter, seen_at: Instant) {
        if self.reported.len() < MAX_REPORTED || self.reported.contains_key(&table) {
            self.reported.insert(table, Evidence { writer, seen_at });
        }
    }
}

/// One writer for each table of a branch of Seata's client. Only its branches with an undo record (the mode AT) have keys.
fn seata_writers(branch: &Branch) -> Vec<SeataWriter> {
    let Some(seata) = branch.seata() else { return Vec::new() };
    let writer = |table: &str| SeataWriter {
        application: seata.client.application.clone(),
        table: SeataTable { resource: branch.resource.clone(), table: table.to_owned() },
    };
    branch.keys.tables().map(writer).collect()
}

/// Whether an unfinished branch has written the table. A shared lock stands for a read or a foreign key.
fn has_written_row(state: &State, resource: &str, table: &str) -> bool {
    state.locks().of_table(resource, table).take(MAX_SEARCHED).any(|(_, hold)| !hold.is_shared())
}

#[cfg(test)]
mod tests {
    use super::*;
    use atone_tc_server_management::api::SeataClient;

    const RESOURCE: &str = "seata:jdbc:mysql://db/shop";
    const SECOND: Duration = Duration::from_secs(1);

    /// Seata's client and then a proxy have written a table at this time.
    fn suspected(at: Instant) -> TableWriters {
        let table = SeataTable { resource: RESOURCE.to_owned(), table: "item".to_owned() };
        let writer = SeataWriter { application: "billing".to_owned(), table };
        let mut writers = TableWriters::default();
        writers.remember(writer.clone(), at);
        let table = ProxyTable { resource: "orders".to_owned(), table: "shop.item".to_owned() };
        writers.suspects.insert((table, writer), at);
        writers
    }

    fn connected(application: &str, resource: &str) -> SeataClients {
        let client = SeataClient {
            application: application.to_owned(),
            resources: vec![resource.to_owned()],
            ..SeataClient::default()
        };
        SeataClients { clients: vec![client], missing: Vec::new() }
    }

    #[test]
    fn a_report_ends_after_the_last_evidence() {
        let start = Instant::now();
        let mut writers = suspected(start);
        writers.resolve_suspects(&connected("billing", RESOURCE), start + SECOND);
        assert_eq!(writers.current(start + REMEMBER_FOR - SECOND).len(), 1);
        assert!(writers.current(start + REMEMBER_FOR).is_empty() && writers.seata.is_empty());
    }

    #[test]
    fn an_application_that_has_left_the_database_is_forgotten() {
        for others in [connected("search", RESOURCE), connected("billing", "seata:a TCC action")] {
            let start = Instant::now();
            let mut writers = suspected(start);
            writers.resolve_suspects(&others, start + SECOND);
            assert!(writers.current(start + SECOND).is_empty());
            assert!(!writers.has_suspects() && writers.seata.is_empty());
        }
    }

    #[test]
    fn an_incomplete_or_older_list_decides_nothing() {
        let start = Instant::now();
        let mut writers = suspected(start + SECOND);
        writers.resolve_suspects(&SeataClients::default(), start);
        let incomplete = SeataClients { clients: Vec::new(), missing: vec!["node 2: down".to_owned()] };
        writers.resolve_suspects(&incomplete, start + 2 * SECOND);
        assert!(writers.current(start + 2 * SECOND).is_empty() && writers.has_suspects());
    }
}
