//! Reads the session's settings, such as `sql_mode`, in the round trip of a client's command, so that they cost no round trip of
//! their own.
//!
//! For a local write, the query can also confirm predicted settings. The message then starts with a query that fails on a
//! mismatch, so the write never runs under settings that the proxy has not expected.
//!
//! Settings are *predicted* if the proxy takes them from a cache, by the statements that the session has run (`crate::settings`).

use super::{
    command::{Command, End},
    connection::Link,
    found_rows::FOUND_ROWS_QUERY,
    result_set::QueryResult,
    server::one_row,
};
use crate::settings::{SETTINGS_QUERY, Settings};
use atone_sql::mysql::sql::hex;

/// Computes [`Settings::fingerprint`], the settings as one text, on the server. `hidden_code!` adds the names of any settings
/// that the session uses to run routines or triggers where the proxy does not look for them. An example is MariaDB's `path`, with
/// which a call may mean a routine of another schema.
const FINGERPRINT_SQL: &str = concat!(
    "CAST(CONCAT_WS('|', @@sql_mode, @@character_set_client, @@character_set_connection, \
    IFNULL(@@character_set_results, ''), ",
    crate::settings::hidden_code!(),
    ", @@max_allowed_packet, @@sql_select_limit, CURRENT_USER(), IFNULL(DATABASE(), '')) AS BINARY)"
);

/// The settings query. If the connection does not know yet which server it has reached, a further column reads that server's
/// *identity*, a text that changes with a restart or failover. With `predicted`, the query fails unless the prediction is right.
pub(crate) fn settings_query(link: &Link, predicted: Option<&Settings>) -> String {
    let mut query = SETTINGS_QUERY.to_owned();
    if link.server.identity().is_none() {
        query += &format!(", ({})", link.resource.backend.identity());
    }

    // A mismatch adds 1 to the largest BIGINT, which is an error.
    if let Some(predicted) = predicted {
        query += &format!(", {} + ({FINGERPRINT_SQL} <> {})", i64::MAX, hex(&predicted.fingerprint()));
    }
    one_row(&query)
}

/// Stores the result of [`settings_query`]. An error is ignored. The identity is in the column after the `Settings::COLUMNS` of
/// the settings.
pub(crate) fn store_settings(link: &mut Link, result: &QueryResult) {
    if let (None, Some(identity)) = (link.server.identity(), result.text(Settings::COLUMNS)) {
        link.server.identified(&identity);
    }
    if let Ok(settings) = Settings::parse(result.first_row()) {
        link.settings.confirm(settings, &link.frontend.settings_cache);
    }
}

/// Sends the queries in `before`, the client's command and the queries in `behind`, without waiting in between. With
/// `reads_settings`, the settings query goes first. Returns the results of `before`. The caller must read the replies to the
/// command and to `behind`.
pub(crate) async fn send_between(
    link: &mut Link,
    before: &[&str],
    reads_settings: bool,
    command: &Command,
    behind: &[&str],
) -> Result<Vec<QueryResult>, End> {
    // The proxy may have turned the multi-statement option on for its own queries. The command must run with the client's choice.
    link.server.restore_multi_statements(&command.payload).await?;
    let query = reads_settings.then(|| settings_query(link, None));
    let mut all: Vec<&str> = query.as_deref().into_iter().chain(before.iter().copied()).collect();

    // The proxy's SELECTs overwrite the client's FOUND_ROWS(), so a query saves that value first. `found` is its position.
    let mut found = link.server.found.add_query(&mut all);

    // The queries behind the command overwrite FOUND_ROWS() too, so it must be saved even if no SELECT comes before.
    if found.is_none() && link.server.found.saved().is_none() && !behind.is_empty() {
        found = Some(all.len());
        all.push(FOUND_ROWS_QUERY);
    }
    link.server.send_between(&link.server.frames_of(&all), command, &link.server.frames_of(behind)).await?;
    let mut results = link.server.results(all.len()).await?;
    if let Some(at) = found {
        link.server.found.queried(&results.remove(at));
    }
    if reads_settings {
        store_settings(link, &results.remove(0));
    }
    Ok(results)
}
