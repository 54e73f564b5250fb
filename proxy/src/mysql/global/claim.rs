//! A write by which a worker takes jobs in a global transaction: one with SKIP LOCKED or LIMIT.
//!
//! Its rows cannot be reserved exactly, and the worker may act on them before Register. So they are checked before the
//! reply, and the write runs again if another transaction holds one.

use crate::{
    backend::{Hold, Reach},
    isolation::{lock_check::LockRequest, locks::Locks},
    mysql::{
        Connection, End,
        capture::{
            plan::{Method, Scope, plan_write},
            write::{Job, Ran, capture_and_run},
            write_error::{StatementError, WriteError},
        },
        connection::DEADLOCK,
        isolation::{local_writes::behavior::Behavior, lock_check, rerun::Rerun, skipping::Skipped},
    },
    txn::{Branch, ClientError},
    wire::text::mentions,
};
use atone_protocol::Xid;
use atone_undo_log::mysql::analyze::Verb;
use std::collections::BTreeSet;

pub struct Claim {
    rerun: Rerun,
}

impl Claim {
    /// `None` for another write, unless it can `rerun`. One that autocommits and may wait needs only Register.
    pub async fn of(
        conn: &mut Connection,
        job: Job<'_>,
        has_written: bool,
        rerun: Rerun,
    ) -> Result<Option<Box<Self>>, End> {
        let may_be = job.plan.write.verb != Verb::Insert
            && (mentions(job.text, b"LIMIT") || mentions(job.text, b"SKIP"));
        let behavior =
            may_be.then(|| Behavior::of_text(job.text, job.settings.mode, &BTreeSet::new())).flatten();
        let Some(behavior) = behavior.filter(|it| it.skips.is_some() || it.is_claim && !job.autocommit)
        else {
            return Ok((rerun.is_possible() && job.is_repeatable()).then(|| Box::new(Self { rerun })));
        };
        let rerun = behavior.rerun(conn, job.command, has_written).await?;
        Ok(Some(Box::new(Self { rerun })))
    }

    /// Like [`capture_and_run`]. `None`: the local transaction has been begun again, without the write.
    pub async fn run(
        &mut self,
        conn: &mut Connection,
        xid: Option<Xid>,
        branch: &mut Branch,
        job: Job<'_>,
    ) -> Result<Option<Ran>, WriteError> {
        let joined = if let Method::Matching(targets) = &job.plan.method { targets.as_slice() } else { &[] };
        let tables = joined.iter().map(|target| &target.entry).chain([&job.plan.entry]);
        let reach = Reach::only(tables.map(|entry| entry.name.clone()).collect());
        let (first, skipped) = (branch.changes.len(), Skipped::of(conn, xid, &reach, &self.rerun).await);
        let rewritten =
            skipped.exclude(conn, (job.text, job.command), |_, _| Some(job.plan.params.clone())).await;
        let mut planned = None;
        if let Some((text, command)) = rewritten.map_err(WriteError::End)? {
            let settings = conn.settings().await.map_err(WriteError::End)?;
            planned = plan_write(conn, &text, &[], &settings, Scope::Global)
                .await
                .ok()
                .map(|plan| (plan, text, command));
        }
        let job = planned.as_ref().map_or(job, |(plan, text, command)| Job {
            plan,
            text,
            sql: std::str::from_utf8(text).unwrap_or_default(),
            command,
            ..job
        });
        let hold = if planned.is_some() && job.autocommit { None } else { skipped.hold(conn).await };
        let (ran, was_held) = Hold::around(hold, capture_and_run(conn, branch, job)).await;
        let has_missed = match &ran {
            // Without the hold, the write selects other rows than its image query did, and is kept from changing them.
            Ok(_) => !was_held && branch.changes.len() == first,
            Err(WriteError::StatementError(
                StatementError::Server(error) | StatementError::Failed(error),
            )) => error.code == DEADLOCK && conn.server.deadlock_error.is_none(),
            Err(
                WriteError::StatementError(StatementError::Refused(_) | StatementError::Aborted(_))
                | WriteError::End(_),
            ) => false,
        };
        if has_missed && self.rerun.after_miss(conn).await.map_err(WriteError::End)? {
            return Ok(None);
        }
        let ran = ran?;
        let wanted = LockRequest { locks: Locks::since(branch, first), ..LockRequest::default() };
        let wait = self.rerun.lock_wait(conn);
        match lock_check(conn, xid).await_free(wanted, wait).await {
            Ok(()) => Ok(Some(ran)),
            Err(error) if self.rerun.is_due(conn, xid, &error, wait).await.map_err(WriteError::End)? => {
                Ok(None)
            }
            Err(error) => {
                let failure = ClientError::lock_check(xid, &error);
                Err(StatementError::Aborted(if job.autocommit {
                    failure
                } else {
                    failure.for_whole_transaction()
                })
                .into())
            }
        }
    }
}
