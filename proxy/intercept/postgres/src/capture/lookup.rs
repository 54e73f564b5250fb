//! Finds out whether a name is a plain table, whose rows RETURNING can capture.
//!
//! A lookup costs a round trip. So for a *local* write, which is one outside a global transaction, the proxy *predicts* the table
//! from a cache that all sessions share. A query in the write's own round trip confirms the prediction. If the confirmation
//! fails, the write has not run. It is retried after a real lookup.
//!
//! A table is *plain* if it is an ordinary or partitioned table that is not temporary, the client may select from it, all its
//! types have a binary format, and neither rules nor row security policies apply. `txn.targets` caches what each name means in
//! this session.
//!
//! The failed confirmation is a server error, so the transaction must be *taken back* to before it, by a `Rewind`. In a *block*,
//! which is a transaction that began with BEGIN, that is a savepoint. Otherwise the whole implicit transaction is rolled back.
//!
//! The lookup and the confirmation also read `atone.lock_wait`, the session's own limit for waits on global locks. `link` has the
//! session's sockets and the queue of messages for the server. `txn` is the state of its local transaction.

use crate::{
    link::{End, Link, ReplyAction, Rewind, Stop},
    results::record_results,
    round_trip::send_statements,
    statement::{Execution, Param, Statement},
    transaction::{PredictedTable, Prediction, Target, Transaction, may_be_plain, plain, readable},
};
use atone_proxy_io::wire::postgres::text_at;

const SAVEPOINT: Rewind = Rewind::Savepoint("atone cached names");

/// The parameter types of `CONFIRMED`: the OIDs of `text`, `oid` and `bool`.
const TYPES: [u32; 3] = [25, 26, 16];

/// Returns four columns for a name: its OID if its rows can be returned, the setting `atone.lock_wait`, whether it has rules, and
/// whether policies apply to it. `readable!` tests all that makes a table plain, except for policies. A rule of the type 1 is the
/// definition of a view, and does not count.
const IS_PLAIN: &str = concat!(
    "SELECT CASE WHEN ",
    readable!(),
    " THEN c.oid END::pg_catalog.text, pg_catalog.current_setting('atone.lock_wait', true), \
     EXISTS (SELECT FROM pg_catalog.pg_rewrite r WHERE r.ev_class = c.oid AND r.ev_type <> '1'), \
     pg_catalog.row_security_active(c.oid) \
     FROM pg_catalog.pg_class c WHERE c.oid = pg_catalog.to_regclass($1)"
);

/// Fails unless the name `$1` resolves to a plain table with the predicted OID `$2`. It also fails if `atone.lock_wait` is set,
/// unless `$3` says that the proxy expects that.
///
/// It fails by a cast of a text to an integer. That text contains the OID that was found, so it is no constant, whose cast would
/// fail even where the ELSE is not taken. The error makes the server skip the write that is queued behind it.
const CONFIRMED: &str = concat!(
    "SELECT CASE WHEN ",
    plain!(),
    " AND c.oid = $2 AND ($3 OR coalesce(pg_catalog.current_setting('atone.lock_wait', true), '') = '') THEN 0 \
     ELSE ('moved [' || coalesce(n.oid::pg_catalog.text, '') || ']')::pg_catalog.int4 END \
     FROM (SELECT pg_catalog.to_regclass($1) AS oid) n LEFT JOIN pg_catalog.pg_class c ON c.oid = n.oid"
);

/// Whether a name is a plain table, looked up on the server unless the session has done so lately.
pub(crate) async fn is_plain(link: &mut Link, txn: &mut Transaction, name: &str) -> Result<bool, Stop> {
    // `may_be_plain` rules out a session that does not use UTF-8, and a name with a database prefix.
    if link.block.has_failed() || !may_be_plain(link, name) {
        return Ok(false);
    }
    if let Some(plain) = txn.targets.is_plain(name) {
        return Ok(plain);
    }

    // Query the server, after the statements that are queued. `proceed` stops here if one of them has failed. The 0 means that
    // the query has no row limit.
    send_statements(link, txn).await?;
    link.proceed()?;
    link.pipeline.query(IS_PLAIN, &[Param::of_type_text(name)], 0, ReplyAction::Keep);
    let mut ran = txn.run_pipeline(link).await?;

    match ran.error.clone() {
        None => link.observe(&mut ran),
        // The lookup itself has failed, as for a schema that the client may not use. The client gets that error for its statement.
        Some(error) if !error.is_forwarded => {
            link.observe(&mut ran);
            link.fail(&error.message.frame);
        }
        // A Parse or Bind of the client has failed before the lookup. That is handled as in any other round trip.
        Some(_) => {
            record_results(link, txn, std::mem::take(&mut ran)).await?;
        }
    }
    link.proceed()?;

    // Remember what the name means, and whether the session sets `atone.lock_wait`. There is no row if no relation has the name.
    let row = ran.kept.into_iter().flatten().next();
    let text = |at| text_at(row.as_ref()?, at);
    link.settings.lock_wait_read(text(1))?;
    let readable_oid = text(0).and_then(|oid| oid.parse().ok());
    let sets_lock_wait = text(1).is_some_and(|wait| !wait.is_empty());
    let has_rules = text(2) == Some("t");
    let has_policies = text(3) == Some("t");
    let target = match readable_oid {
        Some(oid) if has_policies => Target::WithPolicies(oid),
        Some(oid) => Target::Plain(oid),
        None if has_rules => Target::WithRules,
        None => Target::Other,
    };
    txn.targets.resolved(name, row.is_some().then_some(target), sets_lock_wait);
    Ok(matches!(target, Target::Plain(_)))
}

/// Like [`is_plain`], but it also accepts a table with policies. It is for a statement to which the policies for SELECT apply
/// anyway, so that the proxy's added columns do not change which rows it sees.
pub(crate) async fn is_readable(link: &mut Link, txn: &mut Transaction, name: &str) -> Result<bool, Stop> {
    if link.block.has_failed() || !may_be_plain(link, name) {
        return Ok(false);
    }
    Ok(is_plain(link, txn, name).await? || txn.targets.oid_of(name).is_some())
}

/// Whether all tables of a locking read are plain, apart from any policies.
pub(crate) async fn locks_plain_tables(
    link: &mut Link,
    txn: &mut Transaction,
    statement: &Statement,
) -> Result<bool, Stop> {
    for name in statement.tables() {
        if !is_readable(link, txn, name).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Predicts [`is_plain`] for a local write from the shared cache, and queues the confirmation if the answer is yes. `None` if
/// there is no prediction, because nothing is cached or the write could not be retried.
pub(crate) fn predict_plain(
    link: &mut Link,
    txn: &mut Transaction,
    name: &str,
    execution: &Execution,
) -> Option<bool> {
    // The proxy may have *withheld* the client's Bind from the server (`super::planning`). The client then gets the BindComplete
    // of the rewritten write in its place. A write that runs twice cannot give that one reply, so there is no prediction.
    if link.portals.is_withheld(&execution.bind.portal) {
        return None;
    }

    let rewind = rewind_for_prediction(link, txn)?;

    // In a simple Query, only the last statement is predicted, since nothing may be queued behind an unconfirmed write.
    let is_last = link.batch.sync_follows() || !link.batch.is_query();
    if !is_last || !may_be_plain(link, name) {
        return None;
    }

    let predicted_oid = match txn.targets.predict(name, execution, rewind)? {
        PredictedTable::Plain(oid) => oid,
        PredictedTable::NotPlain => return Some(false),
    };

    // A real lookup would also read `atone.lock_wait`. Unless the session is known to set that, it is assumed to be unset.
    let sets_lock_wait = txn.targets.sets_lock_wait();
    if !sets_lock_wait {
        // The confirmation checks this too.
        link.settings.lock_wait = None;
    }
    let values = [name.to_owned(), predicted_oid.to_string(), sets_lock_wait.to_string()];
    let params: Vec<_> =
        TYPES.into_iter().zip(values).map(|(kind, value)| Param { kind, ..Param::text(&value) }).collect();
    rewind.mark(&mut link.pipeline);
    link.pipeline.query(CONFIRMED, &params, 0, ReplyAction::Drop);
    Some(true)
}

/// How a mispredicted write could be taken back. `None` if it could not.
fn rewind_for_prediction(link: &Link, txn: &Transaction) -> Option<Rewind> {
    if link.block.is_explicit() {
        // A savepoint serves, provided that no earlier captured statement still awaits its reply.
        let can_use_savepoint = !link.block.has_failed() && txn.writes.running.is_empty();
        return can_use_savepoint.then_some(SAVEPOINT);
    }

    // The whole implicit transaction is rolled back. It must hold only this write, so nothing that executes may be queued. All
    // portals must also be such that they can be bound again.
    let can_restart = link.pipeline.only_prepares() && txn.may_restart(link);
    can_restart.then_some(Rewind::Transaction)
}

/// Queues the release of the prediction's savepoint.
pub(crate) fn release_prediction(link: &mut Link, txn: &Transaction) {
    if !link.skips()
        && let Some(prediction) = txn.targets.prediction()
    {
        prediction.rewind.release(&mut link.pipeline);
    }
}

/// Recovers from a misprediction once the queue has run, and returns the write to run again. `None` if no prediction was wrong.
/// `synced` says that the server has got a Sync after the write.
pub(crate) async fn end_prediction(
    link: &mut Link,
    txn: &mut Transaction,
    synced: bool,
) -> Result<Option<Execution>, End> {
    // After any error (`skips`) the prediction may be unconfirmed, so `take_prediction` then forgets the session's names.
    let Some(Prediction { execution, rewind, is_wrong: true }) = txn.targets.take_prediction(link.skips())
    else {
        return Ok(None);
    };

    // The error was that of the proxy's confirmation, so stop skipping the client's messages.
    link.recovery.resumed();
    if rewind == SAVEPOINT && !synced {
        // The server skips everything until a Sync, which does not end the block.
        link.pipeline.sync();
    }
    txn.take_back(link, rewind).await?;
    rewind.release(&mut link.pipeline);

    // `None` marks the client's portal as one that has not run.
    link.portals.captured(&execution.bind.portal, None);
    Ok(Some(execution))
}
