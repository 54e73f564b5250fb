//! The queries of a commit. They run in the client's transaction, so they see its uncommitted rows.
//!
//! Most belong to the *search*, which finds the rows that triggers and functions have changed without returning them.

use crate::{
    link::{FirstError, Link, Pipeline, ReplyAction},
    statement::Param,
};
use atone_proxy_branch::{CommitError, ServerError};
use atone_proxy_database::{Entry, Postgres};
use atone_proxy_io::wire::postgres::{Fault, Rows, text_at};
use atone_sql::decode_hex;
use atone_sql::table::{Captured, Table};
use std::sync::Arc;

/// The first query before a search.
///
/// Column 0 is the isolation level. Column 1 switches the transaction to UTF-8, which the undo record uses. Column 2 lists the
/// tables among `$1` that the client may not read. Column 3 says whether row security applies to the client on any of those in
/// `$1`.
const FIRST: &str = "SELECT pg_catalog.current_setting('transaction_isolation'), \
    CASE pg_catalog.current_setting('client_encoding') WHEN 'UTF8' THEN '' \
    ELSE pg_catalog.set_config('client_encoding', 'UTF8', true) END, \
    (SELECT pg_catalog.string_agg(c.oid::pg_catalog.regclass::pg_catalog.text, ', ') FROM pg_catalog.pg_class c \
    WHERE c.oid = ANY ($1::pg_catalog.text::pg_catalog.oid[]) AND NOT (pg_catalog.has_table_privilege(c.oid, 'SELECT') \
    AND pg_catalog.has_schema_privilege(c.relnamespace, 'USAGE'))), \
    (SELECT pg_catalog.bool_or(pg_catalog.row_security_active(t)) FROM pg_catalog.unnest($1::pg_catalog.text::pg_catalog.oid[]) t)";

/// What the client's transaction can see of some tables.
pub(crate) struct Visibility {
    pub isolation: String,
    /// A policy may hide rows of one of them.
    pub has_row_security: bool,
}

impl Visibility {
    /// Whether a committed row that the transaction does not see is one that it has removed itself.
    ///
    /// That does not hold under an older snapshot, which misses rows that others have committed since, nor under a policy that
    /// hides rows.
    pub(crate) fn shows_removed_rows(&self) -> bool {
        self.isolation == "read committed" && !self.has_row_security
    }
}

/// The tables' OIDs, as an array literal.
pub(crate) fn oids(entries: &[Arc<Entry>]) -> String {
    format!(
        "{{{}}}",
        Vec::from_iter(entries.iter().filter_map(|e| Some(e.as_postgres().layout.as_ref()?.oid.to_string())))
            .join(",")
    )
}

/// Runs one query with parameters of type `text`. `entries` are the tables that an error names.
pub(crate) async fn query_one(
    link: &mut Link,
    sql: &str,
    texts: &[&str],
    entries: &[Arc<Entry>],
) -> Result<Rows, CommitError> {
    let params = texts.iter().map(|text| Param::of_type_text(text)).collect();
    Ok(query_all(link, &[(sql.to_owned(), params)], entries).await?.pop().unwrap_or_default())
}

/// Runs queries in one round trip, and returns the rows of each. A failure aborts the client's transaction. Unless it is the kind
/// of error that is passed on, it is reported as a failed search for the changes in the tables `entries`.
pub(crate) async fn query_all(
    link: &mut Link,
    queries: &[(String, Vec<Param>)],
    entries: &[Arc<Entry>],
) -> Result<Vec<Rows>, CommitError> {
    let mut pipeline = Pipeline::default();
    queries.iter().for_each(|(sql, params)| pipeline.query(sql, params, 0, ReplyAction::Keep));
    let ran = link.run_into(&mut pipeline, &mut Vec::new()).await?;
    let Some(FirstError { message: error, .. }) = ran.error else { return Ok(ran.kept) };
    let fault = Fault::read(error.body());

    // Pass on retryable errors (SQLSTATE class 40), lock timeouts (55), and statement timeouts and cancels (57).
    if ["40", "55", "57"].iter().any(|class| fault.state.starts_with(class)) {
        return Err(CommitError::Database(ServerError { code: 0, payload: error.frame }));
    }
    let names: Vec<&str> = entries.iter().map(|entry| entry.name.as_str()).collect();
    Err(CommitError::Unsupported(
        names.join(", "),
        format!("the search for them failed: {} ({})", fault.message, fault.state),
    ))
}

/// Fails unless the client may read these tables, and returns what its transaction sees of them. This comes before any search,
/// since a failing query would abort the transaction.
pub(crate) async fn check_readable(
    link: &mut Link,
    entries: &[Arc<Entry>],
) -> Result<Visibility, CommitError> {
    let row = query_one(link, FIRST, &[&oids(entries)], entries).await?.pop().unwrap_or_default();
    if let Some(unreadable) = text_at(&row, 2) {
        let why = format!("the account may not read {unreadable} (grant it SELECT)");
        return Err(CommitError::Unsearchable(
            entries.first().map_or_else(String::new, |e| e.name.clone()),
            why,
        ));
    }
    let isolation = text_at(&row, 0).unwrap_or_default().to_owned();
    Ok(Visibility { isolation, has_row_security: text_at(&row, 3) == Some("t") })
}

/// Decodes rows whose first column is a whole table row in the server's binary format (`record_send`), in hexadecimal. The
/// catalog's `layout` describes that format for the table. A row that does not fit it means that the table has changed.
pub(crate) async fn decode_rows(
    backend: &Postgres,
    entry: &Entry,
    table: &Table,
    rows: Rows,
) -> Result<Vec<Captured>, CommitError> {
    let changed = || CommitError::Changed(entry.name.clone());
    let layout = entry.as_postgres().layout.as_ref().ok_or_else(changed)?;
    let records: Option<Vec<Vec<u8>>> = rows.iter().map(|row| decode_hex(text_at(row, 0)?)).collect();
    let records = records.ok_or_else(changed)?;
    let slices: Vec<&[u8]> = records.iter().map(Vec::as_slice).collect();

    // The lock keys of the rows need values that the server computes: case-folded values, and those of unique indexes on
    // expressions.
    let folds = backend.folds_and_index_values(entry, &slices).await.map_err(CommitError::Backend)?;
    records.iter().map(|record| layout.decode(table, record, &folds).ok_or_else(changed)).collect()
}
