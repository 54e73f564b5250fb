//! Runs a write in one round trip with the queries that lock and read its rows.

use super::{
    pipelined::{error, run_pipelined},
    plan::Plan,
    trailing::{Trailing, keys_after, trailing_queries, trailing_results},
    write::Job,
};
use crate::{
    mysql::{
        Connection, End, QueryResult,
        autocommit::BEGIN,
        diagnostics::DiagnosticsReplies,
        server::FOUND_ROWS,
        server_errors::{LOCKED, TOO_LARGE},
        settings_cache::{settings_query, store_settings},
    },
    txn::ServerError,
    wire::mysql::{command, reply::OkPacket},
};
use bytes::Bytes;

/// The queries that precede a write.
pub fn leading_queries(job: Job<'_>, settings_query: Option<String>) -> Vec<String> {
    let begin = job.autocommit.then(|| BEGIN.to_owned());
    begin
        .into_iter()
        .chain(settings_query)
        .chain(job.plan.key_queries())
        .chain(job.plan.image.clone())
        .collect()
}

/// A write and its leading queries as one multi-statement, which stops at its first error.
pub struct Batch {
    pub payload: Vec<u8>,
    /// The number of leading queries.
    leading: usize,
    begins: bool,
    reads_found_rows: bool,
    reads_settings: bool,
}

impl Batch {
    /// `None`: the write is prepared, needs no query, or does not fit into one packet with its queries.
    pub fn new(conn: &Connection, job: Job<'_>) -> Option<Self> {
        let command = Some(job.command).filter(|command| command.code() == command::QUERY)?;
        let (head, text) = command.payload.split_at(conn.text_at(command)?);
        let (begins, reads_settings) = (job.autocommit, conn.settings.current.is_none());
        let mut queries =
            leading_queries(job, reads_settings.then(|| settings_query(conn, Some(job.settings))));
        let length = command.payload.len() + queries.iter().map(|query| query.len() + 2).sum::<usize>();
        if queries.is_empty() || length + 1024 > job.settings.max_allowed_packet {
            return None;
        }
        let reads_found_rows = queries.len() > usize::from(begins) && conn.server.found.is_none();
        if reads_found_rows {
            queries.insert(usize::from(begins), FOUND_ROWS.to_owned());
        }
        let payload = [head, queries.join("; ").as_bytes(), b"; ", text].concat();
        Some(Self { payload, leading: queries.len(), begins, reads_found_rows, reads_settings })
    }

    /// Returns the results from the write's own onward. Those of BEGIN and of the plan's queries stay in `results`.
    pub fn split(&self, conn: &mut Connection, results: &mut Vec<QueryResult>) -> Vec<QueryResult> {
        let (rest, at) = (results.split_off(self.leading.min(results.len())), usize::from(self.begins));
        if self.reads_found_rows && matches!(results.get(at), Some(QueryResult::Rows(_))) {
            // A trailing FOUND_ROWS() query has counted the rows of the proxy's own queries.
            conn.server.found = None;
            conn.server.note_found(results.remove(at));
        }
        if self.reads_settings && matches!(results.get(at), Some(QueryResult::Rows(_))) {
            store_settings(conn, results.remove(at));
        }
        rest
    }
}

/// The results of the queries around a write.
pub struct Seen {
    /// The values of its key expressions.
    pub key_queries: Vec<QueryResult>,
    /// The rows that matched before it ran.
    pub image: Option<QueryResult>,
    /// The results of the queries after it.
    pub behind: Option<Trailing>,
}

/// The result of a write of which only the keys are captured.
pub enum Outcome {
    Done {
        ok: OkPacket,
        payload: Bytes,
        seen: Seen,
    },
    /// It autocommitted without a check, with this reply.
    Committed(Bytes),
    /// It failed, with its diagnostics if they were fetched.
    Failed(ServerError, Option<DiagnosticsReplies>),
    /// It did not run, because its keys could not be read.
    Unreadable,
}

impl Outcome {
    pub fn of(
        plan: &Plan,
        mut before: Vec<QueryResult>,
        own: QueryResult,
        behind: Option<Trailing>,
    ) -> Result<Self, End> {
        match own {
            QueryResult::Ok(ok, payload) => {
                let image = before.pop_if(|_| plan.image.is_some());
                Ok(Self::Done { ok, payload, seen: Seen { key_queries: before, image, behind } })
            }
            QueryResult::Error(error) => Ok(Self::Failed(error, behind.and_then(|behind| behind.reply))),
            QueryResult::Rows(_) | QueryResult::TooMany => Err(End::Done),
        }
    }
}

/// Runs a write, and reads the keys of its rows.
pub async fn capture_keys(conn: &mut Connection, job: Job<'_>) -> Result<Outcome, End> {
    let Some(batch) = Batch::new(conn, job) else { return run_pipelined(conn, job).await };
    let after = keys_after(conn, job);
    let trailing = after.as_ref().map(|after| trailing_queries(&conn.server, after)).unwrap_or_default();
    let mut results = conn.server.run_payload(&batch.payload, &trailing).await?;
    let code = results.last().and_then(error).map(|error| error.code);
    // After a packet that is too large, the server closes the connection.
    let behind = match after.filter(|_| code != Some(TOO_LARGE)) {
        Some(after) => Some(trailing_results(&mut conn.server, after.len()).await?),
        None => None,
    };
    let mut own = batch.split(conn, &mut results).pop();
    if job.autocommit {
        match results.remove(0) {
            QueryResult::Ok(ok, _) => conn.state.status = ok.status,
            failed => own = Some(failed),
        }
    }
    match own.or_else(|| results.pop_if(|_| code.is_some_and(|code| LOCKED.contains(&code)))) {
        Some(own) => Outcome::of(job.plan, results, own, behind),
        None => Ok(Outcome::Unreadable),
    }
}
