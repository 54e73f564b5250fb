//! Reads that the service account makes with a client's condition.
//!
//! For example, before `UPDATE orders … WHERE state = 'open'` runs, the proxy reads the keys of the open orders, to wait for
//! their global locks. In the client's session, such a read would fix the snapshot before the wait, or use an old one.
//!
//! The service account has more privileges than the client. So it runs only SQL that the proxy has generated from the client's
//! tokens, and only what the client could run itself. To check that, the client's own session prepares the query. `syntax_error`
//! does so, and returns whatever error the server gives, also one for a missing privilege.

use super::{
    error::ACCESS_DENIED,
    link::{End, Link, TextRow, code_of, syntax_error},
    plan::{QueryNames, Scope, query_of_compared_columns, query_of_list},
    settings::Settings,
    shared::Frontend,
};
use atone_proxy_database::Visibility;
use atone_proxy_isolation::reservations::MAX_KEYS;
use atone_proxy_isolation::restricted::Restricted;
use atone_sql::table::Table;
use quick_cache::Equivalent;
use std::time::{Duration, Instant};

/// How long a read waits for one of the permits that limit how many of these reads run at once. If it gets none, the client's
/// statement runs without the read.
const READ_QUEUE_WAIT: Duration = Duration::from_secs(1);
/// How long it is remembered that an account may run a query.
const RIGHTS_TTL: Duration = Duration::from_secs(60);
const TIME_ZONE: &str = "SELECT CAST(@@time_zone AS BINARY) LIMIT 1";

/// Whether the query reads only base tables, and the client could run it. A view may depend on who reads it. `names` are the
/// tables and other names in the query. A yes is cached for the account, its default schema and those names.
pub(crate) async fn is_allowed(
    link: &mut Link,
    settings: &Settings,
    names: &QueryNames,
    query: &str,
) -> Result<bool, End> {
    let frontend = link.frontend.clone();
    for table in &names.tables {
        let entry = frontend.planner(settings, Scope::Global).entry(table).await;

        // `entry.table` is an error for anything whose rows the proxy cannot capture, such as a view.
        if !entry.is_ok_and(|entry| entry.table.is_ok()) {
            return Ok(false);
        }
    }
    let key = (settings.account.clone(), settings.schema.clone(), names.all.clone());
    if frontend.service_reads.allowed.get(&key).is_some_and(|checked| checked.elapsed() < RIGHTS_TTL) {
        return Ok(true);
    }
    // The given `settings` may be a prediction from a cache, so first compare them with the session's real ones. Then have the
    // session prepare the query, at which the server checks its privileges.
    let allowed = link.settings().await?.fingerprint() == settings.fingerprint()
        && syntax_error(&mut link.server, query.as_bytes()).await?.is_none();
    if allowed {
        frontend.service_reads.allowed.insert(key, Instant::now());
    }
    Ok(allowed)
}

/// Whether the session may read all columns of a table.
pub(crate) async fn may_read_table(link: &mut Link, table: &Table) -> Result<bool, End> {
    may_select(link, table, "*").await
}

/// `rows` stands for the rows of one table that meet a condition. This drops the condition, unless the session may read the
/// columns that it compares.
///
/// The proxy waits only for undecided rows that meet the condition. A client could time that wait, and so learn values that it
/// may not read. Without the condition, any undecided row of the table counts.
pub(crate) async fn limit_to_readable(link: &mut Link, rows: &mut Restricted) -> Result<(), End> {
    if let Some(query) = query_of_compared_columns(rows)
        && !may_run(link, &query).await?
    {
        rows.forget_predicate();
    }
    Ok(())
}

/// Whether the session may run `SELECT list FROM table`.
pub(crate) async fn may_select(link: &mut Link, table: &Table, list: &str) -> Result<bool, End> {
    may_run(link, &query_of_list(table, list)).await
}

/// The key of `ServiceReads::readable` for a lookup, which copies nothing. Both hash alike.
#[derive(Hash)]
struct AccountAndQuery<'a> {
    account: &'a str,
    query: &'a str,
}

impl Equivalent<(String, String)> for AccountAndQuery<'_> {
    fn equivalent(&self, (account, query): &(String, String)) -> bool {
        self.account == account && self.query == query
    }
}

/// Whether the session may run a query on one table. The server checks that when it prepares the query. Like the result of
/// [`is_allowed`], a yes is cached for its account.
pub(crate) async fn may_run(link: &mut Link, query: &str) -> Result<bool, End> {
    let settings = link.settings().await?;
    let readable = &link.frontend.service_reads.readable;
    let checked_at = readable.get(&AccountAndQuery { account: &settings.account, query });
    if checked_at.is_some_and(|at| at.elapsed() < RIGHTS_TTL) {
        return Ok(true);
    }
    let error = syntax_error(&mut link.server, query.as_bytes()).await?;
    if error.is_none() {
        readable.insert((settings.account.clone(), query.to_owned()), Instant::now());
    }
    // The server checks privileges before it opens the table, so any other error is no denial.
    Ok(!error.and_then(|reply| code_of(&reply)).is_some_and(|code| ACCESS_DENIED.contains(&code)))
}

/// Whether the account lacks a privilege for this statement. The server checks that when it prepares one.
pub(crate) async fn is_denied(link: &mut Link, statement: &[u8]) -> Result<bool, End> {
    let error = syntax_error(&mut link.server, statement).await?;
    Ok(error.and_then(|reply| code_of(&reply)).is_some_and(|code| ACCESS_DENIED.contains(&code)))
}

/// The session's time zone. `None` if it cannot be read.
pub(crate) async fn time_zone(link: &mut Link) -> Result<Option<String>, End> {
    Ok(link.server.query_one(TIME_ZONE).await?.text(0))
}

/// Runs a query through the service account, once for each of the `visibilities`: on the `Committed` rows, or on the `Latest`,
/// which include uncommitted changes. `context` is the schema and the time zone, which is `None` for UTC. Each run returns at
/// most `MAX_KEYS` rows. Returns `None` if the query fails, or if no permit becomes free in time.
pub(crate) async fn read(
    frontend: &Frontend,
    context: (&str, Option<&str>),
    query: &str,
    visibilities: &[Visibility],
) -> Option<Vec<TextRow>> {
    let _permit =
        tokio::time::timeout(READ_QUEUE_WAIT, frontend.service_reads.running.acquire()).await.ok()?;
    let rows = frontend.mysql.read_expected(context, query, visibilities, MAX_KEYS).await;
    rows.inspect_err(|error| tracing::debug!(%error, "cannot evaluate a statement's condition")).ok()
}
