//! Decides what must be checked for a session with `@atone_isolation = 'read_committed'`.
//!
//! Where a statement uses views or routines, any row counts of the tables that its names can reach. If those are uncertain,
//! all tables count. A session that never mentions the variable has no overhead.

use super::halt::Halt;
use crate::{
    isolation::read_committed,
    mysql::{
        isolation::only_locks,
        link::{End, Link, QueryResult},
        plan::{calls_writers, executed_text, reach_of},
        shared::{SETTING, Settings},
        statement::{
            Body, Facts, ReadKind, Statement, defines_routine, ends_plainly, names_setting, parts,
            reads_nothing,
        },
        transaction::{Reading, RowsRead},
    },
    txn::ClientError,
    wire::{
        mysql::{
            command, params,
            scan::{may_be_multi_statement, names_schema, starts_with},
        },
        text::{mentions, mentions_atone},
    },
};
use atone_protocol::{UndoMark, Xid};
use atone_undo_log::mysql::{analyze::Class, capture::conditions, sql::SqlMode};
use std::sync::Arc;

/// A session's state for checked reads.
#[derive(Default)]
pub struct Reads {
    /// The session has mentioned the variable.
    enabled: bool,
    /// The running statement may set it.
    named: bool,
    /// The undo mark from before the transaction began.
    pub since: Option<UndoMark>,
    /// The variable's value, valid while these settings are current.
    known: Option<(Arc<Settings>, Result<bool, ClientError>)>,
}

impl Reads {
    /// Whether the session may want `read_committed`.
    pub fn are_checked(&self) -> bool {
        self.enabled
    }

    /// A statement arrives that mentions `atone`. In a multi-statement, reads may follow the SET.
    pub fn note_arrival(&mut self, text: &[u8]) {
        self.enabled |= may_be_multi_statement(text) && names_setting(text);
    }

    /// A statement that mentions `atone` is about to run.
    pub fn note_mention(&mut self, text: &[u8]) {
        if names_setting(text) {
            (self.enabled, self.named) = (true, true);
        }
    }

    /// If the statement may have set the variable, it is queried again.
    pub fn statement_ran(&mut self, link: &mut Link) {
        if std::mem::take(&mut self.named) {
            link.settings.own_variable_set();
        }
    }

    /// Remembers the undo mark before a transaction begins. Any session may turn `read_committed` on within it.
    pub async fn note_mark(&mut self, link: &Link, text: &[u8]) {
        if !link.state.in_transaction() {
            if self.enabled {
                let begins = starts_with(text, &["BEGIN", "START"]) || !link.state.autocommit();
                link.resource.refresh_mark(begins).await;
            }
            self.since = link.resource.marks.known();
        }
    }
}

/// What must be checked before the client gets the statement's reply, if anything.
pub async fn plan_check(
    link: &mut Link,
    reads: &mut Reads,
    xid: Option<Xid>,
    statement: &Statement,
) -> Result<Option<Reading>, Halt> {
    let command = &statement.command;
    let text = match statement.body {
        Body::Text if command.runs_sql() && !reads_nothing(&statement.text) => Some(&statement.text),
        Body::Missing | Body::Oversized if command.is_query() => None,
        Body::Missing | Body::Oversized
            if command.runs_sql() && params::statement_id(&command.payload) == Some(u32::MAX) =>
        {
            None
        }
        Body::Text | Body::Control(_) | Body::Missing | Body::Oversized => return Ok(None),
    };
    if let Some(text) = text.filter(|text| mentions_atone(text)) {
        // The statement may set the variable without changing any other setting.
        reads.named |= names_setting(text);
        // Reads may follow the SET in the same query.
        if names_setting(text)
            && command.is_query()
            && link.server.multi_statements()
            && may_be_multi_statement(text)
            && let Some(parts) = parts(text, link.settings().await?.mode)
            && parts.ranges.len() > 1
        {
            return Err(Halt::Split(parts));
        }
        // The proxy itself executes the first kind and refuses the second.
        if statement.facts(link.settings.mode()).mentions.control.is_some() || names_schema(text) {
            return Ok(None);
        }
    }
    let wants = wants_committed(link, reads).await?;
    if let Ok(false) = wants {
        return Ok(None);
    }
    let uncheckable = |what: &str| Err(ClientError::uncheckable(SETTING, what).into());
    let Some(text) = text else { return uncheckable("a statement that the proxy has not seen") };
    let settings = link.settings().await?;
    if let Err(failure) = wants {
        // With an invalid value the client must still be able to SET it again and to end its transaction.
        let reads = !matches!(statement.facts(settings.mode).returns, ReadKind::Other)
            && !starts_with(text, &["SET"]);
        return if reads { Err(failure.into()) } else { Ok(None) };
    }
    if !settings.readable(text) {
        return uncheckable("non-ASCII text in a character set that may hide quotes");
    }
    if command.is_query() && may_be_multi_statement(text) {
        match parts(text, settings.mode) {
            Some(parts) if link.server.multi_statements() => return Err(Halt::Split(parts)),
            // The server will reject the multi-statement.
            Some(parts) if parts.ranges.len() > 1 => return Ok(None),
            Some(_) => {}
            None if defines_routine(text, settings.mode) => return Ok(None),
            None if ends_plainly(text, settings.mode) => {}
            None => return uncheckable("a multi-statement query that cannot be split"),
        }
    }
    let (facts, is_bulk) = (statement.facts(settings.mode), command.code() == command::STMT_BULK_EXECUTE);
    let (writes, mut executed) = (facts.class == Class::Write, None);
    match facts.returns {
        ReadKind::Other if writes && !is_bulk && has_sources(text, settings.mode) => {}
        ReadKind::Other => return Ok(None),
        // In a global transaction a locking read takes global locks or is refused.
        ReadKind::Locks if xid.is_some() || only_locks(link, statement, &settings) => return Ok(None),
        ReadKind::Uncheckable(what) => return uncheckable(what),
        ReadKind::Read | ReadKind::Locks => {}
        ReadKind::Executes => match executed_text(link, text).cloned() {
            Some(prepared) => match Facts::of(&prepared, settings.mode).returns {
                ReadKind::Read if !calls_writers(link, &prepared).await? => {
                    executed = Some(Statement::with_text(command.clone(), prepared))
                }
                ReadKind::Other => return Ok(None),
                ReadKind::Read | ReadKind::Locks | ReadKind::Executes | ReadKind::Uncheckable(_) => {
                    return uncheckable("EXECUTE of a statement that calls functions, or cannot be parsed,");
                }
            },
            None => return uncheckable("EXECUTE of a statement whose text the proxy has not seen"),
        },
    }
    if is_bulk {
        return uncheckable("a bulk execution of a read");
    }
    let statement = executed.as_ref().unwrap_or(statement);
    let rows = match Box::pin(RowsRead::of(link, &settings, statement)).await? {
        Some(rows) => rows,
        None => RowsRead::whole(reach_of(link, statement).await?),
    };
    if !writes && rows.reach().is_nothing() {
        return Ok(None);
    }
    let calls = calls_writers(link, &statement.text).await?;
    let has_lasting_effect = writes && (calls || mentions(text, b":="));
    Ok(Some(Reading {
        writes,
        ..Reading::new(xid, rows, calls, !link.has_long_data(command) && !has_lasting_effect)
    }))
}

/// Whether a write reads other rows than it writes.
fn has_sources(text: &[u8], mode: SqlMode) -> bool {
    match std::str::from_utf8(text).ok().and_then(|sql| conditions(sql, mode, &[])) {
        Some(all) => all.uses().any(|one| one.is_only_read()),
        None => mentions(text, b"SELECT") || mentions(text, b"JOIN"),
    }
}

/// Whether the session wants `read_committed`. It is queried again whenever the settings may have
/// changed.
async fn wants_committed(link: &mut Link, reads: &mut Reads) -> Result<Result<bool, ClientError>, End> {
    let settings = link.settings().await?;
    if let Some((of, known)) = &reads.known
        && Arc::ptr_eq(of, &settings)
    {
        return Ok(known.clone());
    }
    let level = if link.mysql.is_mariadb() { "@@tx_isolation" } else { "@@transaction_isolation" };
    let result = link.server.query_one(&format!("SELECT {SETTING}, {level} LIMIT 1")).await?;
    let QueryResult::Rows(_) = result else { return Err(End::Done) };
    let wants = match read_committed::read(SETTING, result.text(0).as_deref()) {
        Err(why) => Err(ClientError::invalid_value(&why)),
        Ok(true) if result.text(1).is_some_and(|level| level.eq_ignore_ascii_case("READ-UNCOMMITTED")) => {
            let what = "a read at isolation level READ UNCOMMITTED, which shows uncommitted rows,";
            Err(ClientError::uncheckable(SETTING, what))
        }
        Ok(wants) => Ok(wants),
    };
    reads.known = Some((settings, wants.clone()));
    Ok(wants)
}
