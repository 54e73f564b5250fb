//! Reads that the service account makes with a client's condition.
//!
//! In the client's session, such a read would fix the snapshot before a wait, or use an old one. The service account runs
//! only text that was written anew, and only what the client could run itself.

use super::{
    error::ACCESS_DENIED,
    link::{End, Link, TextRow, code_of, syntax_error},
    plan::{QueryNames, Scope},
    settings::Settings,
    shared::Frontend,
};
use atone_proxy_backend::Visibility;
use atone_proxy_txn::isolation::{
    matching::{Evaluator, Restricted},
    reservations::MAX_KEYS,
};
use atone_undo_log::{condition::Equality, mysql::capture::image_of_constant};
use atone_undo_log::{
    mysql::{
        capture::MatchingImages,
        sql::{SqlMode, identifier},
    },
    table::{Datum, Row, Table},
};
use std::{
    convert::Infallible,
    sync::Arc,
    time::{Duration, Instant},
};

/// A statement that waits longer for its read runs without it.
const READ_QUEUE_WAIT: Duration = Duration::from_secs(1);
/// How long it is remembered that an account may run a query.
const RIGHTS_TTL: Duration = Duration::from_secs(60);
const TIME_ZONE: &str = "SELECT CAST(@@time_zone AS BINARY) LIMIT 1";

/// Whether the query reads only base tables, and the client could run it. A view may depend on who reads it.
pub(crate) async fn is_allowed(
    link: &mut Link,
    settings: &Settings,
    names: &QueryNames,
    query: &str,
) -> Result<bool, End> {
    let frontend = link.frontend.clone();
    for table in &names.tables {
        let entry = frontend.planner(settings, Scope::Global).entry(table).await;
        if !entry.is_ok_and(|entry| entry.table.is_ok()) {
            return Ok(false);
        }
    }
    let key = (settings.account.clone(), settings.schema.clone(), names.all.clone());
    if frontend.service_reads.allowed.get(&key).is_some_and(|checked| checked.elapsed() < RIGHTS_TTL) {
        return Ok(true);
    }
    // The settings may be predicted ones. The server checks privileges when it prepares a statement.
    let allowed = link.settings().await?.fingerprint() == settings.fingerprint()
        && syntax_error(&mut link.server, query.as_bytes()).await?.is_none();
    if allowed {
        frontend.service_reads.allowed.insert(key, Instant::now());
    }
    Ok(allowed)
}

/// Whether the session may read all columns of a table. Like the result of [`is_allowed`], a yes is cached for its account.
pub(crate) async fn may_read_table(link: &mut Link, table: &Table) -> Result<bool, End> {
    let query = format!("SELECT * FROM {}.{}", identifier(&table.schema), identifier(&table.name));
    let key = (link.settings().await?.account.clone(), query);
    let frontend = link.frontend.clone();
    if frontend.service_reads.readable.get(&key).is_some_and(|checked| checked.elapsed() < RIGHTS_TTL) {
        return Ok(true);
    }
    let error = syntax_error(&mut link.server, key.1.as_bytes()).await?;
    if error.is_none() {
        frontend.service_reads.readable.insert(key, Instant::now());
    }
    // The server checks privileges before it opens the table, so any other error is no denial.
    Ok(!error.and_then(|reply| code_of(&reply)).is_some_and(|code| ACCESS_DENIED.contains(&code)))
}

/// The session's time zone. `None` if it cannot be read.
pub(crate) async fn time_zone(link: &mut Link) -> Result<Option<String>, End> {
    Ok(link.server.query_one(TIME_ZONE).await?.text(0))
}

/// The rows of a query in a schema and, unless that is UTC, a time zone. `None` if it fails.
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

/// Evaluates conditions on row images, without a query in the client's session.
#[derive(Clone)]
pub(crate) struct ImageReads {
    frontend: Arc<Frontend>,
    mode: SqlMode,
    time_zone: Option<String>,
}

impl ImageReads {
    pub(crate) fn new(link: &Link, settings: &Settings) -> Self {
        Self { frontend: link.frontend.clone(), mode: settings.mode, time_zone: None }
    }

    /// For the conditions of a statement that the session has been allowed to run. They need no [`Self::admit`].
    pub(crate) fn in_time_zone(link: &Link, settings: &Settings, time_zone: Option<String>) -> Self {
        Self { time_zone, ..Self::new(link, settings) }
    }

    /// Whether this condition may be evaluated for the session. It must be called first.
    pub(crate) async fn admit(
        &mut self,
        link: &mut Link,
        settings: &Settings,
        table: &Restricted,
    ) -> Result<bool, End> {
        let Some(query) =
            table.table().and_then(|described| MatchingImages::new(described, &table.by, self.mode))
        else {
            return Ok(false);
        };
        if query.has_times() && self.time_zone.is_none() {
            let Some(zone) = time_zone(link).await? else { return Ok(false) };
            self.time_zone = Some(zone);
        }
        let query = query.on_table();
        let Some(names) = QueryNames::of(&query) else { return Ok(false) };
        is_allowed(link, settings, &names, &query).await
    }

    async fn chosen(&self, table: &Restricted, images: &[Row]) -> Option<Vec<usize>> {
        let described = table.table()?;
        let query = MatchingImages::new(described, &table.by, self.mode)?.query(images)?;
        let context = (described.schema.as_str(), self.time_zone.as_deref());
        let rows = read(&self.frontend, context, &query, &[Visibility::Latest]).await?;
        let number = |value: Datum| std::str::from_utf8(&value).ok()?.parse().ok();
        Some(rows.into_iter().flatten().flatten().filter_map(number).collect())
    }
}

impl Evaluator for ImageReads {
    type Stop = Infallible;

    fn image_value(&self, table: &Restricted, equality: &Equality) -> Option<Datum> {
        image_of_constant(table.table()?, equality.column, &equality.value)
    }

    async fn choose(&mut self, table: &Restricted, images: &[Row]) -> Result<Option<Vec<usize>>, Infallible> {
        Ok(self.chosen(table, images).await)
    }
}
