//! Runs a local write, and reads the keys of its rows in the same round trip.
//!
//! A row named by integer literals is not read at all, because the literals are its lock key.
//!
//! A *local write* is one outside any global transaction. It needs no images, only the keys for the check against the global
//! locks. A write that cannot be joined with its queries into a `Batch`, such as a prepared one, goes to `super::pipelined`.
//!
//! A `Job` is a planned write that is about to run. Its *leading* queries go before it, and lock and read its rows. Its
//! *trailing* queries go after it, and read its diagnostics and the keys that it has given to rows.

use super::{
    batch::{Batch, KeyedOutcome},
    job::Job,
    pipelined::run_pipelined,
    trailing::{keys_after, trailing_queries, trailing_results},
};
use crate::{
    error::{LOCKED, TOO_LARGE},
    link::{End, Link, QueryResult},
};

/// Runs a write, and reads the keys of its rows.
pub(crate) async fn capture_keys(link: &mut Link, job: Job<'_>) -> Result<KeyedOutcome, End> {
    let Some(batch) = Batch::new(link, job) else { return run_pipelined(link, job).await };

    // Send the write with its leading queries as one multi-statement, and the trailing queries behind it.
    let after = keys_after(link, job);
    let trailing = trailing_queries(&link.server, after.as_deref());
    let mut results = link.server.run_payload(&batch.payload, &trailing).await?;
    let code = results.last().and_then(QueryResult::error).map(|error| error.code);
    // After a packet that is too large, the server closes the connection.
    let behind = trailing_results(&mut link.server, after.filter(|_| code != Some(TOO_LARGE))).await?;

    // Find the write's own result, which is missing if a leading query has failed. `split` leaves the results of those in
    // `results`.
    let mut own = batch.split(link, &mut results).pop();
    if job.autocommit {
        // The first is that of BEGIN. If that has failed, the client gets its error.
        match results.remove(0) {
            QueryResult::Ok(ok, _) => link.state.server_replied(ok.status),
            failed => own = Some(failed),
        }
    }

    // The client also gets a leading query's lock error, because the write would have met it too.
    if own.is_none() && code.is_some_and(|code| LOCKED.contains(&code)) {
        own = results.pop();
    }
    match own {
        Some(own) => KeyedOutcome::of(job.plan, results, own, behind),
        // A leading query has failed in another way, so the write has not run.
        None => Ok(KeyedOutcome::Unreadable),
    }
}
