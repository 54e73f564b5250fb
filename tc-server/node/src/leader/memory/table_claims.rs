//! Keeps Seata's client and the proxies from holding rows of one table at the same time. Seata is another system for global
//! transactions. Its client library writes to the database without a proxy, and can use this coordinator.
//!
//! The two write their lock keys differently, so the lock table cannot tell whether they mean the same row. The leader therefore
//! refuses a branch while another transaction holds rows of one of its tables through the other kind of writer. Within one
//! transaction both may write a table, because its branches are undone newest first.
//!
//! A branch has its locks only once its log entry is applied. Until then a *claim* stands for them. Claims are not replicated: a
//! branch is reported as registered only by the leader that has checked it, and a new leader starts from all applied locks.
//!
//! A *resource* is a database by its name. The locks of Seata's clients are under resource names that begin with `SEATA_PREFIX`.
//! So one table has two names, a `SeataTable` and a `ProxyTable`. `SeataTable::may_be` decides whether they match, by the table's
//! name and by the database's JDBC URL and address.

use super::table_writers::{ProxyTable, SeataWriter};
use crate::leader::proxies::Proxies;
use crate::leader::seata_tables::{SEATA_PREFIX, SeataTable};
use atone_protocol::{EXISTENCE, LockKey, Xid};
use atone_tc_server_raft::state::State;
use std::collections::{BTreeMap, BTreeSet};

/// The tables in which a branch is about to lock rows.
#[derive(Debug, Clone)]
pub(in crate::leader) struct Claim {
    /// The branch's transaction. `None` if a local transaction only asks whether the rows are locked.
    pub xid: Option<Xid>,
    pub resource: String,
    pub tables: Vec<String>,
    /// The application, if Seata's client registers the branch.
    pub seata_application: Option<String>,
}

/// A table in which another transaction holds rows through the other kind of writer.
#[derive(Debug)]
pub(in crate::leader) struct Clash {
    pub holder: Xid,
    pub proxy: ProxyTable,
    pub seata: SeataWriter,
}

/// The claims of the branches that are being registered, by their ids.
#[derive(Debug, Default)]
pub(in crate::leader) struct TableClaims {
    next_id: u64,
    of_seata: BTreeMap<u64, Claim>,
    of_proxies: BTreeMap<u64, Claim>,
}

impl TableClaims {
    /// Adds a claim, unless it clashes. Returns its id.
    pub(crate) fn take(&mut self, claim: Claim, state: &State, proxies: &Proxies) -> Result<u64, Box<Clash>> {
        if let Some(clash) = self.clash(&claim, state, proxies) {
            return Err(Box::new(clash));
        }
        self.next_id += 1;
        let claims =
            if claim.seata_application.is_some() { &mut self.of_seata } else { &mut self.of_proxies };
        claims.insert(self.next_id, claim);
        Ok(self.next_id)
    }

    pub(crate) fn release(&mut self, id: u64) {
        self.of_seata.remove(&id);
        self.of_proxies.remove(&id);
    }

    /// The first table of a claim in which the other kind of writer has locks or a claim.
    pub(crate) fn clash(&self, claim: &Claim, state: &State, proxies: &Proxies) -> Option<Clash> {
        let is_of_seata = claim.seata_application.is_some();

        // `pair` compares a table of the claim with one of the other kind, and `shared_table` tries all tables of the claim.
        let pair = |own_table: &str, resource: &str, table: &str| {
            let own = (claim.resource.as_str(), own_table);
            let (seata, proxy) =
                if is_of_seata { (own, (resource, table)) } else { ((resource, table), own) };
            same_table(seata, proxy, proxies)
        };
        let shared_table =
            |resource: &str, table: &str| claim.tables.iter().find_map(|own| pair(own, resource, table));

        // Look through the other kind's locks. A proxy's branch needs only the resources with the prefix, so it has nothing to
        // compare unless Seata's clients hold locks. A branch of Seata lists all resources, and skips its own kind below.
        let prefix = if is_of_seata { "" } else { SEATA_PREFIX };
        for (resource, table) in state.locks().tables(prefix) {
            // A clash needs a table of the other kind that may be one of the claim's, and another transaction that holds a row
            // there.
            if resource.starts_with(SEATA_PREFIX) != is_of_seata
                && let Some((seata, proxy)) = shared_table(resource, table)
                && let Some(holder) = other_holder(state, resource, table, claim.xid)
            {
                let application =
                    claim.seata_application.clone().or_else(|| application_of(state, holder, resource));
                let seata = SeataWriter { application: application.unwrap_or_default(), table: seata };
                return Some(Clash { holder, proxy, seata });
            }
        }

        // The other kind's claims.
        let others = if is_of_seata { &self.of_proxies } else { &self.of_seata };
        for other in others.values() {
            let Some(holder) = other.xid.filter(|xid| Some(*xid) != claim.xid) else { continue };
            if let Some((seata, proxy)) =
                other.tables.iter().find_map(|table| shared_table(&other.resource, table))
            {
                let application = claim.seata_application.as_ref().or(other.seata_application.as_ref());
                let seata =
                    SeataWriter { application: application.cloned().unwrap_or_default(), table: seata };
                return Some(Clash { holder, proxy, seata });
            }
        }
        None
    }
}

/// The tables in which these exclusive and shared keys lock rows. Two kinds of key are left out. A *fence* covers a whole table
/// and stands for no row. A *reference* (`is_reference`) is the shared key that a write of a child row takes on its parent. That
/// write changes no row of the parent's table.
pub(in crate::leader) fn tables_of(keys: &[LockKey], shared: &[LockKey]) -> Vec<String> {
    let shared = shared.iter().filter(|key| !is_reference(key.index()));
    let tables: BTreeSet<&str> =
        keys.iter().chain(shared).filter(|key| !key.is_fence()).map(LockKey::table).collect();
    tables.into_iter().map(str::to_owned).collect()
}

/// Whether a shared lock on this index only keeps the parent of a foreign key in existence. Any other stands for a counter update
/// or a locking read.
fn is_reference(index: &str) -> bool {
    index.starts_with(EXISTENCE)
}

/// Both names of a table, if these pairs of a resource and a table may be the same one.
fn same_table(
    seata: (&str, &str),
    proxy: (&str, &str),
    proxies: &Proxies,
) -> Option<(SeataTable, ProxyTable)> {
    let (seata_resource, seata_table) = seata;
    let (resource, table) = proxy;
    let seata = SeataTable { resource: seata_resource.to_owned(), table: seata_table.to_owned() };
    if !seata.may_be(table, proxies.address_of(resource)) {
        return None;
    }
    Some((seata, ProxyTable { resource: resource.to_owned(), table: table.to_owned() }))
}

/// A transaction other than `xid` that holds a row of the table.
fn other_holder(state: &State, resource: &str, table: &str, xid: Option<Xid>) -> Option<Xid> {
    let locks = state.locks().of_table(resource, table);
    let mut rows = locks.filter(|(key, hold)| !(hold.is_shared() && is_reference(key.index())));
    rows.find_map(|(_, hold)| hold.holders().find(|holder| Some(*holder) != xid))
}

/// The application that has registered a transaction's branch on a resource of Seata's clients.
fn application_of(state: &State, xid: Xid, resource: &str) -> Option<String> {
    let mut branches = state.transaction(xid)?.branches.values().filter(|branch| branch.resource == resource);
    branches.find_map(|branch| Some(branch.seata()?.client.application.clone()))
}
