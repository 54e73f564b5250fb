//! The PostgreSQL steps of phase one. It runs at the client's COMMIT, or at the Sync that ends an implicit
//! transaction.

use super::{
    counters::InternalQuery,
    counting::{
        check_before, check_counters, count_what_is_deferred, expects_counts, fire_deferred, queue_counters,
    },
    uncounted::defers_uncounted,
    write_set::WriteSet,
};
use crate::{
    backend::Entry,
    postgres::{
        Connection, End, IDLE, Transaction,
        isolation::local_writes::commit_checked,
        pipeline::{Pipeline, queue_internal},
        reply_action::{Expected, ReplyAction},
        run_result::RunResult,
        state::{Due, ProtocolState},
    },
    txn::{
        AfterImages, Branch, ClientError, CommitAttempt, CommitError, CommitOutcome, Local, PhaseOne,
        ServerError, UndoRows,
    },
    wire::postgres::Fault,
};
use atone_protocol::Xid;
use bytes::Bytes;
use std::{io, sync::Arc};

/// The maximum size of one part of an undo record.
const PART_LIMIT: usize = 4 << 20;
/// internal_error
const INTERNAL_ERROR: &str = "XX000";
/// The largest row that an undo can send back in one message.
const ROW_LIMIT: usize = 256 << 20;

/// A local transaction that is about to commit.
pub struct LocalCommit<'a> {
    pub conn: &'a mut Connection,
    pub txn: &'a mut Transaction,
    /// The Execute message of the client's COMMIT. `None`: a Sync commits.
    pub commit: Option<&'a [u8]>,
}

/// A local commit that failed.
pub struct FailedCommit {
    /// The messages for the client.
    pub response: Vec<u8>,
    /// The database connection is lost.
    pub lost: bool,
    /// The error is the server's own.
    pub by_database: bool,
}

/// Runs the client's COMMIT.
pub async fn run_commit(
    conn: &mut Connection,
    txn: &mut Transaction,
    frame: &[u8],
    chain: bool,
) -> Result<(), End> {
    if let Some(why) = conn.state.ended.take() {
        txn.send(conn).await?;
        if !conn.state.skipping {
            conn.reply.error(&why);
            conn.state.skipping = true;
        }
        return end_refused(conn, &mut txn.writes).await;
    }
    count_what_is_deferred(conn, txn).await;
    if !txn.writes.may_have_written()
        && expects_counts(&conn.state, &txn.writes)
        && !txn.checks_local_writes(&conn.settings)
    {
        // Prove that nothing was written, and commit, in one round trip.
        queue_counters(conn, &mut txn.writes, InternalQuery::Proof);
    } else {
        if expects_counts(&conn.state, &txn.writes) || defers_uncounted(conn, txn).await {
            fire_deferred(conn);
        }
        match txn.checks_local_writes(&conn.settings) || !conn.resource.backend.mode().may_prepare() {
            true => check_before(conn, txn).await?,
            // An XA branch does not run the client's COMMIT.
            false => check_counters(conn, txn).await?,
        }
    }
    if conn.state.skipping {
        return end_if_refused(conn, &mut txn.writes).await;
    }
    let failed = conn.state.failed();
    let branch = txn.writes.branch.take().filter(|b| !b.is_empty() && !failed);

    let Some(branch) = branch else {
        // Nothing was written, or the transaction has failed. The server's COMMIT or ROLLBACK tag is
        // passed on.
        conn.state.ended = None;
        conn.pipeline.pass_with(frame, Expected::Execute, commit_action(&conn.state));
        txn.send(conn).await?;
        txn.writes.counters.forget();
        if conn.state.skipping {
            return end_if_refused(conn, &mut txn.writes).await;
        }
        match failed {
            true => txn.binding.open_branch.roll_back(&mut conn.client),
            false => txn.binding.open_branch.complete(),
        }
        conn.state.set_block(chain);
        conn.statements.end_of_transaction();
        return Ok(());
    };
    match commit_branch(conn, txn, branch, Some(frame)).await? {
        Ok(reply) => {
            conn.reply.bytes.extend(&reply);
            if let Some(level) = txn.writes.prepared_level.take().filter(|_| chain) {
                conn.query_with_sync(&format!("BEGIN ISOLATION LEVEL {level}")).await?;
            }
            conn.state.set_block(chain);
            // This commit stands even if later statements of the same message fail.
            if conn.state.last { Ok(()) } else { conn.flush_reply().await }
        }
        Err(FailedCommit { response, lost, .. }) => {
            conn.state.block = false;
            conn.reply.bytes.extend(response);
            if lost {
                return Err(End::Done);
            }
            conn.state.skipping = true;
            end_refused(conn, &mut txn.writes).await
        }
    }
}

/// The client does not see the result of the proxy's own COMMIT.
fn commit_action(state: &ProtocolState) -> ReplyAction {
    if state.text_block { ReplyAction::DropUnlessError } else { ReplyAction::Pass }
}

/// After an earlier error the COMMIT was skipped. A refusal by the counters must still end the
/// transaction.
async fn end_if_refused(conn: &mut Connection, writes: &mut WriteSet) -> Result<(), End> {
    if std::mem::take(&mut conn.state.refused) { end_refused(conn, writes).await } else { Ok(()) }
}

/// A refused COMMIT ends the local transaction, as a failed one does.
async fn end_refused(conn: &mut Connection, writes: &mut WriteSet) -> Result<(), End> {
    conn.state.synced = None;
    conn.pipeline.sync(ReplyAction::Drop);
    conn.state.poisoned = false;
    let ran = conn.run_internal().await?;
    if ran.ready.is_some_and(|status| status != IDLE) {
        conn.query_with_sync("ROLLBACK").await?;
    }
    writes.branch = None;
    conn.state.set_block(false);
    writes.counters.forget();
    conn.statements.end_of_transaction();
    Ok(())
}

/// Commits the branch. `Ok`: the messages for the client.
pub async fn commit_branch(
    conn: &mut Connection,
    txn: &mut Transaction,
    branch: Branch,
    commit: Option<&[u8]>,
) -> Result<Result<Vec<u8>, FailedCommit>, End> {
    txn.writes.prepared_level = None;
    let Some(xid) = txn.binding.xid() else { return commit_checked(conn, txn, branch, commit).await };
    txn.binding.set_paused(true);
    let resource = conn.resource.clone();
    conn.close_gate().await;
    // From here on a cancel request would hit the proxy's own statements.
    let _ours = conn.server.cancellable.ours().await;
    let (primary, number, lock_wait) = (conn.server.identity.clone(), conn.server.id, conn.lock_wait());
    let (activity, inherited) = (txn.binding.activity().clone(), txn.binding.inherited);
    let mut local_commit = LocalCommit { conn, txn, commit };
    let mut phase_one = PhaseOne {
        local: &mut local_commit,
        backend: &resource.backend,
        coordinator: &resource.coordinator,
        rules: &resource.rules,
        primary: &primary,
        xid,
        lock_wait,
        session: number,
        inherited,
        activity: &activity,
    };
    let outcome = Box::pin(phase_one.commit_branch(branch)).await;
    txn.binding.open_branch.after_phase_one(&outcome, &mut conn.client);
    txn.binding.set_paused(false);
    txn.reservations.release();
    txn.writes.counters.forget();
    Ok(match outcome {
        Ok(CommitOutcome::Committed(reply)) => Ok(reply.to_vec()),
        Ok(CommitOutcome::CommittedWithoutReply) => {
            let mut reply = Vec::new();
            // Only an explicit COMMIT has a command tag.
            if commit.is_some() {
                crate::wire::postgres::build::complete(&mut reply, "COMMIT");
            }
            Ok(reply)
        }
        Err(error) => {
            txn.binding.retry.note(&error);
            let lost = error.ends_session();
            let by_database = matches!(error, CommitError::Database(_));
            // The COMMIT's Parse and Bind get their replies before the error.
            let (mut queued, mut response) = (conn.pipeline.split(), Vec::new());
            if !lost {
                LocalCommit { conn, txn, commit }.run(&mut queued, &mut response).await?;
            }
            response.extend(commit_error_response(Some(xid), error));
            Err(FailedCommit { response, lost, by_database })
        }
    })
}

/// The ErrorResponse for a failed local commit. The server's own error is passed on unchanged.
pub fn commit_error_response(xid: Option<Xid>, error: CommitError) -> Vec<u8> {
    if let CommitError::Database(error) = error {
        return error.payload.to_vec();
    }
    ClientError::commit_failed(xid, &error).response()
}

impl LocalCommit<'_> {
    pub async fn run(&mut self, pipeline: &mut Pipeline, reply: &mut Vec<u8>) -> io::Result<RunResult> {
        let Connection { client, server, .. } = &mut *self.conn;
        let mut ran = pipeline.run(&mut server.packets, client, reply).await?;
        self.conn.observe(&mut ran);
        Ok(ran)
    }
}

impl Local for LocalCommit<'_> {
    /// Without other unique keys and without triggers that may assign keys, a row's before image has the same
    /// lock keys.
    fn keys_are_known(&self, branch: &Branch) -> bool {
        let plain = |entry: &Arc<Entry>| {
            !entry.postgres.fires && entry.table.as_ref().is_ok_and(|t| t.has_no_other_unique())
        };
        let all_captured =
            branch.postgres.uncaptured.is_empty() && branch.postgres.moved.is_empty() && !branch.relinked;
        // A refusal after Register would doom the global transaction.
        let may_be_refused =
            |entry: &Arc<Entry>| entry.postgres.layout.as_ref().is_some_and(|layout| layout.unvalidated);
        all_captured
            && branch.postgres.unexplained.is_empty()
            && branch.tables.iter().all(|entry| plain(entry) && !may_be_refused(entry))
    }

    async fn images(&mut self, branch: &mut Branch) -> Result<AfterImages, CommitError> {
        Box::pin(self.read_images(branch)).await
    }

    async fn client_gone(&mut self) {
        self.conn.client.gone().await;
    }

    fn part_limit(&self) -> usize {
        PART_LIMIT
    }

    fn row_limit(&self) -> usize {
        ROW_LIMIT
    }

    fn can_prepare(&self) -> bool {
        self.conn.resource.backend.mode().may_prepare()
    }

    async fn check_finishable(&mut self) -> Result<(), CommitError> {
        self.check_owner().await
    }

    async fn commit(&mut self, undo: &UndoRows<'_>) -> io::Result<CommitAttempt> {
        let mut pipeline = Pipeline::default();
        self.conn.statements.names_in_use = true;
        let queries = &mut self.txn.writes.counters;
        queries.queue(&mut pipeline, InternalQuery::Durable, Vec::new(), ReplyAction::Drop);
        let marks = std::mem::take(&mut self.txn.writes.marks);
        if undo.prepare.is_some() {
            let params = marks.into_params(undo.xid);
            queries.queue(&mut pipeline, InternalQuery::MarkWrites, params, ReplyAction::Drop);
        }
        for (at, part) in undo.parts.iter().enumerate().rev() {
            let values = vec![
                Some(undo.xid.to_string().into_bytes()),
                Some(undo.branch.as_u64().to_be_bytes().to_vec()),
                Some((at as u16).to_be_bytes().to_vec()),
                Some((undo.parts.len() as u16).to_be_bytes().to_vec()),
                Some(part.to_vec()),
            ];
            queries.queue(&mut pipeline, InternalQuery::Undo, values, ReplyAction::Drop);
        }
        pipeline.append(self.conn.pipeline.split());
        let attempt = match &undo.prepare {
            Some(name) => self.prepare_transaction(pipeline, name).await?,
            None => self.finish(pipeline).await?,
        };
        self.txn.writes.counters.answered(false);
        if matches!(attempt, CommitAttempt::Refused(_)) {
            self.txn.writes.counters.prepare_again();
        }
        Ok(attempt)
    }

    async fn roll_back_local_transaction(&mut self) {
        let mut pipeline = Pipeline::default();
        pipeline.poison();
        pipeline.sync(ReplyAction::Drop);
        // If the connection is lost, the server rolls back by itself.
        let ran = self.conn.run_own(&mut pipeline).await;
        if ran.is_ok_and(|ran| ran.ready.is_some_and(|status| status != IDLE)) {
            let _ = self.conn.query_with_sync("ROLLBACK").await;
        }
    }
}

impl LocalCommit<'_> {
    /// Runs `pipeline`, followed by the client's COMMIT or the Sync that commits.
    pub async fn finish(&mut self, mut pipeline: Pipeline) -> io::Result<CommitAttempt> {
        let mut reply = Vec::new();
        let in_block = self.conn.state.text_block;
        let syncs =
            self.commit.is_some() && self.conn.state.last && !in_block && !self.conn.state.pipelined();
        match self.commit {
            Some(frame) => {
                pipeline.pass_with(frame, Expected::Execute, commit_action(&self.conn.state));
                if syncs {
                    pipeline.sync(ReplyAction::Drop);
                }
            }
            None => {
                if self.conn.state.queried {
                    pipeline.query_nothing();
                }
                if in_block {
                    queue_internal(
                        &mut pipeline,
                        &self.conn.server.own_name(),
                        "COMMIT",
                        ReplyAction::DropUnlessError,
                    );
                }
                pipeline.sync(ReplyAction::Drop);
            }
        }
        let ran = self.run(&mut pipeline, &mut reply).await?;
        self.conn.state.synced = ran.ready.filter(|_| syncs);
        if let Some((error, _)) = ran.error {
            // An error up to and including the commit is definite: the server has rolled back.
            self.conn.forward_async(&reply);
            return Ok(CommitAttempt::Refused(ServerError { code: 0, payload: error.frame }));
        }
        // In a failed transaction COMMIT returns the tag ROLLBACK, without an error.
        let committed = ran.tags.last().is_some_and(|t| t == "COMMIT" || t == "PREPARE TRANSACTION");
        let done = match self.commit {
            Some(_) => committed,
            None => ran.ready == Some(IDLE) && (committed || !in_block),
        };
        if done
            && self.commit.is_none()
            && self.conn.state.queried
            && self.txn.binding.is_bound()
            && let Some(undone) = self.undone().await?
        {
            return Ok(undone);
        }
        let reply = Bytes::from(reply);
        Ok(match (done, ran.doubtful) {
            (true, false) => CommitAttempt::Done(reply),
            // The wait for replication was cancelled, so the commit is not confirmed.
            (true, true) => CommitAttempt::Unconfirmed(reply),
            (false, _) => CommitAttempt::InDoubt,
        })
    }

    /// After a Query in a pipeline, PostgreSQL 18 answers a Sync as if it had committed, but the next message
    /// may fail and roll everything back. So the proxy sends a harmless message, and trusts the commit only
    /// if that succeeds.
    async fn undone(&mut self) -> io::Result<Option<CommitAttempt>> {
        let (mut probe, name) = (Pipeline::default(), self.conn.server.own_name());
        probe.parse(&name, "", &[], ReplyAction::Drop);
        probe.close(b'S', &name);
        probe.sync(ReplyAction::Drop);
        let ran = self.run(&mut probe, &mut Vec::new()).await?;
        let Some((error, _)) = ran.error else { return Ok(None) };
        if Fault::read(error.body()).state != INTERNAL_ERROR {
            return Ok(Some(CommitAttempt::InDoubt));
        }
        self.conn.state.due = Some(Due { frame: error.frame.to_vec(), at_sync: false });
        Ok(Some(CommitAttempt::Refused(ServerError { code: 0, payload: error.frame })))
    }
}
