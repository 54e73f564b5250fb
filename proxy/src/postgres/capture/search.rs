//! Finds uncaptured changes at commit, in the tables that the counters named. It compares the transaction's
//! view with the service account's. A branch needs READ COMMITTED for that.
//!
//! A row was written by this transaction if the transaction sees it and its creator is still in progress. A
//! row was deleted by it if it is visible outside both before and after the query, but not inside.

use super::{commit::LocalCommit, key_changes};
use crate::{
    backend::{Entry, HELD_LIMIT, Places, Postgres},
    postgres::{pipeline::Pipeline, reply_action::ReplyAction},
    txn::{AfterImages, BRANCH_BYTES, Branch, CommitError, ServerError},
    wire::postgres::Bind,
};
use atone_undo_log::{
    postgres::search::{net, not_seen, own_rows},
    table::{Captured, Table},
};
use std::sync::Arc;

/// The OID of `text`, whose binary form is the text itself.
const TEXT: u32 = 25;

/// A query in the client's transaction.
pub struct InternalQuery {
    pub sql: String,
    /// Each parameter's type, and its value in binary form.
    pub params: Vec<(u32, Option<Vec<u8>>)>,
}

impl InternalQuery {
    pub fn with_texts(sql: String, texts: impl IntoIterator<Item = String>) -> Self {
        Self { sql, params: texts.into_iter().map(|text| (TEXT, Some(text.into_bytes()))).collect() }
    }
}

/// Its rows.
type Answer = Vec<Vec<Option<Vec<u8>>>>;

/// Returns the isolation level and the tables that the client may not read. It also switches the transaction
/// to UTF-8, which the undo record uses.
const FIRST: &str = "SELECT pg_catalog.current_setting('transaction_isolation'), \
    CASE pg_catalog.current_setting('client_encoding') WHEN 'UTF8' THEN '' \
    ELSE pg_catalog.set_config('client_encoding', 'UTF8', true) END, \
    (SELECT pg_catalog.string_agg(c.oid::pg_catalog.regclass::pg_catalog.text, ', ') FROM pg_catalog.pg_class c \
    WHERE c.oid = ANY ($1::pg_catalog.text::pg_catalog.oid[]) AND NOT (pg_catalog.has_table_privilege(c.oid, 'SELECT') \
    AND pg_catalog.has_schema_privilege(c.relnamespace, 'USAGE')))";

/// Those of these tables that have over 64 kB.
const LARGE: &str = "SELECT t FROM pg_catalog.unnest($1::pg_catalog.text::pg_catalog.oid[]) t WHERE pg_catalog.pg_relation_size(t) > 65536";

/// Their OIDs, as an array literal.
fn oids(entries: &[Arc<Entry>]) -> String {
    format!(
        "{{{}}}",
        Vec::from_iter(entries.iter().filter_map(|e| Some(e.postgres.layout.as_ref()?.oid.to_string())))
            .join(",")
    )
}

impl LocalCommit<'_> {
    /// Adds the uncaptured changes to the branch.
    pub async fn search(&mut self, branch: &mut Branch, after: &mut AfterImages) -> Result<(), CommitError> {
        if branch.postgres.uncaptured.is_empty() {
            return Ok(());
        }
        let resource = self.conn.resource.clone();
        let backend =
            resource.backend.postgres().ok_or(CommitError::Malformed("not a PostgreSQL database"))?;
        let entries = written(backend, branch).await?;
        let tables: Vec<&Table> = entries.iter().filter_map(|e| e.table.as_ref().ok()).collect();
        if self.txn.binding.is_bound() && resource.backend.mode().may_prepare() {
            let large = InternalQuery::with_texts(LARGE.to_owned(), [oids(&entries)]);
            if let Some(name) = self.run_queries(&[large], &entries).await?.pop().and_then(texts) {
                return Err(CommitError::Unsearchable(
                    name.concat(),
                    "an XA branch costs less than its scan".into(),
                ));
            }
        }
        let newest = backend.newest_transaction().await.map_err(CommitError::Backend)?;
        let isolation = self.check_readable(&entries).await?;
        // An older snapshot makes further rows look deleted. That only widens a local write's lock check.
        let needs_images = self.txn.binding.is_bound();
        if needs_images && isolation != "read committed" {
            let why = format!(
                "at isolation level {isolation} they cannot be distinguished from other transactions' changes (use READ \
                 COMMITTED)"
            );
            return Err(CommitError::Unsearchable(
                entries.first().map_or_else(String::new, |e| e.name.clone()),
                why,
            ));
        }
        let questions: Vec<InternalQuery> =
            tables.iter().map(|table| InternalQuery::with_texts(own_rows(table, newest), [])).collect();
        let answers = self.run_queries(&questions, &entries).await?;
        let mut questions = Vec::new();
        for (entry, table) in entries.iter().zip(&tables) {
            let held = match backend.held(entry, table).await {
                Err(error) if error.is_lock_wait() => {
                    let why = "it has a table lock, for example from LOCK TABLE".to_owned();
                    return Err(CommitError::Unsearchable(entry.name.clone(), why));
                }
                held => held.map_err(CommitError::Backend)?,
            };
            let Some(places) = held else {
                let why = format!("over {HELD_LIMIT} of its rows are, or once were, locked");
                return Err(CommitError::Unsearchable(entry.name.clone(), why));
            };
            questions.push(InternalQuery::with_texts(not_seen(table), [places.at, places.by]));
        }
        let gone = self.run_queries(&questions, &entries).await?;
        for (((entry, table), made), gone) in entries.iter().zip(&tables).zip(answers).zip(gone) {
            let made = rows(backend, entry, table, made).await?;
            let taken = match texts(gone).as_deref() {
                Some([at, by]) => {
                    let places = Places { at: at.clone(), by: by.clone() };
                    backend.rows_at(entry, &places).await.map_err(CommitError::Backend)?
                }
                _ => Vec::new(),
            };
            let keys: Vec<&Captured> = made.iter().filter(|_| !table.is_keyless()).collect();
            let before = backend.before_images(entry, &keys).await.map_err(CommitError::Backend)?;
            let at = branch.table(entry);
            key_changes::record(branch, at, net(table, &made, before, taken));
            after.extend(
                made.into_iter()
                    .filter(|_| !table.is_keyless())
                    .map(|row| ((at, row.key.bytes.clone()), row)),
            );
        }
        let bytes: usize = after.values().map(|row| row.row.size()).sum();
        if needs_images && branch.rows() > resource.max_rows || bytes > BRANCH_BYTES {
            return Err(CommitError::TooLarge);
        }
        Ok(())
    }

    /// Checks the privileges first, since a failing query would abort the transaction. Returns the isolation level.
    pub async fn check_readable(&mut self, entries: &[Arc<Entry>]) -> Result<String, CommitError> {
        let first = InternalQuery::with_texts(FIRST.to_owned(), [oids(entries)]);
        let row = self.run_queries(&[first], entries).await?.pop().and_then(|mut rows| rows.pop());
        let mut values = row.unwrap_or_default().into_iter();
        let mut text = || values.next().flatten().and_then(|value| String::from_utf8(value).ok());
        let (isolation, _, closed) = (text().unwrap_or_default(), text(), text());
        let Some(closed) = closed else { return Ok(isolation) };
        let why = format!("the account may not read {closed} (grant it SELECT)");
        let name = entries.first().map_or_else(String::new, |e| e.name.clone());
        Err(CommitError::Unsearchable(name, why))
    }

    /// Runs queries in the client's transaction, in one round trip.
    pub async fn run_queries(
        &mut self,
        questions: &[InternalQuery],
        entries: &[Arc<Entry>],
    ) -> Result<Vec<Answer>, CommitError> {
        let mut pipeline = Pipeline::default();
        for InternalQuery { sql, params } in questions {
            let name = self.conn.server.own_name();
            let bind = Bind {
                portal: name.clone().into_bytes(),
                statement: name.clone().into_bytes(),
                formats: vec![1],
                values: params.iter().map(|(_, value)| value.clone()).collect(),
                results: Vec::new(),
            };
            let types: Vec<u32> = params.iter().map(|(kind, _)| *kind).collect();
            pipeline.parse(&name, sql, &types, ReplyAction::Drop);
            pipeline.bind(&bind, ReplyAction::Drop);
            pipeline.execute(&name, ReplyAction::Keep);
            pipeline.close(b'P', &name);
            pipeline.close(b'S', &name);
        }
        let ran = self.run(&mut pipeline, &mut Vec::new()).await?;
        if let Some((error, _)) = ran.error {
            let names: Vec<&str> = entries.iter().map(|e| e.name.as_str()).collect();
            let fault = crate::wire::postgres::Fault::read(error.body());
            // Pass on retryable errors, timeouts and cancels.
            if ["40", "55", "57"].iter().any(|class| fault.state.starts_with(class)) {
                return Err(CommitError::Database(ServerError { code: 0, payload: error.frame }));
            }
            let why = format!("the search for them failed: {} ({})", fault.message, fault.state);
            return Err(CommitError::Unsupported(names.join(", "), why));
        }
        Ok(ran.kept)
    }
}

/// The tables and partitions to search.
async fn written(backend: &Postgres, branch: &Branch) -> Result<Vec<Arc<Entry>>, CommitError> {
    let mut entries = Vec::new();
    for (oid, name) in
        branch.postgres.written.iter().filter(|(_, name)| branch.postgres.uncaptured.contains(*name))
    {
        let refused = |why: &str| CommitError::Unsearchable(name.clone(), why.to_owned());
        let entry = backend.entry(*oid).await.map_err(CommitError::Backend)?;
        let entry = entry.ok_or_else(|| refused("it was dropped"))?;
        entry.restorable().map_err(|why| refused(&why))?;
        entries.push(entry);
    }
    Ok(entries)
}

/// Decodes rows that a query returned in hexadecimal.
pub async fn rows(
    backend: &Postgres,
    entry: &Entry,
    table: &Table,
    answer: Answer,
) -> Result<Vec<Captured>, CommitError> {
    let changed = || CommitError::Changed(entry.name.clone());
    let layout = entry.postgres.layout.as_ref().ok_or_else(changed)?;
    let record = |values: &Vec<Option<Vec<u8>>>| {
        super::columns::unhex(std::str::from_utf8(values.first()?.as_deref()?).ok()?)
    };
    let records: Option<Vec<Vec<u8>>> = answer.iter().map(record).collect();
    let records = records.ok_or_else(changed)?;
    let slices: Vec<&[u8]> = records.iter().map(Vec::as_slice).collect();
    let folds = backend.folds_and_index_values(entry, &slices).await.map_err(CommitError::Backend)?;
    records.iter().map(|record| layout.decode(table, record, &folds).ok_or_else(changed)).collect()
}

/// The values of a single row. `None` if one is NULL.
fn texts(answer: Answer) -> Option<Vec<String>> {
    let values = answer.into_iter().next()?;
    values.into_iter().map(|value| String::from_utf8(value?).ok()).collect()
}
