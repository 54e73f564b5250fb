//! Commits a branch through phase one, for the client's COMMIT or for a statement that autocommits.
//!
//! The `Binding` is the session's tie to its global transaction. Its `open_branch` makes a global commit wait for this local
//! transaction, and its `write_log` reports which writes have committed.

use super::phase_one::LocalTransaction;
use crate::{
    capture::recapture,
    link::{COMMIT, Diagnostics, End, Link, Relayed, ended_outside},
    statement::Statement,
    transaction::{Branch, Transaction},
};
use atone_proxy_branch::{Binding, ClientError, CommitError, CommitOutcome, PhaseOne};
use atone_proxy_io::{
    boxed::boxed,
    net::Packet,
    wire::mysql::{capability, packet, reply::OkPacket},
};
use bytes::Bytes;
use std::time::Instant;

/// How phase one has ended.
pub(crate) struct Committed {
    /// The server's reply to COMMIT, or the error for the client. `Ok(None)` means that the reply was lost, that there was
    /// nothing to commit, or that the client's statement has failed and was rolled back.
    pub reply: Result<Option<Bytes>, ClientError>,
    /// Why it has failed, if it has.
    pub error: Option<CommitError>,
    /// The branch has committed, but the reply to its COMMIT was lost.
    is_unanswered: bool,
}

impl Committed {
    /// Ends the session if its connection is lost. The client must have its reply first.
    pub(crate) fn check_connection(&self) -> Result<(), End> {
        // Without a reply to its COMMIT, the branch was found committed on another connection.
        if self.is_unanswered || self.error.as_ref().is_some_and(CommitError::ends_session) {
            Err(End::Done)
        } else {
            Ok(())
        }
    }
}

/// Runs a statement that commits the open transaction.
pub(crate) async fn run_commit(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
) -> Result<(), End> {
    let command = &statement.command;

    // Without changes there is no phase one, and the statement is relayed.
    if let Some(branch) = tx.branch.take_if(|branch| branch.is_empty())
        && let Err(failure) = check_empty(link, tx, branch).await
    {
        tx.roll_back(link).await?;
        link.state.transaction_ended();
        return link.fail(&failure).await;
    }
    let Some(branch) = tx.branch.take() else {
        // `relay` returns whether the server has accepted the statement.
        if tx.relay(link, command).await? {
            // `None` says that the local transaction has committed without a branch. A global commit need no longer wait for it.
            tx.binding.write_log.note_commit(None);
            tx.binding.open_branch.complete();
        }
        return Ok(());
    };

    // Phase one ends with the client's own statement, whose reply the client gets.
    let Ok(commit) = std::str::from_utf8(&statement.sql.text()[statement.sql.body()]) else {
        return link.unsupported("a COMMIT that is not UTF-8").await;
    };
    let committed = commit_branch(link, &mut tx.binding, branch, commit).await?;
    match &committed.reply {
        Ok(Some(payload)) => {
            if let Some(ok) = OkPacket::read(payload) {
                link.state.server_replied(ok.status);
            }
            link.send_reply(payload).await?;
        }
        // The branch has committed, but the server's reply was lost. The proxy makes one up.
        Ok(None) => link.send_reply(&packet::ok(0, 0, capability::AUTOCOMMIT)).await?,
        Err(failure) => {
            link.state.transaction_ended();
            link.fail(failure).await?;
        }
    }
    committed.check_connection()
}

/// Fails if a branch without changes may have written rows after all. Its statements were captured by the cached definitions of
/// their tables, and DDL may have changed those, for example by adding a trigger. Phase one would check that, but an empty branch
/// skips phase one.
pub(crate) async fn check_empty(
    link: &mut Link,
    tx: &Transaction,
    mut branch: Branch,
) -> Result<(), ClientError> {
    if branch.tables.is_empty() {
        return Ok(());
    }

    // If a table has changed, `recapture` decides whether the change is harmless, as a new column may be. `locked` is the time
    // since which the branch has held its tables' locks. `opened` is the server's count of opened tables, which is a cheap first
    // test for DDL.
    let last = &branch.specific.last_statement;
    let locked = last.locked.unwrap_or_else(Instant::now);
    let checked = match link.mysql.changed(&branch.tables, locked, last.opened).await {
        Ok(None) => Ok(()),
        Ok(Some(table)) => Box::pin(recapture(&mut link.server, &link.mysql, &mut branch))
            .await
            .and_then(|after| after.map(drop).ok_or(CommitError::Changed(table))),
        Err(error) => Err(CommitError::Backend(error)),
    };
    checked.map_err(|error| ClientError::commit_failed(tx.xid(), &error))
}

/// Commits an autocommit statement whose reply was relayed, and completes that reply. Without a branch, or if the statement has
/// failed, it rolls back.
///
/// `end` is the reply's last packet, which the client has not got yet. `held` has the packets before it if they were buffered,
/// and is `None` if they were sent. `diagnostics` are the statement's warnings and row count, which the proxy's COMMIT would
/// otherwise replace.
pub(crate) async fn commit_relayed(
    link: &mut Link,
    tx: &mut Transaction,
    branch: Option<Branch>,
    diagnostics: Diagnostics,
    relayed: &Relayed,
    held: Option<Vec<u8>>,
    end: Packet,
) -> Result<(), End> {
    link.state.transaction_ended();
    let committed = match branch.filter(|_| !relayed.failed()) {
        Some(branch) => commit_branch(link, &mut tx.binding, branch, COMMIT).await?,
        None => tx.roll_back(link).await.map(|()| Committed {
            reply: Ok(None),
            error: None,
            is_unanswered: false,
        })?,
    };
    match (&committed.reply, held) {
        (Ok(_), held) => {
            // The statement has run in a transaction of the proxy, which the client must not notice. So its row counts and
            // warnings are saved for later queries, and the last packet is made to look as after an autocommit.
            link.autocommit_left(diagnostics);
            link.client.write(&held.unwrap_or_default()).await?;

            let reply = ended_outside(&end.payload, relayed.failed(), link.server.deprecates_eof());
            link.send_last_packet(&reply, end.sequence).await?;
        }
        // The error either replaces the buffered reply or ends the rows already sent.
        (Err(failure), Some(_)) => link.fail(failure).await?,
        (Err(failure), None) => link.send_last_packet(&link.error_payload(failure), end.sequence).await?,
    }
    committed.check_connection()
}

/// Runs phase one, which ends with the statement `commit`.
pub(crate) async fn commit_branch(
    link: &mut Link,
    binding: &mut Binding,
    mut branch: Branch,
    commit: &str,
) -> Result<Committed, End> {
    let Some(xid) = binding.xid() else { return Err(End::Done) };

    // An XA transaction was named when it began, and its name holds a branch id. The branch must register under that same id.
    branch.id = link.server.xa().map_or(branch.id, |xa| xa.branch);

    // The statement is past its waits for row locks. So the deadlock monitor need not watch it, and must no longer interrupt it.
    // `close_gate` ends the period in which it may.
    binding.set_paused(true);
    link.server.close_gate().await?;

    // Gather what phase one needs from the session.
    let settings = link.settings().await?;
    let max_allowed_packet = settings.max_allowed_packet;

    // The client's statement may do more than commit: by AND CHAIN, or under the session's `completion_type`. Only if it does not
    // can an XA branch leave it out, and end with XA PREPARE alone.
    let only_commits =
        commit == COMMIT || (settings.commits_plainly && commit.eq_ignore_ascii_case("COMMIT"));

    // `primary` is a text that names the server and its current run, and so changes with a restart or failover.
    let primary = link.server.identity().cloned().unwrap_or_default();
    let resource = link.resource.clone();
    let lock_wait = link.lock_wait();
    let session = link.server.id();
    let mut local = LocalTransaction {
        server: &mut link.server,
        backend: &link.resource.backend,
        mysql: &link.mysql,
        client: &mut link.client,
        commit,
        only_commits,
        max_allowed_packet,
        skipped_foreign_keys: link.settings.skipped_foreign_keys(),
    };
    let mut phase_one = PhaseOne {
        activity: binding.activity(),
        write_log: &binding.write_log,
        // Whether the xid came only with the application's distributed-tracing context, and not with a tag of its own. If its
        // transaction has committed already, the writes then count as local ones.
        inherited: binding.inherited,
        local: &mut local,
        backend: &resource.backend,
        coordinator: &resource.coordinator,
        undecided: &resource.undecided,
        rules: &resource.rules,
        primary: &primary,
        xid,
        lock_wait,
        session,
    };

    // Register the branch, store its undo record and commit. Then turn the outcome into the client's reply.
    let settled = boxed(|| phase_one.commit_branch(branch)).await;
    binding.open_branch.after_phase_one(&settled, &mut link.client);
    binding.set_paused(false);
    Ok(match settled {
        Ok(CommitOutcome::Committed(payload)) => {
            Committed { reply: Ok(Some(payload)), error: None, is_unanswered: false }
        }
        Ok(CommitOutcome::CommittedWithoutReply) => {
            Committed { reply: Ok(None), error: None, is_unanswered: true }
        }
        Err(error) => Committed {
            reply: Err(ClientError::commit_failed(Some(xid), &error)),
            error: Some(error),
            is_unanswered: false,
        },
    })
}
