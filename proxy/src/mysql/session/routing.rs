//! Gathers the state that a route depends on, which may take a query, and calls the pure [`route`].

use crate::{
    mysql::{
        link::{End, Link},
        local::observe_local,
        plan::note_prepared,
        statement::{Body, Role, Route, RouteState, Scope, Statement, is_read, route},
        transaction::Transaction,
    },
    wire::mysql::{command, scan::may_be_multi_statement},
};

pub async fn decide(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
    role: Role,
) -> Result<Route, End> {
    let Statement { text, command, .. } = statement;

    let (scope, is_excluded) = (tx.scope(), role == Role::Excluded);
    let (mut sql_mode, mut settings, mut stale, mut lacks_params) =
        (link.settings.mode(), None, false, false);
    match (scope, &statement.body) {
        _ if is_excluded || !command.runs_sql() => {}
        (Scope::Global, Body::Text) if command.code() != command::STMT_BULK_EXECUTE => {
            let now = link.settings().await?;
            (stale, lacks_params) = (!link.reads_as(command, &now), link.params_of(command).is_none());
            (sql_mode, settings) = (now.mode, Some(now));
        }
        (Scope::Global, _) => lacks_params = true,
        (Scope::Local, _) if statement.is_for_proxy(sql_mode) => {}
        (Scope::Local, _) => {
            sql_mode = observe_local(link, tx, statement).await?;
            settings = may_be_multi_statement(text).then(|| link.likely_settings()).flatten();
        }
    }
    let state = RouteState {
        scope,
        sql_mode,
        mode: link.resource.backend.mode(),
        is_mariadb: link.mysql.is_mariadb(),
        checks_writes: link.resource.checks_writes,
        views_call: is_read(text) && link.mysql.catalog.had_writing_views(),
        autocommit: link.state.autocommit(),
        multi_statements: link.server.multi_statements(),
        tables_locked: link.state.tables_locked(),
        has_writes: tx.has_written(),
        aborted: link.state.aborted(),
        unreadable: settings.as_ref().filter(|now| !now.readable(text)).map(|now| now.charset.as_str()),
        stale,
        lacks_params,
        is_excluded,
    };
    let route = route(statement, state);

    if scope == Scope::Global && settings.is_some() && !matches!(route, Route::Refuse(_)) {
        note_prepared(link, text).await?;
        if let Route::Relay(effect) | Route::Read(effect) | Route::Commit(effect) = route {
            link.settings.note_effect(effect, Some(text));
        }
    }
    Ok(route)
}
