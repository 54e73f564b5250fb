//! One run of a statement at `read_committed`.
//!
//! Its reply is buffered until the coordinator confirms that no writer of the rows that it has read is undecided. It is
//! repeated if one was undone meanwhile. What a write reads is checked in the same way, before it commits.

use super::Session;
use crate::{
    capture::Attempt,
    isolation::{Rerun, Restart},
    link::{Check, End, Link},
    local::stop_checked,
    settings::SETTING,
    statement::{Route, Statement},
    transaction::{ReadVerdict, Reading, Sources, Transaction, check_read, check_sources, renew_sources},
};
use atone_proxy_io::wire::mysql::packet;
use atone_proxy_txn::{ClientError, isolation::BUFFER_LIMIT};

/// A statement whose reply is checked.
pub(crate) struct CheckedStatement {
    reading: Reading,
    /// The statement is a local transaction of its own.
    autocommit: bool,
    /// How to begin the client's transaction again, if the statement is a write and the first in it.
    restart: Option<Restart>,
}

impl CheckedStatement {
    pub(crate) async fn of(link: &mut Link, tx: &Transaction, reading: Reading) -> Result<Self, End> {
        let autocommit = link.state.autocommits();
        // A write keeps its row locks, so inside a transaction only the first statement can run again.
        let restart =
            if reading.writes && !autocommit { Restart::of(link, tx.has_written()).await? } else { None };
        Ok(Self { reading, autocommit, restart })
    }
}

/// Whether a read may write through its calls, and would commit that before its check. A BEGIN would release table locks, and in
/// a global transaction such calls are refused anyway.
pub(crate) fn needs_own_transaction(link: &Link, reading: &Reading) -> bool {
    !reading.writes
        && reading.calls
        && link.state.autocommits()
        && !link.state.tables_locked()
        && reading.xid.is_none()
}

impl Session {
    pub(super) async fn run_checked(
        &mut self,
        checked: &CheckedStatement,
        route: &Route,
        statement: &Statement,
        rerun: &mut Rerun,
    ) -> Result<Attempt, End> {
        let CheckedStatement { reading, autocommit, restart } = checked;
        let autocommit = *autocommit;

        // A write first waits for the writers of the rows that it reads.
        if reading.writes {
            self.tx.sources = Some(Sources::Unchecked(Box::new(reading.rows.clone()), Default::default()));
            if let ReadVerdict::Failed(error) = renew_sources(&mut self.link, &mut self.tx).await? {
                return self.fail_checked(reading.failure(&error), autocommit).await;
            }
        }

        // Run it, and hold its reply back.
        let since = if autocommit { self.link.resource.undecided.mark() } else { self.tx.snapshot_mark };
        if reading.writes && autocommit {
            self.link.client.hold_committed_up_to(BUFFER_LIMIT);
        } else {
            self.link.client.hold_up_to(BUFFER_LIMIT);
        }
        let attempt = Box::pin(self.run_once(route, statement, rerun)).await;
        let Self { link, tx, .. } = self;
        let held = link.client.release_whole();
        if attempt? == Attempt::Repeat {
            return Ok(Attempt::Repeat);
        }
        let held = match held {
            Ok(held) => held,
            Err(overflow) => {
                return self
                    .fail_checked(ClientError::result_too_large(overflow, Some(SETTING)), autocommit)
                    .await;
            }
        };

        // Check what it has read.
        let verdict = match held.get(packet::HEADER) {
            Some(0xff) => Check::Passed,
            // A write that autocommits has had its sources checked by its commit.
            _ if reading.writes && autocommit => Check::Passed,
            _ if reading.writes => check_sources(link, tx).await?,
            // In a transaction a read cannot be repeated, because the snapshot is fixed.
            _ => match check_read(link, reading, since, !autocommit).await? {
                ReadVerdict::Stands => Check::Passed,
                ReadVerdict::Undone(_) => {
                    tx.sources = (!reading.calls).then_some(Sources::Undone);
                    Check::Failed(ClientError::undone(SETTING, autocommit))
                }
                ReadVerdict::Failed(error) => Check::Failed(reading.failure(&error)),
            },
        };
        let restart = restart.as_ref().filter(|_| link.server.xa().is_none());
        let was_undone = matches!(tx.sources.take(), Some(Sources::Undone));
        let repeats = was_undone && (autocommit || restart.is_some()) && reading.repeats && rerun.spend();
        if !repeats {
            return match verdict {
                Check::Passed => Ok(link.client.write(&held).await.map(|()| Attempt::Answered)?),
                Check::Failed(failure) => self.fail_checked(failure, autocommit).await,
            };
        }

        // A row that it has read was undone. Take the run back.
        link.diagnostics.statement_discarded();
        tx.binding.write_log.retrying();
        if let Some(restart) = restart {
            if !restart.run(link).await? {
                return self.fail_checked(ClientError::undone(SETTING, false), autocommit).await;
            }
            tx.branch = None;
            tx.writes = Default::default();
            tx.reservations.release();
        }
        rerun.start_over();
        Ok(Attempt::Repeat)
    }

    /// Sends an error in place of the reply that was held back. Unless the statement was in `autocommit`, its transaction ends.
    async fn fail_checked(&mut self, failure: ClientError, autocommit: bool) -> Result<Attempt, End> {
        let Self { link, tx, .. } = self;
        tx.sources = None;
        if autocommit || !tx.binding.is_bound() {
            stop_checked(link, tx, failure, autocommit).await?;
        } else {
            link.diagnostics.statement_discarded();
            let has_ended = link.state.autocommits();
            tx.abort(link, failure.for_whole_transaction(), has_ended).await?;
        }
        Ok(Attempt::Answered)
    }
}
