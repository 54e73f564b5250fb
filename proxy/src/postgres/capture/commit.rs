//! The PostgreSQL steps of phase one. It runs at the client's COMMIT, or at the Sync that ends an implicit
//! transaction.

use super::counters::InternalQuery;
use crate::{
    backend::Entry,
    postgres::{
        End, IDLE, Session,
        multi_statement::queue_internal,
        pipeline::{Expected, Pipeline, ReplyAction, RunResult},
        sync::Due,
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
    pub session: &'a mut Session,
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

impl Session {
    /// Runs the client's COMMIT.
    pub async fn commit(&mut self, frame: &[u8], chain: bool) -> Result<(), End> {
        if let Some(why) = self.state.ended.take() {
            self.send().await?;
            if !self.state.skipping {
                self.reply.error(&why);
                self.state.skipping = true;
            }
            return self.end_refused().await;
        }
        self.count_what_is_deferred().await;
        if !self.writes.may_have_written() && self.expects_counts() && !self.checks_local_writes() {
            // Prove that nothing was written, and commit, in one round trip.
            self.queue_counters(InternalQuery::Proof);
        } else {
            if self.expects_counts() || self.defers_uncounted().await {
                self.fire_deferred();
            }
            match self.checks_local_writes() {
                true => self.check_before().await?,
                // The undo record must precede the queued messages.
                false => self.check_counters().await?,
            }
        }
        if self.state.skipping {
            return self.end_if_refused().await;
        }
        let failed = self.state.failed();
        let branch = self.writes.branch.take().filter(|b| !b.is_empty() && !failed);
        self.binding.finish_write(branch.is_some());
        let Some(branch) = branch else {
            // Nothing was written, or the transaction has failed. The server's COMMIT or ROLLBACK tag is
            // passed on.
            self.state.ended = None;
            self.pipeline.give(frame, Expected::Execute, self.commit_action());
            self.send().await?;
            self.writes.counters.forget();
            if self.state.skipping {
                return self.end_if_refused().await;
            }
            match failed {
                true => self.binding.open_branch.roll_back(&mut self.client),
                false => self.binding.open_branch.complete(),
            }
            self.state.set_block(chain);
            self.statements.end_of_transaction();
            return Ok(());
        };
        match self.commit_branch(branch, Some(frame)).await? {
            Ok(reply) => {
                self.reply.bytes.extend(&reply);
                if let Some(level) = self.writes.prepared_level.take().filter(|_| chain) {
                    self.query_alone(&format!("BEGIN ISOLATION LEVEL {level}")).await?;
                }
                self.state.set_block(chain);
                // This commit stands even if later statements of the same message fail.
                if self.state.last { Ok(()) } else { self.flush_reply().await }
            }
            Err(FailedCommit { response, lost, .. }) => {
                self.state.block = false;
                self.reply.bytes.extend(response);
                if lost {
                    return Err(End::Done);
                }
                self.state.skipping = true;
                self.end_refused().await
            }
        }
    }

    /// The client does not see the result of the proxy's own COMMIT.
    fn commit_action(&self) -> ReplyAction {
        if self.state.text_block { ReplyAction::DropUnlessError } else { ReplyAction::Pass }
    }

    /// After an earlier error the COMMIT was skipped. A refusal by the counters must still end the
    /// transaction.
    async fn end_if_refused(&mut self) -> Result<(), End> {
        if std::mem::take(&mut self.state.refused) { self.end_refused().await } else { Ok(()) }
    }

    /// A refused COMMIT ends the local transaction, as a failed one does.
    async fn end_refused(&mut self) -> Result<(), End> {
        self.state.synced = None;
        self.pipeline.sync(ReplyAction::Drop);
        self.state.poisoned = false;
        let ran = self.run_internal().await?;
        if ran.ready.is_some_and(|status| status != IDLE) {
            self.query_alone("ROLLBACK").await?;
        }
        self.writes.branch = None;
        self.state.set_block(false);
        self.writes.counters.forget();
        self.statements.end_of_transaction();
        Ok(())
    }

    /// Commits the branch. `Ok`: the messages for the client.
    pub async fn commit_branch(
        &mut self,
        branch: Branch,
        commit: Option<&[u8]>,
    ) -> Result<Result<Vec<u8>, FailedCommit>, End> {
        self.writes.prepared_level = None;
        let Some(xid) = self.binding.xid() else { return self.commit_checked(branch, commit).await };
        self.binding.start_phase_one();
        let resource = self.resource.clone();
        self.close_gate().await;
        // From here on a cancel request would hit the proxy's own statements.
        let _ours = self.server.cancellable.ours().await;
        let (primary, number, lock_wait) = (self.server.identity.clone(), self.server.id, self.lock_wait());
        let activity = self.binding.activity().clone();
        let mut local_commit = LocalCommit { session: self, commit };
        let mut phase_one = PhaseOne {
            local: &mut local_commit,
            backend: &resource.backend,
            coordinator: &resource.coordinator,
            rules: &resource.rules,
            primary: &primary,
            xid,
            lock_wait,
            session: number,
            activity: &activity,
        };
        let settled = Box::pin(phase_one.commit_branch(branch)).await;
        self.binding.open_branch.after_phase_one(&settled, &mut self.client);
        self.binding.set_paused(false);
        self.writes.counters.forget();
        Ok(match settled {
            Ok(CommitOutcome::Committed(reply)) => Ok(reply.to_vec()),
            Ok(CommitOutcome::CommittedWithoutReply) => {
                let mut told = Vec::new();
                // Only an explicit COMMIT has a command tag.
                if commit.is_some() {
                    crate::wire::postgres::build::complete(&mut told, "COMMIT");
                }
                Ok(told)
            }
            Err(error) => {
                self.binding.retry.note(&error);
                let lost = error.ends_session();
                let by_database = matches!(error, CommitError::Database(_));
                Err(FailedCommit { response: commit_error_response(Some(xid), error), lost, by_database })
            }
        })
    }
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
        let Session { client, server, .. } = &mut *self.session;
        let mut ran = pipeline.run(&mut server.packets, client, reply).await?;
        self.session.observe(&mut ran);
        Ok(ran)
    }
}

impl Local for LocalCommit<'_> {
    /// Without other unique keys and without triggers that may assign keys, a row's before image has the same
    /// lock keys.
    fn keys_are_known(&self, branch: &Branch) -> bool {
        let plain =
            |entry: &Arc<Entry>| !entry.fires && entry.table.as_ref().is_ok_and(|t| t.has_no_other_unique());
        let told = branch.uncaptured.is_empty() && branch.moved.is_empty() && !branch.relinked;
        // A refusal after Register would doom the global transaction.
        let may_be_refused =
            |entry: &Arc<Entry>| entry.layout.as_ref().is_some_and(|layout| layout.unvalidated);
        told && branch.unexplained.is_empty()
            && branch.tables.iter().all(|entry| plain(entry) && !may_be_refused(entry))
    }

    async fn images(&mut self, branch: &mut Branch) -> Result<AfterImages, CommitError> {
        Box::pin(self.read_images(branch)).await
    }

    async fn client_gone(&mut self) {
        self.session.client.gone().await;
    }

    fn part_limit(&self) -> usize {
        PART_LIMIT
    }

    fn row_limit(&self) -> usize {
        ROW_LIMIT
    }

    fn can_prepare(&self) -> bool {
        self.session.resource.backend.mode().may_prepare()
    }

    async fn check_finishable(&mut self) -> Result<(), CommitError> {
        self.check_owner().await
    }

    async fn commit(&mut self, undo: &UndoRows<'_>) -> io::Result<CommitAttempt> {
        let mut pipeline = Pipeline::default();
        self.session.statements.names_in_use = true;
        let queries = &mut self.session.writes.counters;
        queries.queue(&mut pipeline, InternalQuery::Durable, Vec::new(), ReplyAction::Drop);
        let marks = std::mem::take(&mut self.session.writes.marks);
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
        let attempt = match &undo.prepare {
            Some(name) => self.prepare_transaction(pipeline, name).await?,
            None => self.finish(pipeline).await?,
        };
        self.session.writes.counters.answered(false);
        if matches!(attempt, CommitAttempt::Refused(_)) {
            self.session.writes.counters.prepare_again();
        }
        Ok(attempt)
    }

    async fn roll_back_local_transaction(&mut self) {
        let mut pipeline = Pipeline::default();
        pipeline.poison();
        pipeline.sync(ReplyAction::Drop);
        // If the connection is lost, the server rolls back by itself.
        let ran = self.session.internal(&mut pipeline).await;
        if ran.is_ok_and(|ran| ran.ready.is_some_and(|status| status != IDLE)) {
            let _ = self.session.query_alone("ROLLBACK").await;
        }
    }
}

impl LocalCommit<'_> {
    /// Runs `pipeline`, followed by the client's COMMIT or the Sync that commits.
    pub async fn finish(&mut self, mut pipeline: Pipeline) -> io::Result<CommitAttempt> {
        let mut reply = Vec::new();
        let in_block = self.session.state.text_block;
        let syncs =
            self.commit.is_some() && self.session.state.last && !in_block && !self.session.state.pipelined();
        match self.commit {
            Some(frame) => {
                pipeline.give(frame, Expected::Execute, self.session.commit_action());
                if syncs {
                    pipeline.sync(ReplyAction::Drop);
                }
            }
            None => {
                if self.session.state.queried {
                    pipeline.query_nothing();
                }
                if in_block {
                    queue_internal(
                        &mut pipeline,
                        &self.session.server.own_name(),
                        "COMMIT",
                        ReplyAction::DropUnlessError,
                    );
                }
                pipeline.sync(ReplyAction::Drop);
            }
        }
        let ran = self.run(&mut pipeline, &mut reply).await?;
        self.session.state.synced = ran.ready.filter(|_| syncs);
        if let Some((error, _)) = ran.error {
            // An error up to and including the commit is definite: the server has rolled back.
            self.session.forward_async(&reply);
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
            && self.session.state.queried
            && self.session.binding.is_bound()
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
        let (mut probe, name) = (Pipeline::default(), self.session.server.own_name());
        probe.parse(&name, "", &[], ReplyAction::Drop);
        probe.close(b'S', &name);
        probe.sync(ReplyAction::Drop);
        let ran = self.run(&mut probe, &mut Vec::new()).await?;
        let Some((error, _)) = ran.error else { return Ok(None) };
        if Fault::read(error.body()).state != INTERNAL_ERROR {
            return Ok(Some(CommitAttempt::InDoubt));
        }
        self.session.state.due = Some(Due { frame: error.frame.to_vec(), at_sync: false });
        Ok(Some(CommitAttempt::Refused(ServerError { code: 0, payload: error.frame })))
    }
}
