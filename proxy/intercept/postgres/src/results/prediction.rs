//! Lets a branch whose tables the session has used before run without the row counters, and without any query of the catalog. The
//! *row counters* are the server's counts of changed rows for each table (`transaction::counters`).
//!
//! The proxy *predicts* that a name in a write or locking read means the same table as at the session's last use of it.
//! `txn.targets.written` has that table's OID for each name, and an `Entry` is the cached description of a table.
//!
//! A write is *self-contained* if it names only built-ins and the columns of a table without triggers, cascades or user code.
//! RETURNING then shows all that it changes, so the counters need not be read. A locking read of such tables skips the counters
//! too, as does a `SELECT` that follows an xid tag, if it names no view or function that is known to write.
//!
//! Two things must then be confirmed, once for each name in a branch: that the name meant this table, and that the table's
//! definition is the one that the proxy knows.
//!
//! The server gives the table's OID for the first, and for the second a [stamp](atone_undo_log::images::postgres::STAMP), which
//! says when the server last analysed a prepared statement. It is the value of `'now'`, which the server evaluates during the
//! analysis, and needs no event trigger and no privilege. The server analyses a statement again after any DDL on its tables. So
//! the service account reads a table's *schema version*, a digest of its definition, only once for each stamp, and phase one
//! compares that version with the catalog entry's. A partitioned table has its version read in each branch.
//!
//! | The statement | Its table and stamp come from |
//! |---|---|
//! | Was prepared for an earlier run | Its own rows. If a write has none, a probe follows in a round trip of its own. |
//! | Is parsed for this run | A *probe* in the same round trip: a small prepared query that depends on the table. |

use super::missed_rows::syncs;
use crate::{
    catalog::{FIRST_USER_OID, backend_of, entry_of},
    link::{CapturedRow, FirstError, Link, Stamp, Stop},
    statement::Statement,
    transaction::{Analysed, Confirmation, ConfirmedBy, Transaction},
};
use atone_proxy_branch::{ClientError, CommitError, resource::Resource};
use atone_proxy_database::{Entry, Version};
use atone_proxy_io::wire::postgres::{Rows, text_at};
use atone_sql::postgres::Class;
use atone_undo_log::images::postgres::STAMP;
use std::{collections::BTreeMap, sync::Arc};

/// What the server has reported of the table that a name has meant to a statement. The statement holds a lock on that table.
pub(crate) struct Sighting {
    /// The table's OID.
    table: u32,
    /// When the server last analysed a prepared statement on this table, if that is known. The variant says whether that was the
    /// client's statement or the probe, and for the probe whether it was in this transaction.
    analysed: Option<Analysed>,
}

/// The predicted table of a write or locking read in a global transaction. A write has one only if it is expected to need no counters.
pub(crate) async fn predicted_table(
    link: &Link,
    txn: &Transaction,
    statement: &Statement,
) -> Option<Arc<Entry>> {
    let [name] = statement.tables() else { return None };
    let is_candidate = match statement.class() {
        // The text must reach only its own table (`contained`), and no parameter may have a user's type, which could run code.
        // Once the counters are read anyway, a prediction saves nothing.
        Class::Write(write) => {
            write.contained.is_some()
                && !txn.writes.counters.are_expected()
                && statement.types.iter().all(|oid| *oid < FIRST_USER_OID)
        }
        _ => !statement.calls(),
    };

    // `reached` has the known side effects of the views and functions that the statement names. Its `global` has those that count
    // inside a global transaction, and `local` those that count outside one.
    if !is_candidate || link.effects_of(statement).reached.global.writes {
        return None;
    }
    // Without a prediction, the statement takes the general path, which reads the counters.
    let entry = entry_of(&link.resource, txn.targets.written.get(name).copied()).await.ok()??;
    is_as_predicted(link, statement, &entry).then_some(entry)
}

/// Whether a locking read in a global transaction is expected to write nothing, and so runs without the row counters. The rule is
/// that for a plain SELECT (`proves_read`): only a local transaction that has joined by itself, as by a tag, is spared them.
/// Such a transaction relays its harmless reads without any count anyway. If the whole session has joined, the read is counted,
/// which is always correct.
pub(crate) async fn only_locks(link: &Link, txn: &Transaction, statement: &Statement) -> bool {
    // `Locking(Some(_))` is a locking read whose rows can be identified. `is_local`: only the open local transaction has joined
    // the global one, as by a tag, and not the whole session. `reached.local.writes`: a view or function that the read names is
    // known to write.
    let is_harmless = matches!(statement.class(), Class::Locking(Some(_)))
        && txn.binding.is_local()
        && !statement.calls()
        && !link.effects_of(statement).reached.local.writes;
    if !is_harmless {
        return false;
    }
    for name in statement.tables() {
        let entry = entry_of(&link.resource, txn.targets.written.get(name).copied()).await;
        if !entry.is_ok_and(|entry| entry.is_some_and(|entry| entry.as_postgres().self_contained)) {
            return false;
        }
    }
    true
}

/// Whether a statement on this table changes no rows but those that it returns.
fn is_as_predicted(link: &Link, statement: &Statement, entry: &Arc<Entry>) -> bool {
    // A locking read needs a self-contained table whose rows can be captured, which a `layout` shows. An *unprotected* table is
    // never locked or undone, as with `exclude_tables`.
    let is_contained = match statement.class() {
        Class::Write(_) => {
            link.plans.on_tables(&statement.plan, &[Some(entry.clone())]).returns_all_changes()
        }
        _ => entry.as_postgres().self_contained && entry.as_postgres().layout.is_some(),
    };
    is_contained && !entry.is_unprotected(&link.resource.rules)
}

/// Decides how the `predicted` table of the statement that was queued last is confirmed, and queues a probe if one is needed.
/// `stamp_suffices` says that the statement was prepared for an earlier run, so its own rows will have a stamp. Returns `None` if
/// the table's rows cannot be captured.
pub(crate) fn queue_confirmation(
    link: &mut Link,
    txn: &mut Transaction,
    name: &str,
    predicted: &Entry,
    stamp_suffices: bool,
) -> Option<Confirmation> {
    let table = predicted.as_postgres().layout.as_ref()?.oid;

    // `names` has the OID that the branch has already confirmed for each name.
    let confirmed = txn.writes.branch.as_ref().and_then(|branch| branch.specific.names.get(name));
    let by = if confirmed == Some(&table) {
        ConfirmedBy::EarlierStatement
    } else if stamp_suffices && let Some(position) = link.pipeline.last_statement() {
        ConfirmedBy::Stamp { position }
    } else {
        queue_probe(link, txn, name, table);
        ConfirmedBy::Probe
    };
    Some(Confirmation { table, by })
}

/// Queues the probe. The `regclass` constant makes it depend on the predicted table. Its five columns are:
///
/// 1. The text `target`, which identifies its result.
/// 2. The OID that the name means now.
/// 3. The probe's own stamp.
/// 4. The session's setting `atone.lock_wait`.
/// 5. The stamp that an analysis in this transaction has.
fn queue_probe(link: &mut Link, txn: &mut Transaction, name: &str, predicted: u32) {
    // The server may analyse the probe again, so a schema version that was noted provisionally for it is dropped.
    txn.targets.versions.probe_queued(predicted);
    let sql = || {
        format!(
            "SELECT 'target', pg_catalog.to_regclass($1::pg_catalog.text)::pg_catalog.oid::pg_catalog.text, \
             CASE WHEN '{predicted}'::pg_catalog.regclass IS NOT NULL THEN {STAMP} END, \
             pg_catalog.current_setting('atone.lock_wait', true), \
             pg_catalog.encode(pg_catalog.timestamptz_send(pg_catalog.now()), 'hex')"
        )
    };
    link.queue_probe(predicted, sql, vec![Some(name.into())]);
}

/// Whether these rows are the result of a probe.
pub(crate) fn is_probe_result(rows: &Rows) -> bool {
    rows.first().and_then(|row| text_at(row, 0)) == Some("target")
}

impl Sighting {
    /// Reads the result of the probe for the `predicted` table, and records the session's lock wait.
    pub(crate) fn by_probe(link: &mut Link, predicted: u32, result: &Rows) -> Result<Self, ClientError> {
        // `queue_probe` lists the columns. The indexes here count from 0.
        let column = |at| result.first().and_then(|row| text_at(row, at)).unwrap_or_default();
        let table = column(1).parse().unwrap_or_default();
        let stamp = Stamp::read(column(2), column(3));
        link.settings.lock_wait_read(Some(&stamp.lock_wait))?;

        // The stamp is NULL if the server has analysed the probe in this transaction. It is useless if the name now means another
        // table, because the probe depends only on the predicted one.
        let analysed = match stamp.analysed {
            Some(earlier) => Some(Analysed::Probe(earlier)),
            None => u64::from_str_radix(column(4), 16).ok().map(Analysed::ProbeJustNow),
        };
        Ok(Self { table, analysed: analysed.filter(|_| table == predicted) })
    }

    /// Reads the stamp in a row of the statement itself, which stands in for the probe. `None` if the row has none.
    pub(crate) fn by_stamp(link: &mut Link, row: &CapturedRow) -> Result<Option<Self>, ClientError> {
        let Some(stamp) = &row.stamp else { return Ok(None) };
        link.settings.lock_wait_read(Some(&stamp.lock_wait))?;
        Ok(Some(Self { table: row.target, analysed: stamp.analysed.map(Analysed::Statement) }))
    }

    /// The schema version of the table, which `entry` describes. The session remembers it for each stamp. `None` means that phase
    /// one must read it.
    async fn version(&self, resource: &Resource, txn: &mut Transaction, entry: &Entry) -> Option<Version> {
        // A stamp counts only if the table `stands_alone`: it is neither partitioned nor a partition. DDL on one member of a
        // partition tree does not invalidate the statements on the others.
        let analysed = self.analysed.filter(|_| entry.as_postgres().stands_alone)?;
        if let Some(known) = txn.targets.versions.get(self.table, analysed) {
            return Some(known);
        }
        let version = Box::pin(backend_of(resource).current_version(entry)).await?;
        txn.targets.versions.insert(self.table, analysed, version);
        Some(version)
    }

    /// Confirms the prediction of a statement that has returned rows. Phase one will check the table's definition.
    pub(crate) async fn confirm(
        &self,
        link: &Link,
        txn: &mut Transaction,
        statement: &Statement,
    ) -> Result<(), ClientError> {
        let entry = self.entry(link, txn, statement).await?;
        let version = self.version(&link.resource, txn, &entry).await;
        let branch = &mut txn.writes.open_branch().specific;
        branch.versions.extend(version.map(|version| (self.table, version)));
        branch.names.insert(statement.tables()[0].clone(), self.table);
        Ok(())
    }

    /// Confirms the prediction of a statement without rows. Phase one checks only the branch's tables, and this table may not be
    /// among them. So its definition is checked now.
    pub(crate) async fn confirm_without_rows(
        &self,
        link: &Link,
        txn: &mut Transaction,
        statement: &Statement,
    ) -> Result<(), ClientError> {
        let entry = self.entry(link, txn, statement).await?;
        let version = self.version(&link.resource, txn, &entry).await;
        let versions = BTreeMap::from_iter(version.map(|version| (self.table, version)));
        let changed = Box::pin(backend_of(&link.resource).changed(&[entry], &versions)).await;
        match changed.map_err(|error| ClientError::backend(&error))? {
            Some(_) => Err(mispredicted(txn, statement)),
            None => Ok(()),
        }
    }

    /// Like [`Self::confirm`], for a locking read whose rows the branch has taken. It relied on no prediction, so it cannot fail.
    pub(crate) async fn confirm_locked(
        &self,
        resource: &Resource,
        txn: &mut Transaction,
        statement: &Statement,
    ) {
        let is_sighted = |entry: &&Arc<Entry>| {
            entry.as_postgres().layout.as_ref().is_some_and(|layout| layout.oid == self.table)
        };
        let in_branch = txn.writes.branch.as_ref().and_then(|branch| branch.tables.iter().find(is_sighted));
        let Some(entry) = in_branch.filter(|entry| entry.as_postgres().self_contained).cloned() else {
            return;
        };
        let version = self.version(resource, txn, &entry).await;
        let branch = &mut txn.writes.open_branch().specific;
        branch.versions.extend(version.map(|version| (self.table, version)));
        branch.names.insert(statement.tables()[0].clone(), self.table);
    }

    /// The table's entry. Fails if the statement would have needed the counters on this table.
    async fn entry(
        &self,
        link: &Link,
        txn: &mut Transaction,
        statement: &Statement,
    ) -> Result<Arc<Entry>, ClientError> {
        let entry = entry_of(&link.resource, Some(self.table)).await?;
        entry
            .filter(|entry| is_as_predicted(link, statement, entry))
            .ok_or_else(|| mispredicted(txn, statement))
    }
}

/// Probes for the table of a write that has returned no row, and so no stamp. A statement trigger may have fired all the same.
pub(crate) async fn confirm_afterwards(
    link: &mut Link,
    txn: &mut Transaction,
    statement: &Statement,
    predicted: u32,
) -> Result<(), Stop> {
    queue_probe(link, txn, &statement.tables()[0], predicted);

    // The probe gets a Sync only in the client's block. Outside one, a Sync would commit.
    if syncs(link) {
        link.pipeline.sync();
    }
    let mut ran = link.run_internal().await?;

    // The probe is one of the proxy's own prepared statements. If it was new, an error means that it must be prepared again.
    link.statements.own.answered(ran.error.is_some());
    if let Some(FirstError { message: error, .. }) = ran.error {
        return Err(Stop::Server(error.frame));
    }
    let sighting = Sighting::by_probe(link, predicted, &ran.kept.pop().unwrap_or_default())?;
    Ok(sighting.confirm_without_rows(link, txn, statement).await?)
}

/// The error for a statement that has reached another table than was predicted, or a changed one. The session also forgets what
/// its names have meant, so that a retry does not repeat the prediction.
pub(crate) fn mispredicted(txn: &mut Transaction, statement: &Statement) -> ClientError {
    txn.targets.written.clear();
    ClientError::commit_failed(txn.binding.xid(), &CommitError::Changed(statement.tables().join(", ")))
}
