//! A write by which a worker takes jobs in a global transaction: one with SKIP LOCKED or LIMIT.
//!
//! Its rows cannot be reserved exactly, and the worker may act on them before Register. So they are checked before the
//! reply, and the write runs again if another transaction holds one.

use crate::{
    backend::{Hold, Reach},
    isolation::{lock_check::LockRequest, locks::Locks},
    mysql::{
        capture::{Job, Ran, WriteError, capture_and_run},
        error::DEADLOCK,
        isolation::{Behavior, Rerun, Skipped},
        link::{End, Link},
        plan::plan_write,
        statement::Scope,
        transaction::Transaction,
    },
    txn::{Branch, ClientError},
    wire::text::mentions,
};
use atone_undo_log::mysql::analyze::Verb;
use std::collections::BTreeSet;

pub struct Claim {
    rerun: Rerun,
}

impl Claim {
    /// `None` for another write, unless it can `rerun`. One that autocommits and may wait needs only Register.
    pub async fn of(
        link: &mut Link,
        job: Job<'_>,
        has_written: bool,
        rerun: Rerun,
    ) -> Result<Option<Box<Self>>, End> {
        let may_be = job.plan.write.verb != Verb::Insert
            && (mentions(&job.statement.text, b"LIMIT") || mentions(&job.statement.text, b"SKIP"));
        let behavior = may_be
            .then(|| Behavior::of_text(&job.statement.text, job.settings.mode, &BTreeSet::new()))
            .flatten();
        let Some(behavior) = behavior.filter(|it| it.skips.is_some() || it.is_claim && !job.autocommit)
        else {
            return Ok((rerun.is_possible() && job.is_repeatable()).then(|| Box::new(Self { rerun })));
        };
        let rerun = behavior.rerun(link, &job.statement.command, has_written).await?;
        Ok(Some(Box::new(Self { rerun })))
    }

    /// Like [`capture_and_run`]. `None`: the local transaction has been begun again, without the write.
    pub async fn run(
        &mut self,
        link: &mut Link,
        tx: &mut Transaction,
        branch: &mut Branch,
        job: Job<'_>,
    ) -> Result<Option<Ran>, WriteError> {
        let xid = tx.xid();
        let joined = job.plan.targets();
        let tables = joined.iter().map(|target| &target.entry).chain([&job.plan.entry]);
        let reach = Reach::only(tables.map(|entry| entry.name.clone()).collect());
        let (first, skipped) = (branch.changes.len(), Skipped::of(link, xid, &reach, &self.rerun).await);
        let rewritten = skipped.exclude(link, job.statement, |_, _| Some(job.plan.params.clone())).await?;
        let mut planned = None;
        if let Some(statement) = &rewritten {
            let settings = link.settings().await?;
            planned = plan_write(link, &statement.text, &[], &settings, Scope::Global).await.ok();
        }
        let job = planned.as_ref().zip(rewritten.as_ref()).map_or(job, |(plan, statement)| Job {
            plan,
            statement,
            sql: std::str::from_utf8(&statement.text).unwrap_or_default(),
            ..job
        });
        let hold = if planned.is_some() && job.autocommit { None } else { skipped.hold(link).await };
        let (ran, was_held) = Hold::around(hold, capture_and_run(link, branch, job)).await;
        let has_missed = match &ran {
            // Without the hold, the write selects other rows than its image query did, and is kept from changing them.
            Ok(_) => !was_held && branch.changes.len() == first,
            Err(WriteError::Server(error) | WriteError::Failed(error)) => {
                error.code == DEADLOCK && !link.server.interrupts.is_victim()
            }
            Err(WriteError::Refused(_) | WriteError::Aborted(_) | WriteError::End(_)) => false,
        };
        if has_missed && self.rerun.after_miss(link).await? {
            return Ok(None);
        }
        let ran = ran?;
        let wanted = LockRequest { locks: Locks::since(branch, first), ..LockRequest::default() };
        let wait = self.rerun.lock_wait(link);
        match link.lock_check(xid).await_free(wanted, wait).await {
            Ok(()) => Ok(Some(ran)),
            Err(error) if self.rerun.is_due(link, tx, &error, wait).await? => Ok(None),
            Err(error) => {
                let failure = ClientError::lock_check(xid, &error);
                Err(WriteError::Aborted(if job.autocommit {
                    failure
                } else {
                    failure.for_whole_transaction()
                }))
            }
        }
    }
}
