//! Gathers the state that a route depends on, which may take a query, and calls the pure [`route`].
//!
//! A *route* says how the session handles a statement: for example, it relays it, checks it as a read, or refuses it. The
//! *settings* are those of the session that decide what a text means, such as `sql_mode` and the character set. The *scope* is
//! `Global` if the statement's writes are captured for a branch, and otherwise `Local`.

use crate::{
    link::{End, Link},
    local::observe_local,
    plan::{Role, Scope},
    settings::Settings,
    sql_prepare::note_prepared,
    statement::{Body, Route, RouteState, Statement, route},
    transaction::Transaction,
};
use atone_proxy_io::wire::mysql::command;
use std::sync::Arc;

/// Chooses a statement's route, which names the stage that runs it. If the settings become known here, the statement gets its
/// plan under them. The `role` is the kind of statement. Only `Excluded` matters here, which means that it writes only a table in
/// the configuration's `exclude_tables`.
pub(crate) async fn decide(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &mut Statement,
    role: Role,
) -> Result<Route, End> {
    let scope = tx.scope();
    let is_excluded = role == Role::Excluded;
    let command = &statement.command;

    // Get the session's settings as far as the scope needs them, and lex and plan the statement again if it was read under
    // others. `stale` says that the statement was prepared under settings that may have changed since. `lacks_params` says that
    // its parameters cannot be decoded.
    let mut settings = None;
    let mut stale = false;
    let mut lacks_params = false;
    match (scope, &statement.body) {
        _ if is_excluded || !command.runs_sql() => {}
        // A global transaction always needs the real settings, and not those that the proxy predicts (`likely_settings`).
        // `Body::Text` means that the proxy has the statement's SQL.
        (Scope::Global, Body::Text) if command.code() != command::STMT_BULK_EXECUTE => {
            let now = link.settings().await?;
            stale = !link.reads_as(command, &now);
            lacks_params = link.params_of(command).is_none();
            if !statement.sql.is_under(&now) {
                statement.sql = link.sql_under(&statement.sql, &now);

                // The log that reports the session's writes to the coordinator must get the new plan too.
                tx.binding.write_log.statement_read_again(statement.sql.plan.clone());
            }
            settings = Some(now);
        }
        // The command is a bulk execution, or has no SQL that the proxy could read with its parameters.
        (Scope::Global, _) => lacks_params = true,
        // Outside a global transaction, the settings are queried only if necessary, and not at all for a statement that the proxy
        // answers itself.
        (Scope::Local, _) if statement.is_for_proxy() => {}
        (Scope::Local, _) => {
            // `observe_local` notes what the statement may do to the session, and returns its SQL as the route must see it.
            statement.sql = observe_local(link, tx, statement).await?;
            // A multi-statement may have to be split, which is unsafe if the lexer misreads it. The known or predicted settings
            // serve the test for that below (`is_unreadable`), and cost no query.
            if statement.plan().may_be_multi_statement() {
                settings = link.likely_settings();
            }
        }
    }

    // Choose the route from the statement and the session's state. A text may be *unreadable* in a double-byte character set,
    // whose second bytes can hide a quote from the lexer.
    let plan = statement.plan();
    let is_unreadable = |now: &&Arc<Settings>| {
        now.mode.double_byte.is_some() && !link.sql_under(&statement.sql, now).is_readable()
    };
    let state = RouteState {
        scope,
        mode: link.resource.backend.mode(),
        is_mariadb: link.mysql.is_mariadb(),
        checks_writes: link.resource.checks_writes,
        // Even a plain read may write or lock rows, if some view calls a function that does.
        views_call: plan.is_read() && link.mysql.catalog.had_writing_views(),
        autocommit: link.state.autocommit(),
        multi_statements: link.server.multi_statements(),
        tables_locked: link.state.tables_locked(),
        has_writes: tx.has_written(),
        aborted: link.state.aborted(),
        unreadable: settings.as_ref().filter(is_unreadable).map(|now| now.charset.as_str()),
        stale,
        lacks_params,
        is_excluded,
    };
    let route = route(statement, state);

    // Record what an accepted statement of a global transaction does to the session. It may be a PREPARE, or have an `effect` on
    // the settings.
    if scope == Scope::Global && settings.is_some() && !matches!(route, Route::Refuse(_)) {
        note_prepared(link, &statement.sql).await?;
        if let Route::Relay(effect) | Route::Read(effect) | Route::Commit(effect) = route {
            link.settings.note_effect(effect, Some(statement.sql.text()));
        }
    }
    Ok(route)
}
