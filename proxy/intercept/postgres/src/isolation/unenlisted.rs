//! Lets local writes that reach no enlisted table pass without a lock check, in the relay where possible.
//!
//! A table is *enlisted* if a global transaction has written or locked it in the last hour. Only such tables can have global
//! locks. The *relay* forwards messages as bytes, without intercepting them.
//!
//! A write that may pass is *admitted*. Its `Unchecked` value lets a global transaction that enlists one of its tables wait for
//! it. A *block* is a transaction that began with BEGIN. The message tags here are `Q` (Query), `P` (Parse), `B` (Bind), `D`
//! (Describe), `E` (Execute) and `S` (Sync).

use super::{read_committed::Reads, read_scope::may_read_tables};
use crate::{
    catalog::backend_of,
    link::{Expected, Link},
    statement::{Execution, Statement, Subject},
    transaction::Transaction,
};
use atone_protocol::enlistment::enlisted_name;
use atone_proxy_config::Isolation;
use atone_proxy_io::wire::{
    postgres::{HEADER, messages},
    text::fields,
};
use atone_proxy_isolation::enlistment::Unchecked;
use atone_sql::postgres::Hidden;

/// What the relay does with a message that may write, or begin or end a block.
pub(crate) enum Passage {
    /// The relay stops, and the session handles the message with its checks.
    Intercept,
    /// The message runs nothing by itself, or only begins or ends a block.
    Pass,
    /// The message is an admitted write, and is forwarded.
    Write(Unchecked),
}

/// Decides on a Query, Parse or Bind that the lock check would intercept. `tag` and `body` are the message, `about` has its
/// statements, and `rest` is what has arrived after it. `reads` is the session's state for `read_committed`.
pub(crate) fn passage_of(
    link: &Link,
    txn: &Transaction,
    reads: &Reads,
    about: &Subject,
    tag: u8,
    body: &[u8],
    rest: &[u8],
) -> Passage {
    let [statement] = about.statements() else { return Passage::Intercept };

    // A Query runs at once. A Parse or Bind passes only if its Execute has arrived too, because the portal might otherwise run
    // after its admission has ended.
    if tag != b'Q' {
        // Look past any Describe, and past the Bind that follows a Parse.
        let mut later = messages(rest)
            .filter(|(later_tag, _)| *later_tag != b'D')
            .skip_while(|(later_tag, _)| tag == b'P' && *later_tag == b'B');
        let Some((b'E', execute)) = later.next() else { return Passage::Intercept };

        // The first field of a Bind, and of an Execute, is the name of the portal.
        let executes_other_portal = tag == b'B' && fields(&execute[HEADER..]).next() != fields(body).next();
        if executes_other_portal {
            return Passage::Intercept;
        }

        // Transaction control passes only if it is alone in its batch. The ReadyForQuery that follows then reports the block, as
        // it does after a simple Query. A Query that only begins or ends a block is no possible write, and does not get here.
        if about.moves_block() {
            let is_alone = !link.batch.awaits_sync() && matches!(later.next(), Some((b'S', _)));
            return if is_alone { Passage::Pass } else { Passage::Intercept };
        }
    }
    match admit_unchecked(link, txn, reads, statement) {
        None => Passage::Intercept,
        // A Parse runs nothing, so it keeps no admission. The Bind after it is decided by itself.
        Some(_) if tag == b'P' => Passage::Pass,
        Some(admitted) => Passage::Write(admitted),
    }
}

/// Admits a write that can change only rows of the table that it names. `None`: it needs the lock check.
fn admit_unchecked(
    link: &Link,
    txn: &Transaction,
    reads: &Reads,
    statement: &Statement,
) -> Option<Unchecked> {
    let settings = &link.settings;

    // The proxy must see the write if the session may write only under an xid, or if the catalog lacks its uncommitted DDL.
    if !txn.checks_local_writes(link) || settings.requires_xid || txn.targets.has_ddl() {
        return None;
    }

    // What the write reads may need the check of `read_committed`. `may_have_set` says that the session may have changed
    // `atone.isolation`.
    if reads.may_have_set() || (reads.is_enabled() && may_read_tables(link, statement)) {
        return None;
    }
    let traits = &statement.plan.traits;

    // `plain_target` is the table of a write that calls no function.
    let name = traits.plain_target.as_deref()?;

    // Its *sources* are rows that it reads and does not write, as in `INSERT … SELECT`. They may be undecided even if its own
    // table is not enlisted.
    if txn.reads.isolation() != Isolation::ReadUncommitted && statement.plan.has_sources() {
        return None;
    }

    // `may_admit` is a quick test of whether the admission below is worth trying.
    if !link.resource.enlistment.may_admit(name) {
        return None;
    }

    // `reach` has the table and those that foreign keys connect it with. None of them may be configured to require an xid.
    let reach = backend_of(&link.resource).neighborhood(name)?;
    if settings.required_tables.iter().any(|listed| reach.contains(&enlisted_name(listed))) {
        return None;
    }

    // The text must not be in an encoding that hides ASCII bytes in its characters (`wide`), and must have no locking clause. The
    // views and functions that it reaches must do nothing that the text does not show (`Hidden`). `admit` then succeeds if none
    // of the tables is enlisted.
    let is_harmless = (settings.reported_syntax().wide.is_none() || statement.text.is_ascii())
        && !traits.may_lock
        && link.effects_of(statement).reached.local == Hidden::default();
    if is_harmless { link.resource.enlistment.admit(reach) } else { None }
}

/// Queues an intercepted Execute unchanged if its write is admitted. Returns whether it is. A statement of a simple Query, or an
/// Execute with a row limit, is never admitted here. It gets the usual lock check, which is always correct.
pub(crate) fn pass_unenlisted(
    link: &mut Link,
    txn: &mut Transaction,
    reads: &Reads,
    execution: &Execution,
) -> bool {
    if execution.is_simple() || execution.limit != 0 {
        return false;
    }
    let Some(admitted) = admit_unchecked(link, txn, reads, &execution.statement) else { return false };

    // The transaction keeps the admission until the server has finished the write. With an unchecked write, it can no longer join
    // a global transaction. The 0 says that no ReadyForQuery of an earlier batch is outstanding.
    txn.unchecked.sent(Some(admitted), 0);

    // Queue the messages that must precede the Execute, as far as the server has not got them.
    link.open(execution);

    // The server's portal is the one that has run, so a second Execute must reach it too. The proxy therefore drops its own
    // record of the portal.
    link.portals.closed(&execution.bind.portal);
    link.pipeline.pass(execution.frame(), Expected::Execute);
    true
}
