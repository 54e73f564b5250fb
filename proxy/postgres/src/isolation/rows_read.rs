//! Waits until the writers of the rows that a statement reads are decided.

use crate::{
    link::{End, Link, Stop},
    round_trip::{InSession, Place},
    statement::{Execution, ISOLATION},
    transaction::Transaction,
};
use atone_protocol::view::Moment;
use atone_proxy_txn::{
    ClientError,
    isolation::{
        lock_check::{CheckError, ReadCheck},
        read_set::{ReadSet, Writers},
    },
};

/// The check of the rows that a statement reads.
pub(crate) struct RowsRead<'a> {
    pub rows: &'a ReadSet,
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
        let writers = match execution {
            Some(execution) => {
                rows.writers(&resource.undecided, xid, since, &mut InSession { link, txn, execution, place })
                    .await?
            }
            None => Writers::Any,
        };
        match txn
            .lock_check(link)
            .read(ReadCheck { reach: rows.reach(), since, holds_rows, writers }, wait)
            .await
        {
            Ok(undone) => Ok(undone),
            Err(CheckError::Call(error) | CheckError::Unskippable(error)) => {
                txn.binding.retry.note_call(&error);
                Err(ClientError::read(ISOLATION, xid, &error).into())
            }
            Err(CheckError::ClientGone) => Err(End::Done.into()),
        }
    }
}
