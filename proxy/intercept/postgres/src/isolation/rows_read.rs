//! Waits until the writers of the rows that a statement reads are decided.
//!
//! The *lock view* is the proxy's copy of the global locks, and a *mark* is a moment in its history. The mark from before a
//! read's snapshot shows whether a writer was undone since. The read may then have seen rows that no longer exist.
//!
//! `TableUses` describes the rows that are read. A `Finding` is what the lock view says about their writers.

use crate::{
    link::{Link, Stop},
    statement::{Execution, ISOLATION},
    transaction::Transaction,
};
use atone_proxy_branch::ClientError;
use atone_proxy_coordinator_client::view::{Moment, Window};
use atone_proxy_isolation::restricted::{Constants, NoConstants};
use atone_proxy_isolation::stale_rows::Reader;
use atone_proxy_isolation::{
    lock_check::CheckError,
    table_uses::TableUses,
    writer_wait::{Finding, MissError, RowLocks},
};

/// The check of the rows that a statement reads.
pub(crate) struct RowsRead<'a> {
    pub rows: &'a TableUses,
    /// The statement with the values of this run, if those are known.
    pub execution: Option<&'a Execution>,
    /// The moment before its snapshot.
    pub since: Moment,
    /// A moment after its snapshot, if later reads of the transaction may have that too.
    pub kept_until: Option<Moment>,
    /// Whether the session holds row locks, which limits its wait for an undo.
    pub locks: RowLocks,
}

impl RowsRead<'_> {
    /// Waits until the writers of the rows are decided. `None` means that the read's result stands. `Some` means that a writer
    /// was undone, so the read must run again. It has the mark from before that new run.
    pub(crate) async fn await_writers(
        &self,
        link: &mut Link,
        txn: &mut Transaction,
    ) -> Result<Option<Moment>, Stop> {
        let finding = self.finding(link, txn).await;
        let wait = link.lock_wait();
        let waited = Box::pin(txn.lock_check(link).await_writers(finding, wait)).await;
        self.outcome(link, txn, waited)
    }

    /// Whether the read's result stands without a wait. If so, the read is counted in the metrics, and `outcome` records that the
    /// client has seen the current rows.
    pub(crate) async fn is_clear(&self, link: &mut Link, txn: &mut Transaction) -> bool {
        let is_clear =
            self.finding(link, txn).await.lets_rows_pass(&link.resource.undecided, txn.binding.reads_as());
        if is_clear {
            link.resource.backend.metrics().relayed_reads.inc();
        }
        is_clear && self.outcome(link, txn, Ok(())).is_ok()
    }

    /// Like [`Self::await_writers`], but waits only until each writer's first branch is `read_wait` old. `Some` may then also
    /// mean that a writer is still undecided.
    pub(crate) async fn await_writers_briefly(
        &self,
        link: &mut Link,
        txn: &mut Transaction,
    ) -> Result<Option<Moment>, Stop> {
        let finding = self.finding(link, txn).await;
        let read_wait = link.resource.rules.read_wait;
        let lock_wait = link.lock_wait();
        let waited = txn.lock_check(link).await_writers_briefly(finding, read_wait, lock_wait).await;
        self.outcome(link, txn, waited)
    }

    /// The values of the statement's parameters and literals, with which its conditions are evaluated.
    pub(crate) fn constants(&self) -> &dyn Constants {
        self.execution.map_or(&NoConstants as &dyn Constants, |execution| execution)
    }

    async fn finding(&self, link: &mut Link, txn: &mut Transaction) -> Finding {
        // `reads_as` is the session's own global transaction, whose undecided changes its reads may see.
        Finding::of_read(
            &link.resource.undecided,
            self.rows,
            self.constants(),
            txn.binding.reads_as(),
            Window { kept_until: self.kept_until, ..Window::since(self.since) },
            self.locks,
        )
        .await
    }

    /// Turns the result of a wait into that of [`Self::await_writers`].
    fn outcome(
        &self,
        link: &Link,
        txn: &mut Transaction,
        waited: Result<(), MissError>,
    ) -> Result<Option<Moment>, Stop> {
        let undecided = &link.resource.undecided;
        let xid = txn.binding.reads_as();
        match waited {
            Ok(()) => {
                // If an earlier read gave this client a before image, the proxy refuses its save of that row, which would
                // overwrite a change that it has not seen. This read has returned the current rows, so the client may save them
                // again.
                undecided.stale_rows().forget_read(
                    Reader { connection: link.server.id, xid },
                    self.rows,
                    self.constants(),
                );
                Ok(None)
            }
            Err(MissError::Undone) => Ok(Some(undecided.mark())),
            Err(MissError::Lock(CheckError::Call(error) | CheckError::Unskippable(error))) => {
                // The lock is still held, or the coordinator has not replied. `retry` remembers the conflict for a further run.
                txn.binding.retry.note_call(&error);
                Err(ClientError::read(ISOLATION, xid, &error).into())
            }
            Err(MissError::Lock(CheckError::Stopped(stopped))) => Err(stopped.into()),
        }
    }
}
