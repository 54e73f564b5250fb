//! Waits until the writers of the rows that a statement reads are decided.

use crate::{
    link::{Link, Stop},
    round_trip::{InSession, Place},
    statement::{Execution, ISOLATION},
    transaction::Transaction,
};
use atone_protocol::view::Moment;
use atone_proxy_txn::{
    ClientError,
    isolation::{
        lock_check::CheckError,
        matching::Unevaluated,
        table_uses::TableUses,
        writer_wait::{Finding, MissError, RowLocks},
    },
};

/// The check of the rows that a statement reads.
pub(crate) struct RowsRead<'a> {
    pub rows: &'a TableUses,
    /// The statement, if its conditions may be evaluated.
    pub execution: Option<&'a Execution>,
    pub place: Place,
    /// The moment before its snapshot.
    pub since: Moment,
    /// The session holds row locks, so it must not wait for an undo.
    pub holds_rows: bool,
}

impl RowsRead<'_> {
    /// Waits until their writers are decided. `Some`: one was undone, and the next read needs this mark.
    pub(crate) async fn await_writers(
        &self,
        link: &mut Link,
        txn: &mut Transaction,
    ) -> Result<Option<Moment>, Stop> {
        let Self { rows, execution, place, since, holds_rows } = *self;
        let resource = link.resource.clone();
        let xid = txn.binding.xid();
        let wait = link.lock_wait();
        let undecided = &resource.undecided;
        let locks = RowLocks::held_if(holds_rows);
        let finding = match execution {
            Some(execution) => {
                Finding::of_read(
                    undecided,
                    rows,
                    &mut InSession { link, txn, execution, place },
                    xid,
                    since,
                    locks,
                )
                .await?
            }
            None => {
                let Ok(finding) =
                    Finding::of_read(undecided, rows, &mut Unevaluated, xid, since, locks).await;
                finding
            }
        };
        match txn.lock_check(link).await_writers(finding, wait).await {
            Ok(()) => Ok(None),
            Err(MissError::Undone) => Ok(Some(undecided.mark())),
            Err(MissError::Lock(CheckError::Call(error) | CheckError::Unskippable(error))) => {
                txn.binding.retry.note_call(&error);
                Err(ClientError::read(ISOLATION, xid, &error).into())
            }
            Err(MissError::Lock(CheckError::Stopped(stopped))) => Err(stopped.into()),
        }
    }
}
