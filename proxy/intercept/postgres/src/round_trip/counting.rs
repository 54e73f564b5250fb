//! Decides when the server's row counters are queried.
//!
//! The *row counters* are the server's counts of changed rows for each table (`transaction::counters`). A *baseline* is their
//! reading before the first statement that may write rows which it does not return. The counts are read again before anything
//! that would commit its writes or separate them from later ones. Both queries travel with the client's statements. The
//! difference between the readings shows which tables those statements have changed.
//!
//! The baseline is read before the first Bind that may write, because the planner runs functions too. The counts are read at each
//! savepoint, because the counters include work that was rolled back.
//!
//! `txn.checks_local_writes` means that the session is outside a global transaction, and its writes are checked for global locks.
//! `txn.captures` means that, or that it is in a global transaction.
//!
//! Messages for the server wait in a *queue*, which `send` runs. A *block* is a transaction that began with BEGIN. Nothing is
//! counted in a failed block, where the server would refuse the query.

use super::sending::{report, send, send_statements};
use crate::{
    catalog::may_defer,
    link::{End, Link, ReplyAction},
    statement::Statement,
    transaction::{
        BASELINE, BASELINE_OF_SOME, Branch, COUNTS, COUNTS_OF_SOME, CountedTables, MARK_BASELINE, Transaction,
    },
};
use atone_proxy_branch::ClientError;
use atone_sql::postgres::{Class, Counted};
use std::collections::BTreeSet;

/// Queues the baseline query for all tables, before the first statement that may change rows.
pub(crate) fn begin_counting(link: &mut Link, txn: &mut Transaction) {
    begin_counting_in(link, txn, &CountedTables::All);
}

/// Queues the baseline query for these tables, unless all of them have a baseline.
pub(crate) fn begin_counting_in(link: &mut Link, txn: &mut Transaction, wanted: &CountedTables) {
    if link.block.has_failed() {
        return;
    }

    // `tables` are those that have a baseline or a queued query for one, together with the wanted ones.
    let Some(tables) = txn.writes.counters.expected_tables().widened(wanted) else { return };

    // With `Keep` the proxy gets a query's rows, and with `Drop` it discards them. The client sees neither.
    match &tables {
        CountedTables::Some(oids) => {
            link.queue_prepared(BASELINE_OF_SOME, oid_array(oids), ReplyAction::Keep)
        }
        CountedTables::All => {
            link.queue_prepared(BASELINE, Vec::new(), ReplyAction::Keep);
            if link.resource.backend.mode().may_prepare() {
                // If the branch becomes an XA branch, this second baseline shows which tables it must mark
                // (`transaction::marks`).
                link.queue_prepared(MARK_BASELINE, Vec::new(), ReplyAction::Drop);
            }
        }
    }

    // Note the query's position among the writes. `running` has the captured statements that are queued before it.
    txn.writes.counters.baseline_requested(tables, txn.writes.running.len());
}

/// Queues the query for the current counts of the tables that have a baseline.
pub(crate) fn queue_counts(link: &mut Link, txn: &Transaction) {
    match txn.writes.counters.expected_tables() {
        CountedTables::Some(oids) => link.queue_prepared(COUNTS_OF_SOME, oid_array(oids), ReplyAction::Keep),
        CountedTables::All => link.queue_prepared(COUNTS, Vec::new(), ReplyAction::Keep),
    }
}

/// The parameters of a query for the counts of these tables.
fn oid_array(oids: &BTreeSet<u32>) -> Vec<Option<Vec<u8>>> {
    let list = Vec::from_iter(oids.iter().map(u32::to_string)).join(",");
    vec![Some(format!("{{{list}}}").into_bytes())]
}

/// Takes the baseline before a Bind. The planner runs IMMUTABLE and STABLE functions, whatever they call.
pub(crate) fn count_planning(link: &mut Link, txn: &mut Transaction, statement: &Statement) {
    // `Counted::Plain` may write rows that its text does not show, as a MERGE or a read that calls a function does.
    if txn.captures(link)
        && (*statement.class() == Class::Counted(Counted::Plain) || proves_read(link, txn, statement))
    {
        begin_counting(link, txn);
    }
}

/// Whether the statement is a read for which the counters must prove that it writes nothing. Only a global transaction needs that
/// proof, because its capture must be complete. There it is needed for every read, except:
///
/// * SHOW. It takes no snapshot, so the client may send SET TRANSACTION after it. A query of the proxy would prevent that.
/// * A SELECT that the catalog shows to be harmless, in a local transaction that has joined by a tag. Before that transaction's
///   first write, such a SELECT is relayed without any count, so it gets none afterwards either.
pub(crate) fn proves_read(link: &Link, txn: &Transaction, statement: &Statement) -> bool {
    // `is_local`: only the open local transaction has joined the global one, and not the whole session. `reached.local.writes`:
    // a view or function that the read names is known to write.
    let is_harmless = || {
        txn.binding.is_local()
            && statement.starts_with(&["SELECT"])
            && !link.effects_of(statement).reached.local.writes
    };
    !txn.checks_local_writes(link)
        && *statement.class() == Class::Read
        && !statement.starts_with(&["SHOW"])
        && !is_harmless()
}

/// Prepares for a statement whose writes only the counters can reveal. `procedure`: it is a `CALL` or `DO`, which may commit.
pub(crate) fn rely_on_counts(link: &mut Link, txn: &mut Transaction, procedure: bool) {
    let is_first =
        !link.block.is_open() && !txn.writes.may_have_written() && !txn.writes.counters.are_expected();
    if procedure && is_first && txn.checks_local_writes(link) {
        // From PostgreSQL 18 on, a procedure cannot commit after another statement in its pipeline, so no baseline query may
        // precede it. Zero then serves as the baseline of all tables, and `begin_counting` queues nothing. The counts may still
        // include the session's earlier transactions, so this can report too many changed tables, but misses none.
        txn.writes.counters.begin_without_baseline();
    }
    begin_counting(link, txn);
    txn.writes.counters.rely();
}

/// Whether there will be a baseline once the queue has run.
pub(crate) fn expects_counts(link: &Link, txn: &Transaction) -> bool {
    !link.block.has_failed() && txn.writes.counters.are_expected()
}

/// Whether a statement relies on the counters although there is no baseline. That is an internal error.
pub(crate) fn lacks_baseline(link: &Link, txn: &Transaction) -> bool {
    txn.writes.counters.relied_on() && !txn.writes.counters.are_expected() && !link.block.has_failed()
}

/// Queues the query for the counts if there is a baseline, and runs the queue. `send` compares the counts with the captured rows.
/// If a needed baseline is missing, the client gets an error instead, and the local transaction fails.
pub(crate) async fn check_counters(link: &mut Link, txn: &mut Transaction) -> Result<(), End> {
    if lacks_baseline(link, txn) {
        let failure = ClientError::internal("the row counters have no baseline for this write");
        return report(link, txn, failure.into()).await;
    }
    if expects_counts(link, txn) {
        queue_counts(link, txn);
    }
    send(link, txn).await
}

/// Like [`check_counters`], before a transaction control statement. If there is nothing to compare, `send_statements` runs the
/// queue only if that executes a statement. The control statement's Parse and Bind may then stay queued.
pub(crate) async fn check_before(link: &mut Link, txn: &mut Transaction) -> Result<(), End> {
    if expects_counts(link, txn) || lacks_baseline(link, txn) {
        check_counters(link, txn).await
    } else {
        send_statements(link, txn).await
    }
}

/// Takes a new baseline before COMMIT if deferred triggers may fire. Their writes must be counted even if the baseline was
/// dropped.
pub(crate) async fn count_what_is_deferred(link: &mut Link, txn: &mut Transaction) {
    // Only two kinds of table can have deferred work: one with triggers or cascades, which is not `self_contained`, and one with
    // changes that no statement has returned, which is `uncaptured` or `unexplained`.
    let fires = |branch: &Branch| {
        !branch.specific.uncaptured.is_empty()
            || !branch.specific.unexplained.is_empty()
            || branch.tables.iter().any(|entry| !entry.as_postgres().self_contained)
    };

    // `are_missing`: the baseline was dropped within this transaction, as after `ROLLBACK TO`. Outside a global transaction, a
    // new one is needed only if the database has deferrable triggers (`may_defer`).
    let missing = txn.writes.counters.are_missing() && txn.writes.branch.as_ref().is_some_and(fires);
    if missing && (!txn.checks_local_writes(link) || may_defer(&link.resource).await) {
        begin_counting(link, txn);
    }
}
