//! Intercepts a simple Query. Each statement runs through the extended protocol, in one implicit transaction,
//! and the replies are those of the simple protocol.

use super::{
    End, OPEN, Session,
    capture::write::Asked,
    isolation::name_cache::Retry,
    missed_rows,
    multi_statement::ends_block,
    pipeline::ReplyAction,
    prepared::{Prepared, Strings},
    scan::{may_write, prepares_transaction},
    statements::{ENCODING, STRINGS, keeps},
};
use crate::{
    net::duplex,
    txn::ClientError,
    wire::{
        postgres::{Bind, build, message::Message},
        text::mentions,
    },
};
use atone_undo_log::{
    Unsupported,
    postgres::{Class, Counted, defines_temporary_function, split},
};
use std::{ops::Range, sync::Arc};

/// The name under which the current statement is prepared. It is closed before each use.
pub const QUERY: &str = "atone query";

/// A query whose statements the server would lex differently if they ran one by one.
const UNCLEAR: &str = "a query with ambiguous string literals, because it or an earlier statement may change \
     standard_conforming_strings or client_encoding,";

/// The most padding that is sent to keep error positions right in a multi-statement query.
const PADDING_LIMIT: usize = 1 << 20;

/// The statements of a multi-statement query run in batches of this size.
const QUEUE_LIMIT: usize = 1 << 20;

/// Why a query string cannot be split into statements.
#[derive(PartialEq)]
enum SplitError {
    /// The split depends on settings that the string itself may change.
    Ambiguous,
    /// The lexer rejects it.
    Syntax(Unsupported),
}

impl Session {
    pub async fn on_query(&mut self, message: &Message) -> Result<(), End> {
        // A Query after an error in a pipeline is skipped.
        self.send().await?;
        if self.state.skipping {
            return Ok(());
        }
        let body = message.body();
        let raw = body.strip_suffix(&[0]).unwrap_or(body);
        let masked = self.settings.wide().map(|wide| wide.masked(raw));
        let text = masked.as_deref().unwrap_or(raw);
        let outside = !self.binding.is_bound();
        if !self.checks_local_writes() && std::str::from_utf8(raw).is_err() {
            let what = "a statement that is not UTF-8";
            let failure = match outside {
                true if !self.wants_committed().await? => return self.relay(message).await,
                true => super::isolation::read_committed::uncheckable(what),
                false => ClientError::unsupported(&Unsupported::new(what)),
            };
            self.refuse(&failure).await?;
            return self.on_sync().await;
        }
        self.statements.observe_text(text);
        let strings = self.reading_of_strings();
        let parts = match parts(text, strings).and_then(|parts| self.read_alike(text, parts)) {
            Ok(parts) => parts,
            Err(error)
                if outside
                    && !(self.checks_local_writes() && error == SplitError::Ambiguous && may_write(text))
                    && !self.wants_committed().await? =>
            {
                return self.relay(message).await;
            }
            Err(error) => {
                let what = match error {
                    SplitError::Ambiguous => Unsupported::new(UNCLEAR),
                    SplitError::Syntax(what) => {
                        // Let the server report its own syntax error first.
                        self.pipeline.close(b'S', QUERY);
                        self.pipeline.parse(QUERY, raw, &[], ReplyAction::DropUnlessSaid);
                        what
                    }
                };
                let failure = if outside {
                    ClientError::unchecked_write(&what)
                } else {
                    ClientError::unsupported(&what)
                };
                self.refuse(&failure).await?;
                return self.on_sync().await;
            }
        };
        let prepared = |blanks: usize, part: &Range<usize>| {
            let of = |all: &[u8]| [&vec![b' '; blanks], &all[part.clone()]].concat();
            Arc::new(Prepared::read(&of(text), of(raw), strings))
        };
        let statements: Vec<Arc<Prepared>> = match parts.as_slice() {
            // Error positions count from the start of the query.
            [] | [_] => vec![Arc::new(Prepared::read(text, raw.to_vec(), strings))],
            many if many.len() * text.len() > PADDING_LIMIT => {
                many.iter().map(|part| prepared(0, part)).collect()
            }
            many => many.iter().map(|part| prepared(characters(&text[..part.start]), part)).collect(),
        };
        self.resolve_query_side_effects(&statements);
        let ours = |p: &Arc<Prepared>| matches!(p.class(), Class::Control(_));
        let misnamed = |p: &Arc<Prepared>| matches!(p.class(), Class::Unsupported(Unsupported::Control(_)));
        let relayed = match self.checks_local_writes() {
            true => !self.needs_interception(&statements),
            false => !self.binding.is_bound(),
        };
        let checked = statements.iter().any(|p| self.is_checked(p));
        if checked && statements.len() > 1 && !self.captures() && self.wants_committed().await? {
            self.refuse(&super::isolation::read_committed::uncheckable(
                "a multi-statement query (local_writes = \"pass\")",
            ))
            .await?;
            return self.on_sync().await;
        }
        let relayed = relayed && (!checked || statements.len() > 1 && !self.captures());
        if relayed && !statements.iter().any(|p| ours(p) || misnamed(p)) {
            return self.relay(message).await;
        }
        if statements.len() > 1 && statements.iter().any(ours) {
            let what = "an atone function or SET of the xid in a multi-statement query";
            self.refuse(&ClientError::misuse(what)).await?;
            return self.on_sync().await;
        }
        let ends = |p: &Arc<Prepared>| match p.class() {
            Class::Rollback { .. } | Class::RollbackTo(_) | Class::Commit { .. } | Class::Control(_) => true,
            Class::Unsupported(_) => prepares_transaction(&p.text),
            _ => false,
        };
        if self.state.failed() && self.state.ended.is_none() && !statements.iter().any(ends) {
            // Let the server return its own error.
            return self.relay(message).await;
        }
        if statements.len() > 1 && !Box::pin(self.check_syntax(raw, &parts)).await? {
            return self.on_sync().await;
        }
        self.state.querying = true;
        // A simple Query destroys the unnamed statement.
        self.statements.close(b'S', b"");
        if !statements.iter().all(ours) {
            self.pipeline.close(b'S', "");
        }
        self.state.last = statements.len() == 1;
        if statements.len() > 1 {
            self.replay.forbid();
        }
        for (at, statement) in statements.iter().enumerate() {
            if at == 0 {
                self.note_first();
            } else {
                self.skip_locked.is_first = false;
            }
            let continues = at > 0 && !ends_block(&statements[at - 1]) && !ends_block(statement);
            if statements.len() == 1 || continues || self.next_of_text(&statements[at..]).await? {
                self.simple(statement).await?;
            }
            if self.pipeline.size() > QUEUE_LIMIT && at + 1 < statements.len() {
                self.send().await?;
            }
            if self.state.skipping {
                break;
            }
        }
        if let ([one], true, false) = (statements.as_slice(), self.goes_on(), self.state.block)
            && !ours(one)
            && !ends_block(one)
        {
            return self.stay_in_pipeline().await;
        }
        self.on_sync().await
    }

    /// How the server will lex the next text's strings, by the setting that it reported with its last
    /// ReadyForQuery.
    pub fn reading_of_strings(&self) -> Strings {
        let ready = !(self.state.awaits_sync()) && self.pipeline.is_empty();
        match self.settings.parameters.get(STRINGS).filter(|_| ready).map(String::as_str) {
            _ if !self.statements.unsure => Strings::Standard,
            Some("on") => Strings::Standard,
            Some("off") => Strings::Escaped,
            _ => Strings::Unknown,
        }
    }

    /// The server parses all statements before it runs the first. Checks that parsing them one by one gives
    /// the same result.
    fn read_alike(&self, text: &[u8], parts: Vec<Range<usize>>) -> Result<Vec<Range<usize>>, SplitError> {
        let now = |setting: &str| self.settings.parameters.get(setting).map_or("", String::as_str);
        let kept = |setting: &str| parts.iter().all(|part| keeps(&text[part.clone()], setting, now(setting)));
        let same = parts.len() < 2
            || (!text.contains(&b'\\') || kept(STRINGS)) && (text.is_ascii() || kept(ENCODING));
        if same { Ok(parts) } else { Err(SplitError::Ambiguous) }
    }

    /// Whether a simple Query continues the current pipeline. From PostgreSQL 18 on it does, after an
    /// Execute.
    pub fn goes_on(&self) -> bool {
        self.state.executed && self.settings.major() >= 18
    }

    /// Finishes such a Query. The client is told that a transaction is still open.
    async fn stay_in_pipeline(&mut self) -> Result<(), End> {
        self.send().await?;
        if self.state.skipping {
            return self.on_sync().await;
        }
        (self.state.status, self.state.querying, self.state.queried) = (OPEN, false, true);
        build::ready(&mut self.reply.bytes, OPEN);
        self.flush_reply().await
    }

    /// Runs one statement of a simple Query.
    pub async fn simple(&mut self, prepared: &Arc<Prepared>) -> Result<(), End> {
        let none = Bind {
            portal: Vec::new(),
            statement: QUERY.into(),
            formats: Vec::new(),
            values: Vec::new(),
            results: Vec::new(),
        };
        match prepared.class() {
            Class::Control(_) => return self.simple_control(prepared).await,
            Class::Write(write)
                if self.binding.is_bound()
                    && self.returns_images(&prepared.text[write.table.clone()]).await?
                    || self.checks_local_writes()
                        && prepared.is_utf8()
                        && self
                            .is_plain(&prepared.text[write.table.clone()], || Retry::Query(prepared.clone()))
                            .await? =>
            {
                return self.write(prepared, &none, Asked::Query).await;
            }
            Class::Write(write)
                if self.checks_local_writes()
                    && prepared.is_utf8()
                    && !(self.state.skipping || self.goes_on())
                    && self.targets.has_rules(&prepared.text[write.table.clone()]) =>
            {
                return Box::pin(self.write_with_rules(prepared)).await;
            }
            _ => {}
        }
        if let Class::Locking(Some(locking)) = prepared.class()
            && (self.binding.is_bound()
                || prepared.is_utf8()
                    && self.only_locks(prepared).await?
                    && self.plain_targets(&prepared.text, locking).await?)
        {
            return self.write(prepared, &none, Asked::Query).await;
        }
        if self.state.skipping {
            return Ok(());
        }
        self.count_planning(Some(prepared));
        if self.is_checked(prepared) || self.locks_opaquely(prepared) {
            return self.checked_simple(prepared, &none).await;
        }
        let refused = matches!(prepared.class(), Class::Unsupported(_) | Class::Locking(None))
            && !self.checks_local_writes()
            && !defines_temporary_function(prepared.text.as_bytes());
        // Let the server report its own syntax errors.
        self.pipeline.close(b'S', QUERY);
        self.pipeline.parse(QUERY, prepared.sent(), &[], ReplyAction::DropUnlessSaid);
        if !refused {
            self.pipeline.bind(&none, ReplyAction::DropUnlessSaid);
            self.pipeline.describe(
                "",
                if runs_first(prepared) { ReplyAction::Withhold } else { ReplyAction::DropNoData },
            );
        }
        let mut frame = Vec::new();
        build::execute(&mut frame, "", 0);
        self.statement(prepared, &frame).await?;
        missed_rows::note(self, prepared, &none).await;
        Ok(())
    }

    /// Relays one intercepted message unchanged, and waits for its reply.
    pub async fn relay(&mut self, message: &Message) -> Result<(), End> {
        self.send().await?;
        self.flush_reply().await?;
        let pipelined = (self.writes.may_have_written() || self.goes_on()) && !self.state.block;
        if message.tag == b'Q' {
            self.statements.note(message.tag, message.body());
            self.targets.defines |= super::statements::may_define(message.body());
            if super::scan::changes_names(message.body()) {
                self.targets.forget(message.body());
            }
        }
        self.server.packets.write(&message.frame).await?;
        self.relay.pending.sent(message.tag);
        while self.relay.awaits_server() {
            if self.relay.pending.copying() {
                self.scan_client()?;
            }
            let event = duplex(&mut self.client, &mut self.server.packets, self.relay.free).await?;
            self.on_event(event)?;
        }
        self.state.block = self.state.status != super::IDLE && !pipelined;
        self.state.executed &= self.state.status != super::IDLE;
        self.state.queried = message.tag == b'Q' && pipelined && self.goes_on();
        Ok(())
    }
}

/// Whether the server runs it completely before describing its rows, so that an error has no RowDescription.
/// That holds for all but plain reads.
pub fn runs_first(prepared: &Prepared) -> bool {
    let text = prepared.text.as_bytes();
    let word = super::scan::first_word(text);
    let is = |words: &[&[u8]]| words.iter().any(|w| word.eq_ignore_ascii_case(w));
    let says = |word: &&[u8]| mentions(text, word);
    match prepared.class() {
        Class::Read | Class::Locking(_) => !is(&[b"SELECT", b"VALUES", b"TABLE", b"WITH", b""]),
        // This class covers reads that call functions, and writes inside WITH.
        Class::Counted(Counted::Plain) if is(&[b"WITH"]) => {
            [&b"INSERT"[..], b"UPDATE", b"DELETE", b"MERGE"].iter().any(says)
        }
        Class::Counted(Counted::Plain) => !is(&[b"SELECT", b"VALUES", b"TABLE", b""]),
        _ => true,
    }
}

/// Splits a query into statements.
fn parts(text: &[u8], strings: Strings) -> Result<Vec<Range<usize>>, SplitError> {
    let parts = split(text, strings != Strings::Escaped);
    if strings == Strings::Unknown {
        let escaped = split(text, false);
        if parts != escaped && (parts.is_ok() || escaped.is_ok()) {
            return Err(SplitError::Ambiguous);
        }
    }
    parts.map_err(SplitError::Syntax)
}

/// The length in characters, which error positions count. Text that is not UTF-8 counts in bytes.
fn characters(text: &[u8]) -> usize {
    std::str::from_utf8(text).map_or(text.len(), |text| text.chars().count())
}
