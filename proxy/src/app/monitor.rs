//! Background probes of a database: which server is the primary, DDL that bypassed the proxy, restores, and whether it is unused.
//!
//! A *probe* is a new login of the service account, which shows which server the address leads to. The *maintainer* is the proxy
//! that the leader has chosen for a database's background work, so the others can probe less often. An unused database is
//! *dormant*: its background tasks pause, and only a rare *heartbeat*, which is one statement, checks whether those tasks would
//! have work. The leader asks all proxies for a probe by starting a new *round*. A database's *standing* is the leader's answer
//! to whether its server is the primary.
//!
//! Each `watch…` function is one background task of a database. `watch` itself checks the database once a second. A check is a probe if
//! there is any doubt, and otherwise a query on a pooled connection.

use atone_protocol::primaries::{Maintainer, Standing};
use atone_proxy_coordinator_client::Client;
use atone_proxy_database::{Backend, RETRY_PAUSE};
use atone_proxy_isolation::deadlock::DeadlockMonitor;
use std::{
    sync::Arc,
    time::{Duration, Instant},
};

/// A failover that breaks no connection is noticed within this time.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The time between probes while no global transaction uses the database, or another proxy is its maintainer.
const IDLE_PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// The most `after_probe` tasks that run at once.
const MAX_RUNNING: usize = 4;
/// How long such a task, or a check for a restore, may take.
const AFTER_PROBE_TIMEOUT: Duration = Duration::from_secs(30);
/// Connections that break together cause one probe.
const DEBOUNCE: Duration = Duration::from_millis(10);

/// The pause between the heartbeats of a dormant database.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(5);

/// After a slow catalog read, the pause is this multiple of its duration.
const CATALOG_BACKOFF_FACTOR: u32 = 20;

/// Keeps the cache of views and routines with side effects up to date. It pauses while the database is dormant.
pub(crate) async fn watch_catalog(backend: Arc<Backend>) {
    let mut took = Duration::ZERO;
    loop {
        backend.await_wake().await;
        let begun = Instant::now();
        backend.refresh_side_effects().await;

        // Only two slow reads in a row indicate a large catalog, so the shorter of the last two sets the pause.
        let before = std::mem::replace(&mut took, begun.elapsed());
        tokio::time::sleep(PROBE_INTERVAL.max(took.min(before) * CATALOG_BACKOFF_FACTOR)).await;
    }
}

/// Looks for a restore of the database, forever. The table `atone.progress` holds a time that the proxies keep advancing, so an
/// older value shows that the database has gone back.
pub(crate) async fn watch_progress(backend: Arc<Backend>, coordinator: Client) {
    loop {
        tokio::time::sleep(PROBE_INTERVAL).await;

        // Wait while the database is dormant, or its background work is left to another proxy.
        backend.await_upkeep().await;
        // A failed check is harmless: the next pass repeats it, and the proxy also makes this check whenever it deletes undo
        // records. `on_this_primary` gives up if the primary changes, since the old server may never reply.
        let check = tokio::time::timeout(AFTER_PROBE_TIMEOUT, backend.check_progress(&coordinator));
        if let Some(Ok(Err(error))) = Box::pin(backend.on_this_primary(check)).await {
            tracing::debug!(resource = backend.name(), %error, "cannot check atone.progress");
        }
    }
}

/// While this proxy has no leader, finds out each second whether other proxies still reach one. A proxy that alone is cut off
/// tells its load balancer that it does not serve.
pub(crate) async fn watch_peers(backend: Arc<Backend>, coordinator: Client) {
    loop {
        tokio::time::sleep(PROBE_INTERVAL).await;
        backend.look_for_peers(&coordinator).await;
        backend.await_wake().await;
    }
}

/// Keeps an unused database dormant until it is needed, or until its heartbeat finds work or fails. `round` and
/// `claims` are as in `watch`.
async fn stay_dormant(backend: &Backend, coordinator: &Client, round: u64, claims: bool) {
    let mut connection = None;
    let mut is_in_order = async || {
        let heartbeat = backend.heartbeat(coordinator, &mut connection, claims);
        // After a failure the probes run again, and report its cause.
        matches!(tokio::time::timeout(HEARTBEAT_TIMEOUT, heartbeat).await, Ok(Ok(true)))
    };
    if !is_in_order().await || !backend.fall_dormant().await {
        return;
    }
    let address = backend.address();
    loop {
        tokio::select! {
            () = tokio::time::sleep(HEARTBEAT_INTERVAL) => {}
            () = backend.await_wake() => break,
            () = backend.probe_requested() => break,
            () = coordinator.next_probe_round(backend.name(), round) => break,
            () = coordinator.next_maintainer(backend.name(), &address, Maintainer::Unassigned) => break,
        }
        if !is_in_order().await {
            break;
        }
        // An operator's request may have opened a pooled connection.
        backend.close_idle();
    }
    backend.wake().await;
    backend.request_probe();
}

/// Probes the primary every second, after a broken connection and at the coordinator's request. A probe opens a connection, so most
/// are skipped while the database is idle or another proxy maintains it. `sessions` tells whether any session is in a global
/// transaction.
///
/// `claims` is true if the coordinator runs inside this proxy. The proxy then holds a lock in the database, which keeps a second such
/// proxy out.
pub(crate) async fn watch(
    backend: Arc<Backend>,
    coordinator: Client,
    sessions: Arc<DeadlockMonitor>,
    claims: bool,
) {
    let name = backend.name();
    let address = backend.address();
    let mut last_activity = Instant::now();
    let mut maintainer = Maintainer::Unassigned;

    // The time and the round of the last probe.
    let mut last_probe = Instant::now();
    let mut round = 0;

    // The `after_probe` tasks.
    let mut running = tokio::task::JoinSet::new();
    loop {
        backend.close_idle();

        // The database is not idle if it was used since the last pass, if global transactions have used it lately, or if the
        // leader has named a maintainer for it.
        if backend.take_activity() || backend.is_used() || maintainer != Maintainer::Unassigned {
            last_activity = Instant::now();
        }

        // Wait for the next check. It comes early if a connection has broken, if the leader starts a round after `round`, or if the
        // maintainer is no longer the last known one.
        let requested = async {
            tokio::select! {
                () = backend.probe_requested() => {}
                () = coordinator.next_probe_round(name, round) => {}
                () = coordinator.next_maintainer(name, &address, maintainer) => {}
            }
        };
        let is_requested = tokio::time::timeout(PROBE_INTERVAL, requested).await.is_ok();

        // The leader learns of every check and of its answer, even if the check is no probe. It prefers other proxies while a
        // check is unanswered.
        coordinator.probe_begins(name, &address);
        if is_requested {
            tokio::time::sleep(DEBOUNCE).await;
        }
        let before = std::mem::replace(&mut maintainer, coordinator.maintainer(name, &address));

        // The leader names a maintainer while global transactions run, even if those use other proxies.
        if maintainer == Maintainer::This {
            backend.note_use();
        }

        // There is a reason to probe if one was requested, if this proxy has become the maintainer or one other proxy has
        // replaced another (`calls_for_probe`), if the leader has not decided whether this server is the primary, or if the last
        // probe has failed. A maintainer may have been replaced because it could not log in, so each proxy must find out whether
        // it can.
        let has_reason = is_requested
            || maintainer.calls_for_probe(before)
            || matches!(coordinator.standing(name), Some(Standing::Undecided(_)))
            || backend.probe_failure().is_some();

        // The database is *in order* if nothing calls for a probe, and a query on a pooled connection succeeds.
        // `rely_on_maintainer` and `skip_probe` each make that query. Unless another proxy is the maintainer, no global
        // transaction of any proxy may be using the database either.
        let is_in_order = !has_reason
            && match maintainer {
                Maintainer::Other(_) => backend.rely_on_maintainer().await,
                Maintainer::This | Maintainer::Unassigned => {
                    !sessions.has_bound_sessions() && backend.skip_probe(&coordinator).await
                }
            };

        // Otherwise this proxy does all background work itself, until a later check finds that it need not.
        if !is_in_order {
            backend.take_upkeep();
        }

        // Skip the probe if the database is in order and the last probe is recent. It falls dormant once it has been idle for the
        // service account's idle timeout.
        if is_in_order && last_probe.elapsed() < IDLE_PROBE_INTERVAL {
            backend.metrics().reached(true);
            coordinator.probe_answered(name);
            if last_activity.elapsed() >= backend.account().idle_timeout
                && maintainer == Maintainer::Unassigned
            {
                Box::pin(stay_dormant(&backend, &coordinator, round, claims)).await;
                last_activity = Instant::now();
                continue;
            }
        } else {
            last_probe = Instant::now();
            round = coordinator.probe_round(name);
            if !probe(&backend, &coordinator).await {
                tokio::time::sleep(RETRY_PAUSE).await;
                continue;
            }
        }

        // Start the work that follows, unless the server is a replica, or is *refused* because it cannot be this database's primary.
        let is_needed = backend.is_used() || sessions.has_bound_sessions();
        let may_be_primary = || !backend.is_read_only() && backend.primary_info().refused.is_none();
        if (is_needed || !is_in_order) && may_be_primary() {
            // Forget the tasks that have finished.
            while running.try_join_next().is_some() {}
            if running.len() < MAX_RUNNING {
                running.spawn(after_probe(backend.clone(), coordinator.clone(), is_needed));
            }
        }
    }
}

/// Logs in to find the primary, and reports the result. Returns whether that has succeeded.
async fn probe(backend: &Backend, coordinator: &Client) -> bool {
    let failure = backend.probe().await.err();
    if let Some(error) = failure.as_ref().filter(|_| backend.probe_failure().is_none()) {
        tracing::warn!(resource = backend.name(), %error, "the service account cannot connect");
    }
    match &failure {
        None => coordinator.probe_answered(backend.name()),
        // The server has refused the login. The leader need not wait for an answer that will not come.
        Some(_) if backend.check_login().is_err() => coordinator.probe_refused(backend.name()),
        Some(_) => {}
    }
    backend.set_probe_failure(failure);
    backend.probe_failure().is_none()
}

/// The work that follows a check. If the leader has yet to accept the server as the primary, this sends it the server's
/// *contents*: the time in `atone.progress`, and the branches that have undo records. From those the leader can tell whether a
/// failover or a restore has lost commits.
///
/// If the database `is_needed`, it also keeps a connection open for undos. It runs beside the probes, because pooled connections may
/// hang with their server.
async fn after_probe(backend: Arc<Backend>, coordinator: Client, is_needed: bool) {
    let work = async {
        if coordinator.connected()
            && matches!(coordinator.standing(backend.name()), None | Some(Standing::Undecided(_)))
        {
            match Box::pin(backend.contents(coordinator.probe_round(backend.name()))).await {
                Ok(contents) => coordinator.report_contents(contents),
                Err(error) => {
                    tracing::warn!(resource = backend.name(), %error, "cannot read what the server has kept")
                }
            }
        }
        if is_needed {
            backend.keep_connections().await;
        }
    };
    let _ = tokio::time::timeout(AFTER_PROBE_TIMEOUT, backend.on_this_primary(work)).await;
}
