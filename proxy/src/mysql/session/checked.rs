//! Runs a statement at `read_committed`.
//!
//! Its reply is buffered until the coordinator confirms that no writer of the rows that it has read is undecided. It is
//! repeated if one was undone meanwhile. What a write reads is checked in the same way, before it commits.

use super::Session;
use crate::{
    isolation::read_committed::{BUFFER_LIMIT, MAX_READS},
    mysql::{
        isolation::Restart,
        link::End,
        local::{checked_autocommit_read, stop_checked},
        shared::SETTING,
        statement::{Role, Statement},
        transaction::{Reading, Sources, check_read, check_sources, renew_sources},
    },
    txn::ClientError,
    wire::mysql::packet,
};

impl Session {
    pub(super) async fn run_checked(
        &mut self,
        reading: &Reading,
        statement: &Statement,
        role: Role,
    ) -> Result<(), End> {
        let (link, tx, writes) = (&mut self.link, &mut self.tx, reading.writes);
        let (autocommit, mut round) = (link.state.autocommits(), 1);
        // A BEGIN would release table locks. In a global transaction, calls are refused anyway.
        if !writes && reading.calls && autocommit && !link.state.tables_locked() && reading.xid.is_none() {
            return checked_autocommit_read(link, tx, reading, &statement.command).await;
        }
        // A write keeps its row locks, so inside a transaction only the first statement can run again.
        let restart = if writes && !autocommit { Restart::of(link, tx.has_written()).await? } else { None };
        let failure = loop {
            if writes {
                self.tx.sources = Some(Sources::Unchecked(Box::new(reading.rows.clone()), None));
                if let Err(error) = renew_sources(&mut self.link, &mut self.tx).await? {
                    break reading.failure(&error);
                }
            }
            let since = if autocommit { self.link.resource.marks.known() } else { self.reads.since };
            self.link.client.hold_up_to(BUFFER_LIMIT);
            let done = Box::pin(self.run_statement(statement, role)).await;
            let (link, tx) = (&mut self.link, &mut self.tx);
            let held = link.client.release_whole();
            done?;
            let Some(held) = held else { break ClientError::result_too_large(Some(SETTING)) };
            let restart = restart.as_ref().filter(|_| link.server.xa().is_none());
            let may_repeat = (autocommit || restart.is_some()) && reading.repeats && round < MAX_READS;
            // A write that autocommits has had its sources checked by its commit.
            let checked = match held.get(packet::HEADER) {
                Some(0xff) => Ok(()),
                _ if writes && autocommit => Ok(()),
                _ if writes => check_sources(link, tx).await?,
                // In a transaction a read cannot be repeated, because the snapshot is fixed.
                _ => match check_read(link, reading, since, !autocommit).await? {
                    Ok(None) => Ok(()),
                    Ok(Some(_)) => {
                        tx.sources = (!reading.calls).then_some(Sources::Undone);
                        Err(ClientError::undone(SETTING, autocommit))
                    }
                    Err(error) => Err(reading.failure(&error)),
                },
            };
            match (tx.sources.take(), checked) {
                (Some(Sources::Undone), _) if may_repeat => link.diagnostics.statement_discarded(),
                (_, Ok(())) => return Ok(link.client.write(&held).await?),
                (_, Err(failure)) => break failure,
            }
            round += 1;
            tx.binding.write_log.retrying();
            if let Some(restart) = restart {
                if !restart.run(link).await? {
                    break ClientError::undone(SETTING, false);
                }
                (tx.branch, tx.writes) = Default::default();
                tx.reservations.release();
            }
        };
        let (link, tx) = (&mut self.link, &mut self.tx);
        tx.sources = None;
        if autocommit || !tx.binding.is_bound() {
            return stop_checked(link, tx, failure, autocommit).await;
        }
        link.diagnostics.statement_discarded();
        let ended = link.state.autocommits();
        tx.abort(link, failure.for_whole_transaction(), ended).await
    }
}
