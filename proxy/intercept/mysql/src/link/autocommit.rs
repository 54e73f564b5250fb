//! Wraps an autocommit statement in a transaction, so that the proxy can check it before it commits. That costs no round trip,
//! and the reply is edited to look as if the statement had autocommitted.
//!
//! The server runs a pipelined statement even if the BEGIN before it failed. On MariaDB a KILL QUERY can hit the BEGIN. The
//! statement would then commit unchecked. So the proxy sends BEGIN several times. One success is enough, because a killed BEGIN
//! does not end the transaction that an earlier one has opened.

use super::{
    command::{Command, End},
    connection::Link,
    relay::{Relayed, reply_but_end},
    result_set::{QueryResult, end_packet},
    settings_query::send_between,
    state::outside,
};
use atone_proxy_branch::resource::Resource;
use atone_proxy_io::{
    net::Packet,
    wire::mysql::{
        capability::{IN_TRANS, MORE_RESULTS},
        changes::{self, COMMIT_NAME},
        reply::{Expect, OkPacket},
    },
};

/// The BEGINs that precede a wrapped statement. Under 10,000 kills a second, 70 of 6,000 writes committed unchecked behind one
/// BEGIN, 4 behind two, and none behind three.
pub(crate) const BEGINS: [&str; 3] = [BEGIN; 3];
/// Not `BEGIN`, which starts a block under MariaDB's `sql_mode=ORACLE`.
pub(crate) const BEGIN: &str = "START TRANSACTION";

/// Commits an autocommit statement's transaction, whatever `completion_type` says.
pub(crate) const COMMIT: &str = "COMMIT AND NO CHAIN NO RELEASE";

/// The reply to an autocommit command that the proxy has wrapped in a transaction.
pub(crate) struct RunInTransaction {
    /// A summary of the reply.
    pub relayed: Relayed,
    /// The last packet, which the client has not got yet.
    pub end: Packet,
    /// All of the proxy's BEGINs were killed, so the command has committed by itself.
    pub has_autocommitted: bool,
}

/// Runs a command in a transaction and relays its reply except for the last packet. With `reads_settings`, the settings are
/// queried in the same round trip.
pub(crate) async fn run_in_transaction(
    link: &mut Link,
    command: &Command,
    reads_settings: bool,
) -> Result<RunInTransaction, End> {
    let begun = send_between(link, &BEGINS, reads_settings, command, &[]).await?;
    let begun = begun.iter().any(|result| matches!(result, QueryResult::Ok(..)));

    // The proxy has begun the transaction, so the status flags that the client gets must not show it.
    let hides_transaction = true;
    let (relayed, end) =
        reply_but_end(&mut link.client, &mut link.server, Expect::Results, hides_transaction).await?;

    // A killed BEGIN may still have opened a transaction, so the reply's status flags decide.
    let last = end_packet(&end.payload, link.server.deprecates_eof());
    let has_autocommitted = !begun && last.is_some_and(|last| last.status & IN_TRANS == 0);
    if has_autocommitted {
        log_unchecked_commit(&link.resource);
    }
    Ok(RunInTransaction { relayed, end, has_autocommitted })
}

/// Logs that a write autocommitted before its lock check.
pub(crate) fn log_unchecked_commit(resource: &Resource) {
    tracing::error!(
        resource = resource.backend.name(),
        "a local write autocommitted without a lock check: KILL QUERY interrupted every \
             statement that prevents this"
    );
}

/// A statement's OK packet as if it had autocommitted: its own session state changes plus the GTID of the
/// COMMIT.
///
/// `own` is the payload of the statement's OK, `ok` its parsed form, and `commit` the payload of the COMMIT's OK.
pub(crate) fn combined(ok: &OkPacket, own: &[u8], commit: Option<&[u8]>) -> Vec<u8> {
    // An OK packet lists changes of the session's state, each with a number for its kind. The kinds below `COMMIT_NAME` are
    // variables, the schema and the state-changed flag, which stay. Those above it describe the proxy's transaction.
    let mut all = changes::of(own, ok);
    all.retain(|(kind, _)| *kind < COMMIT_NAME);

    // `COMMIT_NAME` itself is the kind that carries a GTID, which only the COMMIT has.
    if let Some(commit) = commit
        && let Some(commit_ok) = OkPacket::read(commit)
    {
        all.extend(changes::of(commit, &commit_ok).into_iter().filter(|(kind, _)| *kind == COMMIT_NAME));
    }

    // `outside` clears the status flags of the proxy's transaction.
    changes::replaced(own, &OkPacket { status: outside(ok.status), ..ok.clone() }, &all)
}

/// The final packet of a reply, `end`, as it would be after an autocommit: its status flags show no open transaction and no
/// further result. With `failed` it is an error, which has no flags.
pub(crate) fn ended_outside(end: &[u8], failed: bool, deprecate_eof: bool) -> Vec<u8> {
    let mut reply = end.to_vec();
    if failed {
        return reply;
    }
    let final_status = |status: u16| outside(status) & !MORE_RESULTS;
    // Only the old EOF packet has its status at a fixed place. An OK packet has two numbers of varying length before it.
    let is_eof = !deprecate_eof && end.first() == Some(&0xfe);
    if let Some(ok) = OkPacket::read(end).filter(|_| !is_eof) {
        return combined(&OkPacket { status: final_status(ok.status), ..ok }, end, None);
    }
    if let Some(status) = reply.get_mut(3..5).filter(|_| is_eof) {
        let now = final_status(u16::from_le_bytes([status[0], status[1]]));
        status.copy_from_slice(&now.to_le_bytes());
    }
    reply
}
