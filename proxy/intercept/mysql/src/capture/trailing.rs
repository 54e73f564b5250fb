//! Queries pipelined after a local write: its diagnostics, and the keys that it gave to rows.
//!
//! The write's new unique and foreign-key values are read from its rows, which are found by their keys. Reading them by the
//! original condition could deadlock at SERIALIZABLE.
//!
//! A *local write* is one outside any global transaction. Its keys are checked against the global locks. Its *diagnostics* are
//! its warnings and counts, which the key queries would clear.

use super::{computed_keys::resolved_keys, job::Job};
use crate::{
    link::{Diagnostics, DiagnosticsReplies, Link, QueryResult, ServerConnection},
    plan::auto_increment,
};
use atone_sql::{mysql::analyze::Verb, table::Table};
use atone_undo_log::images::mysql as mysql_images;
use std::io;

/// The results of the queries that follow a local write.
pub(crate) struct Trailing {
    /// The diagnostics, until they are taken.
    pub reply: Option<DiagnosticsReplies>,
    /// The results of the key queries.
    pub results: Vec<QueryResult>,
}

/// The frames to send after the write, if it has key queries. `after` is the result of `keys_after`.
pub(crate) fn trailing_queries(server: &ServerConnection, after: Option<&[String]>) -> Vec<u8> {
    after.map(|after| [Diagnostics::queries(server), server.frames_of(after)].concat()).unwrap_or_default()
}

/// Reads the results of `trailing_queries`.
pub(crate) async fn trailing_results(
    server: &mut ServerConnection,
    after: Option<Vec<String>>,
) -> io::Result<Option<Trailing>> {
    let Some(after) = after else { return Ok(None) };
    let reply = Some(Diagnostics::results(server).await?);
    Ok(Some(Trailing { reply, results: server.results(after.len()).await? }))
}

/// Queries for the keys after a write, if they must be read and the rows are known in advance. They take no
/// locks, because after a failed write the rows belong to others.
pub(crate) fn keys_after(link: &Link, job: Job<'_>) -> Option<Vec<String>> {
    let plan = job.plan;

    // Only an autocommit write gets these queries. A client with `session_track_transaction_info` would see them.
    let table = plan.table().filter(|_| job.autocommit && !link.state.is_tracked())?;
    let keys = match (plan.write.verb, &plan.named) {
        // An INSERT whose keys are all given or all generated. The query itself computes the generated ones. No key is an
        // expression, so `resolved_keys` needs no query results.
        (Verb::Insert, _) if plan.key_expressions.is_empty() => {
            let keys =
                resolved_keys(plan, table, Vec::new()).ok().filter(|keys| !auto_increment::mixes(keys))?;
            let number = |at: u64| format!("LAST_INSERT_ID() + {at} * @@auto_increment_increment");
            if keys_are_numeric(table, &keys) {
                return None;
            }
            auto_increment::numbered(keys, (0..).map(number))?
        }
        // An UPDATE that names one row by its key and keeps that key, but assigns a unique, referenced or foreign-key column.
        (Verb::Update, Some(key)) if plan.key_change.is_none() && !plan.keeps_links() => vec![key.clone()],
        (Verb::Insert | Verb::Update | Verb::Delete, _) => return None,
    };
    let queries = mysql_images::image_of_inserts(table, &keys);
    // Only a single query is sent ahead. After a failed write, each one could wait for other sessions' rows at SERIALIZABLE.
    if queries.len() != 1 {
        return None;
    }
    Some(queries.into_iter().map(|query| query.trim_end_matches(" FOR UPDATE").to_owned()).collect())
}

/// Whether the lock keys are known without a read. An integer column stores plain digits as they are written, unless the server
/// warns. So the table needs a numeric primary key, and no other unique or foreign key. `1` stands for any generated number.
fn keys_are_numeric(table: &Table, keys: &[auto_increment::Key]) -> bool {
    let digits = |key: &auto_increment::Key| -> Vec<String> {
        key.iter().map(|part| part.clone().unwrap_or_else(|| "1".to_owned())).collect()
    };
    table.has_only_its_key()
        && keys.iter().all(|key| mysql_images::key_of_numbers(table, &digits(key)).is_some())
}
