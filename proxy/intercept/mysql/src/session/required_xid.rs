//! Enforces the setting `require_xid`, which makes a write outside a global transaction an error.
//!
//! No rollback undoes a write that has lost its xid. So an operator can list accounts, tables, or tables for one account, whose
//! writes must have one.

use crate::{
    link::{End, Link},
    plan::{Scope, Sql},
    reach::reach_of,
    statement::Statement,
};
use atone_proxy_branch::ClientError;
use atone_proxy_config::WriteRules;
use atone_proxy_database::Reach;

/// What the session's account may write only with an xid.
pub(crate) enum Required {
    Nothing,
    /// These tables, as the configuration lists them.
    Tables(Vec<String>),
    Everything,
}

/// What the session's account may write only with an xid. A rule may name it as `user` or as `user@host`.
pub(crate) async fn required(link: &mut Link) -> Result<Required, End> {
    if !link.resource.rules.may_require_xid() {
        return Ok(Required::Nothing);
    }
    let settings = link.settings().await?;
    let rules = &link.resource.rules;
    let names = [settings.account.rsplit_once('@').map_or("", |(user, _)| user), &settings.account];
    let tables =
        Vec::from_iter(names.iter().flat_map(|name| rules.tables_required_of(name)).map(str::to_owned));
    Ok(match names.iter().any(|name| rules.requires_xid(name)) {
        true => Required::Everything,
        false if tables.is_empty() => Required::Nothing,
        false => Required::Tables(tables),
    })
}

/// The error for this write, if it needs an xid. Every table counts that it may write through a join, trigger or routine. Those
/// tables are its *reach*, which is `Everything` if they are not known.
pub(crate) async fn missing_xid(link: &mut Link, statement: &Statement) -> Result<Option<ClientError>, End> {
    let listed = match required(link).await? {
        Required::Nothing => return Ok(None),
        Required::Everything => return Ok(Some(ClientError::xid_required(None))),
        Required::Tables(listed) => listed,
    };
    let written = match sole_table(link, &statement.sql).await? {
        Some(table) => [table].into(),
        None => match reach_of(link, statement).await? {
            Reach::Tables(tables) => tables.written,
            Reach::Everything => return Ok(Some(ClientError::xid_required(None))),
        },
    };
    let table = written.iter().find(|table| listed.iter().any(|listed| WriteRules::names(listed, table)));
    Ok(table.map(|table| ClientError::xid_required(Some(table))))
}

/// The table of a write that changes no other by a trigger, cascade or function. `None` for any other statement, and if that
/// cannot be established.
pub(crate) async fn sole_table(link: &mut Link, sql: &Sql) -> Result<Option<String>, End> {
    let settings = link.settings().await?;
    let mysql = link.mysql.clone();

    // `sql_under` gives the statement as these settings read it. It `is_readable` if the proxy's lexer agrees with the server's
    // on it.
    let sql = link.sql_under(sql, &settings);
    let target = sql.plan.sole_target().filter(|_| sql.is_readable());
    let Some(target) = target else { return Ok(None) };
    let Some(schema) = target.schema.as_ref().or(settings.schema.as_ref()) else { return Ok(None) };
    // If the catalog fails, the write counts as one that may change other tables too.
    let Ok(Some(entry)) = mysql.table(schema, &target.name).await else { return Ok(None) };

    // `refuse_writers` succeeds if the statement calls no stored function that may write, not even through a view.
    let is_sole = entry.triggers.is_empty()
        && entry.cascades.is_empty()
        && link.frontend.planner(&settings, Scope::Global).refuse_writers(sql.plan.names()).await.is_ok();
    Ok(is_sole.then(|| entry.name.clone()))
}
