//! Local writes: transactions that write outside any global transaction.
//!
//! Before such a transaction commits, the coordinator is asked whether one of its rows has a global lock. The
//! session holds the row locks during the check, so no global transaction can lock the rows afterwards.
//!
//! Only keys are captured, and nothing is registered. A write that cannot be captured is not refused: every
//! table that it may reach is checked instead.

pub mod begin;
pub mod by_key;
pub mod commit;
pub mod compared;
mod ddl;
pub mod entries;
pub mod fenced;
pub mod kind;
pub mod large;
pub mod predicted;
pub mod prepared;
pub mod returning;
pub mod sql_prepare;
pub mod trailing;
mod unenlisted;
pub mod unparsed;
pub mod upsert;
pub mod write;
pub mod write_set;

use super::{locking_reads, read_kind::surely_free};
pub use crate::mysql::isolation::local_writes::commit::{combined, outside};
pub use crate::mysql::isolation::local_writes::large::Large;
pub use crate::mysql::isolation::local_writes::unparsed::ended_outside;
pub use crate::mysql::isolation::local_writes::write::{LOCKED, TOO_LARGE};
pub use crate::mysql::isolation::local_writes::write_set::{WriteEntry, WriteSet};
use crate::{
    backend::Reach,
    mysql::{
        Command, End, Session,
        capture::write::Execution,
        multi_statement::{self, may_be_multi_statement},
    },
    wire::{
        mysql::{capability::QUERY_ATTRIBUTES, command, scan},
        text::mentions,
    },
};
use atone_undo_log::mysql::{
    analyze::{names_in, split},
    sql::{SqlMode, is_unconditional, stream},
};
use bytes::Bytes;
use kind::{Inspection, Kind};
use std::ops::Range;

/// The variable that makes the server report each change of transaction state.
const TRACKING: &[u8] = b"session_track_transaction_info";

/// What a read may do through the functions and views that it names.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SideEffect {
    Nothing,
    Locks,
    Writes,
}

impl Session {
    /// Whether the session is outside a global transaction and its writes are checked.
    pub fn checks_local_writes(&self) -> bool {
        self.resource.checks_writes && !self.binding.is_bound()
    }

    /// Handles a statement outside a global transaction. Returns the command if it only needs relaying.
    pub async fn run_local(
        &mut self,
        text: &Bytes,
        command: Command,
        execution: Option<Execution>,
    ) -> Result<Option<Command>, End> {
        self.state.tracked |= mentions(text, TRACKING);
        let open = !self.local_writes.is_clear() || self.state.tables_locked;
        let look = kind::look(text, open);
        let concerns = look != Inspection::None || locking_reads::may_lock(text);
        if let Some(code) = self.state.unverified_error.take_if(|_| concerns) {
            self.refresh_status(code).await?;
        }
        if self.state.autocommits() {
            self.local_writes.clear();
        }
        self.note_prepared(text).await?;
        let look = match look {
            Inspection::None if kind::is_read(text) && self.frontend.mysql.catalog.had_writing_views() => {
                Inspection::Calls
            }
            look => look,
        };
        match look {
            Inspection::None if !locking_reads::may_lock(text) => return Ok(Some(command)),
            Inspection::None => return self.run_local_locking_read(text, command, execution).await,
            Inspection::Calls => return self.run_local_statement(Kind::Read, text, command, execution).await,
            Inspection::Full => {}
        }
        let mode = self.mode_of(text).await?;
        if matches!(execution, Some(Execution::Text)) && may_be_multi_statement(text) {
            let settings = self.settings.current.clone().or_else(|| self.predicted());
            if settings.is_some_and(|settings| !settings.readable(text)) {
                return self.run_local_statement(Kind::Unparsed, text, command, None).await;
            }
            let parts = split(text, mode).unwrap_or_default();
            if self.only_read(text, &parts, mode).await? {
                return Ok(Some(command));
            }
            if let Some(parts) = multi_statement::parts(text, mode) {
                return self.run_multi_statement(text, parts, command).await.map(|()| None);
            }
            if kind::defines_routine(text, mode) {
                if self.server.multi_statements && !self.state.tables_locked && kind::goes_on(text, mode) {
                    return Box::pin(self.run_fenced(text, command)).await.map(|()| None);
                }
                let kind = match kind::kind(text, mode) {
                    // A trigger definition.
                    defines @ Kind::Ddl(_) => defines,
                    _ => Kind::Commits { chain: false },
                };
                return self.run_local_statement(kind, text, command, None).await;
            }
            if !kind::ends_plainly(text, mode) {
                return self.run_local_statement(Kind::Unparsed, text, command, None).await;
            }
        }
        self.run_local_statement(kind::kind(text, mode), text, command, execution).await
    }

    async fn run_local_statement(
        &mut self,
        kind: Kind,
        text: &Bytes,
        command: Command,
        execution: Option<Execution>,
    ) -> Result<Option<Command>, End> {
        let mode = self.settings.mode();
        if matches!(kind, Kind::Commits { .. } | Kind::Ddl(_))
            && kind::computes(text, mode)
            && (locking_reads::may_lock(text) && !surely_free(text)
                || self.side_effect(text).await? != SideEffect::Nothing)
        {
            match self.state.tables_locked {
                true => self.run_unparsed(text, command).await?,
                false => Box::pin(self.run_fenced(text, command)).await?,
            }
            return Ok(None);
        }
        match kind {
            Kind::Pass => return Ok(Some(command)),
            Kind::Read => match self.side_effect(text).await? {
                SideEffect::Writes => self.run_unparsed(text, command).await?,
                SideEffect::Locks => self.run_opaque_locking_read(text, command).await?,
                SideEffect::Nothing if locking_reads::may_lock(text) => {
                    return self.run_local_locking_read(text, command, execution).await;
                }
                SideEffect::Nothing => return Ok(Some(command)),
            },
            Kind::Write if !self.state.tables_locked => match self.admit_unchecked(text, &command).await {
                Some(_running) => {
                    self.state.last_relayed = self.relay(command).await?.outcome.error.is_none()
                }
                None => self.run_local_write(text, command, execution).await?,
            },
            Kind::Unparsed if self.is_locking_read(text).await? => {
                self.run_opaque_locking_read(text, command).await?
            }
            Kind::Write | Kind::Unparsed => self.run_unparsed(text, command).await?,
            Kind::Ddl(taken) => self.run_ddl(taken, command).await?,
            Kind::Commits { chain } => self.commits(command, chain, None).await?,
            Kind::XaCommits(name) => self.commits(command, false, Some(name)).await?,
            Kind::Lock => {
                self.commits(command, false, None).await?;
                self.state.tables_locked = self.state.last_relayed;
            }
            Kind::Unlock => {
                self.commits(command, true, None).await?;
                self.state.tables_locked &= !self.state.last_relayed;
            }
            Kind::Rollback | Kind::XaRollback => {
                if self.relay_local(command).await? {
                    self.local_writes.clear();
                }
            }
            Kind::XaEnd => {
                if let Err(failure) = self.resolve_keys().await? {
                    return self.fail(&failure).await.map(|()| None);
                }
                self.relay_local(command).await?;
            }
            Kind::Savepoint(name) => {
                if self.relay_local(command).await? {
                    self.local_writes.savepoint(name);
                }
            }
            Kind::UnnamedSavepoint => {
                self.local_writes.forget_savepoints();
                return Ok(Some(command));
            }
            Kind::RollbackTo(name) => {
                if self.relay_local(command).await? {
                    self.local_writes.rollback_to(&name);
                }
            }
            Kind::Release(name) => {
                if self.relay_local(command).await? {
                    self.local_writes.release(&name);
                }
            }
        }
        Ok(None)
    }

    /// Like [`Self::run_local`], for a prepared statement.
    pub async fn run_local_prepared(
        &mut self,
        text: Option<Bytes>,
        command: Command,
    ) -> Result<Option<Command>, End> {
        let attributes = self.server.capabilities & QUERY_ATTRIBUTES != 0;
        let Some(text) = text else {
            // It may be one that was too large to remember. Any other unknown id is unknown to the server
            // too.
            if !self.statements.has_oversized {
                return Ok(Some(command));
            }
            return self.run_reaching(Reach::Everything, None, &Bytes::new(), command).await.map(|()| None);
        };
        let open = !self.local_writes.is_clear() || self.state.tables_locked;
        let by_view = kind::is_read(&text) && self.frontend.mysql.catalog.had_writing_views();
        if kind::look(&text, open) == Inspection::None && !locking_reads::may_lock(&text) && !by_view {
            self.statements.note_types(&command.payload, attributes);
            return Ok(Some(command));
        }
        let payload = command.payload.clone();
        let execution = match command.code() {
            command::STMT_EXECUTE => self.statements.params(&payload, attributes).map(Execution::Prepared),
            _ => None,
        };
        let left = self.run_local(&text, command, execution).await?;
        if left.is_none() {
            self.statements.forget_long_data(&payload);
        }
        Ok(left)
    }

    /// Whether this is a multi-statement in which nothing writes or ends a transaction.
    async fn only_read(&mut self, text: &[u8], parts: &[Range<usize>], mode: SqlMode) -> Result<bool, End> {
        let quiet = |part: &Range<usize>| {
            let part = &text[part.clone()];
            !locking_reads::may_lock(part)
                && (matches!(kind::kind(part, mode), Kind::Pass | Kind::Read)
                    || !self.state.tables_locked
                        && kind::look(part, !self.local_writes.is_clear()) == Inspection::None)
        };
        // A SET may change how the rest is lexed.
        let ends = parts.split_last().map_or(&[][..], |(_, before)| before);
        if ends.iter().any(|part| scan::effect(&text[part.clone()]) != scan::Effect::None) {
            return Ok(false);
        }
        // A piece of a version comment means something else on its own.
        Ok(is_unconditional(text, mode)
            && !parts.is_empty()
            && parts.iter().all(quiet)
            && self.side_effect(text).await? == SideEffect::Nothing)
    }

    /// The lexer mode for this text. The settings are queried only if they matter.
    async fn mode_of(&mut self, text: &[u8]) -> Result<SqlMode, End> {
        let plain = text.is_ascii() && !text.iter().any(|b| matches!(b, b'"' | b'\\'));
        // A statement that starts like a write is checked in any mode, and that confirms the predicted
        // settings.
        let writes = kind::writes(text) && !may_be_multi_statement(text);
        let predicted = if writes { self.predicted() } else { None };
        let predicted = predicted.filter(|predicted| stream(text, predicted.mode).all(|token| token.is_ok()));
        Ok(match (&self.settings.current, predicted) {
            (Some(known), _) => known.mode,
            _ if plain => SqlMode::default(),
            (None, Some(predicted)) => predicted.mode,
            (None, None) => self.settings().await?.mode,
        })
    }

    /// Whether a read calls something that may write.
    pub async fn calls_writers(&mut self, text: &[u8]) -> Result<bool, End> {
        Ok(self.side_effect(text).await? == SideEffect::Writes)
    }

    async fn side_effect(&mut self, text: &[u8]) -> Result<SideEffect, End> {
        let mode = self.mode_of(text).await?;
        let Some(names) = names_in(text, mode) else { return Ok(SideEffect::Writes) };
        let by_view = names.called.is_empty();
        if by_view && (names.all.is_empty() || !self.frontend.mysql.catalog.had_writing_views()) {
            return Ok(SideEffect::Nothing);
        }
        // Reads continue while the service account is disconnected. Without a call, only a view could hide a
        // write.
        let unknown = if by_view { SideEffect::Nothing } else { SideEffect::Writes };
        let Ok(mut writers) = self.frontend.mysql.writers(&names, None, false).await else {
            return Ok(unknown);
        };
        // Functions are compared by name first, and by schema only on a match.
        let mut schema = None;
        if writers.named(&names) {
            schema = self.settings().await?.schema.as_ref().map(|s| s.to_lowercase());
            match self.frontend.mysql.writers(&names, schema.as_deref(), false).await {
                Ok(now) => writers = now,
                Err(_) => return Ok(unknown),
            }
        }
        Ok(match writers.mentioned(&names, schema.as_deref()) {
            Some(_) => SideEffect::Writes,
            None if writers.locking(&names, schema.as_deref()).is_some() => SideEffect::Locks,
            None => SideEffect::Nothing,
        })
    }

    /// Relays a statement. Returns true if it succeeded.
    async fn relay_local(&mut self, command: Command) -> Result<bool, End> {
        self.relay_local_with_settings(command, false).await
    }

    /// Like [`Self::relay_local`]. With `asks`, the settings are queried in the same round trip.
    async fn relay_local_with_settings(&mut self, command: Command, asks: bool) -> Result<bool, End> {
        let text = self.text_of(&command).unwrap_or_default();
        let effect = scan::effect(&text);
        let relayed = match asks {
            true => {
                self.send_after(&[], true, &command).await?;
                self.relay_reply(command).await?
            }
            false => self.relay(command).await?,
        };
        let done = relayed.outcome.error.is_none();
        if matches!(effect, scan::Effect::TemporaryTables | scan::Effect::Everything) {
            self.frontend.mysql.catalog.forget();
        }
        self.state.last_relayed = done;
        Ok(done)
    }

    /// The SQL text that a command runs.
    pub fn text_of(&self, command: &Command) -> Option<Bytes> {
        match command.code() {
            crate::wire::mysql::command::QUERY => self.text_at(command).map(|at| command.payload.slice(at..)),
            _ => self.statements.text(&command.payload),
        }
    }
}
