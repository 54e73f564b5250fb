//! Lets local writes that reach no enlisted table pass without a lock check, in the relay where possible.

use super::read_committed::Reads;
use crate::postgres::{
    catalog::backend_of,
    link::{Expected, Link},
    statement::{Execution, Statement, may_lock, moves_block, starts_with},
    transaction::Transaction,
};
use crate::{
    isolation::enlistment::Unchecked,
    wire::{
        postgres::{HEADER, messages, subject},
        text::fields,
    },
};
use atone_protocol::enlistment::enlisted_name;
use atone_undo_log::{
    postgres::{Class, Hidden, classify_either_way, stream},
    token::Kind,
};

/// The server truncates longer identifiers.
const MAX_NAME: usize = 63;

/// What the relay does with a message that may write, or begin or end a block.
pub enum Passage {
    Intercept,
    /// It runs nothing by itself, or only begins or ends a block.
    Pass,
    Write(Unchecked),
}

/// The name of the table that a write begins with, as the catalog has it, and where it ends.
fn target(text: &[u8]) -> Option<(String, usize)> {
    if !starts_with(text, "UPDATE INSERT DELETE") {
        return None;
    }
    let tokens = stream(text, true).map_while(Result::ok).skip(1);
    let mut tokens =
        tokens.skip_while(|token| ["INTO", "FROM", "ONLY"].iter().any(|word| token.is_word(text, word)));
    let mut last = tokens.next()?;
    while tokens.next().is_some_and(|token| token.is_punct(text, b'.')) {
        last = tokens.next()?;
    }
    let written = std::str::from_utf8(last.text(text)).ok().filter(|name| name.is_ascii())?;
    let name = match last.kind {
        Kind::Word => written.to_ascii_lowercase(),
        _ => written.strip_prefix('"')?.strip_suffix('"').filter(|name| !name.contains('"'))?.to_owned(),
    };
    (name.len() <= MAX_NAME).then_some((name, last.end))
}

/// Decides on a Query, Parse or Bind that the lock check would intercept. `rest` is what has arrived after it.
pub fn passage_of(
    link: &Link,
    txn: &Transaction,
    reads: &Reads,
    tag: u8,
    body: &[u8],
    rest: &[u8],
) -> Passage {
    let subject = subject(tag, body);
    let statement = (tag == b'B').then(|| link.statements.get(subject)).flatten();
    let text = match &statement {
        Some(statement) => statement.text.as_bytes(),
        None if tag == b'B' => return Passage::Intercept,
        None => subject,
    };
    let mut next =
        messages(rest).filter(|(next, _)| *next != b'D').skip_while(|(next, _)| tag == b'P' && *next == b'B');
    // A portal that is executed later would run outside its admission.
    let executed = next.next().is_some_and(|(next, frame)| {
        next == b'E' && (tag != b'B' || fields(&frame[HEADER..]).next() == fields(body).next())
    });
    if tag != b'Q' && !executed {
        return Passage::Intercept;
    }
    if tag != b'Q' && moves_block(text) {
        // The ReadyForQuery that follows reports the block, as it does after a simple Query.
        let sole = !link.batch.awaits_sync() && next.next().is_some_and(|(next, _)| next == b'S');
        return if sole { Passage::Pass } else { Passage::Intercept };
    }
    match admit_unchecked(link, txn, reads, text, statement.as_deref(), tag != b'P') {
        None => Passage::Intercept,
        Some(_) if tag == b'P' => Passage::Pass,
        Some(admitted) => Passage::Write(admitted),
    }
}

/// Admits a write that can change only rows of the table that it names. Unless it `runs`, it is not analysed.
fn admit_unchecked(
    link: &Link,
    txn: &Transaction,
    reads: &Reads,
    text: &[u8],
    statement: Option<&Statement>,
    runs: bool,
) -> Option<Unchecked> {
    let settings = &link.settings;
    if !txn.checks_local_writes(link) || settings.requires_xid || txn.targets.has_ddl() || reads.is_enabled()
    {
        return None;
    }
    let ((name, end), backend) = (target(text)?, backend_of(&link.resource));
    if !link.resource.enlistment.may_admit(&name) {
        return None;
    }
    let reach = backend.neighborhood(&name)?;
    if settings.required_tables.iter().any(|listed| reach.contains(&enlisted_name(listed))) {
        return None;
    }
    let plain =
        |class: &Class| matches!(class, Class::Write(write) if !write.calls && write.table.end == end);
    let harmless = || {
        (text.is_ascii() || settings.wide().is_none())
            && !may_lock(text)
            && backend.side_effects().within(text, false) == Hidden::default()
            && statement
                .map_or_else(|| plain(&classify_either_way(text)), |statement| plain(statement.class()))
    };
    (!runs || harmless()).then(|| link.resource.enlistment.admit(reach))?
}

/// Queues an intercepted Execute unchanged if its write is admitted. Returns whether it is.
pub fn pass_unenlisted(link: &mut Link, txn: &mut Transaction, reads: &Reads, execution: &Execution) -> bool {
    let (statement, is_whole) = (&execution.statement, !execution.is_simple() && execution.limit == 0);
    let Some(admitted) = is_whole
        .then(|| admit_unchecked(link, txn, reads, statement.text.as_bytes(), Some(statement), true))
        .flatten()
    else {
        return false;
    };
    txn.unchecked.sent(Some(admitted), 0);
    // The server's portal is the one that has run, so a second Execute must reach it too.
    link.portals.closed(&execution.bind.portal);
    link.pipeline.pass(execution.frame(), Expected::Execute);
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_target_is_named_as_in_the_catalog() {
        let name = |sql: &str| target(sql.as_bytes()).map(|(name, _)| name);
        for sql in
            ["UPDATE ONLY s.Log SET v = 1", "/* c */ insert into \"S\" . \"log\" (a)", "DELETE FROM log"]
        {
            assert_eq!(name(sql).as_deref(), Some("log"), "{sql}");
        }
        assert_eq!(name("DELETE FROM \"Log\"").as_deref(), Some("Log"));
        for sql in
            ["WITH a AS (SELECT 1) DELETE FROM log", "DELETE FROM \"a\"\"b\"", "UPDATE é SET v = 1", "UPDATE"]
        {
            assert_eq!(name(sql), None, "{sql}");
        }
    }
}
