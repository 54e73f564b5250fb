//! Follows foreign keys with CASCADE or SET NULL to the rows that they may change.
//!
//! InnoDB reports these changes nowhere. But a new child needs a lock on its parent, so once the parents are locked,
//! a locking read finds all children.
//!
//! Those rows are added to the statement's *watch* (`super::watch`): the rows that are read before and after it, and compared.
//! `watch.tables` has one element for each table, with its rows `before` and `after` the statement. A `Captured` is a row image
//! with its lock keys. A `Reference` is a foreign key, with the `child` table's schema and name, and pairs of child and parent
//! `columns`.
//!
//! A `RowEffect` says what may happen to a row: whether it is deleted, and which columns change. Its `cascades` lists the foreign
//! keys (`Reference`) that this triggers, each with the effect that is *passed on* to the children. For example, deleting a
//! parent with ON DELETE SET NULL passes on a change of the child's foreign key columns.

use super::{
    compare::add_late_rows,
    images,
    steps::{first_queries, refuse_too_large},
    watch::{NewValues, Watch},
    write_error::{WriteError, altered, refused, table_of},
};
use crate::{
    link::{Link, ServerConnection},
    plan::RowEffect,
    transaction::Branch,
};
use atone_proxy_database::{Entry, Firing, Reference};
use atone_sql::table::{Captured, Table};
use atone_undo_log::images::mysql::MySqlColumn;
use atone_undo_log::images::mysql::probe;
use std::{
    collections::{BTreeSet, HashMap, VecDeque},
    sync::Arc,
};

/// The most parent values whose children one query reads.
const PARENTS_PER_QUERY: usize = 500;

/// Rows of one table that a statement may write, directly or by a cascade, with what may happen to them.
pub(crate) struct Written {
    pub entry: Arc<Entry>,
    pub rows: Vec<Captured>,
    pub effect: RowEffect,
}

/// The values of these parent rows in the columns that `key` references, as SQL literals. A value with a NULL has no children,
/// and is left out. `None` if the rows do not fit the table's definition, which the callers report as an `altered` table.
fn referenced_values(table: &Table, key: &Reference, rows: &[Captured]) -> Option<BTreeSet<Vec<String>>> {
    let columns: Vec<usize> = key.columns.iter().map(|(_, own)| table.column(own)).collect::<Option<_>>()?;
    let complete = rows.iter().filter(|row| columns.iter().all(|at| row.row.0[*at].is_some()));
    let literal = |row: &Captured, at: usize| table.columns[at].kind.literal(row.row.0[at].as_deref()?);
    complete.map(|row| columns.iter().map(|at| literal(row, *at)).collect()).collect()
}

/// Before the statement: watches these rows and, to any depth, the children that their change would reach. The children are
/// locked. It refuses the write if the rows are too many for the `branch`.
pub(crate) async fn watch_with_children(
    link: &mut Link,
    branch: &mut Branch,
    watch: &mut Watch,
    written: Vec<Written>,
) -> Result<(), WriteError> {
    for Written { entry, rows, effect } in &written {
        let at = watch.table(entry);
        watch.tables[at].add(rows, effect, NewValues::Any);
    }
    // The values whose children are known, by parent table, foreign key and effect.
    let mut followed: HashMap<_, BTreeSet<Vec<String>>> = HashMap::new();

    // Follow the foreign keys breadth first, and each parent value only once.
    let mut to_follow = VecDeque::from(written);
    while let Some(Written { entry, rows, effect }) = to_follow.pop_front() {
        let (count, bytes) = watch.size();
        refuse_too_large(&link.resource, branch, count, bytes)?;
        let table = table_of(&entry)?;
        for (foreign_key, passed_on) in effect.cascades(&entry) {
            let id =
                (entry.name.clone(), foreign_key.child.clone(), foreign_key.columns.clone(), effect.clone());
            let known = followed.entry(id).or_default();
            let values = referenced_values(table, foreign_key, &rows).ok_or_else(altered)?;
            let values: Vec<_> = values.into_iter().filter(|value| known.insert(value.clone())).collect();
            if values.is_empty() {
                continue;
            }

            // Refuse the write if the children's change could not be captured.
            let (child_schema, child_name) = &foreign_key.child;
            let child = link.mysql.table(child_schema, child_name).await?;
            if let Some(why) = foreign_key.unfollowable(table, child.as_deref()) {
                return Err(refused(&entry.name, &why));
            }
            let child = child.ok_or_else(altered)?;

            // Without queries and without a BEGIN, this only checks that no temporary table hides the child table.
            let begins = false;
            first_queries(link, &[&child], begins, &[]).await?;
            let rows = lock_children(&mut link.server, &child, foreign_key, &values).await?;

            // A cascade fires no trigger, but its undo does, because that restores the children with ordinary statements. So the
            // child's triggers may forbid the write too.
            if !rows.is_empty()
                && let Some(why) = link
                    .mysql
                    .trigger_refusal(&child, &Firing::of_cascade(passed_on.deletes), &link.resource.rules)
                    .await?
            {
                return Err(refused(&entry.name, &foreign_key.unprotected(&why)));
            }

            // Watch the children, and queue them as parents in turn. If the parent is only deleted, a column of the child can only
            // become NULL.
            let is_only_deleted = effect.columns.is_empty();
            let new_values = if is_only_deleted { NewValues::OnlyNull } else { NewValues::Any };
            let at = watch.table(&child);
            watch.tables[at].add(&rows, &passed_on, new_values);
            watch.tables[at].cascaded.extend(rows.iter().map(|row| row.key.bytes.clone()));
            to_follow.push_back(Written { entry: child, rows, effect: passed_on });
        }
    }
    Ok(())
}

/// Locks and reads the rows of `child` whose foreign key has one of these values.
async fn lock_children(
    server: &mut ServerConnection,
    child: &Entry,
    key: &Reference,
    values: &[Vec<String>],
) -> Result<Vec<Captured>, WriteError> {
    let table = table_of(child)?;
    let columns: Vec<&str> = key.columns.iter().map(|(column, _)| column.as_str()).collect();

    // Find an index on the foreign key in the table's CREATE TABLE text (`created`), so that the query can name it in a hint.
    let index = probe::index_on(&child.as_mysql().created, &columns);
    let query = |values| probe::children(table, index, &columns, values);
    let queries: Vec<String> = values.chunks(PARENTS_PER_QUERY).map(query).collect();
    Ok(images::read(server, table, &queries).await?)
}

/// After the statement: finds the children whose own primary key a cascade has changed. A read by their old keys misses them, so
/// they are looked up by their parents' new values.
///
/// For example, ON UPDATE CASCADE turns the line `(7, 1)` into `(8, 1)` when its order's id changes from 7 to 8.
pub(crate) async fn find_moved_children(
    link: &mut Link,
    branch: &mut Branch,
    watch: &mut Watch,
) -> Result<(), WriteError> {
    // Try each watched table as a parent.
    let mut parents: VecDeque<usize> = (0..watch.tables.len()).collect();
    while let Some(parent) = parents.pop_front() {
        let entry = watch.tables[parent].entry.clone();
        let effect = watch.tables[parent].effect.clone();
        let table = table_of(&entry)?;
        // A parent whose rows are only deleted moves no child.
        if effect.columns.is_empty() {
            continue;
        }
        for (foreign_key, passed_on) in effect.cascades(&entry) {
            // Find the watched child table, if the cascade assigns a column of its primary key.
            let (child_schema, child_name) = &foreign_key.child;
            let is_moved_child = |child: &Table| {
                child.schema == *child_schema
                    && child.name == *child_name
                    && passed_on.assigns(child, &child.key)
            };
            let Some(child) =
                watch.tables.iter().position(|w| w.entry.table.as_ref().is_ok_and(is_moved_child))
            else {
                continue;
            };

            // Nothing has moved if the parents have kept their values, and all children were found again.
            let values = |rows| referenced_values(table, foreign_key, rows).ok_or_else(altered);
            let before = values(&watch.tables[parent].before)?;
            let after = values(&watch.tables[parent].after)?;
            if before == after && watch.tables[child].after.len() == watch.tables[child].before.len() {
                continue;
            }

            // Read the children of the parents' new values, and add those that are missing to the child's `after` rows.
            let child_entry = watch.tables[child].entry.clone();
            let count_before = watch.tables[child].after.len();
            let rows =
                lock_children(&mut link.server, &child_entry, foreign_key, &Vec::from_iter(after)).await?;
            add_late_rows(link, branch, &mut watch.tables[child], rows).await?;

            // The children that have moved may have children of their own.
            if watch.tables[child].after.len() > count_before {
                parents.push_back(child);
            }
        }
    }
    Ok(())
}
