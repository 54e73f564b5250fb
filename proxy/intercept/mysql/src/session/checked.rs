//! One run of a write that reads other rows, at `read_committed`.
//!
//! Those rows are its *sources*, such as the rows of `b` in `INSERT INTO a SELECT … FROM b`. The write waits for their writers
//! before it runs, and they are checked again before it commits. It is repeated if one was undone meanwhile.
//!
//! `tx.sources` carries that check through the stages of the write. It starts as `Unchecked`, and becomes `Passed`, or `Undone`
//! if a writer was rolled back.
//!
//! A `Reading` describes what a statement reads, and how. `Rerun` is what the statement keeps from run to run, such as its budget
//! of repeats. A *mark* is a point in the history of the proxy's copy of the global locks.
//!
//! Two functions also serve checked reads. `needs_own_transaction` tells whether a read must be wrapped in a transaction, and
//! `fail_checked` fails a statement of either kind.

use super::Session;
use crate::service_reads::is_denied;
use crate::{
    capture::Attempt,
    isolation::{Rerun, Restart},
    link::{Check, End, Link},
    local::stop_checked,
    settings::SETTING,
    statement::{Route, Statement},
    transaction::{ReadVerdict, Reading, Sources, Transaction, check_sources, renew_sources},
};
use atone_proxy_branch::ClientError;
use atone_proxy_coordinator_client::view::Window;
use atone_proxy_io::wire::mysql::packet;
use atone_proxy_isolation::{BUFFER_LIMIT, kept_snapshot::KeptSnapshot};

/// A write whose sources are checked.
pub(crate) struct CheckedWrite {
    reading: Reading,
    /// The statement is a local transaction of its own.
    autocommit: bool,
    /// How to begin the client's transaction again, if the statement is the first in it.
    restart: Option<Restart>,
}

impl CheckedWrite {
    pub(crate) async fn of(link: &mut Link, tx: &Transaction, reading: Reading) -> Result<Self, End> {
        let autocommit = link.state.autocommits();
        // A write's row locks last until its transaction ends, and the undo that it waits for may need them. So a second run
        // needs a rollback of the whole transaction, which is harmless only for the first statement in it.
        let restart = if autocommit { None } else { Restart::of(link, tx.has_written()).await? };
        Ok(Self { reading, autocommit, restart })
    }
}

/// Whether a read needs a transaction of the proxy around it, because it may write through its calls and would commit that before
/// its check.
///
/// Under LOCK TABLES it gets none, since a BEGIN would release the locks. In a global transaction or on a replica such calls are
/// refused anyway.
pub(crate) fn needs_own_transaction(link: &Link, reading: &Reading) -> bool {
    !reading.writes
        && reading.calls
        && link.state.autocommits()
        && !link.state.tables_locked()
        && reading.xid.is_none()
        && !link.resource.backend.is_read_only()
}

impl Session {
    /// Runs the write once by its `route`, between the two checks of its sources.
    pub(super) async fn run_checked_write(
        &mut self,
        write: &CheckedWrite,
        route: &Route,
        statement: &Statement,
        rerun: &mut Rerun,
    ) -> Result<Attempt, End> {
        let CheckedWrite { reading, autocommit, restart } = write;
        let autocommit = *autocommit;

        // Wait for the writers of the rows that it reads.
        if let ReadVerdict::Failed(error) = self.await_sources(reading, statement).await? {
            return self.fail_checked(reading.failure(&error), autocommit).await;
        }
        // The reply to LOAD DATA LOCAL cannot be held back as a whole, because it begins with the request for the client's file.
        if statement.plan().loads_local_file() {
            let attempt = if autocommit {
                // Its commit checks its sources.
                Box::pin(self.run_once(route, statement, rerun)).await
            } else {
                Box::pin(self.run_load_in_transaction(route, statement, rerun)).await
            };
            self.tx.sources = None;
            return attempt;
        }

        // Run it, and hold its reply back. An autocommit write has committed by the time of its reply, so the memory budget must
        // not refuse that reply.
        if autocommit {
            self.link.client.hold_committed_up_to(BUFFER_LIMIT);
        } else {
            self.link.client.buffer_up_to(BUFFER_LIMIT);
        }
        let attempt = Box::pin(self.run_once(route, statement, rerun)).await;
        let Self { link, tx, .. } = self;
        let held = link.client.release_whole();
        if attempt? == Attempt::Repeat {
            return Ok(Attempt::Repeat);
        }
        let held = match held {
            Ok(held) => held,
            // The error suggests `read_uncommitted`, and `SETTING` is the variable for that, `@atone_isolation`.
            Err(overflow) => {
                return self
                    .fail_checked(ClientError::result_too_large(overflow, Some(SETTING)), autocommit)
                    .await;
            }
        };

        // Check the sources, unless the reply is an error or the write's commit has checked them. An autocommit write always has
        // such a commit. A CALL may have ended without one, and its sources are then still `Unchecked`.
        let has_failed = held.get(packet::HEADER) == Some(&0xff);
        let was_checked_by_commit = autocommit
            && (statement.plan().is_write() || !matches!(tx.sources, Some(Sources::Unchecked(..))));
        let needs_check = !has_failed && !was_checked_by_commit;
        let check = if needs_check { check_sources(link, tx).await? } else { Check::Passed };

        // `restart` has the statements that begin the client's transaction again. They cannot restore an XA transaction.
        let restart = restart.as_ref().filter(|_| link.server.xa().is_none());

        // After an undo the write runs again if it can. Both the check above and that of the commit leave `Undone` in
        // `tx.sources` if they have met one.
        let was_undone = matches!(tx.sources.take(), Some(Sources::Undone));
        let can_begin_anew = autocommit || restart.is_some();
        let runs_again = was_undone && can_begin_anew && reading.repeats && rerun.spend();
        if !runs_again {
            return match check {
                // If the commit's check has failed, `held` has its error.
                Check::Passed => {
                    link.client.write(&held).await.map(|()| Attempt::Answered).map_err(End::from)
                }
                Check::Failed(failure) => self.fail_checked(failure, autocommit).await,
            };
        }

        // A row that it has read was undone. Take the run back: drop its warnings, and note that the client does not get its
        // error. In an open transaction, `restart` rolls back and begins again, so the proxy forgets that transaction's state
        // too.
        link.diagnostics.statement_discarded();
        tx.binding.write_log.retrying();
        if let Some(restart) = restart {
            if !restart.run(link).await? {
                // `false` makes the error say that the rows cannot be read again, and not that all attempts have failed.
                return self.fail_checked(ClientError::undone(SETTING, false), autocommit).await;
            }
            tx.branch = None;
            tx.writes = Default::default();
            tx.snapshot = KeptSnapshot::unknown_since(link.resource.undecided.mark());
            tx.reservations.release();
        }
        rerun.start_over();
        Ok(Attempt::Repeat)
    }

    /// Runs a LOAD DATA in an open transaction, and checks its sources afterwards. The client gets the request for its file at
    /// once, and only the rest of the reply is held back. The statement cannot run again, since the file is sent only once.
    async fn run_load_in_transaction(
        &mut self,
        route: &Route,
        statement: &Statement,
        rerun: &mut Rerun,
    ) -> Result<Attempt, End> {
        self.link.client.buffer_up_to(usize::MAX);
        let attempt = self.run_once(route, statement, rerun).await;
        let Self { link, tx, .. } = self;
        let held = link.client.release_whole();
        if attempt? == Attempt::Repeat {
            return Ok(Attempt::Repeat);
        }
        // If the memory budget has dropped the reply, the sequence id for an error is unknown. So the session ends.
        let held = held.map_err(|_| End::Done)?;

        // A transaction that has ended, as by a deadlock, has nothing left to check.
        if link.state.in_transaction()
            && let Some((_, sequence)) = packet::header(&held)
            && let Check::Failed(failure) = check_sources(link, tx).await?
        {
            link.state.reply_continues_at(sequence);
            return self.fail_checked(failure, false).await;
        }
        link.client.write(&held).await?;
        Ok(Attempt::Answered)
    }

    /// Waits for the writers of the rows that a statement will read. A statement for which the account lacks a privilege does not
    /// wait, because the delay would tell its client something of those rows. `Stands` means that the statement may run.
    pub(super) async fn await_sources(
        &mut self,
        reading: &Reading,
        statement: &Statement,
    ) -> Result<ReadVerdict, End> {
        let Self { link, tx, .. } = self;
        let now = link.resource.undecided.mark();
        tx.sources = Some(Sources::Unchecked(reading.rows.clone(), now));
        let window = Window::since(now);

        // Usually no undecided change concerns the rows, and there is nothing to wait for.
        if reading.rows.is_clear(&link.resource.undecided, reading.xid, window).await {
            return Ok(ReadVerdict::Stands);
        } else if statement.command.is_query() && is_denied(link, statement.sql.text()).await? {
            // It reads nothing, so no later stage may wait for its sources either.
            tx.sources = None;
            return Ok(ReadVerdict::Stands);
        }
        Box::pin(renew_sources(link, tx)).await
    }

    /// Sends an error in place of the reply that was held back. Unless the statement was in `autocommit`, its transaction is
    /// rolled back.
    ///
    /// A transaction outside a global one only gets this error. One that is bound to an xid is *aborted*: its later statements
    /// get the error too, so that they do not commit without the writes that were rolled back.
    pub(super) async fn fail_checked(
        &mut self,
        failure: ClientError,
        autocommit: bool,
    ) -> Result<Attempt, End> {
        let Self { link, tx, .. } = self;
        tx.sources = None;
        if autocommit || !tx.binding.is_bound() {
            stop_checked(link, tx, failure, autocommit).await?;
        } else {
            link.diagnostics.statement_discarded();

            // `autocommit` describes the session before the statement. If the session autocommits now, the transaction has ended
            // meanwhile. No later statement belongs to it then, so none gets the error.
            let has_ended = link.state.autocommits();
            tx.abort(link, failure.for_whole_transaction(), has_ended).await?;
        }
        Ok(Attempt::Answered)
    }
}
