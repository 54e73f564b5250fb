//! What a session of either dialect does for its reads: before a guarded statement, before a write, and at a commit.

use super::{
    read::Read,
    reader::{Access, ReadSession},
    writers::{Unexamined, Writer, writers_met},
};
use crate::{ClientError, ErrorKind, isolation::lock_check::CheckError, server_wait::Stopped};
use atone_protocol::{
    CallError, Xid,
    client::ReadEnd,
    dependencies::{COMMIT_WAIT, Decisions, NextStep, Strength},
    view::Moment,
};
use std::{
    collections::BTreeSet,
    io,
    time::{Duration, Instant},
};

/// Why a step has not passed.
pub enum Halt<Stop> {
    /// A method of the session has failed.
    Stop(Stop),
    /// A wait has ended early.
    Stopped(Stopped),
    /// The local transaction must be rolled back.
    RollBack(ClientError),
    /// The client has some of its reply, and must not get the rest. So its connection ends.
    Disconnect(io::Error),
}

impl<Stop> Halt<Stop> {
    fn unexamined(why: Unexamined<Stop>) -> Self {
        match why {
            Unexamined::Stop(stop) => Self::Stop(stop),
            Unexamined::NoLeader(error) => Self::unchecked(&error),
        }
    }

    fn unchecked(error: &CallError) -> Self {
        Self::RollBack(ClientError::unchecked_reads(error))
    }
}

/// When the dependencies are checked.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum CommitCheck {
    /// Before a write, only a rollback matters.
    Early,
    /// At the local commit, the transaction also waits for the undecided writers. A global one leaves that to the coordinator.
    Final,
}

/// Waits for the transactions whose undecided rows a statement would read. This is only advice, since the view may lack the newest
/// branches. Those that it does not wait for become dependencies when the statement is examined.
pub async fn await_writers<R: ReadSession>(
    session: &mut R,
    statement: R::Statement,
) -> Result<Access, Halt<R::Stop>> {
    let now = session.resource().undecided.mark();
    let read = Read::new(statement, session.binding().joined(), now, ReadEnd::At(now), None);
    let writers: BTreeSet<Xid> = match writers_met(session, &read).await {
        Ok(writers) => writers.into_keys().filter_map(Writer::xid).collect(),
        Err(Unexamined::Stop(stop)) => return Err(Halt::Stop(stop)),
        Err(Unexamined::NoLeader(_)) => BTreeSet::new(),
    };
    if writers.is_empty() {
        return Ok(Access::Unknown);
    }
    let access = session.access(&read.statement).await.map_err(Halt::Stop)?;
    if access == Access::Granted {
        await_guard(session, writers).await?;
        session.renew_snapshot().await.map_err(Halt::Stop)?;
    }
    Ok(access)
}

/// Waits for the [writers of a parent's children](super::child_writers), which the view has listed after the moment `since`.
pub async fn await_children<R: ReadSession>(
    session: &mut R,
    writers: BTreeSet<Xid>,
    read: &str,
    since: Moment,
) -> Result<(), Halt<R::Stop>> {
    let left = await_guard(session, writers).await?;
    session.log().depend_on(left.undecided.into_iter().chain(left.rolling_back), read, since);
    session.renew_snapshot().await.map_err(Halt::Stop)
}

/// Waits for these transactions as long as for a row lock. A cycle or the timeout is no error.
pub async fn await_guard<R: ReadSession>(
    session: &mut R,
    writers: BTreeSet<Xid>,
) -> Result<Decisions, Halt<R::Stop>> {
    let begun = Instant::now();
    let Some((limit, before)) = session.guard_wait().await.map_err(Halt::Stop)? else {
        return Ok(Decisions::default());
    };
    let writers = Vec::from_iter(writers);
    match await_decisions(session, writers.clone(), before, begun, limit).await {
        // The commit needs a leader too, and then checks these writers.
        Err(Halt::RollBack(_)) => Ok(Decisions { undecided: writers, ..Decisions::default() }),
        other => other,
    }
}

/// Waits at the leader, unless the client cancels after `begun`.
async fn await_decisions<R: ReadSession>(
    session: &mut R,
    writers: Vec<Xid>,
    before: NextStep,
    begun: Instant,
    limit: Duration,
) -> Result<Decisions, Halt<R::Stop>> {
    let decisions = session.lock_check().await_decisions(writers, before, begun, limit).await;
    decisions.map_err(|error| match error {
        CheckError::Stopped(stopped) => Halt::Stopped(stopped),
        CheckError::Call(error) | CheckError::Unskippable(error) => Halt::unchecked(&error),
    })
}

async fn examine_logged_reads<R: ReadSession>(session: &mut R) -> Result<(), Unexamined<R::Stop>> {
    let mut log = std::mem::take(session.log());
    let examined = log.make_dependencies(session).await;
    *session.log() = log;
    examined
}

/// Examines the transaction's reads if the log is full.
pub async fn make_room<R: ReadSession>(session: &mut R) -> Result<(), R::Stop> {
    // Without a leader the reads stay in the log, and the commit tries again.
    if session.log().is_full()
        && let Err(Unexamined::Stop(stop)) = examine_logged_reads(session).await
    {
        return Err(stop);
    }
    Ok(())
}

/// Tells the coordinator of the undecided rows that global transactions have read. The client must not have the end of its reply
/// yet, because it may go on with another connection, and commit through another proxy.
pub async fn report<R: ReadSession>(session: &mut R) -> Result<(), Halt<R::Stop>> {
    let mut log = std::mem::take(session.log());
    let reported = log.report(session).await;
    *session.log() = log;
    reported.map_err(|why| match why {
        Unexamined::Stop(stop) => Halt::Stop(stop),
        Unexamined::NoLeader(error) => Halt::Disconnect(io::Error::other(format!(
            "cannot record what a global transaction has loaded: {error}"
        ))),
    })
}

/// Fails a transaction that is about to write, if one of its reads has been undone by now. `update` is the write if it is an UPDATE
/// that [may save](super::ReadLog::may_be_saved) an earlier transaction's read.
pub async fn prepare_write<R: ReadSession>(
    session: &mut R,
    update: Option<R::Statement>,
) -> Result<(), Halt<R::Stop>> {
    if let Some(update) = update {
        let mut log = std::mem::take(session.log());
        let noted = Box::pin(log.note_save(session, &update)).await;
        *session.log() = log;
        noted.map_err(Halt::unexamined)?;
    }
    check(session, CommitCheck::Early).await
}

/// Examines the transaction's reads, and then checks the writers that they depend on.
pub async fn check<R: ReadSession>(session: &mut R, when: CommitCheck) -> Result<(), Halt<R::Stop>> {
    examine_logged_reads(session).await.map_err(Halt::unexamined)?;
    if session.binding().xid().is_none() {
        session.log().keep_tagged_dependencies();
    }
    if session.log().dependencies.is_empty() {
        return Ok(());
    }
    Box::pin(check_dependencies(session, when)).await
}

async fn check_dependencies<R: ReadSession>(session: &mut R, when: CommitCheck) -> Result<(), Halt<R::Stop>> {
    let resource = session.resource();
    let undecided = &resource.undecided;
    let xid = session.binding().xid();
    let lock_wait = session.lock_wait();
    let dependencies = &mut session.log().dependencies;
    undecided.view().peek(|view| dependencies.forget_committed(view, xid));
    if let Some(read) = dependencies.on(Writer::Unknown, undecided) {
        return Err(Halt::RollBack(ClientError::dependency(ErrorKind::Retry, &read.failure())));
    }

    // After an election the view may take a commit for a rollback, so the leader confirms each.
    let mut rolled_back =
        [Strength::Firm, Strength::Yielding].map(|strength| dependencies.writers(strength)).concat();
    rolled_back.retain(|writer| undecided.view().peek(|view| view.is_rolled_back(*writer)) == Some(true));
    let begun = Instant::now();
    await_commits(session, rolled_back, NextStep::Commit, Duration::ZERO).await?;

    match (when, xid) {
        (CommitCheck::Early, _) => {}
        (CommitCheck::Final, None) => {
            let firm = session.log().dependencies.writers(Strength::Firm);
            await_commits(session, firm, NextStep::FirmCommit, lock_wait).await?;
            let yielding = session.log().dependencies.writers(Strength::Yielding);
            await_commits(session, yielding, NextStep::Commit, COMMIT_WAIT.saturating_sub(begun.elapsed()))
                .await?;
        }
        // The coordinator refuses the branch, or the global commit, if one of the writers rolls back.
        (CommitCheck::Final, Some(xid)) => {
            let dependencies = &mut session.log().dependencies;
            dependencies.send(xid, undecided, lock_wait).await.map_err(|error| Halt::unchecked(&error))?;
            *dependencies = Default::default();
        }
    }
    Ok(())
}

/// Waits up to `limit` for the decisions of some of the transaction's writers. After an error their dependencies stay, because the
/// client may go on after ROLLBACK TO.
async fn await_commits<R: ReadSession>(
    session: &mut R,
    mut writers: Vec<Xid>,
    before: NextStep,
    limit: Duration,
) -> Result<(), Halt<R::Stop>> {
    if writers.is_empty() {
        return Ok(());
    }
    let resource = session.resource();
    let begun = Instant::now();
    let decisions = await_decisions(session, writers.clone(), before, begun, limit).await?;
    let log = session.log();
    let first_read = |writers: &[Xid]| {
        writers.iter().find_map(|writer| log.dependencies.on(Writer::Known(*writer), &resource.undecided))
    };

    let rolled_back = [&decisions.rolling_back[..], &decisions.undone].concat();
    if let Some(read) = first_read(&rolled_back) {
        let is_yielding =
            read.writer.is_some_and(|writer| log.dependencies.writers(Strength::Yielding).contains(&writer));
        rolled_back.iter().for_each(|writer| log.failed_by(*writer));
        if !decisions.rolling_back.is_empty() {
            // The client's next attempt should find the rows restored. If this wait fails, that attempt may fail too.
            let _ = await_decisions(
                session,
                decisions.rolling_back,
                NextStep::ReadWithRowLocks,
                begun,
                COMMIT_WAIT,
            )
            .await;
        }
        let is_blocked =
            resource.undecided.view().peek(|view| read.writer.is_some_and(|writer| view.is_blocked(writer)));
        let advises =
            is_yielding && resource.rules.isolation == atone_proxy_io::config::Isolation::ReadSpeculative;
        let failure = ClientError::dependency(ErrorKind::Retry, &read.failure());
        return Err(Halt::RollBack(if is_blocked == Some(true) {
            ClientError::blocked_dependency(&read)
        } else if advises {
            failure.because(
                "With isolation = \"read_checked\", only the rows that a read loads can cause this error",
            )
        } else {
            failure
        }));
    }

    // The leader ends a wait early only in a cycle.
    if let Some(read) = first_read(&decisions.undecided).filter(|_| before == NextStep::FirmCommit) {
        return Err(Halt::RollBack(if begun.elapsed() < limit {
            ClientError::dependency(
                ErrorKind::Deadlock,
                &read.describe("and the wait for its decision has ended in a deadlock"),
            )
        } else {
            ClientError::dependency(
                ErrorKind::LockTimeout,
                &read.describe("which is still undecided at the lock wait timeout"),
            )
        }));
    }
    if limit.is_zero() {
        writers.retain(|writer| !decisions.undecided.contains(writer));
    }
    log.dependencies.remove(&writers);
    Ok(())
}
