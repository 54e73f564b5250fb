//! Follows the SQL commands PREPARE and EXECUTE, so that the proxy knows what an EXECUTE runs.

use super::{
    link::{End, Link},
    plan::{Plan, Sql},
    settings::Settings,
};
use atone_proxy_backend::Reach;
use atone_proxy_io::wire::mysql::scan::{same_in_any_mode, starts_with};
use bytes::Bytes;

/// Records the statement if it is a PREPARE.
pub(crate) async fn note_prepared(link: &mut Link, sql: &Sql) -> Result<(), End> {
    if !sql.plan.may_prepare() {
        return Ok(());
    }
    let sql = Box::pin(link.certain_sql(sql)).await?;
    match sql.plan.prepares().filter(|_| sql.is_readable()) {
        Some((name, what)) => {
            link.statements.name_defined(name, what.map(|what| (link.settings.epochs().context, what.into())))
        }
        None => link.statements.forget_names(),
    }
    Ok(())
}

/// Forgets all names before a statement that may call a procedure, which may redefine them. An EXECUTE
/// can do so only if its reach is unbounded.
pub(crate) fn invalidate_prepared(link: &mut Link, plan: &Plan, reach: &Reach) {
    if *reach == Reach::Everything || !plan.starts_with(&["EXECUTE"]) {
        link.statements.forget_names();
    }
}

/// The SQL that an EXECUTE runs, if it was prepared under the current schema and `sql_mode`.
pub(crate) fn executed_sql(link: &Link, plan: &Plan) -> Option<Sql> {
    let (then, text) = named_text(link, plan).filter(|(_, text)| same_in_any_mode(text))?;
    // A statement keeps the schema and `sql_mode` that it was prepared under.
    link.settings.is_current(*then).then(|| link.read_sql(text.clone()))
}

/// The SQL that an EXECUTE runs, and the default schema that it was prepared in.
pub(crate) fn executed_in<'a>(
    link: &'a Link,
    plan: &Plan,
    now: &'a Settings,
) -> Option<(Sql, &'a Option<String>)> {
    let (then, text) = named_text(link, plan).filter(|(_, text)| same_in_any_mode(text))?;
    let schema =
        if link.settings.is_current(*then) { &now.schema } else { &link.settings.context(*then)?.schema };
    Some((link.frontend.plans.read(text.clone(), Some(now)), schema))
}

/// The SQL that an EXECUTE names, whatever it was prepared under. For any other statement, its own.
pub(crate) fn named_or_own(link: &Link, sql: &Sql) -> Sql {
    named_text(link, &sql.plan).map_or_else(|| sql.clone(), |(_, text)| link.read_sql(text.clone()))
}

/// The context epoch and text of the statement that an EXECUTE names.
fn named_text<'a>(link: &'a Link, plan: &Plan) -> Option<&'a (u64, Bytes)> {
    link.statements.named(&plan.executes()?)
}

/// Whether this is one read or write, or the EXECUTE of one. Its functions and triggers can neither
/// commit nor prepare.
pub(crate) fn stays_within(link: &Link, plan: &Plan) -> bool {
    let verbs = ["SELECT", "WITH", "INSERT", "UPDATE", "DELETE", "REPLACE", "LOAD", "DO", "SHOW", "EXPLAIN"];
    starts_with(named_text(link, plan).map_or(plan.text(), |(_, prepared)| prepared), &verbs)
}
