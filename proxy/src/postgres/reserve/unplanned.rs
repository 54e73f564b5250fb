//! The wait for hidden rows of writes whose matching rows cannot be read beforehand: those in routines, within WITH, and MERGE.

use super::{
    images::InSession,
    keys,
    side_query::{Place, Stop},
    snapshot, wait,
};
use crate::{
    isolation::row_wait::{Chosen, Wait},
    postgres::{Connection, Transaction, isolation::name_cache::guess, prepared::Prepared},
    wire::postgres::Bind,
};
use atone_protocol::undecided::Scope;
use atone_undo_log::{
    condition::{Conditions, Restriction, Search, TableUse},
    postgres::{Class, Counted, conditions},
};
use std::{collections::BTreeSet, time::Instant};

/// How a statement's unplanned writes choose their rows.
pub struct Unplanned {
    /// The conditions in its own text, which can be evaluated.
    own: Option<Conditions>,
    searches: BTreeSet<Search>,
}

impl Unplanned {
    /// `None` if it has no such write.
    pub fn of(conn: &Connection, statement: &Prepared) -> Option<Self> {
        let (text, is_unplanned) = (&statement.text, *statement.class() == Class::Counted(Counted::Plain));
        match statement.class() {
            Class::Counted(Counted::Plain | Counted::Procedure) => {}
            Class::Write(_) | Class::Locking(_) if statement.calls() => {}
            _ => return None,
        }
        let own = is_unplanned.then(|| conditions(text, statement.standard_strings())).flatten();
        let effects = conn.resource.backend.postgres()?.side_effects();
        // A claim's other statements work on the jobs that it has taken.
        if effects.lead_to_a_claim(text.as_bytes()) {
            return None;
        }
        let searches = effects.searches(text, own.is_some() || !is_unplanned);
        let found = Self { own, searches };
        (found.targets().next().is_some() || !found.searches.is_empty()).then_some(found)
    }

    fn targets(&self) -> impl Iterator<Item = TableUse<'_>> {
        self.own.iter().flat_map(Conditions::uses).filter(|one| !one.is_only_read())
    }

    pub async fn wait(
        &self,
        conn: &mut Connection,
        txn: &mut Transaction,
        statement: &Prepared,
        bind: &Bind,
    ) -> Result<(), Stop> {
        let (begun, xid, mut chosen) = (Instant::now(), txn.binding.xid(), Chosen::default());
        // A CALL may change what names mean, so they would cost a round trip each time.
        let mut names = self.searches.iter().flat_map(|search| &search.tables);
        if names.any(|name| guess(&txn.targets, name).is_none()) {
            let listed = conn.resource.undecided.list(xid, Scope::Everything, None, 1).await;
            if listed.is_ok_and(|listed| listed.branches.is_empty()) {
                return Ok(());
            }
        }
        for target in Vec::from_iter(self.targets()) {
            if let Some(entry) = keys::table(conn, txn, target.text()).await? {
                let evaluates = Place::of(conn, txn) != Place::Implicit;
                chosen.add(entry, |table| match target.restriction(table) {
                    all if evaluates => all,
                    Restriction { depends_on, .. } => Restriction { depends_on, ..Restriction::default() },
                });
            }
        }
        for search in &self.searches {
            for name in &search.tables {
                if let Some(entry) = keys::table(conn, txn, name).await? {
                    chosen.add(entry, |table| search.restriction(table));
                }
            }
        }
        let (resource, place) = (conn.resource.clone(), Place::of(conn, txn));
        let locks = chosen
            .hidden_keys(&resource.undecided, xid, &mut InSession { conn, txn, statement, bind, place })
            .await?;
        let limit = |timeout| Wait::Hidden.limit(timeout);
        if wait(conn, txn, xid, locks, (begun, limit), place).await? && snapshot::is_first(conn, txn) {
            snapshot::renew(conn, txn).await?;
        }
        Ok(())
    }
}
