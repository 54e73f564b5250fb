//! Joins a write and the queries that lock and read its rows into one multi-statement, to save round trips.
//!
//! A `Job` is a planned write that is about to run. Its *leading* queries go before it, and its *trailing* queries after it
//! (`super::trailing`). The *step* is `auto_increment_increment`, the distance between generated keys.
//!
//! Every SELECT overwrites the value of `FOUND_ROWS()`, which the client may still ask for. So the batch reads that value first,
//! unless the proxy has saved it already.

use super::{job::Job, trailing::Trailing};
use crate::plan::auto_increment::STEP_QUERY;
use crate::{
    link::{
        BEGIN, DiagnosticsReplies, End, FOUND_ROWS_QUERY, Link, QueryResult, settings_query, store_settings,
    },
    plan::RunPlan,
};
use atone_proxy_branch::ServerError;
use atone_proxy_io::wire::mysql::reply::OkPacket;
use bytes::Bytes;

/// The queries that precede a write, each only if it is needed: BEGIN, the query for the session's settings, those for the key
/// expressions, the one for `auto_increment_increment`, and the one for the before images.
pub(crate) fn leading_queries(job: Job<'_>, settings_query: Option<String>) -> Vec<String> {
    let begin = job.autocommit.then(|| BEGIN.to_owned());
    begin
        .into_iter()
        .chain(settings_query)
        .chain(job.plan.key_queries())
        .chain(job.plan.needs_step().then(|| STEP_QUERY.to_owned()))
        .chain(job.plan.image.clone())
        .collect()
}

/// A write and its leading queries as one multi-statement, which stops at its first error.
pub(crate) struct Batch {
    pub payload: Vec<u8>,
    /// The number of leading queries.
    leading: usize,
    /// The first query is BEGIN.
    begins: bool,
    /// The batch first reads FOUND_ROWS(), which the proxy's queries would overwrite.
    reads_found_rows: bool,
    /// The batch reads the session's settings, because the proxy does not know them for certain.
    reads_settings: bool,
}

impl Batch {
    /// Builds the batch. `None` if the write is prepared, needs no query, or does not fit into one packet with its queries.
    pub(crate) fn new(link: &Link, job: Job<'_>) -> Option<Self> {
        let command = Some(&job.statement.command).filter(|command| command.is_query())?;

        // `head` is the part of the packet before the SQL: the command byte, and any query attributes.
        let (head, text) = command.payload.split_at(link.text_at(command)?);
        let begins = job.autocommit;
        let reads_settings = link.settings.current().is_none();
        let mut queries =
            leading_queries(job, reads_settings.then(|| settings_query(link, Some(job.settings))));

        // Each query is followed by two bytes, `; `. The margin of 1024 bytes covers the query that may be added below.
        let length = command.payload.len() + queries.iter().map(|query| query.len() + 2).sum::<usize>();
        if queries.is_empty() || length + 1024 > job.settings.max_allowed_packet {
            return None;
        }

        // BEGIN alone does not overwrite FOUND_ROWS().
        let reads_found_rows = queries.len() > usize::from(begins) && link.server.found.saved().is_none();
        if reads_found_rows {
            queries.insert(usize::from(begins), FOUND_ROWS_QUERY.to_owned());
        }
        let payload = [head, queries.join("; ").as_bytes(), b"; ", text].concat();
        Some(Self { payload, leading: queries.len(), begins, reads_found_rows, reads_settings })
    }

    /// Splits the batch's `results` in three. Those of the write and of any later queries are returned. Those of BEGIN and of the
    /// plan's leading queries stay in `results`. Those of the queries for FOUND_ROWS() and the settings are taken out, and stored
    /// in `link`.
    pub(crate) fn split(&self, link: &mut Link, results: &mut Vec<QueryResult>) -> Vec<QueryResult> {
        let rest = results.split_off(self.leading.min(results.len()));
        let at = usize::from(self.begins);
        if self.reads_found_rows && matches!(results.get(at), Some(QueryResult::Rows(_))) {
            // This is the client's value. A FOUND_ROWS() query behind the write would have counted the rows of the proxy's own
            // queries, so this result replaces any value from there.
            link.server.found.queried_first(&results.remove(at));
        }
        if self.reads_settings && matches!(results.get(at), Some(QueryResult::Rows(_))) {
            store_settings(link, &results.remove(at));
        }
        rest
    }
}

/// The results of the queries around a write.
pub(crate) struct Seen {
    /// The values of its *key expressions*, the expressions with which an INSERT gives key columns their values.
    pub key_queries: Vec<QueryResult>,
    /// The distance between its generated keys, if it has been read.
    pub step: Option<u64>,
    /// The rows that matched before it ran.
    pub image: Option<QueryResult>,
    /// The results of the queries after it.
    pub behind: Option<Trailing>,
}

/// The result of a local write, which is one outside any global transaction. Only the keys of its rows are captured. In `Done`,
/// the write has succeeded, and `payload` has the bytes of `ok` for the client.
pub(crate) enum KeyedOutcome {
    Done {
        ok: OkPacket,
        payload: Bytes,
        seen: Seen,
    },
    /// The write has autocommitted before its keys could be checked against the global locks, because a KILL QUERY has hit the
    /// BEGIN that the proxy sent ahead of it. This is its reply.
    Committed(Bytes),
    /// The write failed, with its diagnostics if they were fetched.
    Failed(ServerError, Option<DiagnosticsReplies>),
    /// The write did not run, because its keys could not be read.
    Unreadable,
}

impl KeyedOutcome {
    /// Builds the outcome from the results of the queries `before` the write, its `own` result, and the results `behind` it.
    /// `before` has only those of the plan's queries, without the one of BEGIN.
    pub(crate) fn of(
        plan: &RunPlan,
        mut before: Vec<QueryResult>,
        own: QueryResult,
        behind: Option<Trailing>,
    ) -> Result<Self, End> {
        match own {
            QueryResult::Ok(ok, payload) => {
                // The results are in the order of `leading_queries`, so they are taken from the end.
                let image = before.pop_if(|_| plan.image.is_some());
                let step = before.pop_if(|_| plan.needs_step()).and_then(|result| result.number());
                Ok(Self::Done { ok, payload, seen: Seen { key_queries: before, step, image, behind } })
            }
            QueryResult::Error(error) => Ok(Self::Failed(error, behind.and_then(|behind| behind.reply))),
            // Such a write never returns rows. If it has, the proxy cannot make sense of the replies, and ends the session.
            QueryResult::Rows(_) | QueryResult::TooMany => Err(End::Done),
        }
    }
}
