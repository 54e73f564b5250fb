//! Ends a captured write in a global transaction: keeps its branch for the next statement or commits it, and replies.
//!
//! A `Ran` is the server's reply to the write. The *diagnostics* are its warnings and counts, which the client may still ask for.
//! The proxy runs an autocommit write in a transaction of its own, which this file commits or rolls back.

use super::{
    commit::{check_empty, commit_branch},
    failure::stop_write,
};
use crate::{
    capture::{Attempt, Ran, WriteError, save_diagnostics, send_autocommit_reply, send_write_reply},
    isolation::Rerun,
    link::{COMMIT, Check, End, Link},
    transaction::{Branch, Transaction, check_sources},
};

/// Where a write stands in its local transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    /// The write is a local transaction by itself, so phase one follows at once.
    Autocommit,
    /// The write opens the branch of an explicit transaction.
    OpensBranch,
    /// An earlier statement has opened the branch.
    ExtendsBranch,
}

impl Place {
    /// The place of the write that the session is about to run.
    pub(super) fn of(autocommit: bool, tx: &Transaction) -> Self {
        if autocommit {
            Self::Autocommit
        } else if tx.branch.is_some() {
            Self::ExtendsBranch
        } else {
            Self::OpensBranch
        }
    }
}

/// A write that has run or failed, and whose client has no reply yet.
pub(super) struct FinishedWrite {
    /// The branch, with this write's rows if it has succeeded.
    pub branch: Branch,
    pub result: Result<Ran, WriteError>,
    pub place: Place,
}

impl FinishedWrite {
    /// Keeps or commits the branch, and replies. `rerun` is the statement's budget of further runs. If it is given, an autocommit
    /// write whose phase one has met a global lock may wait for the key, and return `Attempt::Repeat`.
    pub(super) async fn reply(
        self,
        link: &mut Link,
        tx: &mut Transaction,
        rerun: Option<&mut Rerun>,
    ) -> Result<Attempt, End> {
        let Self { branch, result, place } = self;
        let autocommit = place == Place::Autocommit;
        match result {
            Ok(ran) if autocommit => Box::pin(commit_autocommit_write(link, tx, branch, ran, rerun)).await,
            Ok(ran) => {
                link.state.server_replied(ran.ok.status);
                tx.branch = Some(branch);
                send_write_reply(link, &ran, &ran.payload).await?;

                // Keep any saved diagnostics for the client's next statement. With `None`, the server still has them.
                link.diagnostics.statement_left(ran.diagnostics);
                Ok(Attempt::Answered)
            }
            Err(stopped) => {
                // A failed write keeps the rows of earlier statements. If it was the first, the branch stays only if it has
                // changes, as when the write has run and then failed a check. `stop_write` sends the error, and rolls the local
                // transaction back if necessary.
                let keeps_branch = match place {
                    Place::Autocommit => false,
                    Place::OpensBranch => !branch.is_empty(),
                    Place::ExtendsBranch => true,
                };
                tx.branch = keeps_branch.then_some(branch);
                Box::pin(stop_write(link, tx, stopped, autocommit)).await
            }
        }
    }
}

/// Commits an autocommit write's branch, then replies.
async fn commit_autocommit_write(
    link: &mut Link,
    tx: &mut Transaction,
    branch: Branch,
    mut ran: Ran,
    rerun: Option<&mut Rerun>,
) -> Result<Attempt, End> {
    // The transaction is the proxy's own, and ends below in any case. So the status that the client will get already shows none
    // as open. The proxy's next statements would clear the write's warnings, so those are saved for the client.
    link.state.server_replied(ran.ok.status);
    link.state.transaction_ended();
    let diagnostics = match ran.diagnostics.take() {
        Some(diagnostics) => diagnostics,
        None => save_diagnostics(&mut link.server, &ran).await?,
    };

    // What the write has read, as the SELECT of an INSERT does, must not be undecided. The check waits for those rows' writers.
    if let Check::Failed(failure) = check_sources(link, tx).await? {
        tx.roll_back(link).await?;
        return link.fail(&failure).await.map(|()| Attempt::Answered);
    }

    // A write that has changed no row needs no branch. `check_empty` fails if it may have written rows after all, because its
    // plan had an outdated table definition.
    if branch.changes.is_empty() {
        let checked = check_empty(link, tx, branch).await;
        tx.roll_back(link).await?;
        if let Err(failure) = checked {
            return link.fail(&failure).await.map(|()| Attempt::Answered);
        }
        link.autocommit_left(diagnostics);
        return send_autocommit_reply(link, &ran, None).await.map(|()| Attempt::Answered);
    }

    // Run phase one.
    let committed = commit_branch(link, &mut tx.binding, branch, COMMIT).await?;
    match &committed.reply {
        Ok(commit) => {
            link.autocommit_left(diagnostics);
            send_autocommit_reply(link, &ran, commit.as_deref()).await?;
        }
        Err(failure) => {
            if let (Some(rerun), Some(error)) = (rerun, &committed.error)
                && rerun.after_failed_commit(link, tx, error).await?
            {
                return Ok(Attempt::Repeat);
            }
            link.fail(failure).await?;
        }
    }

    // If the connection was lost at the commit, the session ends. The client has its reply by then.
    committed.check_connection().map(|()| Attempt::Answered)
}
