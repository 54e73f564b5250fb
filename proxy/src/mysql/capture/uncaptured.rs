//! Writes in an XA branch that are relayed without capture. The tables that they may reach are checked for global locks
//! before the branch is prepared.
//!
//! In an XA transaction the server refuses whatever would commit, so a procedure needs no fence.

use super::{
    images::read_inserts,
    prepared_rows,
    write_error::{WriteError, failure},
};
use crate::{
    config::Mode,
    mysql::{
        Command, Diagnostics, End, Session,
        diagnostics::NO_ROWS,
        isolation::local_writes::{commit::COMMIT, ended_outside, kind, outside},
        relay::relay_but_end,
    },
    txn::{Branch, ClientError, CommitError, ErrorKind},
    wire::mysql::{capability::DEPRECATE_EOF, reply::OkPacket, scan::first_word},
};
use atone_undo_log::mysql::{
    analyze::{Class, TableName, sole_target},
    sql::{SqlMode, tokens},
};
use bytes::Bytes;

const NOT_XA: &str = "the statement needs an XA branch, but this local transaction cannot become one: it is read-only, or \
    it has written, locked or protected rows without the xid. Give the xid with its first statement";

impl Session {
    /// Whether the database's mode has this statement run in an XA branch, without an attempt to capture it.
    pub fn is_never_captured(&self, class: &Class, text: &[u8], sql_mode: SqlMode) -> bool {
        let is = |word: &[u8]| first_word(text).eq_ignore_ascii_case(word);
        match (self.resource.backend.mode(), class) {
            (Mode::Xa, Class::Write) => true,
            (Mode::Xa | Mode::Auto, Class::Unsupported(_)) => {
                (is(b"CALL") || is(b"LOAD") || kind::writes(text)) && kind::ends_plainly(text, sql_mode)
            }
            (Mode::At | Mode::Xa | Mode::Auto, _) => false,
        }
    }

    /// Whether a statement that capture has refused with this error runs in an XA branch instead.
    pub fn runs_uncaptured(&self, refusal: &ClientError) -> bool {
        self.resource.backend.mode().may_prepare()
            && matches!(refusal.kind(), ErrorKind::Unsupported | ErrorKind::TransactionTooLarge)
    }

    /// Runs a statement in an XA branch. In autocommit, phase one follows at once.
    pub async fn run_uncaptured(&mut self, text: &Bytes, command: Command) -> Result<(), End> {
        let (settings, autocommit) = (self.settings().await?, self.state.autocommits());
        if let Some(TableName { schema, name }) = target(text, settings.mode)
            && let Some(schema) = schema.as_ref().or(settings.schema.as_ref())
        {
            match self.frontend.mysql.table(schema, &name).await {
                Ok(Some(entry)) if entry.non_transactional => {
                    let why = entry.protectable().err().unwrap_or_default();
                    return self.fail(&ClientError::table(&entry.name, &why)).await;
                }
                Ok(_) => {}
                Err(error) => return self.fail(&failure(error.into())).await,
            }
        }
        if let Err(failure) = self.start_xa().await? {
            return self.fail(&failure).await;
        }
        if self.server.xa.is_none() {
            return self.fail(&ClientError::misuse(NOT_XA)).await;
        }
        self.show_statement(text, settings.mode);
        match Box::pin(prepared_rows::lock_ahead(self, text, &command, &settings)).await {
            Ok(()) => {}
            Err(WriteError::End(end)) => return Err(end),
            Err(WriteError::StatementError(stopped)) => return self.stop(stopped, autocommit).await,
        }
        let reach = self.reach_by(&settings, text, &command).await;
        if !self.stays_within(text) {
            self.settings.note_effect(crate::wire::mysql::scan::effect(text), Some(text));
        }
        self.settings.note_unchecked(Some(text), || self.frontend.mysql.catalog.had_writing_views());
        let mut branch = self.branch.take().unwrap_or_else(|| Branch::new(crate::ids::branch()));
        // It counts even if it fails: a procedure may have written before its error.
        branch.xa.get_or_insert_default().reach(&reach);
        // It may change the rows that were inserted earlier. If some are not found, phase one checks their table.
        if let Err(CommitError::Database(error)) = read_inserts(&mut self.server, &mut branch, None).await {
            self.branch = Some(branch);
            return self.failed(error, false).await;
        }
        self.binding.finish_write(true);
        if autocommit {
            return self.run_and_prepare(branch, command).await;
        }
        self.branch = Some(branch);
        self.relay(command).await.map(drop)
    }

    /// The end of the reply waits for phase one.
    async fn run_and_prepare(&mut self, branch: Branch, command: Command) -> Result<(), End> {
        let (relayed, end) = relay_but_end(&mut self.client, &mut self.server, &command, true).await?;
        let (failed, deprecate_eof) =
            (relayed.outcome.error.is_some(), self.server.capabilities & DEPRECATE_EOF != 0);
        self.note_counts(&command, failed);
        let ok = OkPacket::read(&end.payload).filter(|_| end.payload.first() == Some(&0));
        let (rows, warned) = ok.map_or((NO_ROWS, true), |ok| (ok.affected.cast_signed(), ok.warnings > 0));
        let diagnostics = Diagnostics::keep(&mut self.server, rows, warned).await?.outside(deprecate_eof);
        let mut lost = false;
        if failed {
            self.roll_back_local().await?;
        } else {
            let prepared = self.commit_branch(branch, COMMIT).await?;
            self.state.status = outside(self.state.status);
            match prepared {
                Ok(reply) => lost = reply.is_none(),
                Err((failure, lost)) => {
                    self.send_last_packet(&failure.payload(), end.sequence).await?;
                    return if lost { Err(End::Done) } else { Ok(()) };
                }
            }
        }
        self.diagnostics.saved = Some(diagnostics);
        self.send_last_packet(&ended_outside(&end.payload, failed, deprecate_eof), end.sequence).await?;
        if lost { Err(End::Done) } else { Ok(()) }
    }
}

/// The table of a LOAD, or of a write that names only one.
fn target(text: &[u8], mode: SqlMode) -> Option<TableName> {
    if !first_word(text).eq_ignore_ascii_case(b"LOAD") {
        return sole_target(text, mode);
    }
    let all = tokens(text, mode).ok()?;
    let into = all.windows(2).find(|pair| pair[0].is_word(text, "INTO") && pair[1].is_word(text, "TABLE"))?;
    sole_target(&[b"INSERT ", &text[into[1].end..]].concat(), mode)
}
