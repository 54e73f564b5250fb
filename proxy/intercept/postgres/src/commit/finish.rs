//! The last round trip of a transaction: its COMMIT, the Sync that commits it, or PREPARE TRANSACTION.
//!
//! A *block* is a transaction that began with `BEGIN`. It is *internal* if the proxy sent that `BEGIN`, and the proxy must then
//! send the `COMMIT` too. Outside a block, the statements up to a Sync form an *implicit* transaction, which the Sync commits.
//!
//! A `Pipeline` has the messages of one round trip, and the `RunResult` (`ran`) sums up their replies. Its `ending` is set if a
//! command tag has reported a commit or a prepare, and `ready` is the transaction status of the ReadyForQuery.

use crate::link::{Ending, Expected, FirstError, IDLE, Link, Pipeline, ReplyAction, RunResult, own_name};
use atone_protocol::Xid;
use atone_proxy_branch::{ClientError, CommitAttempt, CommitError, ServerError};
use atone_proxy_database::XaName;
use atone_proxy_io::wire::postgres::{Fault, build};
use std::io;

/// The SQLSTATE `internal_error`.
const INTERNAL_ERROR: &str = "XX000";

/// How the whole commit has ended for the client. A `CommitAttempt` is the result of only its last round trip.
pub(crate) enum Committed {
    /// The transaction has committed. `reply` has the messages for the client. If it was prepared instead, `prepared_at` is its
    /// isolation level.
    Yes {
        reply: Vec<u8>,
        prepared_at: Option<String>,
    },
    No(FailedCommit),
}

/// A local commit that failed.
pub(crate) struct FailedCommit {
    /// The messages for the client.
    pub response: Vec<u8>,
    /// The database connection is lost.
    pub lost: bool,
    /// The error is the server's own.
    pub by_database: bool,
}

/// What to do with the reply to a `COMMIT`. The client does not see the result of the `COMMIT` of an internal block.
pub(crate) fn commit_action(link: &Link) -> ReplyAction {
    if link.block.is_internal() { ReplyAction::DropUnlessError } else { ReplyAction::Pass }
}

/// The ErrorResponse for a failed local commit. The server's own error is passed on unchanged.
pub(crate) fn commit_error_response(link: &Link, xid: Option<Xid>, error: CommitError) -> Vec<u8> {
    if let CommitError::Database(error) = error {
        return error.payload.to_vec();
    }
    link.error_response(&ClientError::commit_failed(xid, &error))
}

/// Runs `pipeline`, followed by the client's COMMIT or the Sync that commits.
///
/// `commit` is the Execute message of the client's `COMMIT`, or `None` if a Sync commits.
pub(crate) async fn finish(
    link: &mut Link,
    mut pipeline: Pipeline,
    commit: Option<&[u8]>,
) -> io::Result<CommitAttempt> {
    let is_internal_block = link.block.is_internal();

    // If the client's Sync comes next, it goes out with the `COMMIT`, which saves a round trip.
    let syncs_early = commit.is_some() && link.may_sync_early();
    match commit {
        Some(frame) => pipeline.pass_with(frame, Expected::Execute, commit_action(link)),
        None => {
            // On PostgreSQL 18, a client's `Execute, Query, Sync` may commit nothing (see `probe_commit`). The proxy's own
            // statements before the Sync would make it commit, but the client must get the same outcome as without a proxy. So if
            // the client's last message was a Query, an empty Query follows them, and the Sync still comes after a Query.
            if link.batch.ends_in_query() {
                pipeline.query_nothing();
            }
            if is_internal_block {
                pipeline.command("COMMIT", ReplyAction::DropUnlessError);
            }
        }
    }
    if syncs_early || commit.is_none() {
        pipeline.sync();
    }
    let mut reply = Vec::new();
    let ran = link.run_into(&mut pipeline, &mut reply).await?;

    // If the client's Sync has gone out here, keep its answer, so that it is not sent a second time.
    link.batch.sync_answered(ran.ready.filter(|_| syncs_early));

    // In a failed transaction COMMIT returns the tag ROLLBACK, without an error. So only the tag can show a commit.
    let committed = ran.ending.is_some();

    // A `COMMIT` shows the commit by its tag. A Sync shows it by the status idle, and an internal block needs the tag as well.
    let done = if commit.is_some() {
        committed
    } else {
        ran.ready == Some(IDLE) && (committed || !is_internal_block)
    };
    Ok(attempt(link, ran, done, reply))
}

/// Runs `pipeline`, followed by PREPARE TRANSACTION in place of the commit. `by_client` says that the client has sent a COMMIT,
/// whose command tag it then gets.
pub(crate) async fn prepare_transaction(
    link: &mut Link,
    mut pipeline: Pipeline,
    name: &XaName,
    by_client: bool,
) -> io::Result<CommitAttempt> {
    if !link.block.is_open() {
        // PREPARE TRANSACTION needs a block. A late BEGIN takes over what the implicit transaction has done.
        pipeline.command("BEGIN", ReplyAction::Drop);
    }
    pipeline.command(&format!("PREPARE TRANSACTION {name}"), ReplyAction::DropUnlessError);
    pipeline.sync();
    let mut reply = Vec::new();
    let ran = link.run_into(&mut pipeline, &mut reply).await?;
    if by_client && !link.block.is_internal() {
        build::complete(&mut reply, "COMMIT");
    }
    let done = ran.ending == Some(Ending::Prepared);
    Ok(attempt(link, ran, done, reply))
}

/// The outcome of the last round trip. `done` says that the replies have shown the commit or prepare.
fn attempt(link: &mut Link, ran: RunResult, done: bool, reply: Vec<u8>) -> CommitAttempt {
    match ran.error {
        // An error up to and including the commit is definite: the server has rolled back.
        Some(FirstError { message: error, .. }) => {
            // Of the other replies, the client still gets ParameterStatus messages and notifications. The error's `code` is a
            // number that only MySQL has, and is always 0 here.
            link.reply.keep_async(&reply);
            CommitAttempt::Refused(ServerError { code: 0, payload: error.frame })
        }
        None if !done => CommitAttempt::InDoubt,
        // It has committed, but the wait for a synchronous replica was cancelled, so a failover may lose it.
        None if ran.may_be_unreplicated => CommitAttempt::Unconfirmed(reply.into()),
        None => CommitAttempt::Done(reply.into()),
    }
}

/// Confirms a commit by a Sync that has followed a simple Query in a pipeline. PostgreSQL 18 answers such a Sync as if it had
/// committed, but the next message may fail and roll everything back. So the proxy sends a harmless message.
///
/// Returns `None` if that succeeds, so that the commit stands. Otherwise it returns the corrected outcome.
pub(crate) async fn probe_commit(link: &mut Link) -> io::Result<Option<CommitAttempt>> {
    let mut probe = Pipeline::default();
    let name = own_name();
    probe.parse(&name, b"", &[], ReplyAction::Drop);
    probe.close(b'S', &name);
    probe.sync();
    let Some(FirstError { message: error, .. }) = link.run_into(&mut probe, &mut Vec::new()).await?.error
    else {
        return Ok(None);
    };

    // Only an internal error shows that rollback. Any other error leaves the outcome unknown.
    if Fault::read(error.body()).state != INTERNAL_ERROR {
        return Ok(Some(CommitAttempt::InDoubt));
    }

    // Keep the error for the client's next message. `false` says that a Sync on its own does not count as that message.
    link.recovery.deferred(error.frame.to_vec(), false);
    Ok(Some(CommitAttempt::Refused(ServerError { code: 0, payload: error.frame })))
}

/// Rolls the transaction back instead of committing it, and leaves the session's queued messages as they are. If the connection
/// is lost, the server rolls back by itself.
pub(crate) async fn roll_back(link: &mut Link) {
    // `poison` causes an error on purpose. An error followed by a Sync rolls back an implicit transaction. A block only becomes
    // failed, and then needs a `ROLLBACK`.
    let mut pipeline = Pipeline::default();
    pipeline.poison();
    pipeline.sync();
    if link.run_own(&mut pipeline).await.is_ok_and(|ran| ran.ready.is_some_and(|status| status != IDLE)) {
        let _ = link.query_with_sync("ROLLBACK").await;
    }
}
