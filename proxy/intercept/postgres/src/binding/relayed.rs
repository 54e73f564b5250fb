//! Decides which messages the relay may forward, as far as tags and control statements go.
//!
//! The *relay* passes messages on as bytes, without waiting for their replies. A message that needs the proxy is *intercepted*
//! instead, and is handled step by step. With an xid, only plain reads stay in the relay.
//!
//! A `Subject` has the statements that a message is about. `Carried` is what their text carries: tags in comments, and
//! assignments to `atone.xid`. A table is *closed* while DDL is queued for it. A statement with an xid may have to wait for that,
//! which the relay cannot do.
//!
//! `names_atone` says that the word `atone` occurs outside the comments, as in a control statement. `binding.is_local()` means
//! that the open local transaction has joined a global one, but the session has not. A *block* is a transaction that began with
//! BEGIN, and `moves_block()` says that the message's first statement begins or ends one.

use super::tags::trace_of_untagged_write;
use crate::{
    link::{Link, Relay},
    statement::{Statement, Subject},
    transaction::Transaction,
};
use atone_proxy_branch::{Tag, tag};
use atone_proxy_io::wire::text::mentions_atone;
use atone_sql::postgres::{Class, Hidden};
use std::sync::Arc;

/// What the relay does with a message.
pub(crate) enum Relaying {
    Intercept,
    /// The message is relayed. With `Some`, its transaction has this tag from now on. With `None`, nothing changes.
    Pass(Option<Tag>),
}

/// Decides whether a Query, Parse or Bind can be relayed. `body` is the message's body.
pub(crate) fn relaying(
    link: &Link,
    txn: &Transaction,
    relay: &Relay,
    about: &Subject,
    body: &[u8],
) -> Relaying {
    // Find the message's tag. Whatever addresses the proxy itself is intercepted. That includes any assignment to `atone.xid`, so
    // `tag::read` gets an empty list of assigned values.
    let read_tag = match about.carried() {
        // The message has its own text.
        Some(carried) => {
            // A statement in a global transaction may have to be rewritten, which needs UTF-8. So a tagged text in another
            // encoding is not relayed.
            let is_utf8 = || about.statements().iter().all(|statement| statement.is_utf8());
            if carried.names_atone || (!carried.tags.is_empty() && !is_utf8()) {
                return Relaying::Intercept;
            }

            // A Parse joins nothing, since the tag takes effect at the Bind. It is intercepted only if it may have to wait for
            // DDL.
            if let Subject::Parse(_) = about {
                let may_wait = (!carried.tags.is_empty() || txn.binding.is_local())
                    && !link.resource.ddl.closed.is_empty();
                return if may_wait { Relaying::Intercept } else { Relaying::Pass(None) };
            }
            tag::read(carried, &[])
        }
        None => {
            // The message is a Bind, whose tag is in the text of its statement.
            let bound = about.statements().first();
            let concerns_proxy = |bound: &Arc<Statement>| {
                let assigns_xid = bound.carried().names_atone && !bound.carried().settings.is_empty();
                assigns_xid || matches!(bound.class(), Class::Control(_))
            };
            // A parameter may name the setting too, as in `set_config($1, $2, true)`.
            if bound.is_some_and(concerns_proxy) || mentions_atone(body) {
                return Relaying::Intercept;
            }
            bound.map_or(Ok(None), |bound| tag::read(bound.carried(), &[]))
        }
    };

    // A tag that cannot be read is intercepted.
    let Ok(tag) = read_tag else { return Relaying::Intercept };
    let tagged_xid = tag.map(|tag| tag.xid);
    let joined_xid = txn.binding.joined();

    // Outside a global transaction, only a write that may have lost its tag is intercepted. Such a write has no xid, but its
    // trace shows that the proxy's HTTP gateway has begun a global transaction for its request.
    if tagged_xid.is_none() && joined_xid.is_none() {
        let may_have_lost_tag = trace_of_untagged_write(link, about).is_some();
        return if may_have_lost_tag { Relaying::Intercept } else { Relaying::Pass(None) };
    }

    // With an xid, only a read whose functions and views neither write nor lock stays in the relay. `SELECT … INTO` starts like a
    // read and changes no existing row, but a global transaction must refuse it.
    let hides_nothing = |statement: &Arc<Statement>| {
        !matches!(statement.class(), Class::Unsupported(_))
            && link.effects_of(statement).reached.local == Hidden::default()
    };
    let only_reads = !link.statements.may_write(about, body)
        && !about.moves_block()
        && link.statements.all_of(about, body).iter().all(hides_nothing);

    // A transaction cannot join once it has run DDL or a write that was not captured (`unchecked`), since an undo would miss
    // that.
    let may_join = joined_xid.is_none() && !txn.unchecked.any() && !txn.targets.has_ddl();

    // A tag fits if the transaction has the same one already, or has none and has not written. No ReadyForQuery may be
    // outstanding, because that may end the transaction that the recorded tag belongs to.
    let may_record_tag = (tagged_xid == joined_xid || may_join) && relay.pending.readies() == 0;
    let tag_fits = tagged_xid.is_none() || may_record_tag;

    // A prepared XA branch of the same global transaction has writes that this read would not see.
    let may_miss_own_writes =
        tagged_xid.or(joined_xid).is_some_and(|xid| txn.binding.may_miss_writes_of(xid));
    if only_reads && tag_fits && !may_miss_own_writes && link.resource.ddl.closed.is_empty() {
        Relaying::Pass(tag)
    } else {
        Relaying::Intercept
    }
}

/// Whether a message may write without being captured, in a transaction that could try to join later.
///
/// A transaction with such a write must not join, since an undo would miss it.
pub(crate) fn writes_unchecked(link: &Link, txn: &Transaction, relay: &Relay, about: &Subject) -> bool {
    // The session may capture its writes, either for a branch or for the lock check.
    if txn.captures(link) {
        return false;
    }
    match about {
        // A statement that the proxy does not know may write. `Counted` is one whose writes only the server's row counters
        // reveal, such as MERGE or CALL.
        Subject::Bind(bound) => bound.as_ref().is_none_or(|bound| {
            matches!(bound.class(), Class::Write(_) | Class::Counted(_) | Class::Unsupported(_))
        }),
        Subject::Query(query) => {
            // A Query that is a transaction of its own leaves nothing open that could join.
            let may_stay_open = !link.block.is_idle() || !relay.pending.is_empty() || about.moves_block();

            // A lone locking read writes nothing, unless it `calls` a function that may write.
            let only_locks = match &query.statements[..] {
                [only] => matches!(&only.plan.class, Class::Locking(Some(locking)) if !locking.calls),
                _ => false,
            };
            may_stay_open && query.may_write() && !only_locks
        }
        Subject::Parse(_) | Subject::Nothing => false,
    }
}
