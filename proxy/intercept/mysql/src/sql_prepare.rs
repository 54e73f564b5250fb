//! Follows the SQL commands PREPARE and EXECUTE, so that the proxy knows what an EXECUTE runs.
//!
//! The session keeps each name with its text, if that was one string literal, and with its *context epoch*. That is a counter of
//! possible changes to the default schema and `sql_mode`. A statement keeps the meaning that it had at its epoch.
//!
//! `link.settings.current()` has the session's settings if the proxy knows them, and `link.settings()` queries them if not.
//! `is_current` says that the schema and `sql_mode` are still those of an epoch. A client that uses
//! `session_track_transaction_info` (`is_tracked`) would notice a query of the proxy, so none is sent for it here just to learn
//! more.

use super::{
    link::{End, Link, NamedStatement},
    plan::{Plan, Sql},
    settings::Settings,
};
use atone_proxy_database::Reach;
use atone_proxy_io::wire::mysql::scan::{same_in_any_mode, starts_with};
use atone_sql::{
    mysql::sql::tokens,
    token::{Cursor, Kind},
};

/// Records the statement if it is a PREPARE.
pub(crate) async fn note_prepared(link: &mut Link, sql: &Sql) -> Result<(), End> {
    if !sql.plan.may_prepare() {
        return Ok(());
    }

    // Lex the text as the server will, which may depend on settings such as NO_BACKSLASH_ESCAPES.
    let sql = Box::pin(link.certain_sql(sql)).await?;

    // `prepared_text` is the statement's text, if that is one string literal. If the PREPARE itself cannot be read, it may have
    // redefined any name.
    match sql.plan.prepares().filter(|_| sql.is_readable()) {
        Some((name, prepared_text)) => {
            // The text counts as known only under the settings that it is prepared with. A connection pool sends USE or SET
            // before each use, which starts a new epoch but usually changes nothing. So the settings are read now, to compare
            // them later.
            if prepared_text.is_some() && link.settings.current().is_none() && !link.state.is_tracked() {
                Box::pin(link.settings()).await?;
            }
            let epoch = link.settings.epochs().context;
            link.statements
                .name_defined(name, prepared_text.map(|text| NamedStatement { epoch, text: text.into() }))
        }
        None => link.statements.forget_names(),
    }
    Ok(())
}

/// Reads the settings and the variables of an `EXECUTE`, so that the checks know its text and values. That costs a query, so it
/// is done only while the database has undecided rows. Without the values, the checks assume more rows.
///
/// For example, `EXECUTE s USING @id` runs `SELECT … WHERE id = ?`. If `@id` is 7, `with_values` gets `SELECT … WHERE id = 7`.
pub(crate) async fn read_arguments(link: &mut Link, plan: &Plan) -> Result<(), End> {
    link.statements.with_values = None;
    let Some(NamedStatement { epoch, text }) = named_statement(link, plan).cloned() else { return Ok(()) };
    let (Ok(execute), Ok(prepared)) = (plan.outline(), tokens(&text, plan.mode())) else { return Ok(()) };

    // The variables follow the three tokens `EXECUTE name USING`.
    let arguments = execute.cursor().without_semicolons().skip(3).items();
    let parameters = Vec::from_iter(prepared.iter().filter(|token| token.kind == Kind::Param));
    let is_variable = |argument: &Cursor<'_>| {
        argument.len() == 1 && argument.kind(0) == Some(Kind::Variable) && argument.spelling(0).is_ascii()
    };
    let has_branches =
        link.resource.undecided.view().peek(|view| view.has_other_branches(None)) == Some(true);

    // Without a branch of any transaction, no row is undecided.
    if !has_branches || link.state.is_tracked() {
        return Ok(());
    }

    // The schema or `sql_mode` may have changed since the PREPARE. Only the real settings show whether they have.
    if !link.settings.is_current(epoch) && link.settings.current().is_none() {
        Box::pin(link.settings()).await?;
    }
    if arguments.is_empty() || arguments.len() != parameters.len() || !arguments.iter().all(is_variable) {
        return Ok(());
    }

    // Read each variable's value and character set. The casts keep the server from converting them to the session's character
    // set, and the LIMIT overrides a `sql_select_limit` of 0.
    let columns = arguments
        .iter()
        .map(|name| format!("CAST({0} AS BINARY), CAST(CHARSET({0}) AS BINARY)", name.text()));
    let query = format!("SELECT {} LIMIT 1", Vec::from_iter(columns).join(", "));
    let result = Box::pin(link.server.query_one(&query)).await?;

    // A number has the character set `binary`. Only integers and plain strings are certain to mean the same as literals. The
    // parameters are replaced from the last to the first, so that the offsets of the others stay valid.
    let mut filled = text.to_vec();
    for (index, parameter) in parameters.iter().enumerate().rev() {
        let (Some(value), Some(charset)) = (result.text(2 * index), result.text(2 * index + 1)) else {
            return Ok(());
        };
        let is_plain = value.bytes().all(|byte| (b' '..=b'~').contains(&byte) && !b"'\"\\".contains(&byte));
        let literal = match charset.as_str() {
            "binary" if value.parse::<i64>().is_ok() => format!(" {value} "),
            "utf8" | "utf8mb3" | "utf8mb4" | "latin1" | "ascii" if is_plain => format!(" '{value}' "),
            _ => return Ok(()),
        };
        filled.splice(parameter.span(), literal.bytes());
    }
    link.statements.with_values = Some(NamedStatement { epoch, text: filled.into() });
    Ok(())
}

/// Forgets all prepared names before a statement that may call a procedure, because a procedure may PREPARE them anew. The
/// exception is an EXECUTE for which the proxy knows the tables that it may write, so that `reach` is not `Everything`.
/// Such a statement runs no PREPARE, because a procedure with dynamic SQL always has the reach `Everything`.
pub(crate) fn invalidate_prepared(link: &mut Link, plan: &Plan, reach: &Reach) {
    if *reach == Reach::Everything || !plan.starts_with(&["EXECUTE"]) {
        link.statements.forget_names();
    }
}

/// The SQL that an EXECUTE runs, if it was prepared under the current schema and `sql_mode`. Its text must also have the same
/// tokens in every `sql_mode` (`same_in_any_mode`).
pub(crate) fn executed_sql(link: &Link, plan: &Plan) -> Option<Sql> {
    let NamedStatement { epoch, text } = named_statement(link, plan)?;
    if !same_in_any_mode(text) || !link.settings.is_current(*epoch) {
        return None;
    }
    Some(link.read_sql(text.clone()))
}

/// Like `executed_sql`, but also for a statement of an earlier epoch whose settings are known. It returns the default schema that
/// the statement was prepared in, too. `now` are the session's settings.
pub(crate) fn executed_in<'a>(
    link: &'a Link,
    plan: &Plan,
    now: &'a Settings,
) -> Option<(Sql, &'a Option<String>)> {
    let NamedStatement { epoch, text } = named_statement(link, plan)?;
    if !same_in_any_mode(text) {
        return None;
    }
    let schema =
        if link.settings.is_current(*epoch) { &now.schema } else { &link.settings.context(*epoch)?.schema };
    Some((link.frontend.plans.read(text.clone(), Some(now)), schema))
}

/// The SQL that an EXECUTE names, whatever it was prepared under. For any other statement, its own.
pub(crate) fn named_or_own(link: &Link, sql: &Sql) -> Sql {
    match named_statement(link, &sql.plan) {
        Some(named) => link.read_sql(named.text.clone()),
        None => sql.clone(),
    }
}

/// The statement that an EXECUTE names. Its text has the values of its variables, if
/// `read_arguments` has read them.
fn named_statement<'a>(link: &'a Link, plan: &Plan) -> Option<&'a NamedStatement> {
    let name = plan.executes()?;
    link.statements.with_values.as_ref().or_else(|| link.statements.named(&name))
}

/// Whether the statement stays within its transaction, because it is one read or write, or the EXECUTE of one. Its functions and
/// triggers can neither commit nor prepare.
pub(crate) fn stays_within(link: &Link, plan: &Plan) -> bool {
    let verbs = ["SELECT", "WITH", "INSERT", "UPDATE", "DELETE", "REPLACE", "LOAD", "DO", "SHOW", "EXPLAIN"];
    starts_with(named_statement(link, plan).map_or(plan.text(), |named| &named.text), &verbs)
}
