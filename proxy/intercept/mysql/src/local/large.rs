//! Large commands outside global transactions, which are streamed to the server unless a check needs them whole.
//!
//! The session looks for a tag before it comes here. For that it buffers a large text even with `local_writes = "pass"`, because
//! the tag may be at the very end.
//!
//! A command is *large* from 1 MiB on. Two further sizes matter here. `MAX_PAYLOAD` is one frame, 16 MiB. Above
//! `STATEMENT_LIMIT`, 64 MiB, no statement is analysed. A *fence* keeps global transactions out of tables while a statement runs
//! that cannot be checked before it commits (`super::fenced`).

use super::fenced::{check_and_fence, lift_fence};
use crate::{
    link::{End, Link, STATEMENT_LIMIT, Stop, await_whole},
    plan::Sql,
    transaction::Transaction,
};
use atone_proxy_database::Reach;
use atone_proxy_io::wire::mysql::{
    command,
    packet::{HEADER, MAX_PAYLOAD},
};

/// The offset of the data in COM_STMT_SEND_LONG_DATA. That many bytes of any command show its code and its statement's id.
const LONG_DATA: usize = 7;

/// How a large command is handled.
pub(crate) enum Large {
    /// The command is streamed without any check.
    Passed,
    /// The command is buffered and analysed like a small one.
    Held,
    /// The command is buffered but not analysed. It may write and commit anything, so it runs behind a fence.
    Fenced,
}

/// Classifies a large command by its code and by the `length` of its first frame. `checks_reads` says that the session may be at
/// `read_committed`.
pub(crate) async fn classify_large(link: &mut Link, length: usize, checks_reads: bool) -> Result<Large, End> {
    link.client.fill_to(HEADER + LONG_DATA).await?;
    let head = &link.client.arrived()[HEADER..HEADER + LONG_DATA];
    let code = head[0];

    // At `read_committed`, any SQL may be a read that needs a check, except a prepared write that reads no other rows.
    let is_plain_write = |sql: &Sql| sql.plan.is_write() && !sql.plan.has_sources();
    let may_read = checks_reads
        && match code {
            command::STMT_EXECUTE | command::STMT_BULK_EXECUTE => {
                !link.statements.sql(head).is_some_and(is_plain_write)
            }
            code => code == command::QUERY || code == command::STMT_PREPARE,
        };

    // With `local_writes = "pass"`, only such a read needs a check.
    if !link.resource.checks_writes && !may_read {
        return Ok(Large::Passed);
    }
    Ok(match code {
        // A command of one frame is always small enough to be analysed.
        command::QUERY | command::STMT_PREPARE | command::STMT_EXECUTE | command::STMT_BULK_EXECUTE
            if length < MAX_PAYLOAD =>
        {
            Large::Held
        }
        // From here on, the command has several frames. It is buffered, because only `await_whole` gives its size.
        command::QUERY | command::STMT_EXECUTE | command::STMT_BULK_EXECUTE => {
            let (size, _) = await_whole(&mut link.client).await?;
            if size <= STATEMENT_LIMIT { Large::Held } else { Large::Fenced }
        }
        command::STMT_PREPARE => {
            // A prepare runs nothing. Its text is not kept, so the session only notes that it has a statement of unknown text.
            link.statements.prepared_oversized();
            Large::Passed
        }

        _ => Large::Passed,
    })
}

/// Runs an unanalysed query or execution behind a fence around the whole database.
pub(crate) async fn fence_large(link: &mut Link, tx: &mut Transaction, length: usize) -> Result<(), End> {
    match check_and_fence(link, tx, Reach::Everything).await {
        Ok(()) => {
            // A query may have an UNLOCK TABLES, so the table locks count as released. An execution is one statement with
            // parameters, which that is not.
            if link.client.arrived()[HEADER] == command::QUERY {
                link.state.tables_unlocked();
            }
            let relayed = relay_large(link, length).await;
            lift_fence(&mut link.server, relayed).await?;

            // It may have failed and left a transaction open. The code 0 stands for an error whose number is not known.
            tx.forget_if_ended(link, 0).await
        }
        Err(Stop::Refused(failure)) => link.refuse_large(&failure).await,
        Err(Stop::End(end)) => Err(end),
    }
}

/// Streams a large command outside a global transaction.
pub(crate) async fn relay_large(link: &mut Link, length: usize) -> Result<(), End> {
    let beginning = HEADER + LONG_DATA;
    link.client.fill_to(beginning).await?;
    let payload = &link.client.arrived()[HEADER..beginning];
    if payload[0] == command::STMT_SEND_LONG_DATA {
        // This is a parameter's value, which is sent ahead of its execution. The proxy keeps no copy of so large a value, and
        // only notes that it was sent.
        link.statements.too_long(payload);
    } else {
        // Record the command's effect on the session's prepared statements. For a large COM_STMT_PREPARE, only the server knows
        // the statement id. The proxy has not read the command, so it also forgets what that may change, such as the settings.
        link.statements.note(payload);
        link.uninspected_command_sent();
    }
    link.relay_large(length).await
}
