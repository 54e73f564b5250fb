//! Starts and ends the binding of one local transaction, by the xid tags of its intercepted statements.

use super::{control_call::ControlCall, trailing_tag};
use crate::postgres::{
    catalog::side_effects_of,
    link::{Link, Stop},
    statement::{Query, Statement, carried_by},
    transaction::Transaction,
};
use crate::{
    txn::{
        ClientError,
        control::NOT_OPEN,
        tag::{self, Tag},
    },
    wire::{
        postgres::{Bind, Message, subject},
        text::fields,
    },
};
use atone_undo_log::{
    carrier::Carried,
    postgres::{Class, Hidden, classify},
};

/// Joins the message's local transaction if a tag calls for it. Returns whether the message commits or rolls that transaction back.
///
/// `query` is given for a simple Query. `isolated`: the session may use `read_committed`.
pub async fn join_by_tag(
    link: &mut Link,
    txn: &mut Transaction,
    message: &Message,
    query: Option<&Query>,
    isolated: bool,
) -> Result<bool, Stop> {
    let (tag, body) = (message.tag, message.body());
    if let Some(why) = link.block.abort_reason().filter(|_| fails_in_failed_block(link, tag, body)) {
        return Err(why.clone().into());
    }
    let text = || subject(tag, body);
    match (tag, query) {
        (_, Some(query)) => return join_query(link, txn, query, isolated).await,
        (b'B', _) => join_bind(link, txn, body, isolated).await?,
        (b'F', _) => follow_tag(link, txn, None, true).await?,
        (b'P', _)
            if std::str::from_utf8(text()).is_err() && !link.settings.carried_by(text()).tags.is_empty() =>
        {
            return Err(ClientError::unprotected("a statement that is not UTF-8").into());
        }
        (b'E', _) => {
            return Ok(link
                .portals
                .statement(fields(body).next().unwrap_or_default())
                .is_some_and(Statement::ends_transaction));
        }
        _ => {}
    }
    Ok(false)
}

/// Ends the binding of a local transaction that this message has ended. `ends`: it is a COMMIT or ROLLBACK.
pub fn release_binding(link: &Link, txn: &mut Transaction, tag: u8, ends: bool) {
    let failed = link.block.is_explicit() && link.skips() || link.block.has_failed();
    let idle = matches!(tag, b'S' | b'Q' | b'F') && !link.block.is_explicit() && !link.batch.awaits_sync();
    if idle || ends && !failed {
        txn.unchecked.transaction_ended();
        txn.binding.end_local_transaction();
    }
}

/// Records the statement of a message that is refused before it runs, with the xid of its tag.
pub fn note_refused(link: &Link, txn: &Transaction, message: &Message) {
    let (tag, body) = (message.tag, message.body());
    let carried = match tag {
        b'Q' | b'P' => link.settings.carried_by(subject(tag, body)),
        b'B' => link.statements.carried(subject(tag, body)).unwrap_or_default(),
        _ => return,
    };
    let tagged = tag::read(&carried, &[]).ok().flatten().map(|tag| tag.xid);
    txn.statement_begun(link, link.statements.text_of(tag, body), tagged);
}

/// Whether the server would answer a Parse or Bind with 25P02, which does not say why the transaction has ended.
fn fails_in_failed_block(link: &Link, tag: u8, body: &[u8]) -> bool {
    let fails = |class: &Class| {
        !matches!(class, Class::Empty | Class::Control(_) | Class::Commit { .. } | Class::Rollback { .. })
    };
    match tag {
        b'P' => fails(&classify(subject(tag, body), link.settings.standard_strings())),
        b'B' => link.statements.get(subject(tag, body)).is_some_and(|bound| fails(bound.class())),
        _ => false,
    }
}

async fn follow_tag(
    link: &mut Link,
    txn: &mut Transaction,
    tag: Option<Tag>,
    enters: bool,
) -> Result<(), Stop> {
    let requires_xid = link.settings.requires_xid;
    Ok(tag::follow(&mut ControlCall { link, txn }, tag, enters, requires_xid).await?)
}

async fn join_bind(link: &mut Link, txn: &mut Transaction, body: &[u8], isolated: bool) -> Result<(), Stop> {
    // It was prepared in SQL, or does not exist.
    let Some(statement) = link.statements.get(subject(b'B', body)) else {
        return follow_tag(link, txn, None, true).await;
    };
    let own = link.statements.carried(subject(b'B', body)).unwrap_or_default();
    own.traceparent.iter().for_each(|trace| txn.binding.activity().note_trace(trace));
    let later = match trailing_tag::may_follow(txn, &statement, &own) {
        true => trailing_tag::await_next(link).await?,
        false => None,
    };
    let carried = &later.unwrap_or(own);
    let untagged = carried.tags.is_empty() && carried.settings.is_empty();
    // Nothing may keep a client from rolling back.
    if untagged && !txn.binding.is_local()
        || link.block.has_failed()
        || matches!(statement.class(), Class::Rollback { .. })
    {
        return Ok(());
    }
    let bind = (!carried.settings.is_empty()).then(|| Bind::read(body)).flatten();
    let assigned = assigned(carried, |at| {
        Some(String::from_utf8_lossy(bind.as_ref()?.values.get(at)?.as_deref()?).into_owned())
    })?;
    if !assigned.is_empty() && !link.block.is_explicit() {
        return Err(ClientError::misuse(NOT_OPEN).into());
    }
    let enters = enters(link, &statement, isolated);
    follow_tag(link, txn, tag::read(carried, &assigned)?, enters).await
}

async fn join_query(
    link: &mut Link,
    txn: &mut Transaction,
    query: &Query,
    isolated: bool,
) -> Result<bool, Stop> {
    let (Query { parts, statements, .. }, carried) =
        (query, carried_by(query.text(), link.settings.standard_strings()));
    if carried.tags.is_empty() && carried.settings.is_empty() && !txn.binding.is_local() {
        return Ok(false);
    }
    let end = statements.iter().position(|statement| statement.ends_transaction());
    if parts.len() == 1
        && (link.block.has_failed() || matches!(statements[0].class(), Class::Rollback { .. }))
    {
        return Ok(end.is_some());
    }
    let assigned = assigned(&carried, |_| None)?;
    let xid = tag::read(&carried, &assigned)?;
    let entering: Vec<usize> =
        (0..parts.len()).filter(|at| enters(link, &statements[*at], isolated)).collect();
    if carried.tags.is_empty() && (xid.is_some() || txn.binding.is_local()) {
        // The session cannot change its mode in the middle of a Query.
        let first = carried.settings.first().filter(|_| txn.binding.joined().is_none());
        let first = first.map_or(0, |setting| parts.iter().take_while(|part| part.end <= setting.at).count());
        let is_outside = |at: &usize| *at < first || end.is_some_and(|end| *at > end);
        if end.is_some_and(|end| end < first) || entering.iter().any(is_outside) {
            let message = "this query has statements both inside and outside the local transaction that joins a \
                 global one; send them separately";
            return Err(ClientError::misuse(message).into());
        }
        if !assigned.is_empty() && parts.len() == 1 && !link.block.is_explicit() {
            return Err(ClientError::misuse(NOT_OPEN).into());
        }
    }
    follow_tag(link, txn, xid, !entering.is_empty()).await?;
    // A comment tags the whole text, and so any transaction that it begins.
    Ok(end.is_some() && carried.tags.is_empty())
}

/// Whether a statement must enter the global transaction, because it may write or lock rows. So must a read under `read_committed`,
/// to know which uncommitted rows are its own transaction's.
fn enters(link: &Link, statement: &Statement, isolated: bool) -> bool {
    match statement.class() {
        Class::Read => {
            isolated || side_effects_of(&link.resource, statement.text.as_bytes()) != Hidden::default()
        }
        class => {
            matches!(class, Class::Write(_) | Class::Locking(_) | Class::Counted(_) | Class::Unsupported(_))
        }
    }
}

/// The xids that a statement assigns to `atone.xid`.
fn assigned(
    carried: &Carried,
    parameter: impl Fn(usize) -> Option<String>,
) -> Result<Vec<String>, ClientError> {
    let xids = carried.settings.iter().filter_map(|setting| setting.xid(&parameter).transpose());
    xids.collect::<Result<_, _>>().map_err(ClientError::invalid_value)
}
