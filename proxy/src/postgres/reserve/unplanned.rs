//! The wait for hidden rows of writes whose matching rows cannot be read beforehand: those in routines, within WITH, and MERGE.

use super::{
    images::InSession,
    keys,
    side_query::{Place, Stop},
    snapshot, wait,
};
use crate::{
    isolation::{
        hidden_rows::Chosen,
        matching::{Evaluator, Restricted},
        row_wait::Wait,
        unreserved::Unreserved,
    },
    postgres::{Connection, Transaction, prepared::Prepared},
    wire::postgres::Bind,
};
use atone_undo_log::{
    condition::{Conditions, Restriction, Search, TableUse},
    postgres::{Class, Counted, conditions},
    table::Row,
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
        let searches = effects.searches(text, own.is_some() || !is_unplanned);
        let found = Self { own, searches };
        (found.targets().next().is_some() || !found.searches.is_empty()).then_some(found)
    }

    fn targets(&self) -> impl Iterator<Item = TableUse<'_>> {
        self.own.iter().flat_map(Conditions::uses).filter(|one| !one.is_only_read())
    }

    /// Waits for the rows that are hidden now, and leaves what the check after the statement needs.
    pub async fn wait(
        &self,
        conn: &mut Connection,
        txn: &mut Transaction,
        statement: &Prepared,
        bind: &Bind,
    ) -> Result<(), Stop> {
        let (begun, xid, mut chosen) = (Instant::now(), txn.binding.xid(), Chosen::default());
        for target in Vec::from_iter(self.targets()) {
            if let Some(entry) = keys::table(conn, txn, target.text()).await? {
                chosen.add(entry, |table| target.restriction(table));
            }
        }
        for search in &self.searches {
            for name in &search.tables {
                if let Some(entry) = keys::table(conn, txn, name).await? {
                    chosen.add(entry, |table| {
                        search.restriction(table, |sql| conditions(sql, statement.standard_strings()))
                    });
                }
            }
        }
        let (resource, place, mut unreserved) =
            (conn.resource.clone(), Place::of(conn, txn), Unreserved::new(chosen, xid));
        let mut trial =
            Trial { session: InSession { conn, txn, statement, bind, place }, evaluated: Vec::new() };
        let locks = unreserved.before(&resource.undecided, &mut trial).await?;
        if !locks.is_empty() {
            let InSession { conn, txn, .. } = &mut trial.session;
            wait(conn, txn, xid, locks, (begun, |timeout| Wait::Hidden.limit(timeout)), place).await?;
            unreserved.before(&resource.undecided, &mut trial).await?;
            let InSession { conn, txn, .. } = &mut trial.session;
            if snapshot::is_first(conn, txn) {
                snapshot::renew(conn, txn).await?;
            }
        }
        unreserved
            .chosen
            .evaluate_only(|table| trial.evaluated.contains(&(table.entry.name.clone(), table.by.clone())));
        trial.session.txn.writes.unreserved = Some(Box::new(unreserved));
        Ok(())
    }
}

/// Notes the conditions that the session can evaluate. After the statement, an error would fail the client's transaction.
struct Trial<'a> {
    session: InSession<'a>,
    evaluated: Vec<(String, Restriction)>,
}

impl Evaluator for Trial<'_> {
    type Stop = Stop;

    async fn choose(&mut self, table: &Restricted, images: &[Row]) -> Result<Option<Vec<usize>>, Stop> {
        if self.session.place == Place::Implicit {
            return Ok(None);
        }
        let chosen = self.session.choose(table, images).await?;
        self.evaluated.extend(chosen.as_ref().map(|_| (table.entry.name.clone(), table.by.clone())));
        Ok(chosen)
    }
}
