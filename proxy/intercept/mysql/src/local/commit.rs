//! The commit of local writes, after their lock check: by the client's statement, or by the proxy for one that autocommits.
//!
//! A *local write* is a write outside any global transaction. Its check waits until none of the written rows has a global lock
//! (`super::check`). The `entries` say what was written.
//!
//! An autocommit statement runs in a transaction of the proxy, and the last packet of its reply is held back until that has
//! committed.
//!
//! A statement's *diagnostics* are its `ROW_COUNT()` and its warnings. The proxy's `COMMIT` would overwrite them, so they are
//! saved first. `PendingDiagnostics` fetches them from the server before the next query, unless they are known already.
//!
//! A `Rerun` decides whether a statement may be rolled back and run again. The default `Rerun` allows no further run.

use super::{
    check::{LockVerdict, check_statement, check_writes},
    ddl::queue_table_lock,
};
use crate::{
    capture::Attempt,
    error::{self, TOO_LARGE},
    isolation::Rerun,
    link::{
        COMMIT, Check, End, Link, NO_ROWS, PendingDiagnostics, QueryResult, combined, ended_outside,
        store_settings,
    },
    plan::Commits,
    settings::SETTINGS_QUERY,
    statement::Statement,
    transaction::{Transaction, WriteEntry, check_sources},
};
use atone_proxy_branch::ClientError;
use atone_proxy_io::{net::Packet, wire::mysql::reply::OkPacket};
use bytes::Bytes;

/// What follows the check of one statement.
pub(crate) enum Checked {
    /// The statement is committed, with this OK payload for the client.
    Passed(Vec<u8>),
    /// The statement was rolled back, and runs again.
    Repeat,
    /// The transaction was rolled back, and the client gets this ERR payload.
    Failed(Vec<u8>),
}

/// Runs a statement that commits or may commit, unless the writes so far fail their check.
///
/// `how` names the kind of statement: COMMIT AND CHAIN (`AndChain`), LOCK TABLES (`AndLock`), BEGIN or UNLOCK TABLES
/// (`AndUnlock`), or the PREPARE or one-phase COMMIT of the client's own XA transaction (`Xa`). `Perhaps` is any other, such as a
/// plain COMMIT or `SET autocommit = 1`. The status flags of its reply show whether the transaction has ended.
pub(crate) async fn run_committing(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
    how: Commits,
) -> Result<(), End> {
    let command = &statement.command;

    // No undo can run under LOCK TABLES, so the holders of global locks in those tables get time to finish first.
    if how == Commits::AndLock {
        Box::pin(queue_table_lock(link, tx, statement.plan())).await?;
    }
    let mut succeeded = false;
    match (check_writes(link, tx.writes.entries()).await?, &how) {
        (Check::Passed, _) => {
            succeeded = tx.relay(link, command).await?;
            // Forget the writes if their transaction has ended. After COMMIT AND CHAIN or BEGIN, an open transaction is a new
            // one.
            let chains = succeeded && matches!(how, Commits::AndChain | Commits::AndUnlock);
            if chains || matches!(how, Commits::Xa(_)) || !link.state.in_transaction() {
                tx.writes.clear();
            }
        }
        // A plain ROLLBACK cannot end an XA transaction.
        (Check::Failed(failure), Commits::Xa(name)) => {
            tx.writes.clear();
            if let QueryResult::Ok(ok, _) = link.server.query_one(&format!("XA ROLLBACK {name}")).await? {
                link.state.server_replied(ok.status);
            }
            link.fail(&failure.for_whole_transaction()).await?;
        }
        (Check::Failed(failure), _) => fail_all(link, tx, failure).await?,
    }

    // Keep track of whether the session is under LOCK TABLES.
    match how {
        Commits::AndLock => link.state.lock_tables_ran(succeeded),
        Commits::AndUnlock if succeeded => link.state.tables_unlocked(),
        Commits::AndUnlock | Commits::Perhaps | Commits::AndChain | Commits::Xa(_) => {}
    }
    Ok(())
}

/// Fails the statement and rolls back the local transaction.
pub(crate) async fn fail_all(link: &mut Link, tx: &mut Transaction, failure: ClientError) -> Result<(), End> {
    tx.abandon_writes(link).await?;
    link.fail(&failure.for_whole_transaction()).await
}

/// Checks and commits an autocommit statement. Returns the client's OK payload, and saves its diagnostics.
///
/// `reply` is the statement's OK packet, parsed and raw. Without one, the returned payload is empty. `left` has the diagnostics
/// that the statement has left.
pub(crate) async fn check_and_commit(
    link: &mut Link,
    tx: &mut Transaction,
    entries: &[WriteEntry],
    reply: Option<(&OkPacket, &Bytes)>,
    mut left: PendingDiagnostics,
    rerun: &mut Rerun,
) -> Result<Checked, End> {
    // First check the rows that the write has read, as the SELECT of an INSERT does. Then check those that it has written.
    if let Check::Failed(failure) = check_sources(link, tx).await? {
        return link.roll_back().await.map(|()| Checked::Failed(error::payload(&failure)));
    }
    match check_statement(link, tx, entries, &mut left, rerun).await? {
        // An autocommit statement uses up what SET TRANSACTION has set for the next transaction.
        LockVerdict::Passed => link.transaction_start.autocommitted(),
        LockVerdict::RunAgain => return Ok(Checked::Repeat),
        LockVerdict::RollBack(failure) => {
            return link.roll_back().await.map(|()| Checked::Failed(error::payload(&failure)));
        }
    }

    // The statement may have changed the settings that the next one is parsed with. They are then queried with the COMMIT. A
    // session's first such query must also read the server's identity, which `SETTINGS_QUERY` does not, so that is left for later.
    let reads_settings = link.server.identity().is_some() && link.settings.may_have_changed();
    let queries: &[&str] = if reads_settings { &[COMMIT, SETTINGS_QUERY] } else { &[COMMIT] };
    let mut results = left.query(&mut link.server, queries).await?;
    if let Some(result) = results.pop_if(|_| reads_settings) {
        // `take_effect` discards the old settings. They must not remain in use if the settings query was killed.
        link.settings.take_effect();
        store_settings(link, &result);
    }
    Ok(match results.pop() {
        Some(QueryResult::Ok(commit, payload)) => {
            link.state.server_replied(commit.status);
            link.state.transaction_ended();

            // Replace the saved diagnostics by this statement's. `combined` gives its OK packet as if it had autocommitted, with
            // the GTID of the COMMIT.
            link.diagnostics.statement_discarded();
            if let Some(diagnostics) = left.known() {
                link.autocommit_left(diagnostics);
            }
            Checked::Passed(reply.map_or_else(Vec::new, |(ok, own)| combined(ok, own, Some(&payload))))
        }
        Some(QueryResult::Error(error)) => {
            link.roll_back().await?;
            Checked::Failed(error.payload.to_vec())
        }
        // No COMMIT gets such a reply, so the session ends.
        Some(QueryResult::Rows(_) | QueryResult::TooMany) | None => return Err(End::Done),
    })
}

/// Checks and commits an autocommit statement whose reply was relayed except for the last packet, `end`. `held` is the part of
/// the reply that is still buffered, and `failed` says that `end` is an error. The statement does not run again.
///
/// The COMMIT follows an error too. A CALL may have written rows before it failed, and in autocommit those would have stayed.
pub(crate) async fn finish_relayed(
    link: &mut Link,
    tx: &mut Transaction,
    entries: &[WriteEntry],
    held: Vec<u8>,
    end: &Packet,
    failed: bool,
) -> Result<(), End> {
    finish_or_repeat(link, tx, entries, held, end, failed, &mut Rerun::default()).await.map(drop)
}

/// Like `finish_relayed`, but the statement may run again. The caller must run it if the result is `Attempt::Repeat`.
pub(crate) async fn finish_or_repeat(
    link: &mut Link,
    tx: &mut Transaction,
    entries: &[WriteEntry],
    held: Vec<u8>,
    &Packet { sequence, payload: ref end }: &Packet,
    failed: bool,
    rerun: &mut Rerun,
) -> Result<Attempt, End> {
    // After a packet above `max_allowed_packet`, the server has closed the connection.
    if failed && end.get(1..3) == Some(&TOO_LARGE.to_le_bytes()) {
        link.client.send(end, sequence).await?;
        return Err(End::Done);
    }

    // Take ROW_COUNT() and the number of warnings from the last packet, since the COMMIT overwrites them. `ok` is set if the
    // reply is an OK packet (0x00). `last` is also set if it is a result set that ends with one (0xfe).
    let deprecate_eof = link.server.deprecates_eof();
    let ok = OkPacket::read(end).filter(|_| end.first() == Some(&0));
    let last = OkPacket::read(end).filter(|_| deprecate_eof && end.first() == Some(&0xfe)).or(ok.clone());

    // `warned` means that the server may have messages for SHOW WARNINGS, which must be fetched before the COMMIT. An error is
    // such a message. The count in an old EOF packet is not read here, so the proxy fetches them after that packet too.
    let (rows, warned) = match (&ok, failed) {
        (_, true) => (NO_ROWS, true),
        (Some(ok), _) => (ok.affected.cast_signed(), ok.warnings > 0),
        (None, _) => (NO_ROWS, last.as_ref().is_none_or(|ok| ok.warnings > 0)),
    };
    let left = PendingDiagnostics::of(rows, warned);
    let reply =
        match check_and_commit(link, tx, entries, ok.as_ref().map(|ok| (ok, end)), left, rerun).await? {
            Checked::Passed(reply) if ok.is_some() => reply,
            // The last packet of a result set gets the status flags that it would have after an autocommit.
            Checked::Passed(_) => ended_outside(end, failed, deprecate_eof),
            Checked::Repeat => return Ok(Attempt::Repeat),
            // The error replaces a reply that is still buffered. Otherwise it follows the rows that the client already has.
            Checked::Failed(error) if !held.is_empty() => {
                return link.send_reply(&error).await.map(|()| Attempt::Answered);
            }
            Checked::Failed(error) => error,
        };
    link.client.write(&held).await?;
    link.send_last_packet(&reply, sequence).await.map(|()| Attempt::Answered)
}
