//! Decides what must be checked of a statement's reads, unless its session is at `read_uncommitted`.
//!
//! Where a statement uses views or routines, the check covers the tables that its names can reach through them. If those are
//! uncertain, it covers all tables.
//!
//! The result is a `Reading`: the rows that the statement reads, and whether it can run again.
//! *The variable* below is `@atone_isolation`, by which a session chooses its level.
//!
//! A statement's `ReadKind` says what it does with the rows that it reads:
//!
//! * `Read` returns them, and can run again. `Locks` also locks them.
//! * `Keeps` changes the session, as `SELECT … INTO` does, so a second run would not be the same.
//! * `Copies` may store them, as `CALL`, `LOAD DATA` and `CREATE TABLE … AS` do.
//! * `Executes` is an `EXECUTE`, and `Other` returns no table rows.
//!
//! `RowsRead` describes the rows, as conditions on tables or as whole tables. A write's *sources* are the other rows that it
//! reads. A statement's *reach* is the tables that its names lead to, also through stored code. Settings are `unreadable` if the
//! proxy cannot capture rows under them, as with `sql_mode = ORACLE`.

use super::halt::Halt;
use crate::{
    isolation::only_locks,
    link::{End, Link, NamedLevel, QueryResult, Stop},
    plan::{Parts, Plan, ReadKind, Role, Scope, Sql},
    reach::{calls_writers, reach_by, reach_of},
    settings::{SETTING, Settings},
    sql_prepare::{executed_in, executed_sql},
    statement::{Body, Statement},
    transaction::{Reading, RowsRead},
};
use atone_protocol::Xid;
use atone_proxy_branch::{ClientError, ErrorKind};
use atone_proxy_config::Isolation;
use atone_proxy_coordinator_client::view::Moment;
use atone_proxy_database::Reach;
use atone_proxy_io::boxed::boxed;
use atone_proxy_io::wire::mysql::{command, params};
use atone_sql::mysql::analyze::Class;
use atone_sql::stored_code::Searches;
use std::sync::Arc;

/// A session's state for checked reads.
///
/// Until a session mentions the variable, it has the database's default level, and no query is needed. After that, `known` caches
/// the variable's value.
pub(crate) struct Reads {
    /// The session may want checked reads: it has mentioned the variable, or `read_committed` is the default.
    enabled: bool,
    /// The session has mentioned the variable.
    mentioned: bool,
    /// The running statement may set the variable.
    may_be_set: bool,
    known: Option<KnownIsolation>,
}

/// The result of a query for the variable.
struct KnownIsolation {
    /// The value is valid while these settings are current.
    settings: Arc<Settings>,
    /// The error is for a value that names no level.
    isolation: Result<Isolation, ClientError>,
}

impl Reads {
    pub(crate) fn new(default: Isolation) -> Self {
        Self {
            enabled: default == Isolation::ReadCommitted,
            mentioned: false,
            may_be_set: false,
            known: None,
        }
    }

    /// The variable's last known value, if it is valid.
    pub(crate) fn isolation(&self) -> Option<Isolation> {
        self.known.as_ref()?.isolation.as_ref().ok().copied()
    }

    /// Whether the session may want `read_committed`.
    pub(crate) fn are_checked(&self) -> bool {
        self.enabled
    }

    /// Turns the checks on when a multi-statement arrives that mentions the variable, because reads may follow its SET.
    pub(crate) fn note_arrival(&mut self, plan: &Plan) {
        self.enabled |= plan.may_be_multi_statement() && plan.may_name_isolation();
    }

    /// Notes whether a statement that is about to run, or to be prepared, mentions the variable.
    pub(crate) fn note_mention(&mut self, plan: &Plan) {
        if plan.may_name_isolation() {
            self.enabled = true;
            self.mentioned = true;
            self.may_be_set = true;
        }
    }

    /// If the statement may have set the variable, it is queried again.
    pub(crate) fn statement_ran(&mut self, link: &mut Link) {
        if std::mem::take(&mut self.may_be_set) {
            link.settings.own_variable_set();
        }
    }

    /// Remembers the moment before a transaction's first statement, in `mark`. The transaction takes its snapshot later. So the
    /// snapshot can show a change that has since been undone only if the undo came after the mark. Every session needs the mark,
    /// because it may turn `read_committed` on within the transaction.
    pub(crate) async fn note_mark(&self, link: &Link, mark: &mut Moment) {
        // In an open transaction, the statement is the first if it directly follows the BEGIN.
        let in_transaction = link.state.in_transaction();
        if !in_transaction || link.transaction_start.is_first(in_transaction) {
            // `await_mark` makes a proxy that has just started wait for its first leader.
            let undecided = &link.resource.undecided;
            *mark = if self.enabled { undecided.await_mark().await } else { undecided.mark() };
        }
    }
}

/// What must be checked before the client gets the statement's reply, if anything.
///
/// `xid` is the global transaction whose undecided changes the statement may see. `Halt::Split` says that the text is a
/// multi-statement whose parts must be checked one by one.
pub(crate) async fn plan_check(
    link: &mut Link,
    reads: &mut Reads,
    xid: Option<Xid>,
    statement: &Statement,
) -> Result<Option<Reading>, Halt> {
    let command = &statement.command;
    // Query the settings before a BEGIN, if the client uses `session_track_transaction_info`. Inside the transaction, the client
    // would see that query in the tracked state.
    if link.state.is_tracked()
        && link.state.autocommits()
        && statement.plan().starts_with(&["BEGIN", "START"])
    {
        link.settings().await?;
    }

    // Leave out the statements that need no check. `has_text` is false if the proxy does not have the statement's SQL.
    let has_text = match statement.body {
        Body::Text if command.runs_sql() && !statement.plan().reads_nothing() => true,
        Body::Missing | Body::Oversized if command.is_query() => false,
        // The id -1 means the last prepared statement, which the proxy does not know here.
        Body::Missing | Body::Oversized
            if command.runs_sql() && params::statement_id(&command.payload) == Some(u32::MAX) =>
        {
            false
        }
        // The rest reads no table, or executes an unknown id. The server rejects that id, unless its text was too large to keep.
        // A global transaction refuses such a statement, and where local writes are checked it takes `Route::Oversized`.
        Body::Text | Body::Control(_) | Body::Missing | Body::Oversized => return Ok(None),
    };

    // A text that has the word `atone` may set the variable, or be addressed to the proxy itself.
    if let Some(mentions) = statement.plan().mentions() {
        if statement.plan().may_name_isolation() {
            reads.may_be_set = true;
            reads.mentioned = true;

            // In `SET @atone_isolation = …; SELECT …`, the level of the read is known only once the SET has run.
            if let Some(parts) = parts_of_query(link, statement).await? {
                return Err(Halt::Split(parts));
            }
        }

        // The proxy itself executes a control statement, and refuses one that names its schema. Neither reads any rows.
        if mentions.control.is_some() || mentions.names_schema {
            return Ok(None);
        }
    }
    if has_text && (uses_no_rows(statement) || writes_without_reading(link, statement).await?) {
        return Ok(None);
    }

    // Find the session's level. `invalid_setting` is the error for a variable whose value names no level.
    let invalid_setting = match wanted_isolation(link, reads).await {
        Ok(Isolation::ReadUncommitted) => return Ok(None),
        Ok(Isolation::ReadCommitted) => None,
        Err(Stop::Refused(failure)) if failure.kind() == ErrorKind::Cancelled => return Err(failure.into()),
        Err(Stop::Refused(failure)) => Some(failure),
        Err(Stop::End(end)) => return Err(end.into()),
    };

    // A plain CALL may get by without a query for the settings.
    if invalid_setting.is_none()
        && has_text
        && statement.plan().starts_with(&["CALL"])
        && let Some(reading) = Box::pin(reading_of_call(link, xid, statement)).await?
    {
        return Ok(Some(reading));
    }

    // Find out what the statement returns, under the session's real settings. `level` is the server's own isolation level for the
    // transaction, which is distinct from Atone's.
    let settings = link.settings().await?;
    let level = link.named_level(&settings).await.map_err(End::from)?;

    let unanalysable = || reading_of_any_table(xid, level);
    if !has_text {
        return Ok(Some(unanalysable()));
    }
    let sql = link.sql_under(&statement.sql, &settings);
    let plan = &*sql.plan;
    if let Some(failure) = invalid_setting {
        // With an invalid value the client must still be able to SET it again and to end its transaction.
        let reads = plan.facts().returns != ReadKind::Other && !plan.starts_with(&["SET"]);
        return if reads { Err(failure.into()) } else { Ok(None) };
    }

    // In a double-byte character set the lexer may misread the text, so only a search for the word SELECT is reliable.
    if !sql.is_readable() {
        return Ok(plan.says(b"SELECT").then(unanalysable));
    }

    // A multi-statement is split, so that each of its statements gets its own check.
    if command.is_query() && plan.may_be_multi_statement() {
        match multi_statement_check(link, &sql) {
            MultiStatementCheck::AsOneStatement => {}
            MultiStatementCheck::ByParts(parts) => return Err(Halt::Split(parts)),
            MultiStatementCheck::Needless => return Ok(None),
            MultiStatementCheck::AsReadOfAnyTable => return Ok(Some(unanalysable())),
            MultiStatementCheck::AsWrite => return Ok(Some(Reading { writes: true, ..unanalysable() })),
        }
    }
    reading_of_statement(link, xid, statement, &sql, &settings, level).await
}

/// The statements of a query, if it has several and the client may send such a query.
async fn parts_of_query(link: &mut Link, statement: &Statement) -> Result<Option<Parts>, End> {
    if !statement.command.is_query()
        || !link.server.multi_statements()
        || !statement.plan().may_be_multi_statement()
    {
        return Ok(None);
    }
    let settings = link.settings().await?;
    Ok(link.sql_under(&statement.sql, &settings).parts().filter(|parts| parts.ranges.len() > 1))
}

/// How a query is checked that has a semicolon before its end.
enum MultiStatementCheck {
    AsOneStatement,
    ByParts(Parts),
    Needless,
    AsReadOfAnyTable,
    /// The query is checked as a write that may read any table.
    AsWrite,
}

fn multi_statement_check(link: &Link, sql: &Sql) -> MultiStatementCheck {
    let plan = &sql.plan;

    // With LOAD DATA, the server may ask the client for a file. So the reply cannot be held back as that of a read is.
    if plan.loads_local_file() && sql.parts().is_none_or(|parts| parts.ranges.len() > 1) {
        return MultiStatementCheck::AsWrite;
    }
    match sql.parts() {
        Some(parts) if link.server.multi_statements() => MultiStatementCheck::ByParts(parts),
        // The client has not enabled multi-statements, so the server will reject the text.
        Some(parts) if parts.ranges.len() > 1 => MultiStatementCheck::Needless,
        Some(_) => MultiStatementCheck::AsOneStatement,
        // From here on, the text cannot be split. A routine's definition reads nothing.
        None if plan.defines_routine() => MultiStatementCheck::Needless,
        // Only comments and a semicolon follow the statement.
        None if plan.ends_plainly() => MultiStatementCheck::AsOneStatement,
        None => MultiStatementCheck::AsReadOfAnyTable,
    }
}

/// What must be checked of a single statement at `read_committed`, if anything. `sql` is its text under the session's `settings`,
/// and `level` is the server's own isolation level.
async fn reading_of_statement(
    link: &mut Link,
    xid: Option<Xid>,
    statement: &Statement,
    sql: &Sql,
    settings: &Arc<Settings>,
    level: NamedLevel,
) -> Result<Option<Reading>, Halt> {
    let command = &statement.command;
    let plan = &*sql.plan;
    let unanalysable = || reading_of_any_table(xid, level);

    // For an EXECUTE, the prepared text decides.
    let executed = executed_sql(link, plan).map(|prepared| Statement::derived(command.clone(), prepared));
    let statement = executed.as_ref().unwrap_or(statement);
    let plan = executed.as_ref().map_or(plan, Statement::plan);
    let kind = plan.facts().returns;

    // Settle the kinds that need no check, and those whose rows cannot be narrowed down.
    let writes = plan.facts().class == Class::Write || kind == ReadKind::Copies;
    match kind {
        // The kind is still `Executes` if the prepared text is unknown, or was prepared under other settings. For a write in a
        // known schema, the tables that it can reach are known. Anything else may read any table.
        ReadKind::Executes
            if executed_in(link, plan, settings).is_some_and(|(sql, _)| sql.plan.is_write()) =>
        {
            let rows = RowsRead::whole(reach_of(link, statement).await?);
            return Ok(Some(Reading { writes: true, level, ..Reading::new(xid, rows) }));
        }
        ReadKind::Executes => return Ok(Some(unanalysable())),
        // `HANDLER … READ` may use an alias, which does not show the table.
        ReadKind::Keeps if plan.starts_with(&["HANDLER"]) => return Ok(Some(unanalysable())),
        ReadKind::Other if !writes => return Ok(None),
        // In a global transaction, a locking read takes global locks on its rows, or is refused. That suffices unless it also
        // uses rows that it does not lock, as in a subquery or beside `FOR UPDATE OF`.
        ReadKind::Locks if xid.is_some() && !plan.reads_more() => return Ok(None),
        // Outside one, the locked rows are checked for global locks. That suffices if the proxy can tell that it uses no others.
        ReadKind::Locks if only_locks(link, command, sql, settings) => return Ok(None),
        // The client has asked for uncommitted rows.
        ReadKind::Read | ReadKind::Keeps if level == NamedLevel::ReadUncommitted => return Ok(None),
        ReadKind::Other | ReadKind::Read | ReadKind::Locks | ReadKind::Keeps | ReadKind::Copies => {}
    }

    let Some(rows) = rows_read(link, statement, plan, settings).await? else { return Ok(None) };

    // A CALL counts as a possible writer without a lookup. A lookup of a procedure's name would be cached as "no such function",
    // and would hide a new function of that name.
    let calls = plan.starts_with(&["CALL"]) || calls_writers(link, &statement.sql).await?;

    // Decide whether it can run again. A rollback does not take back what it has stored in the session or in variables. A
    // parameter that was sent as long data is gone after the first run.
    let assigns_variable = plan.says(b":=");
    let stores_rows = matches!(kind, ReadKind::Copies | ReadKind::Keeps);
    let has_lasting_effect = stores_rows || (writes && (calls || assigns_variable));
    let can_be_sent_again = !link.has_long_data(command) && command.code() != command::STMT_BULK_EXECUTE;
    let repeats = can_be_sent_again && !has_lasting_effect;

    // A statement waits for the writers before it runs if it cannot be taken back, or if it would lock the rows that an undo
    // needs, as a read in a SERIALIZABLE transaction does. A query that will be refused never runs its calls.
    let is_refused =
        calls && xid.is_some() && kind == ReadKind::Read && has_refused_calls(link, plan, settings).await;
    let cannot_be_taken_back = kind == ReadKind::Keeps || (calls && !is_refused);
    let locks_what_it_reads = level == NamedLevel::Serializable && !link.state.autocommits();
    let waits_first = cannot_be_taken_back || locks_what_it_reads;
    Ok(Some(Reading { writes, calls, repeats, waits_first, level, ..Reading::new(xid, rows) }))
}

/// The rows that a statement reads. `None` if there are none. `plan` is its plan under the session's `settings`.
async fn rows_read(
    link: &mut Link,
    statement: &Statement,
    plan: &Plan,
    settings: &Arc<Settings>,
) -> Result<Option<RowsRead>, Halt> {
    // A query of base tables names its rows itself.
    let is_query = matches!(plan.facts().returns, ReadKind::Read | ReadKind::Locks | ReadKind::Keeps);
    let rows_of_base_tables =
        if is_query { boxed(|| RowsRead::of(link, settings, statement)).await? } else { None };
    let rows = match rows_of_base_tables {
        Some(rows) => rows,
        // A write without sources and without stored code reads only the rows that it writes.
        None if plan.is_write()
            && !plan.has_sources()
            && !Box::pin(runs_stored_code(link, settings, plan)).await =>
        {
            return Ok(None);
        }
        // Any other statement is followed through its views, routines and triggers.
        None => {
            let reach = reach_of(link, statement).await?;
            Box::pin(RowsRead::through_code(link, settings, statement, reach)).await?
        }
    };
    Ok(if rows.rows.is_empty() { None } else { Some(rows) })
}

/// Whether a global transaction refuses this query, because its functions may write a table that is not in `exclude_tables`.
async fn has_refused_calls(link: &Link, query: &Plan, settings: &Settings) -> bool {
    let mut planner = link.frontend.planner(settings, Scope::Global);
    planner.accept_routines(&link.resource.rules);
    planner.check_calls(query.names(), &[]).await.is_err()
}

/// The check of a statement that the proxy cannot analyse. It may read any table, and cannot be repeated.
fn reading_of_any_table(xid: Option<Xid>, level: NamedLevel) -> Reading {
    Reading { waits_first: true, level, ..Reading::new(xid, RowsRead::whole(Reach::Everything)) }
}

/// Plans the check of a CALL without a query for the settings, which an earlier procedure may have changed. `None` unless the
/// settings are unknown, and the CALL does not depend on them.
///
/// Two facts allow that. A procedure cannot change its caller's schema. And a text in ASCII without strings means the same in
/// every mode and character set.
async fn reading_of_call(
    link: &mut Link,
    xid: Option<Xid>,
    statement: &Statement,
) -> Result<Option<Reading>, End> {
    let plan = statement.plan();
    let is_plain_call = statement.command.is_query()
        && !plan.may_be_multi_statement()
        && !statement.sql.is_guessed()
        && statement.sql.text().iter().all(|byte| byte.is_ascii() && !b"'\"".contains(byte));
    // This shortcut is needed only while the real settings are unknown.
    let is_wanted = is_plain_call && link.settings.current().is_none();
    let Some(settings) = link.predicted_in_known_schema().filter(|_| is_wanted) else { return Ok(None) };
    let reach = reach_by(link, &settings, statement).await;
    let rows = RowsRead::through_code(link, &settings, statement, reach).await?;
    Ok(Some(Reading { writes: true, calls: true, ..Reading::new(xid, rows) }))
}

/// Whether a statement is certainly neither a read nor a write, as COMMIT is. It is not certain if the text was lexed under
/// guessed settings, or may have several statements.
fn uses_no_rows(statement: &Statement) -> bool {
    let Statement { sql, .. } = statement;
    let is_certain = !sql.is_guessed() && sql.is_readable() && !sql.plan.may_be_multi_statement();
    is_certain
        && sql.plan.role() != Role::Write
        && sql.plan.facts().returns == ReadKind::Other
        && sql.plan.facts().class != Class::Write
}

/// Whether a statement is a write or a CALL that reads no other rows, not even in stored code. That needs no query in the session.
async fn writes_without_reading(link: &mut Link, statement: &Statement) -> Result<bool, End> {
    let is_candidate = |plan: &Plan| {
        let is_write_without_sources = plan.is_write() && !plan.has_sources();
        (is_write_without_sources || plan.starts_with(&["CALL"])) && !plan.may_be_multi_statement()
    };
    if !is_candidate(statement.plan()) {
        return Ok(false);
    }
    let plan = link.certain_sql(&statement.sql).await?.plan;
    // Predicted settings serve only if their default schema is certain. A wrong schema would hide the trigger or procedure that
    // reads. `objects` are the statement's names that may be tables, views or routines.
    let settings = link.settings.current().cloned().or_else(|| link.predicted_in_known_schema());
    let Some(settings) = settings.filter(|settings| settings.unreadable.is_none()) else { return Ok(false) };
    let Some(objects) = plan.objects().filter(|_| is_candidate(&plan)) else { return Ok(false) };
    if plan.is_write() && !runs_stored_code(link, &settings, &plan).await {
        return Ok(true);
    }

    // Its triggers or procedures must search no table. A *search* is a condition by which stored code chooses rows. The catalog's
    // names are UTF-8, and the session's may not be, so the lookup is trusted only for names in ASCII. Other statements take the
    // full path in `plan_check`.
    let reads = Box::pin(link.mysql.reads_reached(objects, settings.lowercase_schema(), plan.code())).await;
    Ok(objects.all.iter().all(|name| name.is_ascii())
        && matches!(reads, Ok(Searches::Listed(searches)) if searches.is_empty()))
}

/// Whether a write may use a view, a routine or a trigger.
///
/// Unless the table's own entry shows that there is none, `words_reached` decides. It gives the words of all stored code that the
/// write's names lead to, so an empty set means that there is no such code.
async fn runs_stored_code(link: &Link, settings: &Settings, write: &Plan) -> bool {
    let Some(objects) = write.objects() else { return true };
    // The write needs its table's entry anyway, while the graph of all stored code takes several queries to load. Cascades fire no triggers.
    if write.calls_only_built_ins()
        && !write.has_sources()
        && settings.unreadable.is_none()
        && let Some(table) = write.sole_target()
        && let Ok(entry) = link.frontend.planner(settings, Scope::Global).entry(table).await
        && entry.table.is_ok()
        && !entry.has_triggers()
    {
        return false;
    }
    match link.mysql.words_reached(objects, settings.lowercase_schema()).await {
        Ok(Some(words)) => !words.is_empty(),
        // The code cannot be determined, so there may be some.
        Ok(None) | Err(_) => true,
    }
}

/// The session's isolation. Once it has mentioned the variable, that is queried whenever the settings may have changed.
async fn wanted_isolation(link: &mut Link, reads: &mut Reads) -> Result<Isolation, Stop> {
    if !reads.mentioned {
        return Ok(link.resource.rules.isolation);
    }
    let settings = link.settings().await?;
    if let Some(known) = &reads.known
        && Arc::ptr_eq(&known.settings, &settings)
    {
        return Ok(known.isolation.clone()?);
    }
    // The casts give ASCII bytes, whatever the character sets of the value and the session. LIMIT overrides `sql_select_limit`,
    // which may be 0.
    let query = format!("SELECT CAST(CONVERT({SETTING} USING ascii) AS BINARY) LIMIT 1");
    let result = link.server.query_one(&query).await.map_err(End::from)?;
    // The client's KILL QUERY may have hit this query in place of its statement.
    let QueryResult::Rows(_) = result else { return Err(ClientError::cancelled().into()) };
    let isolation = match Isolation::parse(SETTING, result.text(0).as_deref()) {
        Ok(Some(isolation)) => Ok(isolation),
        Ok(None) => Ok(link.resource.rules.isolation),
        Err(why) => Err(ClientError::invalid_value(&why)),
    };
    reads.known = Some(KnownIsolation { settings, isolation: isolation.clone() });
    Ok(isolation?)
}
