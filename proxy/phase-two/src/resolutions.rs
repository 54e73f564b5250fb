//! Answers an operator's [`Request`] about a blocked rollback: previews a resolution, applies it, or lists past ones.
//!
//! An undo is blocked if another session has changed its rows meanwhile. A *resolution* finishes such a transaction with a
//! *remedy* that the operator chooses:
//!
//! * `Undo` is the normal undo, which fails for a direct change of one of the branch's columns.
//! * `Restore` overwrites those changes.
//! * `Difference` subtracts from each numeric column what the branch has added.
//! * `KeepCurrent` undoes nothing.
//!
//! The preview shows what each branch's rows would become, or the *obstacle*, which is the reason why the remedy would fail. It
//! also gives a *digest* of the rows as they are. The resolution applies only while that digest still matches. The table
//! `atone.resolutions` keeps a record of each branch whose rows others had changed.

use super::{
    inspect::{self, Found, MAX_BYTES, Selection},
    order::Order,
    remedy,
    restore::{Restored, Turn, restore},
};
use atone_protocol::resolutions::{Operator, Previewed, Remedy, Reply, Request, Step};
use atone_protocol::{BranchId, UndoKey, Xid};
use atone_proxy_database::{Backend, BackendError, Signer, SigningKey, Tx};
use atone_sql::table::{Datum, Row};
use atone_undo_log::reverse::{Verdict, force, reverse, statements};
use std::{collections::HashMap, sync::Arc};

/// The rows that the newer branches of a preview would leave, by schema, table and key. `None` means that there would be no row.
/// The key is in its *canonical* form, which is equal whenever the database considers two keys equal.
type LeftRows = HashMap<(String, String, Datum), Option<Row>>;

/// Returns the reply, and the identity of the database server that it comes from. The leader accepts it only from the primary.
pub(crate) async fn answer(
    backend: &Backend,
    xid: Xid,
    request: &Request,
) -> Result<(Reply, Arc<str>), BackendError> {
    match request {
        Request::Preview(remedy, branches) => preview(backend, xid, *remedy, branches).await,
        Request::Apply(steps, operator) => apply(backend, xid, steps, operator).await,
        Request::List(xid, limit) => {
            let (mut records, primary) = backend.resolutions(*xid, *limit).await?;

            // Each record gets an equal share of the reply's size, and loses the rows beyond that.
            let share = MAX_BYTES / records.len().max(1);
            records.iter_mut().flat_map(|record| &mut record.rows).for_each(|rows| inspect::cut(rows, share));
            Ok((Reply::List(records), primary))
        }
    }
}

/// Everything that a branch's undo record is bound to by its signature. Without a key, the record is unsigned.
pub(crate) fn signer(backend: &Backend, xid: Xid, branch: BranchId, key: Option<UndoKey>) -> Signer<'_> {
    Signer { xid, branch, resource: backend.name(), key: key.map_or(SigningKey::Unsigned, SigningKey::Known) }
}

/// Previews the branches, newest first, up to the first that has an obstacle. The newest gets the operator's remedy. Each older
/// one gets a plain undo if that is enough.
async fn preview(
    backend: &Backend,
    xid: Xid,
    remedy: Remedy,
    branches: &[(BranchId, Option<UndoKey>)],
) -> Result<(Reply, Arc<str>), BackendError> {
    let mut tx = backend.begin_reading().await?;
    let primary = tx.primary().clone();
    let mut left_by_newer = LeftRows::new();
    let mut previews = Vec::<Previewed>::new();
    for (branch, key) in branches {
        let remedies = if previews.is_empty() { vec![remedy] } else { vec![Remedy::Undo, remedy] };
        let signer = signer(backend, xid, *branch, *key);
        let mut previewed = preview_branch(backend, &mut tx, signer, &remedies, &mut left_by_newer).await?;
        inspect::cut(&mut previewed.rows, MAX_BYTES / branches.len());
        let is_last = !previewed.obstacle.is_empty();
        previews.push(previewed);
        if is_last {
            break;
        }
    }
    tx.rollback().await?;
    Ok((Reply::Preview(previews), primary))
}

/// Previews the first of the `remedies` that has no obstacle, or else the last. `left_by_newer` has the rows that the newer
/// branches would leave, and gets those of this one.
async fn preview_branch(
    backend: &Backend,
    tx: &mut Tx,
    signer: Signer<'_>,
    remedies: &[Remedy],
    left_by_newer: &mut LeftRows,
) -> Result<Previewed, BackendError> {
    let last_remedy = remedies.last().copied().unwrap_or(Remedy::Undo);
    let mut step = Step { branch: signer.branch, remedy: last_remedy, digest: String::new() };

    // Read the undo record into `found.record`, and the present state of its rows into `found.current`. `dropped` says whether
    // the remedy may skip columns that were dropped since. `trouble` says why rows cannot be read or compared.
    let mut found = match Found::read(tx, signer, remedy::dropped(last_remedy)).await? {
        Ok(found) => found,
        // The record is missing, undone or unreadable. `rows` is the report on that, and has no rows.
        Err(rows) => {
            let obstacle =
                if last_remedy == Remedy::KeepCurrent { String::new() } else { rows.trouble.clone() };
            return Ok(Previewed { step, obstacle, rows });
        }
    };

    // The preview changes nothing, so this branch must continue from the rows that the newer ones would leave. That is not
    // possible for a row without a key, or if the two records have different numbers of columns.
    let row_ids = Vec::from_iter(found.record.rows.iter().map(|row| {
        let shape = &found.record.tables[row.table as usize];
        (!row.key.is_empty()).then(|| (shape.schema.clone(), shape.name.clone(), row.canonical.clone()))
    }));
    for ((row_id, current), row) in row_ids.iter().zip(&mut found.current).zip(&found.record.rows) {
        let width = found.record.tables[row.table as usize].columns.len();
        let Some(newer) = row_id.as_ref().and_then(|row_id| left_by_newer.get(row_id)) else { continue };
        if newer.as_ref().is_none_or(|row| row.0.len() == width) {
            current.clone_from(newer);
        }
    }
    step.digest = found.digest(backend);

    // What other transactions have added to the same counters is no dirty write, so it is put into the images.
    found.rebase(backend);

    // Try the remedies, and remember the rows that this branch leaves for the older ones.
    let mut result = Err(String::new());
    for remedy in remedies {
        step.remedy = *remedy;
        result = result_of(backend, &found, *remedy);
        if result.is_ok() {
            break;
        }
    }
    let rows = found.shown(tx, result.as_deref().ok(), Selection::ALL).await?;
    for (row_id, row) in row_ids.into_iter().zip(result.iter().flatten()) {
        left_by_newer.extend(row_id.map(|row_id| (row_id, row.clone())));
    }
    Ok(Previewed { step, obstacle: result.err().unwrap_or_default(), rows })
}

/// The rows that a remedy leaves, or why it fails. The database may still refuse them.
fn result_of(backend: &Backend, found: &Found, remedy: Remedy) -> Result<Vec<Option<Row>>, String> {
    if remedy == Remedy::KeepCurrent {
        return Ok(found.current.clone());
    } else if !found.trouble.is_empty() {
        return Err(found.trouble.clone());
    }

    // `entries` describe the tables as the catalog has them. `adjust` rewrites a copy of the record, so that its undo is the
    // remedy.
    let entries = Vec::from_iter(found.entries.iter().flatten().cloned());
    let tables = Vec::from_iter(entries.iter().flat_map(|entry| entry.table.clone()));
    let mut record = found.record.clone();
    remedy::adjust(backend, &mut record, &entries, &found.current, remedy);

    // Both plan the undo's steps. `reverse` stops at a dirty row, and `force` overwrites it.
    let plan = if remedy == Remedy::Restore { force } else { reverse };
    match plan(&record, &tables, &found.current) {
        Verdict::Undo(steps) => {
            // The SQL is built only to see whether that is possible. Each row would return to its first before image.
            statements(&record, &tables, &steps)?;
            Ok(record.first_images().into_iter().map(|row| row.cloned()).collect())
        }
        Verdict::Dirty(rows) => Err(remedy::in_words(&rows)),
        Verdict::Damaged(why) => Err(why),
    }
}

/// Takes the previewed steps in order. The reply has the number of finished steps, and why the next one has failed.
async fn apply(
    backend: &Backend,
    xid: Xid,
    steps: &[(Step, Option<UndoKey>)],
    operator: &Operator,
) -> Result<(Reply, Arc<str>), BackendError> {
    let mut primary = None::<Arc<str>>;
    let mut finished = 0;
    let mut failure = String::new();
    for (step, key) in steps {
        let order =
            Order { remedy: step.remedy, digest: Some(step.digest.clone()), operator: operator.clone() };
        let signer = signer(backend, xid, step.branch, *key);

        // With the default `Turn`, this undo does not give way to queued tasks.
        let (restored, server) = restore(backend, signer, &order, &mut Turn::default()).await?;
        // The leader counts the steps only if all have run on its primary.
        if *primary.get_or_insert_with(|| server.clone()) != server {
            return Err(BackendError::ServerChanged(backend.name().to_owned()));
        }
        match restored {
            Restored::Done | Restored::DoneBesideWrites(_) => finished += 1,
            Restored::Blocked(why) => {
                failure = why;
                break;
            }
            Restored::Postponed(why) => {
                failure = why.to_owned();
                break;
            }
        }
    }
    Ok((Reply::Applied(finished, failure), primary.unwrap_or_default()))
}
