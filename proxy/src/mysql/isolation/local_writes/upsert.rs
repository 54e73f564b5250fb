//! Local REPLACE, INSERT IGNORE and ON DUPLICATE KEY UPDATE. They are checked by table first. Only if that
//! finds a global lock are their rows read, so that they do not wait for unrelated rows.

use super::{
    compared::run_compared,
    entries::ROWS,
    unparsed::run_with_entry,
    write_set::{WriteEntry, WriteSet},
};
use crate::mysql::{
    Command, Connection, End, Settings,
    capture::{
        plan::{Plan, Planner},
        write::Execution,
    },
};
use bytes::Bytes;

/// Runs an upsert. `predicted`: the settings are a guess, which the server must confirm.
pub async fn run_local_upsert(
    conn: &mut Connection,
    writes: &mut WriteSet,
    plan: Plan,
    (settings, predicted): (&Settings, bool),
    text: &Bytes,
    command: Command,
    execution: Option<Execution>,
) -> Result<(), End> {
    let params = execution.as_ref().map_or(&[][..], Execution::params);
    let planner = Planner { mysql: &conn.frontend.mysql, settings, keys_only_mode: None };
    let fits = |(queries, expected): &(Vec<String>, usize)| {
        *expected <= ROWS && queries.iter().all(|query| query.len() + 1024 <= settings.max_allowed_packet)
    };
    let sql = settings.in_utf8(text);
    let found = std::str::from_utf8(&sql).ok().and_then(|sql| planner.upserted(sql, &plan, params));
    match found.filter(|found| fits(found) && !conn.state.tracked) {
        Some((queries, expected)) => {
            let write_entry = WriteEntry::Upserted { entry: plan.entry, queries, expected };
            run_with_entry(conn, writes, write_entry, predicted.then_some(settings), text, command).await
        }
        None => Box::pin(run_compared(conn, writes, text, command, execution)).await,
    }
}
