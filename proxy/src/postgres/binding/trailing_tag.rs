//! Finds a tag that follows its statement's semicolon. pgJDBC splits `UPDATE …; /*tag*/` into two statements, and sends
//! both before one Sync.

use crate::postgres::{
    link::{End, Link},
    statement::Statement,
};
use crate::wire::{
    postgres::{HEADER, header},
    text::fields,
};
use atone_undo_log::{
    carrier::Carried,
    postgres::{Class, Counted, stream},
};

/// No longer message is looked at.
const MAX_LENGTH: usize = 16 << 10;

/// Describe and Execute, and then the comment.
const MAX_MESSAGES: usize = 4;

enum Next {
    /// The client waits for no reply yet, so more will arrive.
    Incomplete,
    Other,
    Comment(Carried),
}

/// Whether the statement has no tag, and one after it would come too late.
pub fn may_follow(statement: &Statement) -> bool {
    let carried = statement.carried();
    carried.tags.is_empty()
        && carried.settings.is_empty()
        && matches!(
            statement.class(),
            Class::Write(_) | Class::Locking(_) | Class::Counted(Counted::Plain | Counted::Procedure)
        )
}

/// Whether a Bind must be intercepted for such a tag. `rest` is what has arrived after it.
pub fn is_possible(link: &Link, bind: &[u8], rest: &[u8]) -> bool {
    let statement = || link.statements.get(fields(bind).nth(1)?);
    !matches!(next(link, rest), Next::Other) && statement().is_some_and(|statement| may_follow(&statement))
}

/// What the comment carries that follows the Bind which has just been read.
pub async fn await_next(link: &mut Link) -> Result<Option<Carried>, End> {
    while !link.replay.is_pending() {
        match next(link, link.client.arrived()) {
            Next::Comment(carried) => return Ok(Some(carried)),
            Next::Incomplete if link.client.fill().await? => {}
            Next::Incomplete | Next::Other => break,
        }
    }
    Ok(None)
}

fn next(link: &Link, mut rest: &[u8]) -> Next {
    for _ in 0..MAX_MESSAGES {
        let Some(head) = header(rest) else { return Next::Incomplete };
        let Ok((tag @ (b'D' | b'E' | b'P' | b'B'), length @ ..=MAX_LENGTH)) = head else { break };
        let Some(body) = rest.get(HEADER..length) else { return Next::Incomplete };
        rest = &rest[length..];
        let subject = fields(body).nth(1).unwrap_or_default();
        let is_comment = |text: &[u8]| stream(text, true).next().is_none();
        let carried = match tag {
            b'P' => is_comment(subject).then(|| link.settings.carried_by(subject)),
            b'B' => link
                .statements
                .get(subject)
                .filter(|bound| is_comment(bound.text.as_bytes()))
                .map(|bound| bound.carried().clone()),
            _ => continue,
        };
        return carried.filter(|carried| !carried.tags.is_empty()).map_or(Next::Other, Next::Comment);
    }
    Next::Other
}
