//! What the relay may forward as far as tags and control statements go.

use crate::postgres::{
    catalog::side_effects_of,
    link::{Link, Relay},
    statement::{may_write, moves_block},
    transaction::Transaction,
};
use crate::{
    txn::tag::{self, Tag},
    wire::postgres::subject,
};
use atone_undo_log::{
    carrier::Carried,
    postgres::{Class, Hidden, classify, split},
};

/// What the relay does with a message.
pub enum Relaying {
    Intercept,
    /// It is relayed. Its transaction has this tag from now on.
    Pass(Option<Tag>),
}

/// Decides whether a Query, Parse or Bind can be relayed, as far as tags and control statements go.
pub fn relaying(link: &Link, txn: &Transaction, relay: &Relay, tag: u8, body: &[u8]) -> Relaying {
    let subject = subject(tag, body);
    let xid = if tag == b'B' {
        let bound = link.statements.get(subject);
        let assigns = |carried: &Carried| carried.names_atone && !carried.settings.is_empty();
        if link.statements.binds_control(body) || bound.as_ref().is_some_and(|bound| assigns(bound.carried()))
        {
            return Relaying::Intercept;
        }
        bound.map_or(Ok(None), |bound| tag::read(bound.carried(), &[]))
    } else {
        let carried = link.settings.carried_by(subject);
        if carried.names_atone || !carried.tags.is_empty() && std::str::from_utf8(subject).is_err() {
            return Relaying::Intercept;
        }
        if tag == b'P' {
            let may_wait =
                (!carried.tags.is_empty() || txn.binding.is_local()) && !link.resource.ddl.closed.is_empty();
            return if may_wait { Relaying::Intercept } else { Relaying::Pass(None) };
        }
        tag::read(&carried, &[])
    };
    let (Ok(xid), joined) = (xid, txn.binding.joined()) else { return Relaying::Intercept };
    if xid.is_none() && joined.is_none() {
        return Relaying::Pass(None);
    }
    let text = link.statements.text_of(tag, body);
    let reads = !link.statements.may_write(tag, body)
        && !moves_block(text)
        && side_effects_of(&link.resource, text) == Hidden::default();
    let may_join = joined.is_none() && !txn.unchecked.any() && !txn.targets.has_ddl();
    // An outstanding ReadyForQuery may end the transaction that the recorded tag belongs to.
    let fits =
        xid.is_none() || (xid.map(|tag| tag.xid) == joined || may_join) && relay.pending.readies() == 0;
    if reads && fits && link.resource.ddl.closed.is_empty() {
        Relaying::Pass(xid)
    } else {
        Relaying::Intercept
    }
}

/// Whether a message may write unseen, in a transaction that could try to join later.
pub fn writes_unchecked(link: &Link, txn: &Transaction, relay: &Relay, tag: u8, body: &[u8]) -> bool {
    let subject = subject(tag, body);
    match tag {
        _ if txn.captures(link) => false,
        b'B' => link.statements.get(subject).is_none_or(|bound| {
            matches!(bound.class(), Class::Write(_) | Class::Counted(_) | Class::Unsupported(_))
        }),
        b'Q' => {
            let open = !link.block.is_idle() || !relay.pending.is_empty() || moves_block(subject);
            open && may_write(subject) && !only_locks(subject, link.settings.standard_strings())
        }
        _ => false,
    }
}

fn only_locks(text: &[u8], standard: bool) -> bool {
    split(text, standard).is_ok_and(|parts| parts.len() == 1)
        && matches!(classify(text, standard), Class::Locking(Some(locking)) if !locking.calls)
}
