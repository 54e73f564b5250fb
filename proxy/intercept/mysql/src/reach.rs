//! Finds a statement's *reach*: the tables that it may write or lock, through views, routines and triggers too.
//!
//! The reach is judged only by the names in the statement, so it works for statements that the proxy cannot analyse. If even
//! those do not tell, as for dynamic SQL, the reach is the whole database.
//!
//! Callers use `reach_of`, or `reach_by` if they have the session's settings already. For a read, `side_effect` answers a simpler
//! question: whether it may write or lock anything at all.
//!
//! A statement's `Names` are `all` its names, and among them those that are `called` and may be stored functions. The catalog's
//! `writers` are the stored functions, and the views that call one or lock rows. `had_writing_views` says whether the catalog has
//! found any such view when it last loaded that list. Usually there is none, and a read without a call then needs no lookup.

use super::{
    link::{End, Link},
    plan::{Kind, Plan, Sql},
    settings::Settings,
    sql_prepare::{executed_in, executed_sql},
    statement::Statement,
};
use atone_proxy_database::Reach;
use atone_proxy_io::wire::mysql::scan::same_in_any_mode;

/// What a read may do through the functions and views that it names.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SideEffect {
    Nothing,
    Locks,
    Writes,
}

/// Whether a read calls something that may write.
pub(crate) async fn calls_writers(link: &mut Link, sql: &Sql) -> Result<bool, End> {
    Ok(side_effect(link, sql).await? == SideEffect::Writes)
}

/// What a read may do through the stored functions and views that it names.
pub(crate) async fn side_effect(link: &mut Link, sql: &Sql) -> Result<SideEffect, End> {
    // The text may have been lexed under guessed settings. This gives it as the server will read it.
    let sql = link.certain_sql(sql).await?;

    // Names that are not UTF-8 cannot be looked up, so they may mean anything.
    let Some(names) = sql.plan.names() else { return Ok(SideEffect::Writes) };

    // Without a call, only a view could hide a write or a lock.
    let has_no_call = names.called.is_empty();
    if has_no_call && (names.all.is_empty() || !link.mysql.catalog.had_writing_views()) {
        return Ok(SideEffect::Nothing);
    }

    // If the catalog cannot be read, a call counts as a write. A read without one goes on, so that reads continue while the
    // service account is disconnected.
    let if_catalog_fails = if has_no_call { SideEffect::Nothing } else { SideEffect::Writes };

    // Look the names up in the cache, at first without the session's default schema (`None`).
    let must_be_fresh = false;
    let Ok(mut writers) = link.mysql.writers(names, None, must_be_fresh).await else {
        return Ok(if_catalog_fails);
    };
    // The session's default schema may cost a query. So it is read only if the statement has the name of a view that calls a
    // function or locks rows.
    let mut schema = None;
    if writers.named(names) {
        schema = link.settings().await?.lowercase_schema().map(str::to_owned);
        match link.mysql.writers(names, schema.as_deref(), must_be_fresh).await {
            Ok(now) => writers = now,
            Err(_) => return Ok(if_catalog_fails),
        }
    }

    // `mentioned` finds a stored function, or a view that calls one. `locking` finds a view with a locking clause.
    Ok(match writers.mentioned(names, schema.as_deref()) {
        Some(_) => SideEffect::Writes,
        None if writers.locking(names, schema.as_deref()).is_some() => SideEffect::Locks,
        None => SideEffect::Nothing,
    })
}

/// The tables that a statement may write. This queries the session's settings if they are not known.
pub(crate) async fn reach_of(link: &mut Link, statement: &Statement) -> Result<Reach, End> {
    let settings = match link.settings.current() {
        Some(known) => known.clone(),
        // With `session_track_transaction_info`, the client would see a query for the settings in its transaction's state.
        None if link.state.is_tracked() && !link.state.autocommits() => {
            return Ok(reach_without_query(link, &statement.sql).await);
        }
        None => link.settings().await?,
    };
    Ok(reach_by(link, &settings, statement).await)
}

/// Finds the reach again for a statement that has run, and was `planned` with predicted settings. Returns `None` if the session's
/// real settings equal those, so that the planned reach holds. Otherwise it returns the reach under the real settings.
pub(crate) async fn reach_unless(link: &Link, planned: &Settings, statement: &Statement) -> Option<Reach> {
    match link.settings.current() {
        Some(now) if std::ptr::eq(&**now, planned) || now.fingerprint() == planned.fingerprint() => None,
        Some(now) => Some(reach_by(link, now, statement).await),
        // The settings query was killed.
        None => Some(Reach::Everything),
    }
}

/// The tables that a statement may write under these settings. An EXECUTE is judged by the statement that it runs.
pub(crate) async fn reach_by(link: &Link, settings: &Settings, statement: &Statement) -> Reach {
    // For an EXECUTE, `prepared` has the SQL that it runs, and the default schema of its PREPARE. The SQL is `dynamic` if that
    // text is unknown. So is a BINLOG statement, whose tables stand in its encoded events.
    let own = link.sql_under(&statement.sql, settings);
    let executes = own.plan.starts_with(&["EXECUTE"]);
    let prepared = executed_in(link, &own.plan, settings);
    let dynamic = (executes && prepared.is_none()) || own.plan.starts_with(&["BINLOG"]);
    let (sql, schema) = prepared.unwrap_or((own, &settings.schema));

    // The names tell nothing if the SQL that runs is unknown, if the lexer may misread the text in a double-byte character set,
    // or if the statement was prepared under settings that give its text another meaning.
    if dynamic || !sql.is_readable() || !link.reads_as(&statement.command, settings) {
        return Reach::Everything;
    }
    let plan = &sql.plan;

    // The EXECUTE of a plain read reaches nothing, unless a view may write. This only saves the lookup by names below,
    // which any other statement gets.
    let reads = executes
        && plan.facts().kind == Kind::Read
        && plan.calls_no_stored_function(link.mysql.is_mariadb())
        && !plan.may_lock();
    if reads && !link.mysql.catalog.had_writing_views() {
        return Reach::only([].into());
    }

    // Usually only the `objects` are looked up, which are the names that may be tables, views or routines. Under settings that the
    // proxy does not support, every name counts: in MariaDB's Oracle mode, for example, a function is called without parentheses.
    let names = if settings.unreadable.is_none() { plan.objects() } else { plan.names() };

    // A name outside ASCII can be looked up only if it is UTF-8.
    let names = names.filter(|names| settings.is_utf8() || names.all.iter().all(|n| n.is_ascii()));
    let Some(names) = names else { return Reach::Everything };
    let schema = schema.as_ref().map(|schema| schema.to_lowercase());
    link.mysql.reach(names, schema.as_deref(), only_deletes(plan)).await
}

/// Like [`reach_of`] when no query may be sent, using the schema that is already known.
async fn reach_without_query(link: &Link, sql: &Sql) -> Reach {
    let executed = executed_sql(link, &sql.plan);
    let sql = executed.as_ref().unwrap_or(sql);
    let plan = &sql.plan;

    // The settings are unknown, so the text must mean the same in every character set and `sql_mode`. The *context* has the
    // session's default schema. It is known only if no statement may have changed it since the last query for the settings, since
    // each such statement starts a new *epoch*.
    let lexes_alike = sql.text().is_ascii() && same_in_any_mode(sql.text());
    let can_be_judged = (plan.is_write() || plan.starts_with(&["SELECT"])) && lexes_alike;
    if !can_be_judged {
        return Reach::Everything;
    }
    let Some(context) = link.settings.context(link.settings.epochs().context) else {
        return Reach::Everything;
    };
    let Some(names) = plan.names() else { return Reach::Everything };
    let schema = context.schema.as_ref().map(|schema| schema.to_lowercase());
    link.mysql.reach(names, schema.as_deref(), only_deletes(plan)).await
}

/// Whether the statement is a single DELETE. That adds no references, so the parents of its tables need no check.
fn only_deletes(plan: &Plan) -> bool {
    plan.starts_with(&["DELETE"]) && !plan.may_be_multi_statement()
}
