//! The wait in the coordinator's lock queue. It honours the session's timeouts and cancel requests, as a wait for a row lock would.
//!
//! The proxy enforces the lock timeout, and the server enforces the statement timeout. During a longer wait, the session runs a
//! query that blocks on the server, where the statement timeout ends it (`atone_proxy_isolation::server_wait`).

use crate::{
    link::{Link, Stop},
    round_trip::{Place, read_settings},
    transaction::Transaction,
};
use atone_protocol::Xid;
use atone_proxy_branch::ClientError;
use atone_proxy_io::wire::postgres::text_at;
use atone_proxy_isolation::{lock_wait, locks::Locks, reservations::Progress, server_wait::WaitKind};
use std::time::{Duration, Instant};

/// Reads the three settings that limit a wait.
const TIMEOUTS: &str = "SELECT pg_catalog.current_setting('atone.lock_wait', true), \
    pg_catalog.current_setting('lock_timeout'), pg_catalog.current_setting('statement_timeout')";

/// How long the session waits for a global lock, and its statement timeout. The first is the lesser of `atone.lock_wait` and
/// `lock_timeout`. A server timeout of 0 means none, and becomes `Duration::MAX`.
pub(crate) async fn timeouts(
    link: &mut Link,
    txn: &mut Transaction,
    place: Place,
) -> Result<(Duration, Duration), Stop> {
    let rows = read_settings(link, txn, place, TIMEOUTS).await?;

    // `at` is a column of `TIMEOUTS`: 0 is `atone.lock_wait`, 1 is `lock_timeout` and 2 is `statement_timeout`. A value that
    // `lock_wait::read` rejects counts as not set. Its first argument only names the setting in that error, so it is left empty.
    let setting = |at| lock_wait::read("", text_at(rows.first()?, at)).ok().flatten();
    let timeout = |at| setting(at).filter(|timeout| !timeout.is_zero()).unwrap_or(Duration::MAX);
    Ok((setting(0).unwrap_or(link.resource.lock_wait).min(timeout(1)), timeout(2)))
}

/// Reserves keys, and returns whether it had to wait for them. `limit` gets the session's lock timeout, and returns how long this
/// wait may last, counted from `begun`. `place` is the server's transaction state, which decides how the timeouts can be queried.
pub(crate) async fn await_keys(
    link: &mut Link,
    txn: &mut Transaction,
    xid: Option<Xid>,
    locks: Locks,
    begun: Instant,
    limit: impl FnOnce(Duration) -> Duration + Send,
    place: Place,
) -> Result<bool, Stop> {
    // Listen for a cancel request from here on, so that one which arrives before the wait begins still ends it.
    let cancelled = link.server.cancellable.cancelled();

    // Most keys are granted at once. The session's timeouts cost a query, so they are read only if it must wait. The empty list
    // means that it reserves no parent rows of foreign keys.
    let queued = match txn.reservations.reserve(xid, locks, &[]).await {
        Progress::Granted { waited } => return Ok(waited),
        Progress::Refused(refusal) => return Err(ClientError::reservation(xid, &refusal).into()),
        Progress::Queued(queued) => queued,
    };
    let (timeout, _) = Box::pin(timeouts(link, txn, place)).await?;

    // After a failed message, the client's messages are skipped until its Sync, so the statement will not run and need not wait.
    // `Place::Idle` is exempt, because a failed batch that will be repeated waits here while `skips` is still true.
    if link.skips() && place != Place::Idle {
        return Ok(false);
    }

    let request = async {
        tokio::select! {
            biased;
            () = cancelled => Err(ClientError::cancelled()),
            granted = queued.wait(begun, limit(timeout)) => granted.map_err(|refusal| ClientError::reservation(xid, &refusal)),
        }
    };
    Ok(Box::pin(link.waiter().wait(WaitKind::Reservation, begun, request)).await??)
}
