//! The wait for hidden rows of writes whose matching rows cannot be read beforehand: those in routines and triggers, within WITH, and MERGE.

use super::{
    keys::{compares_unreadable_column, table_named},
    snapshot::renew_snapshot,
    waiting::await_keys,
};
use crate::{
    catalog::backend_of,
    link::{Link, Stop},
    round_trip::{InSession, Place},
    statement::{Execution, Statement},
    transaction::Transaction,
};
use atone_proxy_backend::Entry;
use atone_proxy_txn::isolation::{
    hidden_rows::Chosen,
    matching::{Evaluator, Restricted},
    missed_rows::MissCheck,
    row_wait::Wait,
};
use atone_undo_log::condition::Equality;
use atone_undo_log::{
    condition::{Conditions, Restriction, Search, TableUse},
    postgres::{Class, Counted, conditions},
    table::{Datum, Row},
};
use std::{collections::BTreeSet, time::Instant};

/// How a statement's unplanned writes choose their rows.
pub(crate) struct Unplanned<'s> {
    /// The conditions in its own text, which can be evaluated.
    own: Option<&'s Conditions>,
    searches: BTreeSet<Search>,
}

impl<'s> Unplanned<'s> {
    /// `None` if it has no such write. `triggers` is the table that it writes, if that has triggers.
    pub(crate) fn of(link: &Link, statement: &'s Statement, triggers: Option<&Entry>) -> Option<Self> {
        let is_unplanned = *statement.class() == Class::Counted(Counted::Plain);
        match statement.class() {
            Class::Counted(Counted::Plain | Counted::Procedure) => {}
            Class::Write(_) | Class::Locking(_) if statement.calls() || triggers.is_some() => {}
            _ => return None,
        }
        let own = is_unplanned.then(|| statement.plan.conditions()).flatten();
        let catalog = backend_of(&link.resource).side_effects();
        let mut searches = statement.plan.searches(&catalog, own.is_some() || !is_unplanned);
        if let (Some(table), Class::Write(write)) = (triggers, statement.class()) {
            // An upsert assigns columns by name too.
            let may_update = !write.assigned.is_empty();
            searches.append(&mut catalog.searches_of_triggers(
                &table.as_postgres().trigger_bodies,
                write.verb,
                may_update,
            ));
        }
        let found = Self { own, searches };
        (found.targets().next().is_some() || !found.searches.is_empty()).then_some(found)
    }

    fn targets(&self) -> impl Iterator<Item = TableUse<'_>> {
        self.own.into_iter().flat_map(Conditions::uses).filter(|one| !one.is_only_read())
    }

    /// Waits for the rows that are hidden now, and returns what the check after the statement needs.
    pub(crate) async fn wait(
        &self,
        link: &mut Link,
        txn: &mut Transaction,
        execution: &Execution,
    ) -> Result<MissCheck, Stop> {
        let begun = Instant::now();
        let xid = txn.binding.xid();
        let mut chosen = Chosen::default();
        for target in Vec::from_iter(self.targets()) {
            if let Some(entry) = table_named(link, txn, target.text()).await?
                && !compares_unreadable_column(link, txn, execution, &entry).await?
            {
                chosen.add(entry, |table| target.restriction(table));
            }
        }
        for search in &self.searches {
            for name in &search.tables {
                if let Some(entry) = table_named(link, txn, name).await? {
                    chosen.add(entry, |table| {
                        search.restriction(table, |sql| {
                            conditions(sql, execution.statement.plan.standard_strings())
                        })
                    });
                }
            }
        }
        let resource = link.resource.clone();
        let place = Place::before_statement(link);
        let mut check = MissCheck::of_conditions(chosen, xid);
        let mut trial = Trial { session: InSession { link, txn, execution, place }, evaluated: Vec::new() };
        let locks = check.hidden_now(&resource.undecided, &mut trial).await?;
        if !locks.is_empty() {
            let InSession { link, txn, .. } = &mut trial.session;
            txn.reservations.request_again(&locks);
            await_keys(link, txn, xid, locks, begun, |timeout| Wait::Hidden.limit(timeout), place).await?;
            check.restart(&resource.undecided, &mut trial).await?;
            let InSession { link, txn, .. } = &mut trial.session;
            if txn.is_at_start(link) {
                renew_snapshot(link, txn).await?;
            }
        }
        if let Some(chosen) = check.conditions_to_evaluate() {
            chosen.evaluate_only(|table| {
                trial.evaluated.contains(&(table.entry.name.clone(), table.by.clone()))
            });
        }
        Ok(check)
    }
}

/// Notes the conditions that the session can evaluate. After the statement, an error would fail the client's transaction.
struct Trial<'a> {
    session: InSession<'a>,
    evaluated: Vec<(String, Restriction)>,
}

impl Evaluator for Trial<'_> {
    type Stop = Stop;

    fn image_value(&self, table: &Restricted, equality: &Equality) -> Option<Datum> {
        self.session.image_value(table, equality)
    }

    async fn choose(&mut self, table: &Restricted, images: &[Row]) -> Result<Option<Vec<usize>>, Stop> {
        if self.session.place == Place::Implicit {
            return Ok(None);
        }
        let chosen = self.session.choose(table, images).await?;
        self.evaluated.extend(chosen.as_ref().map(|_| (table.entry.name.clone(), table.by.clone())));
        Ok(chosen)
    }
}
