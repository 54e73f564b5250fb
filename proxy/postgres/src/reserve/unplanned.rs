//! The wait for hidden rows of writes whose matching rows cannot be read beforehand: those in routines and triggers, within WITH,
//! through views, by EXECUTE, and MERGE.

use super::{
    keys::{compares_unreadable_column, table_named},
    snapshot::renew_snapshot,
    waiting::await_keys,
};
use crate::{
    catalog::{backend_of, entry_of},
    link::{Link, Stop},
    round_trip::{InSession, Place, side_query},
    statement::{Execution, Param, Statement},
    transaction::Transaction,
};
use atone_proxy_backend::{Entry, Reach};
use atone_proxy_io::wire::postgres::text_at;
use atone_proxy_txn::isolation::{
    matching::{Evaluator, Restricted},
    missed_rows::MissCheck,
    row_wait::Wait,
    table_uses::TableUses,
};
use atone_undo_log::condition::Equality;
use atone_undo_log::{
    condition::{Conditions, Restriction, Search, TableUse, View},
    postgres::{Class, Counted, Verb, conditions, outline},
    table::{Datum, Row},
};
use std::{collections::BTreeSet, sync::Arc, time::Instant};

/// If `$1` names a view: that view and the relations behind it, each with its OID and, for a view, its query.
const BEHIND_VIEW: &str = "WITH RECURSIVE reached (id) AS (SELECT oid FROM pg_catalog.pg_class \
        WHERE oid = pg_catalog.to_regclass($1) AND relkind = 'v' \
    UNION SELECT d.refobjid FROM reached JOIN pg_catalog.pg_rewrite w ON w.ev_class = id AND w.ev_type = '1' \
        JOIN pg_catalog.pg_depend d ON d.classid = w.tableoid AND d.objid = w.oid \
        WHERE d.refclassid = 'pg_catalog.pg_class'::pg_catalog.regclass) \
    SELECT id, pg_catalog.pg_get_viewdef(id) FROM reached";

/// How a statement's unplanned writes choose their rows.
pub(crate) struct Unplanned<'s> {
    /// The conditions in its own text, which can be evaluated.
    own: Option<&'s Conditions>,
    searches: BTreeSet<Search>,
}

impl<'s> Unplanned<'s> {
    /// `None` if it has no such write. `triggers` is the table that it writes, if that has triggers.
    /// `is_prepared`: EXECUTE runs the statement, so no plan has waited for its rows.
    pub(crate) fn of(
        link: &Link,
        txn: &Transaction,
        statement: &'s Statement,
        is_prepared: bool,
        triggers: Option<&Entry>,
    ) -> Option<Self> {
        let is_unplanned = *statement.class() == Class::Counted(Counted::Plain);
        let may_match = matches!(statement.class(), Class::Write(write) if write.verb != Verb::Insert);
        let names_no_table = || statement.tables().iter().any(|name| txn.targets.guess(name) == Some(None));
        let searches_itself = is_prepared || may_match && names_no_table();
        match statement.class() {
            Class::Counted(Counted::Plain | Counted::Procedure) => {}
            Class::Write(_) | Class::Locking(_)
                if searches_itself || statement.calls() || triggers.is_some() => {}
            _ => return None,
        }
        // The ON condition of a MERGE is read as that of a routine.
        let own = is_unplanned.then(|| statement.plan.conditions()).flatten().filter(|all| !all.has_merge());
        let catalog = backend_of(&link.resource).side_effects();
        let mut searches =
            statement.plan.searches(&catalog, own.is_some() || !(is_unplanned || searches_itself));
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
        let mut uses = TableUses::default();
        for target in Vec::from_iter(self.targets()) {
            if let Some(entry) = table_named(link, txn, target.text()).await?
                && !compares_unreadable_column(link, txn, execution, &entry).await?
            {
                uses.add_locked(&entry, |table| target.restriction(table));
            }
        }
        let standard = execution.statement.plan.standard_strings();
        for search in &self.searches {
            for name in &search.tables {
                let mut search = search.clone();
                let mut entries = Vec::from_iter(table_named(link, txn, name).await?);
                if entries.is_empty() && execution.statement.tables().contains(name) {
                    match Box::pin(tables_behind(link, txn, name, &mut search)).await? {
                        Some(behind) => entries = behind,
                        None => uses.add_whole(&Reach::Everything),
                    }
                }
                for entry in entries {
                    uses.add_locked(&entry, |table| {
                        search.restriction(table, |sql| conditions(sql, standard))
                    });
                }
            }
        }
        let resource = link.resource.clone();
        let place = Place::before_statement(link);
        let mut check = MissCheck::of_conditions(uses, xid);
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
        if let Some(uses) = check.conditions_to_evaluate() {
            uses.evaluate_only(|table| {
                trial.evaluated.contains(&(table.entry.name.clone(), table.by.clone()))
            });
        }
        Ok(check)
    }
}

/// The tables behind a name that may be a view, with the search that one on the view amounts to.
///
/// `None` stands for any table. No query is spent while the database has no undecided row, since few will appear during the statement.
async fn tables_behind(
    link: &mut Link,
    txn: &mut Transaction,
    name: &str,
    search: &mut Search,
) -> Result<Option<Vec<Arc<Entry>>>, Stop> {
    let place = Place::before_statement(link);
    if link.resource.undecided.view().peek(|view| view.has_other_branches(txn.binding.xid())) == Some(false) {
        return Ok(None);
    }
    let mut entries = Vec::new();
    for row in side_query(link, txn, place, BEHIND_VIEW, &[Param::of_type_text(name)], 0).await? {
        if let Some(query) = text_at(&row, 1) {
            *search = search.through(&View::of(outline(query, true).ok().as_ref(), &[]));
            continue;
        } else if txn.targets.has_ddl() {
            // The service account would wait for the locks of the transaction's own DDL.
            return Ok(None);
        }
        match entry_of(&link.resource, text_at(&row, 0).and_then(|oid| oid.parse().ok())).await {
            Ok(entry) => entries.extend(entry),
            Err(_) => return Ok(None),
        }
    }
    Ok(Some(entries))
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
