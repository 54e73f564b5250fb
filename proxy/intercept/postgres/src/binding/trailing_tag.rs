//! Finds a tag that comes later in its statement's batch. pgJDBC splits a text at its semicolons, and sends the parts before
//! one Sync. A comment at the end of that text then stands alone, or with only the last statement.
//!
//! For example, `UPDATE a …; UPDATE b … /*atone_xid='XID'*/` arrives as two statements, and only the second has the tag. The
//! first would then write outside the global transaction. So before such a write, the proxy looks ahead in the *batch*, which is
//! the messages up to the next Sync.

use crate::{
    link::{End, Link},
    statement::{Statement, moves_block, starts_with},
    transaction::Transaction,
};
use atone_proxy_io::wire::{
    postgres::{HEADER, header, subject},
    text::may_carry_xid,
};
use atone_sql::{
    carrier::Carried,
    postgres::{Class, Counted},
};
use std::borrow::Cow;

/// No more of a batch is looked at. pgJDBC sends a Sync after a few hundred statements.
const MAX_LOOKAHEAD: usize = 1 << 20;

/// The result of searching the rest of a batch for a tag.
enum Next {
    /// The batch has not arrived completely. The client waits for no reply yet, so more will come. The number is the offset of
    /// the first message that has not been examined, where the search resumes.
    Incomplete(usize),
    /// No tag follows in this batch and local transaction.
    Other,
    /// A later text has a tag. `Carried` is what the lexer has found in that text: the xids in its comments (`tags`), and its
    /// assignments to `atone.xid` (`settings`).
    Tag(Carried),
}

/// Whether the proxy must look ahead for a tag before this statement runs. That is so if it has no tag itself, and is the first
/// write of its local transaction. Once it has run, a tag would come too late.
///
/// A locking read counts as a write here. So do `Counted::Plain`, such as MERGE or a read that calls a writing function, and
/// `Counted::Procedure`, which is CALL or DO. `txn.unchecked` has the earlier writes that were relayed without capture.
pub(crate) fn may_follow(txn: &Transaction, statement: &Statement, carried: &Carried) -> bool {
    let is_first = !txn.binding.is_bound() && !txn.unchecked.any() && !txn.writes.may_have_written();
    is_first
        && carried.tags.is_empty()
        && carried.settings.is_empty()
        && matches!(
            statement.class(),
            Class::Write(_) | Class::Locking(_) | Class::Counted(Counted::Plain | Counted::Procedure)
        )
}

/// Whether the Bind of this statement must be intercepted, because a tag follows or the batch is still incomplete. `rest` is what
/// has arrived after it.
pub(crate) fn is_possible(link: &Link, txn: &Transaction, statement: &Statement, rest: &[u8]) -> bool {
    may_follow(txn, statement, statement.carried()) && !matches!(next(link, rest, 0), Next::Other)
}

/// Call this after reading a Bind. It looks through the rest of the batch, and waits for more of it if necessary. Returns the
/// tags of the first later text that has any, or `None` if there is no such text.
pub(crate) async fn await_next(link: &mut Link) -> Result<Option<Carried>, End> {
    let mut seen = 0;

    // After a lock conflict, the session may be running a kept batch again. The client's socket then has only later batches,
    // whose tags must not be used. A kept batch has a single statement, so there is nothing to look for anyway.
    if link.replay.is_pending() {
        return Ok(None);
    }
    loop {
        match next(link, link.client.arrived(), seen) {
            Next::Tag(carried) => return Ok(Some(carried)),
            Next::Incomplete(at) if link.client.fill().await? => seen = at,
            Next::Incomplete(_) | Next::Other => return Ok(None),
        }
    }
}

/// Searches the messages from offset `at` on, up to the end of the batch or of the local transaction.
fn next(link: &Link, arrived: &[u8], mut at: usize) -> Next {
    loop {
        let Some(head) = header(&arrived[at..]) else { return Next::Incomplete(at) };

        // Only Describe, Execute, Parse, Bind and Close continue the batch.
        let (tag, end) = match head {
            Ok((tag @ (b'D' | b'E' | b'P' | b'B' | b'C'), length)) if at + length <= MAX_LOOKAHEAD => {
                (tag, at + length)
            }
            Ok(_) | Err(_) => return Next::Other,
        };
        let Some(body) = arrived.get(at + HEADER..end) else { return Next::Incomplete(at) };
        at = end;

        // `tag` is the message's type byte here. The subject of a Parse is its text, and that of a Bind is its statement's name.
        let subject = subject(tag, body);
        let (text, carried) = match tag {
            b'P' => (
                subject,
                may_carry_xid(subject).then(|| Cow::Owned(link.settings.reported_syntax().tags_in(subject))),
            ),
            // Only a named statement is looked up, because the unnamed one may just have been replaced.
            b'B' if !subject.is_empty() => {
                let text = link.statements.find(subject).map(|statement| statement.text.as_bytes());
                (text.unwrap_or_default(), link.statements.carried(subject))
            }
            _ => continue,
        };

        // A tag beyond a BEGIN, COMMIT or ROLLBACK belongs to another transaction. COPY waits for the server before its Sync.
        if moves_block(text) || starts_with(text, "COPY") {
            return Next::Other;
        }
        if let Some(carried) = carried.filter(|carried| !carried.tags.is_empty()) {
            return Next::Tag(carried.into_owned());
        }
    }
}
