//! Lets local writes that reach no enlisted table pass without a lock check, in the relay where possible.

use super::{name_cache::guess, read_committed::Reads, targets::Targets};
use crate::backend::Follow;
use crate::{
    isolation::enlistment::Unchecked,
    postgres::{
        Connection, Transaction,
        joining::Joining,
        prepared::Prepared,
        reply_action::Expected,
        scan::{first_word, may_lock, moves_block},
    },
    resource::Resource,
    wire::{
        postgres::{header, message::HEADER},
        text::fields,
    },
};
use atone_undo_log::{
    postgres::{Class, Hidden, Verb, classify_either_way, stream},
    token::Kind,
};
use std::collections::BTreeSet;

/// The server truncates longer identifiers.
const MAX_NAME: usize = 63;
/// The most words of a statement that are followed to tables.
const MAX_WORDS: usize = 256;

/// What the relay does with a message that may write, or begin or end a block.
pub enum Passage {
    Intercept,
    /// It runs nothing by itself, or only begins or ends a block.
    Pass,
    Write(Unchecked),
}

/// The unchecked writes that the server may still be running, each with the number of ReadyForQuery messages that
/// belong to earlier statements.
#[derive(Default)]
pub struct UncheckedWrites(Vec<(Unchecked, usize)>);

impl UncheckedWrites {
    pub fn add(&mut self, admitted: Unchecked, earlier: usize) {
        self.0.push((admitted, earlier));
    }

    /// A ReadyForQuery arrived in the relay.
    pub fn ready(&mut self) {
        self.0.retain_mut(|(_, earlier)| earlier.checked_sub(1).map(|left| *earlier = left).is_some());
    }

    /// The server has finished everything that it was sent.
    pub fn clear(&mut self) {
        self.0.clear();
    }
}

/// The name of the table that a write begins with, as the catalog has it, and where it ends.
fn target(text: &[u8]) -> Option<(String, usize)> {
    let is = |word: &str| first_word(text).eq_ignore_ascii_case(word.as_bytes());
    if !(is("UPDATE") || is("INSERT") || is("DELETE")) {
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

/// The complete messages in `bytes`, without the Describes.
fn messages(mut bytes: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    let all = std::iter::from_fn(move || {
        let (tag, length) = header(bytes)?.ok()?;
        let (message, rest) = bytes.split_at_checked(length)?;
        bytes = rest;
        Some((tag, &message[HEADER..]))
    });
    all.filter(|(tag, _)| *tag != b'D')
}

/// Decides on a Query, Parse or Bind that the lock check would intercept. `rest` is what has arrived after it.
pub fn passage_of(
    conn: &Connection,
    txn: &Transaction,
    reads: &Reads,
    tag: u8,
    body: &[u8],
    rest: &[u8],
) -> Passage {
    let subject = fields(body).nth(usize::from(tag != b'Q')).unwrap_or_default();
    let prepared = (tag == b'B').then(|| conn.statements.statement(subject)).flatten();
    let text = match &prepared {
        Some(prepared) => prepared.text.as_bytes(),
        None if tag == b'B' => return Passage::Intercept,
        None => subject,
    };
    let mut next = messages(rest).skip_while(|(next, _)| tag == b'P' && *next == b'B');
    // A portal that is executed later would run outside its admission.
    let executed = next.next().is_some_and(|(next, portal)| {
        next == b'E' && (tag != b'B' || fields(portal).next() == fields(body).next())
    });
    if tag != b'Q' && !executed {
        return Passage::Intercept;
    }
    if tag != b'Q' && moves_block(text) {
        // The ReadyForQuery that follows reports the block, as it does after a simple Query.
        let sole = !conn.state.awaits_sync() && next.next().is_some_and(|(next, _)| next == b'S');
        return if sole { Passage::Pass } else { Passage::Intercept };
    }
    match admit_unchecked(conn, txn, reads, text, prepared.as_deref(), tag != b'P') {
        None => Passage::Intercept,
        Some(_) if tag == b'P' => Passage::Pass,
        Some(admitted) => Passage::Write(admitted),
    }
}

/// Admits a write that can change only rows of the table that it names. Unless it `runs`, it is not analysed.
pub fn admit_unchecked(
    conn: &Connection,
    txn: &Transaction,
    reads: &Reads,
    text: &[u8],
    prepared: Option<&Prepared>,
    runs: bool,
) -> Option<Unchecked> {
    let settings = &conn.settings;
    if !txn.checks_local_writes(&conn.settings)
        || settings.requires_xid
        || txn.targets.defines
        || reads.enabled
    {
        return None;
    }
    let ((name, end), backend) = (target(text)?, conn.resource.backend.postgres()?);
    if !conn.resource.enlistment.may_admit(&name) {
        return None;
    }
    let reach = backend.neighborhood(&name)?;
    let plain =
        |class: &Class| matches!(class, Class::Write(write) if !write.calls && write.table.end == end);
    let harmless = || {
        (text.is_ascii() || settings.wide().is_none())
            && !may_lock(text)
            && backend.side_effects().within(text, false) == Hidden::default()
            && prepared.map_or_else(|| plain(&classify_either_way(text)), |prepared| plain(prepared.class()))
    };
    (!runs || harmless()).then(|| conn.resource.enlistment.admit(reach))?
}

/// Queues an intercepted Execute unchanged, because its write is admitted.
pub fn execute_unchecked(
    conn: &mut Connection,
    joining: &mut Joining,
    unchecked: &mut UncheckedWrites,
    admitted: Unchecked,
    portal: &[u8],
    frame: &[u8],
) {
    joining.wrote(0);
    unchecked.add(admitted, 0);
    // The server's portal is the one that has run, so a second Execute must reach it too.
    conn.statements.close(b'P', portal);
    conn.pipeline.pass(frame, Expected::Execute);
}

/// Enlists the tables that a statement of a global transaction names or may reach, before it locks their rows.
pub async fn enlist_targets(resource: &Resource, targets: &Targets, prepared: &Prepared) {
    let enlist = async |name: &std::ops::Range<usize>| {
        resource.enlist(&prepared.text[name.clone()].replace('"', "")).await;
    };
    match prepared.class() {
        Class::Write(write) => enlist(&write.table).await,
        Class::Locking(Some(locking)) => {
            for (name, _) in &locking.tables {
                enlist(name).await;
            }
        }
        _ => {}
    }
    let (text, Some(backend)) = (prepared.text.as_bytes(), resource.backend.postgres()) else { return };
    let names = match prepared.class() {
        _ if prepared.calls() => {
            let tokens = stream(text, prepared.standard_strings())
                .map_while(Result::ok)
                .filter(|token| matches!(token.kind, Kind::Word | Kind::Quoted));
            Vec::from_iter(
                tokens.take(MAX_WORDS).map(|token| &prepared.text[token.span()]).collect::<BTreeSet<_>>(),
            )
            .join(" ")
        }
        Class::Write(write) => {
            let Some(oid) = guess(targets, &prepared.text[write.table.clone()]).flatten() else { return };
            let entry = backend.entry(oid).await.ok().flatten();
            let Some(entry) = entry.filter(|entry| {
                entry.postgres.fires || write.verb == Verb::Delete && !entry.cascades.is_empty()
            }) else {
                return;
            };
            entry.name.clone()
        }
        _ => return,
    };
    let reach = backend.reach(&names, None, Follow::Writes);
    Box::pin(resource.enlistment.enlist_reach(&resource.coordinator, resource.backend.name(), &names, reach))
        .await;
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
