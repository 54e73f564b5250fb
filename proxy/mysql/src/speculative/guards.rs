//! The statements that wait for undecided rows before they read, because in one database they would: reads at SERIALIZABLE, the
//! subqueries of a write, and FOR UPDATE of a parent row.

use super::reader::{SessionReader, logged};
use crate::{
    error::ACCESS_DENIED,
    link::{End, Link, code_of, syntax_error},
    plan::{Keyed, Plan},
    reserve::{WaitError, may_reserve, timeouts},
    statement::Statement,
    transaction::Transaction,
};
use atone_protocol::{
    Xid,
    dependencies::{Decisions, NextStep},
};
use atone_proxy_base::config::Isolation;
use atone_proxy_txn::{
    ClientError, HasShape,
    isolation::{
        lock_check::CheckError,
        speculative::{child_writers, undecided_writers},
    },
};
use std::{collections::BTreeSet, time::Instant};

/// Whether the server will let a statement read its rows.
pub enum Access {
    /// The server is not known to refuse.
    Assumed,
    /// The account lacks a privilege, so no wait may depend on those rows.
    Denied,
}

/// Waits for the transactions whose undecided rows a statement would read. Those that it cannot wait for become dependencies when the
/// statement is examined.
pub async fn await_writers(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
) -> Result<Access, WaitError> {
    let Some(logged) = logged(link, statement).filter(|_| may_reserve(link, tx)) else {
        return Ok(Access::Assumed);
    };
    let resource = link.resource.clone();
    let mut reader = SessionReader::before_statement(link, &mut tx.reads);
    let writers = undecided_writers(&resource.undecided, &mut reader, logged, tx.binding.joined()).await?;
    if writers.is_empty() {
        return Ok(Access::Assumed);
    }
    // A wait tells the client something of the rows. The server checks its privileges when it prepares the statement.
    if statement.command.is_query()
        && let Some(reply) = syntax_error(&mut link.server, statement.sql.text()).await?
    {
        let is_denied = code_of(&reply).is_some_and(|code| ACCESS_DENIED.contains(&code));
        return Ok(if is_denied { Access::Denied } else { Access::Assumed });
    }
    wait(link, tx, writers, &[]).await.map(|_| Access::Assumed)
}

/// Waits for the undecided children of the rows that a read has reserved, and is about to lock FOR UPDATE.
pub async fn await_children(
    link: &mut Link,
    tx: &mut Transaction,
    read: &Plan,
    tables: &[Keyed],
) -> Result<(), WaitError> {
    if tx.reads.isolation == Isolation::ReadUncommitted {
        return Ok(());
    }
    let undecided = &link.resource.undecided;
    let since = undecided.view().now();
    let mut writers = BTreeSet::new();
    for (entry, _) in tables {
        writers.append(&mut child_writers(
            undecided,
            entry,
            tx.reservations.expected().exclusive.iter(),
            tx.xid(),
        ));
    }
    if !writers.is_empty() {
        let left = Box::pin(wait(link, tx, writers, tables)).await?;
        tx.reads.log.depend_on(
            left.undecided.into_iter().chain(left.rolling_back),
            &read.shape().text,
            since,
        );
    }
    Ok(())
}

/// Waits as long as for a row lock. The session must have a right on the `tables`.
async fn wait(
    link: &mut Link,
    tx: &mut Transaction,
    writers: BTreeSet<Xid>,
    tables: &[Keyed],
) -> Result<Decisions, WaitError> {
    let begun = Instant::now();
    let Some(timeouts) = timeouts(link, tables).await? else { return Ok(Decisions::default()) };
    let writers = Vec::from_iter(writers);
    let is_first = link.transaction_start.is_first(link.state.in_transaction());
    let before = if is_first { NextStep::Read } else { NextStep::ReadWithRowLocks };

    let resource = link.resource.clone();
    let cancelled = resource.monitor.cancels.cancelled(link.server.id(), begun);
    let mut locks = link.lock_check(tx.binding.joined());
    let decisions = tokio::select! {
        biased;
        () = cancelled => return Err(WaitError::Stopped(ClientError::cancelled())),
        decisions = locks.await_decisions(writers.clone(), before, timeouts.shortest()) => decisions,
    };
    if is_first {
        // No statement has reached the server yet, so the transaction's snapshot comes after this wait.
        tx.snapshot_mark = resource.undecided.mark();
    }
    match decisions {
        Ok(decisions) => Ok(decisions),
        Err(CheckError::ClientGone) => Err(End::Done.into()),
        // The commit needs a leader too, and then checks these writers.
        Err(CheckError::Call(_) | CheckError::Unskippable(_)) => {
            Ok(Decisions { undecided: writers, ..Decisions::default() })
        }
    }
}
