//! Starts and ends the binding of one local transaction, by the xid tags of its statements.
//!
//! A tagged plain read stays in the relay, which only records its xid. Any other statement of that transaction is
//! intercepted, and enters the global transaction before its Query or Bind.

use super::{
    Connection, End, IDLE, Transaction,
    connection::Admission,
    control::ControlCall,
    isolation::read_committed::Reads,
    prepared::{Prepared, carried_by},
    relay::Relay,
    scan::{may_write, moves_block},
    state::ProtocolState,
    trailing_tag,
};
use crate::{
    resource::Resource,
    txn::{
        Binding, ClientError,
        control::{ControlError, NOT_OPEN},
        tag::{self, Tag},
    },
    wire::{
        postgres::{
            Bind,
            message::{Message, Reader},
        },
        text::fields,
    },
};

use atone_undo_log::{
    Unsupported,
    carrier::Carried,
    postgres::{Class, Hidden, classify, split},
};
use std::sync::Arc;

/// What the open local transaction has done before it joins.
#[derive(Default)]
pub struct Joining {
    /// It may have written while writes are not checked. The number counts the ReadyForQuery messages that still
    /// belong to earlier statements.
    unchecked_write: Option<usize>,
    /// The running message commits or rolls back.
    ends: bool,
}

/// What the relay does with a message.
pub enum Relaying {
    Intercept,
    /// It is relayed. Its transaction has this tag from now on.
    Pass(Option<Tag>),
}

impl Joining {
    pub fn has_unchecked_write(&self) -> bool {
        self.unchecked_write.is_some()
    }

    /// Records a possible write, sent while `earlier` ReadyForQuery messages were outstanding.
    pub fn wrote(&mut self, earlier: usize) {
        self.unchecked_write = Some(earlier);
    }

    /// A ReadyForQuery arrived in the relay.
    pub fn ready(&mut self, status: u8) {
        self.unchecked_write = match self.unchecked_write {
            Some(0) if status == IDLE => None,
            earlier => earlier.map(|earlier| earlier.saturating_sub(1)),
        };
    }
}

/// Whether a statement of this class may write or lock rows.
fn enters(class: &Class) -> bool {
    match class {
        Class::Write(_) | Class::Locking(_) | Class::Counted(_) | Class::Unsupported(_) => true,
        Class::Empty
        | Class::Read
        | Class::Session
        | Class::Begin
        | Class::Commit { .. }
        | Class::Rollback { .. }
        | Class::Savepoint(_)
        | Class::RollbackTo(_)
        | Class::Release(_)
        | Class::DiscardAll
        | Class::ResetAll
        | Class::Control(_) => false,
    }
}

fn ends(class: &Class) -> bool {
    matches!(class, Class::Commit { .. } | Class::Rollback { .. })
}

/// The SQL of a Query or Parse, or the statement name of a Bind.
fn subject(tag: u8, body: &[u8]) -> &[u8] {
    fields(body).nth(usize::from(tag != b'Q')).unwrap_or_default()
}

/// What the text of a Query or Parse carries.
pub fn carried_by_message(conn: &Connection, tag: u8, body: &[u8]) -> Carried {
    let text = subject(tag, body);
    let masked = conn.settings.wide().map(|wide| wide.masked(text));
    carried_by(masked.as_deref().unwrap_or(text), conn.standard_strings())
}

/// Decides whether a Query, Parse or Bind can be relayed, as far as tags and control statements go.
pub fn relaying(
    conn: &Connection,
    txn: &Transaction,
    joining: &Joining,
    relay: &Relay,
    tag: u8,
    body: &[u8],
) -> Relaying {
    let subject = subject(tag, body);
    let xid = if tag == b'B' {
        let bound = conn.statements.statement(subject);
        let assigns = |carried: &Carried| carried.names_atone && !carried.settings.is_empty();
        if conn.statements.binds_control(body) || bound.as_ref().is_some_and(|bound| assigns(bound.carried()))
        {
            return Relaying::Intercept;
        }
        bound.map_or(Ok(None), |bound| tag::read(bound.carried(), &[]))
    } else {
        let carried = carried_by_message(conn, tag, body);
        if carried.names_atone || !carried.tags.is_empty() && std::str::from_utf8(subject).is_err() {
            return Relaying::Intercept;
        }
        if tag == b'P' {
            let may_wait =
                (!carried.tags.is_empty() || txn.binding.is_local()) && !conn.resource.ddl.closed.is_empty();
            return if may_wait { Relaying::Intercept } else { Relaying::Pass(None) };
        }
        tag::read(&carried, &[])
    };
    let (Ok(xid), joined) = (xid, txn.binding.joined()) else { return Relaying::Intercept };
    if xid.is_none() && joined.is_none() {
        return Relaying::Pass(None);
    }
    let text = if tag == b'B' { conn.statements.text(subject).unwrap_or_default() } else { subject };
    let reads = !conn.statements.may_write(tag, body)
        && !moves_block(text)
        && !has_side_effects(&conn.resource, text);
    let may_join = joined.is_none() && !joining.has_unchecked_write() && !txn.targets.defines;
    // An outstanding ReadyForQuery may end the transaction that the recorded tag belongs to.
    let fits =
        xid.is_none() || (xid.map(|tag| tag.xid) == joined || may_join) && relay.pending.readies() == 0;
    if reads && fits && conn.resource.ddl.closed.is_empty() {
        Relaying::Pass(xid)
    } else {
        Relaying::Intercept
    }
}

/// Whether a message may write unseen, in a transaction that could try to join later.
pub fn writes_unchecked(conn: &Connection, txn: &Transaction, relay: &Relay, tag: u8, body: &[u8]) -> bool {
    let subject = subject(tag, body);
    match tag {
        _ if txn.captures(&conn.settings) => false,
        b'B' => conn
            .statements
            .statement(subject)
            .is_none_or(|bound| enters(bound.class()) && !matches!(bound.class(), Class::Locking(_))),
        b'Q' => {
            let open = conn.state.status != IDLE || !relay.pending.is_empty() || moves_block(subject);
            open && may_write(subject) && !only_locks(subject, conn.standard_strings())
        }
        _ => false,
    }
}

fn only_locks(text: &[u8], standard: bool) -> bool {
    split(text, standard).is_ok_and(|parts| parts.len() == 1)
        && matches!(classify(text, standard), Class::Locking(Some(locking)) if !locking.calls)
}

/// What the views and functions in `text` may do.
pub fn side_effects_of(resource: &Resource, text: &[u8]) -> Hidden {
    let backend = resource.backend.postgres();
    backend.map(|backend| backend.side_effects().within(text, false)).unwrap_or_default()
}

fn has_side_effects(resource: &Resource, text: &[u8]) -> bool {
    side_effects_of(resource, text) != Hidden::default()
}

/// Joins the message's local transaction if a tag calls for it.
pub async fn join_by_tag(
    conn: &mut Connection,
    txn: &mut Transaction,
    joining: &mut Joining,
    relay: &Relay,
    reads: &Reads,
    message: &Message,
) -> Result<Admission, End> {
    let (tag, body) = (message.tag, message.body());
    joining.ends = false;

    if conn.state.skipping || conn.state.due.is_some() {
        return Ok(Admission::Run);
    }
    if let Some(why) = conn.state.ended.clone().filter(|_| fails_in_failed_block(conn, tag, body)) {
        return Ok(Admission::Refuse(why));
    }
    let joined = match tag {
        b'Q' => join_query(conn, txn, joining, reads, body).await,
        b'B' => join_bind(conn, txn, joining, reads, body).await,
        b'F' => follow_tag(conn, txn, joining, None, true).await,
        b'P' if std::str::from_utf8(subject(tag, body)).is_err()
            && !carried_by_message(conn, tag, body).tags.is_empty() =>
        {
            Err(ClientError::unsupported(&Unsupported::new("a statement that is not UTF-8")).into())
        }
        b'E' => {
            let portal = Reader(body).text().and_then(|name| conn.statements.portal(name));
            joining.ends = portal.is_some_and(|portal| ends(portal.prepared.class()));
            Ok(())
        }
        _ => Ok(()),
    };
    match joined {
        Ok(()) => {
            if writes_unchecked(conn, txn, relay, tag, body) {
                joining.wrote(0);
            }
            Ok(Admission::Run)
        }
        Err(ControlError::End(end)) => Err(end),
        Err(ControlError::Refused(failure)) => {
            joining.ends = false;
            Ok(Admission::Refuse(failure))
        }
    }
}

/// Whether the server would answer a Parse or Bind with 25P02, which does not say why the transaction has ended.
fn fails_in_failed_block(conn: &Connection, tag: u8, body: &[u8]) -> bool {
    let fails = |class: &Class| !ends(class) && !matches!(class, Class::Empty | Class::Control(_));
    match tag {
        b'P' => fails(&classify(subject(tag, body), conn.standard_strings())),
        b'B' => conn.statements.statement(subject(tag, body)).is_some_and(|bound| fails(bound.class())),
        _ => false,
    }
}

/// Ends the binding of a local transaction that this message has ended.
pub fn release_binding(state: &ProtocolState, binding: &mut Binding, joining: &mut Joining, tag: u8) {
    let failed = state.block && (state.skipping || state.failed());
    let idle = matches!(tag, b'S' | b'Q' | b'F') && !state.block && !state.awaits_sync();
    if idle || joining.ends && !failed {
        joining.unchecked_write = None;
        binding.end_local_transaction();
    }
}

async fn follow_tag(
    conn: &mut Connection,
    txn: &mut Transaction,
    joining: &mut Joining,
    tag: Option<Tag>,
    enters: bool,
) -> Result<(), ControlError<End>> {
    let requires_xid = conn.settings.requires_xid;
    tag::follow(&mut ControlCall { conn, txn, joining }, tag, enters, requires_xid).await
}

async fn join_bind(
    conn: &mut Connection,
    txn: &mut Transaction,
    joining: &mut Joining,
    reads: &Reads,
    body: &[u8],
) -> Result<(), ControlError<End>> {
    let name = subject(b'B', body);
    let prepared: Option<Arc<Prepared>> = conn.statements.statement(name);
    // It was prepared in SQL, or does not exist.
    let Some(prepared) = prepared else { return follow_tag(conn, txn, joining, None, true).await };
    let trailing = if trailing_tag::may_follow(&prepared) {
        trailing_tag::await_next(conn).await.map_err(ControlError::End)?
    } else {
        None
    };
    let carried = trailing.as_ref().unwrap_or(prepared.carried());
    let untagged = carried.tags.is_empty() && carried.settings.is_empty();
    // Nothing may keep a client from rolling back.
    if untagged && !txn.binding.is_local()
        || conn.state.failed()
        || matches!(prepared.class(), Class::Rollback { .. })
    {
        return Ok(());
    }
    let bind = (!carried.settings.is_empty()).then(|| Bind::read(body)).flatten();
    let assigned = assigned(carried, |at| {
        Some(String::from_utf8_lossy(bind.as_ref()?.values.get(at)?.as_deref()?).into_owned())
    })?;
    if !assigned.is_empty() && !conn.state.block {
        return Err(ClientError::misuse(NOT_OPEN).into());
    }
    let xid = tag::read(carried, &assigned)?;
    let enters = statement_enters(&conn.resource, reads, prepared.class(), prepared.text.as_bytes());
    follow_tag(conn, txn, joining, xid, enters).await
}

async fn join_query(
    conn: &mut Connection,
    txn: &mut Transaction,
    joining: &mut Joining,
    reads: &Reads,
    body: &[u8],
) -> Result<(), ControlError<End>> {
    let (carried, text, standard) =
        (carried_by_message(conn, b'Q', body), subject(b'Q', body), conn.standard_strings());
    if carried.tags.is_empty() && carried.settings.is_empty() && !txn.binding.is_local() {
        return Ok(());
    }
    let parts = split(text, standard).unwrap_or_else(|_| std::iter::once(0..text.len()).collect());
    let classes: Vec<Class> = parts.iter().map(|part| classify(&text[part.clone()], standard)).collect();
    let end = classes.iter().position(ends);
    // A comment tags the whole text, and so any transaction that it begins.
    joining.ends = end.is_some() && carried.tags.is_empty();
    if let [only] = classes.as_slice()
        && (conn.state.failed() || matches!(only, Class::Rollback { .. }))
    {
        joining.ends = end.is_some();
        return Ok(());
    }
    let assigned = assigned(&carried, |_| None)?;
    let xid = tag::read(&carried, &assigned)?;
    let entering: Vec<bool> = parts
        .iter()
        .zip(&classes)
        .map(|(part, class)| statement_enters(&conn.resource, reads, class, &text[part.clone()]))
        .collect();
    if carried.tags.is_empty() && (xid.is_some() || txn.binding.is_local()) {
        // The session cannot change its mode in the middle of a Query.
        let first = carried.settings.first().filter(|_| txn.binding.joined().is_none());
        let first = first.map_or(0, |setting| parts.iter().take_while(|part| part.end <= setting.at).count());
        let outside = |at: usize| at < first || end.is_some_and(|end| at > end);
        if end.is_some_and(|end| end < first) || (0..parts.len()).any(|at| entering[at] && outside(at)) {
            let message = "this query has statements both inside and outside the local transaction that joins a \
                 global one; send them separately";
            return Err(ClientError::misuse(message).into());
        }
        if !assigned.is_empty() && parts.len() == 1 && !conn.state.block {
            return Err(ClientError::misuse(NOT_OPEN).into());
        }
    }
    follow_tag(conn, txn, joining, xid, entering.contains(&true)).await
}

/// A read under `read_committed` must know which uncommitted rows are its own transaction's.
fn statement_enters(resource: &Resource, reads: &Reads, class: &Class, text: &[u8]) -> bool {
    enters(class) || *class == Class::Read && (reads.enabled || has_side_effects(resource, text))
}

/// The xids that a statement assigns to `atone.xid`.
fn assigned(
    carried: &Carried,
    parameter: impl Fn(usize) -> Option<String>,
) -> Result<Vec<String>, ClientError> {
    let xids = carried.settings.iter().filter_map(|setting| setting.xid(&parameter).transpose());
    xids.collect::<Result<_, _>>().map_err(ClientError::invalid_value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::postgres::OPEN;

    #[test]
    fn an_earlier_statements_reply_does_not_end_the_writing_transaction() {
        let mut joining = Joining::default();
        joining.wrote(1);
        for status in [IDLE, OPEN] {
            joining.ready(status);
            assert!(joining.has_unchecked_write());
        }
        joining.ready(IDLE);
        assert!(!joining.has_unchecked_write());
    }
}
