//! Decides what must be checked for a session with `@atone_isolation = 'read_committed'`.
//!
//! Where a statement uses views or routines, any row counts of the tables that its names can reach. If those are uncertain,
//! all tables count. A session that never mentions the variable has no overhead.

use super::halt::Halt;
use crate::{
    isolation::only_locks,
    link::{End, Link, QueryResult, Stop},
    plan::{Plan, ReadKind},
    reach::{calls_writers, reach_of},
    settings::{SETTING, Settings},
    sql_prepare::executed_sql,
    statement::{Body, Statement},
    transaction::{Reading, RowsRead},
};
use atone_protocol::{Xid, view::Moment};
use atone_proxy_io::{
    config::Isolation,
    wire::mysql::{command, params},
};
use atone_proxy_txn::ClientError;
use atone_undo_log::mysql::analyze::Class;
use std::sync::Arc;

/// A session's state for checked reads.
pub(crate) struct Reads {
    /// The session has mentioned the variable, or `read_committed` is the default.
    enabled: bool,
    /// The running statement may set it.
    named: bool,
    /// The variable's value, valid while these settings are current.
    known: Option<(Arc<Settings>, Result<Isolation, ClientError>)>,
}

impl Reads {
    pub(crate) fn new(default: Isolation) -> Self {
        Self { enabled: default == Isolation::ReadCommitted, named: false, known: None }
    }

    /// The variable's last known value, if it is valid.
    pub(crate) fn isolation(&self) -> Option<Isolation> {
        self.known.as_ref()?.1.as_ref().ok().copied()
    }

    /// Whether the session may want `read_committed`.
    pub(crate) fn are_checked(&self) -> bool {
        self.enabled
    }

    /// Like [`Self::are_checked`], but false if the session is known to have chosen another level.
    pub(crate) fn may_be_read_committed(&self) -> bool {
        self.enabled && self.isolation().is_none_or(|level| level == Isolation::ReadCommitted)
    }

    /// A query arrives. In a multi-statement, reads may follow the SET.
    pub(crate) fn note_arrival(&mut self, plan: &Plan) {
        self.enabled |= plan.may_be_multi_statement() && plan.may_name_isolation();
    }

    /// A statement is about to run, or to be prepared.
    pub(crate) fn note_mention(&mut self, plan: &Plan) {
        if plan.may_name_isolation() {
            (self.enabled, self.named) = (true, true);
        }
    }

    /// If the statement may have set the variable, it is queried again.
    pub(crate) fn statement_ran(&mut self, link: &mut Link) {
        if std::mem::take(&mut self.named) {
            link.settings.own_variable_set();
        }
    }

    /// Remembers the moment before a transaction's first statement. Any session may turn `read_committed` on within it.
    pub(crate) async fn note_mark(&self, link: &Link, mark: &mut Moment) {
        if !link.state.in_transaction() || link.transaction_start.is_first(true) {
            let undecided = &link.resource.undecided;
            *mark = if self.enabled { undecided.await_mark().await } else { undecided.mark() };
        }
    }
}

/// What must be checked before the client gets the statement's reply, if anything.
pub(crate) async fn plan_check(
    link: &mut Link,
    reads: &mut Reads,
    xid: Option<Xid>,
    statement: &Statement,
) -> Result<Option<Reading>, Halt> {
    let command = &statement.command;
    let has_text = match statement.body {
        Body::Text if command.runs_sql() && !statement.plan().reads_nothing() => true,
        Body::Missing | Body::Oversized if command.is_query() => false,
        Body::Missing | Body::Oversized
            if command.runs_sql() && params::statement_id(&command.payload) == Some(u32::MAX) =>
        {
            false
        }
        Body::Text | Body::Control(_) | Body::Missing | Body::Oversized => return Ok(None),
    };
    if let Some(mentions) = statement.plan().mentions() {
        // The statement may set the variable without changing any other setting.
        let names_setting = statement.plan().may_name_isolation();
        reads.named |= names_setting;
        // Reads may follow the SET in the same query.
        if names_setting
            && command.is_query()
            && link.server.multi_statements()
            && statement.plan().may_be_multi_statement()
        {
            let settings = link.settings().await?;
            if let Some(parts) =
                link.sql_under(&statement.sql, &settings).parts().filter(|parts| parts.ranges.len() > 1)
            {
                return Err(Halt::Split(parts));
            }
        }
        // The proxy itself executes the first kind and refuses the second.
        if mentions.control.is_some() || mentions.names_schema {
            return Ok(None);
        }
    }
    let invalid_setting = match wanted_isolation(link, reads).await {
        Ok(Isolation::ReadUncommitted | Isolation::ReadChecked | Isolation::ReadSpeculative) => {
            return Ok(None);
        }
        Ok(Isolation::ReadCommitted) => None,
        Err(Stop::Refused(failure)) => Some(failure),
        Err(Stop::End(end)) => return Err(end.into()),
    };

    // Find out what the statement returns, under the session's real settings.
    let uncheckable = |what: &str| Err(ClientError::uncheckable(SETTING, what).into());
    if !has_text {
        return uncheckable("a statement that the proxy has not seen");
    }
    let settings = link.settings().await?;
    let sql = link.sql_under(&statement.sql, &settings);
    let plan = &*sql.plan;
    if let Some(failure) = invalid_setting {
        // With an invalid value the client must still be able to SET it again and to end its transaction.
        let reads = plan.facts().returns != ReadKind::Other && !plan.starts_with(&["SET"]);
        return if reads { Err(failure.into()) } else { Ok(None) };
    }
    if !sql.is_readable() {
        return uncheckable("non-ASCII text in a character set that may hide quotes");
    }
    if command.is_query() && plan.may_be_multi_statement() {
        match sql.parts() {
            Some(parts) if link.server.multi_statements() => return Err(Halt::Split(parts)),
            // The server will reject the multi-statement.
            Some(parts) if parts.ranges.len() > 1 => return Ok(None),
            Some(_) => {}
            None if plan.defines_routine() => return Ok(None),
            None if plan.ends_plainly() => {}
            None => return uncheckable("a multi-statement query that cannot be split"),
        }
    }
    let is_bulk = command.code() == command::STMT_BULK_EXECUTE;
    let writes = plan.facts().class == Class::Write;
    let mut executed = None;
    match plan.facts().returns {
        ReadKind::Other if writes && !is_bulk && plan.has_sources() => {}
        ReadKind::Other => return Ok(None),
        // In a global transaction a locking read takes global locks or is refused.
        ReadKind::Locks if xid.is_some() || only_locks(link, command, &sql, &settings) => return Ok(None),
        ReadKind::Uncheckable(what) => return uncheckable(what),
        ReadKind::Read | ReadKind::Locks => {}
        ReadKind::Executes => match executed_sql(link, plan) {
            Some(prepared) => match prepared.plan.facts().returns {
                ReadKind::Read if !calls_writers(link, &prepared).await? => {
                    executed = Some(Statement::derived(command.clone(), prepared));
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

    // Find the rows that it reads.
    let statement = executed.as_ref().unwrap_or(statement);
    let rows = match Box::pin(RowsRead::of(link, &settings, statement)).await? {
        Some(rows) => rows,
        None => RowsRead::whole(reach_of(link, statement).await?),
    };
    if !writes && rows.reach().is_nothing() {
        return Ok(None);
    }
    let calls = calls_writers(link, &statement.sql).await?;
    let has_lasting_effect = writes && (calls || plan.says(b":="));
    let repeats = !link.has_long_data(command) && !has_lasting_effect;
    Ok(Some(Reading { writes, ..Reading::new(xid, rows, calls, repeats) }))
}

/// The session's isolation. It is queried again whenever the settings may have changed.
async fn wanted_isolation(link: &mut Link, reads: &mut Reads) -> Result<Isolation, Stop> {
    let settings = link.settings().await?;
    if let Some((of, known)) = &reads.known
        && Arc::ptr_eq(of, &settings)
    {
        return Ok(known.clone()?);
    }
    let level = if link.mysql.is_mariadb() { "@@tx_isolation" } else { "@@transaction_isolation" };
    let result =
        link.server.query_one(&format!("SELECT {SETTING}, {level} LIMIT 1")).await.map_err(End::from)?;
    let QueryResult::Rows(_) = result else { return Err(End::Done.into()) };
    let set = Isolation::parse(SETTING, result.text(0).as_deref());
    let wants = match set.map(|set| set.unwrap_or(link.resource.rules.isolation)) {
        Err(why) => Err(ClientError::invalid_value(&why)),
        Ok(Isolation::ReadCommitted)
            if result.text(1).is_some_and(|level| level.eq_ignore_ascii_case("READ-UNCOMMITTED")) =>
        {
            let what = "a read at isolation level READ UNCOMMITTED, which shows uncommitted rows,";
            Err(ClientError::uncheckable(SETTING, what))
        }
        Ok(wants) => Ok(wants),
    };
    reads.known = Some((settings, wants.clone()));
    Ok(wants?)
}
