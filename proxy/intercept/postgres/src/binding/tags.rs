//! Starts and ends the binding of one local transaction, by the xid tags of its intercepted statements.
//!
//! The *binding* is the link between a session and an xid. A tag is a comment such as `/*atone_xid='XID'*/`, or an assignment to
//! the setting `atone.xid`. A statement that writes or locks *enters* the global transaction, and a plain read only records the
//! xid.
//!
//! The session calls `join_by_tag` before it handles a message, and `release_binding` afterwards. This file finds a message's
//! tag, and whether its statement enters. The rules that apply then are in `atone_proxy_branch::tag`.
//!
//! A *block* is a transaction that began with BEGIN, and `link.block.is_explicit()` says that the client has sent that BEGIN. A
//! *batch* is the messages up to a Sync.
//!
//! A *tag* here is an xid tag, except in `message.tag`. That is a message's type byte: B for Bind, E for Execute, F for
//! FunctionCall, Q for Query and S for Sync.

use super::{control_call::ControlCall, trailing_tag};
use crate::{
    error,
    link::{Link, Stop},
    statement::{Query, Statement, Subject},
    transaction::Transaction,
};
use atone_protocol::XidPrefix;
use atone_proxy_branch::{
    ClientError, Tag,
    control::NOT_OPEN,
    lost_tags::{check_untagged_write, gateway_trace},
    tag::{self, Access, Comments},
};
use atone_proxy_io::wire::{
    postgres::{Bind, Message, subject},
    text::fields,
};
use atone_sql::{
    carrier::Carried,
    postgres::{Class, Hidden, SessionObject},
};
use std::borrow::Cow;

/// When the binding of a local transaction ends. `join_by_tag` decides that for a message, and `release_binding` carries it out.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum BindingEnds {
    /// After this message, even if a block is open then. The message has a COMMIT or ROLLBACK, so that block is a new one.
    WithMessage,
    /// Only when no transaction is open any more.
    WhenIdle,
}

/// Joins the message's local transaction to a global one, if a tag calls for it. `about` has the statements of a Query or Parse,
/// or the one that a Bind names.
pub(crate) async fn join_by_tag(
    link: &mut Link,
    txn: &mut Transaction,
    message: &Message,
    about: &Subject,
) -> Result<BindingEnds, Stop> {
    let body = message.body();

    // `abort_reason` is set if the proxy itself has aborted the block.
    if let Some(why) = link.block.abort_reason()
        && fails_in_failed_block(about)
    {
        return Err(why.clone().into());
    }

    // `carried()` gives what a text carries: its `tags` in comments, and in `settings` its assignments to `atone.xid`. Remember
    // the xid of the newest text, which later reveals a prepared statement whose comment has an outdated xid.
    if let Some(carried) = about.carried() {
        txn.binding.tag_history.text_arrived(carried);
    }
    match (message.tag, about) {
        (_, Subject::Query(query)) => {
            let ends = join_query(link, txn, query).await?;
            check_trace(link, txn, about).await?;
            return Ok(ends);
        }
        (_, Subject::Bind(Some(statement))) => {
            join_bind(link, txn, statement, body).await?;
            check_trace(link, txn, about).await?;
        }
        // The statement of the Bind was prepared in SQL, or does not exist. Like a FunctionCall it may write, so it enters the
        // global transaction if an earlier statement has recorded a tag.
        (_, Subject::Bind(None)) | (b'F', _) => follow_tag(link, txn, None, Access::Enters).await?,
        // A statement in a global transaction may have to be rewritten, which needs UTF-8. So a tagged text in another encoding
        // is refused when it is prepared.
        (_, Subject::Parse(parsed))
            if !parsed.statement.is_utf8() && !parsed.statement.carried().tags.is_empty() =>
        {
            return Err(error::unprotected("a statement that is not UTF-8").into());
        }
        // The statement has joined at its Bind. The first field of an Execute is the name of its portal.
        (b'E', _) => {
            let portal = fields(body).next().unwrap_or_default();
            if link.portals.statement(portal).is_some_and(Statement::ends_transaction) {
                return Ok(BindingEnds::WithMessage);
            }
        }
        _ => {}
    }
    Ok(BindingEnds::WhenIdle)
}

/// Recognizes a write that has lost its tag on the way, and returns the start of the xid that it should have had.
///
/// A *gateway* is the proxy's HTTP listener, which runs each request in a global transaction. If it starts the request's trace,
/// the trace id holds a prefix of the xid. This looks for a write that has such a trace, but no xid.
pub(crate) fn trace_of_untagged_write(link: &Link, about: &Subject) -> Option<XidPrefix> {
    let statements = about.statements();
    let prefix = statements.iter().find_map(|statement| gateway_trace(statement.traceparent()?))?;
    let is_untagged = statements.iter().all(|statement| statement.carried().tags.is_empty());
    let runs = !matches!(about, Subject::Parse(_));
    let writes = statements.iter().any(|statement| enters(link, statement));
    (is_untagged && runs && writes).then_some(prefix)
}

/// Refuses a write that has only the trace of a gateway's active transaction.
async fn check_trace(link: &Link, txn: &mut Transaction, about: &Subject) -> Result<(), ClientError> {
    if txn.binding.joined().is_none()
        && !link.block.has_failed()
        && let Some(prefix) = trace_of_untagged_write(link, about)
    {
        Box::pin(check_untagged_write(&mut txn.binding, prefix)).await?;
    }
    Ok(())
}

/// Ends the binding of a local transaction that a message has ended. That is a binding for which `is_local()` holds: the local
/// transaction has joined a global one, but the session has not. A binding of the whole session stays.
pub(crate) fn release_binding(link: &Link, txn: &mut Transaction, message_type: u8, ends: BindingEnds) {
    // A failed block stays open until its ROLLBACK. `skips()` means that an earlier message of the batch has failed, so the
    // client's messages are skipped until its Sync. A skipped COMMIT or ROLLBACK has ended nothing.
    let has_block_failed = (link.block.is_explicit() && link.skips()) || link.block.has_failed();
    let ends_block = ends == BindingEnds::WithMessage && !has_block_failed;

    // The client has no block, and nothing that has run still awaits a Sync.
    let ends_implicit_transaction =
        matches!(message_type, b'S' | b'Q' | b'F') && !link.block.is_explicit() && !link.batch.awaits_sync();
    if ends_implicit_transaction || ends_block {
        // `txn.unchecked` remembers that the transaction has written without capture, which keeps it from joining. The next
        // transaction may join again.
        txn.unchecked.transaction_ended();
        txn.binding.end_local_transaction();
    }
}

/// Notes the statement of a message that is refused before it runs, with the xid of its tag. The session's `write_log` can then
/// report to the coordinator which statement has failed.
pub(crate) fn note_refused(link: &Link, txn: &Transaction, message: &Message, about: &Subject) {
    let Some(statement) = link.statements.all_of(about, message.body()).first() else {
        // The Bind names an unknown statement. The log must not blame the statement that ran before it.
        if let Subject::Bind(None) = about {
            txn.binding.write_log.statement_ended();
        }
        return;
    };

    // A Bind has no text, so its tag is found by the name of its statement.
    let of_name = || link.statements.carried(subject(b'B', message.body()));
    let carried = about.carried().map(Cow::Borrowed).or_else(of_name).unwrap_or_default();
    let tagged = tag::read(&carried, &[]).ok().flatten().map(|tag| tag.xid);
    txn.statement_begun(statement, tagged);
}

/// Whether the server would answer this Parse or Bind in a failed block with 25P02. That error does not say why the transaction
/// has ended, so the proxy gives its own reason instead.
fn fails_in_failed_block(about: &Subject) -> bool {
    let is_accepted = |class: &Class| {
        matches!(class, Class::Empty | Class::Control(_) | Class::Commit { .. } | Class::Rollback { .. })
    };
    !matches!(about, Subject::Query(_))
        && about.statements().iter().any(|statement| !is_accepted(statement.class()))
}

/// Applies the rules that both dialects share to a statement with this tag and this kind of `access`. `requires_xid` says that
/// the session may write only under an xid.
async fn follow_tag(
    link: &mut Link,
    txn: &mut Transaction,
    tag: Option<Tag>,
    access: Access,
) -> Result<(), Stop> {
    let requires_xid = link.settings.requires_xid;
    Ok(tag::follow(&mut ControlCall { link, txn }, tag, access, requires_xid).await?)
}

/// Follows the tag of a Bind, whose message has this `body`. The tag may also come later in the batch (`super::trailing_tag`).
async fn join_bind(
    link: &mut Link,
    txn: &mut Transaction,
    statement: &Statement,
    body: &[u8],
) -> Result<(), Stop> {
    // A *handle* is a name of the client for a statement that several tagged texts share. The tag is then kept with the handle.
    // `subject` takes the statement's name from the Bind.
    let of_handle = link.statements.comments_of_handle(subject(b'B', body)).map(Comments::carried);
    let own = of_handle.as_ref().unwrap_or(statement.carried());

    // Show the statement's trace to operators.
    if let Some(trace) = &own.traceparent {
        txn.binding.activity().note_trace(trace);
    }

    // If this is an untagged first write, the rest of the batch may have its tag.
    let trailing = if trailing_tag::may_follow(txn, statement, own) {
        trailing_tag::await_next(link).await?
    } else {
        None
    };
    let carried = trailing.as_ref().unwrap_or(own);
    let is_untagged = carried.tags.is_empty() && carried.settings.is_empty();

    // There is nothing to follow without a tag on the statement or on its transaction, or in a failed block. And nothing may keep
    // a client from rolling back.
    let has_no_xid = is_untagged && !txn.binding.is_local();
    let is_rollback = matches!(statement.class(), Class::Rollback { .. });
    if has_no_xid || link.block.has_failed() || is_rollback {
        return Ok(());
    }

    // An assignment to `atone.xid` may take its value from a parameter.
    let bind = if carried.settings.is_empty() { None } else { Bind::read(body) };
    let parameter_text = |at: usize| {
        let value = bind.as_ref()?.values.get(at)?.as_deref()?;
        Some(String::from_utf8_lossy(value).into_owned())
    };
    let assigned = assigned(carried, parameter_text)?;

    // Outside a block, the assignment would end with its own statement.
    if !assigned.is_empty() && !link.block.is_explicit() {
        return Err(ClientError::misuse(NOT_OPEN).into());
    }

    // For a second run, the proxy must keep the write's whole batch. A Bind is only its start, so the Execute and the Sync must
    // have arrived behind it (`will_keep`).
    let access = if may_repeat_as_local_write(link, txn, statement, carried)
        && link.replay.will_keep(link.client.arrived())
    {
        Access::RepeatableWrite
    } else if enters(link, statement) {
        Access::Enters
    } else {
        Access::Reads
    };
    follow_tag(link, txn, tag::read(carried, &assigned)?, access).await
}

/// Follows the tag of a simple Query. In a block that has joined a global transaction, the results are for example:
///
/// | Query | result | why |
/// |---|---|---|
/// | `UPDATE …` | `WhenIdle` | The block goes on. |
/// | `COMMIT; BEGIN` | `WithMessage` | The new block has no xid. |
/// | `COMMIT; BEGIN /*atone_xid='XID'*/` | `WhenIdle` | A comment tags the whole text, and so binds the new block too. |
async fn join_query(link: &mut Link, txn: &mut Transaction, query: &Query) -> Result<BindingEnds, Stop> {
    let statements = &query.statements;
    let carried = query.carried();
    let has_no_xid = carried.tags.is_empty() && carried.settings.is_empty() && !txn.binding.is_local();
    if has_no_xid {
        return Ok(BindingEnds::WhenIdle);
    }
    let end = statements.iter().position(|statement| statement.ends_transaction());

    // A lone statement in a failed block, and a lone ROLLBACK, pass whatever their tag.
    if statements.len() == 1
        && (link.block.has_failed() || matches!(statements[0].class(), Class::Rollback { .. }))
    {
        return Ok(if end.is_some() { BindingEnds::WithMessage } else { BindingEnds::WhenIdle });
    }
    let assigned = assigned(carried, |_| None)?;
    let xid = tag::read(carried, &assigned)?;
    let entering: Vec<usize> = (0..statements.len()).filter(|at| enters(link, &statements[*at])).collect();

    // Without a comment, the xid comes from an assignment in this Query or from an earlier statement. It then covers only one
    // local transaction.
    if carried.tags.is_empty() && (xid.is_some() || txn.binding.is_local()) {
        // The session cannot join or leave in the middle of a Query. So each statement that enters must lie between the
        // assignment of the xid and `end`, the first COMMIT or ROLLBACK.
        let joins_at = if txn.binding.joined().is_some() {
            0
        } else {
            statements.iter().position(|statement| !statement.carried().settings.is_empty()).unwrap_or(0)
        };
        let ends_before_joining = end.is_some_and(|end| end < joins_at);
        let is_outside = |at: &usize| *at < joins_at || end.is_some_and(|end| *at > end);
        if ends_before_joining || entering.iter().any(is_outside) {
            let message = "this query has statements both inside and outside the local transaction that joins a \
                 global one; send them separately";
            return Err(ClientError::misuse(message).into());
        }

        // Outside a block, a lone assignment would end with its own statement.
        if !assigned.is_empty() && statements.len() == 1 && !link.block.is_explicit() {
            return Err(ClientError::misuse(NOT_OPEN).into());
        }
    }
    let access = match &statements[..] {
        [only] if may_repeat_as_local_write(link, txn, only, carried) => Access::RepeatableWrite,
        _ if entering.is_empty() => Access::Reads,
        _ => Access::Enters,
    };
    follow_tag(link, txn, xid, access).await?;
    let has_comment_tag = !carried.tags.is_empty();
    Ok(if end.is_some() && !has_comment_tag { BindingEnds::WithMessage } else { BindingEnds::WhenIdle })
}

/// Whether a write may be tried as a branch at once, because it can run again as a local write if it turns out to be late.
///
/// An xid that is not `explicit`, as `atone_xid` is, has come with a trace. Background work may inherit that trace, and write
/// after the global transaction has committed. Such a *late write* must run as a local write. So the proxy would have to ask the
/// coordinator for the transaction's status before each write with such an xid. It saves that request if it can repeat the write
/// without the client noticing.
fn may_repeat_as_local_write(
    link: &Link,
    txn: &Transaction,
    statement: &Statement,
    carried: &Carried,
) -> bool {
    if carried.explicit {
        return false;
    }
    let (Class::Write(write), [table]) = (statement.class(), statement.tables()) else { return false };

    // The rows of a RETURNING might reach the client before the branch is refused.
    !write.returning
        // The write autocommits, its messages have been kept, and a second run has no further effect.
        && link.replay.could_repeat(statement, &link.resource)
        // Its batch has run nothing else.
        && !link.batch.awaits_sync()
        // The mode is AT, so the attempt cannot become an XA branch.
        && !link.resource.backend.mode().may_prepare()
        // The session has captured the table before, so the attempt neither enlists it nor lacks a privilege.
        && txn.targets.written.contains_key(table)
}

/// Whether a statement must enter the global transaction, because it may write, or lock rows or advisory keys.
///
/// `reached.local` is a `Hidden`, which has two flags for the side effects that the statement's functions and views may have
/// outside a global transaction: `writes` and `locks`. `Hidden::default()` means neither.
fn enters(link: &Link, statement: &Statement) -> bool {
    // An advisory lock that lasts until the end of the transaction also gets a global lock, so even a read that takes one enters.
    let takes_advisory_lock = statement.plan.traits.takes_transaction_locks;
    if is_presumed_read_on_replica(link, statement) {
        return takes_advisory_lock || link.effects_of(statement).reached.local.locks;
    }
    match statement.class() {
        // A read enters if its functions or views may write or lock.
        Class::Read => takes_advisory_lock || link.effects_of(statement).reached.local != Hidden::default(),
        // `Counted` is a statement whose writes only the server's row counters reveal, such as MERGE or CALL.
        class => {
            matches!(class, Class::Write(_) | Class::Locking(_) | Class::Counted(_) | Class::Unsupported(_))
        }
    }
}

/// Whether the statement is presumed to write nothing, because the server is a replica.
///
/// A replica refuses every statement that enters. That would hit many that only read, such as `SELECT f()` with an `f` that might
/// write. So they run as local statements there. This is safe only if the session's local writes are checked (`checks_writes`):
/// should the statement write after all, the server's row counters show that, and its check fails.
fn is_presumed_read_on_replica(link: &Link, statement: &Statement) -> bool {
    // `DECLARE … WITH HOLD` only reads, but has the class `Unsupported`, with which it would enter.
    let is_held_cursor = statement.plan.definition.session_object == Some(SessionObject::HeldCursor);
    let may_only_read = matches!(statement.class(), Class::Read | Class::Counted(_)) || is_held_cursor;
    may_only_read && link.resource.backend.is_read_only() && link.settings.checks_writes
}

/// The xids that a statement assigns to `atone.xid`. `parameter(n)` gives the text of the Bind's parameter at the index `n`.
fn assigned(
    carried: &Carried,
    parameter: impl Fn(usize) -> Option<String>,
) -> Result<Vec<String>, ClientError> {
    let xids = carried.settings.iter().filter_map(|setting| setting.xid(&parameter).transpose());
    xids.collect::<Result<_, _>>().map_err(ClientError::invalid_value)
}
