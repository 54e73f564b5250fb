//! Background probes of a database: which server is the primary, DDL that bypassed the proxy, restores, and whether it is unused.

use atone_protocol::{Client, primaries::Standing};
use atone_proxy_backend::{Backend, RETRY_PAUSE};
use atone_proxy_txn::isolation::deadlock::DeadlockMonitor;
use std::{
    sync::Arc,
    time::{Duration, Instant},
};

/// A failover that breaks no connection is noticed within this time.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The same, while no global transaction uses the database.
const IDLE_PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// The bounds of the work that follows probes.
const MAX_RUNNING: usize = 4;
const AFTER_PROBE_TIMEOUT: Duration = Duration::from_secs(30);
/// Connections that break together cause one probe.
const DEBOUNCE: Duration = Duration::from_millis(10);

/// The pause between the heartbeats of a dormant database.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(5);

/// After a slow catalog read, the pause is this multiple of its duration.
const CATALOG_BACKOFF_FACTOR: u32 = 20;

/// Keeps the cache of views and routines with side effects up to date.
pub(crate) async fn watch_catalog(backend: Arc<Backend>) {
    let mut took = Duration::ZERO;
    loop {
        backend.await_wake().await;
        let begun = Instant::now();
        backend.refresh_side_effects().await;
        // Only two slow reads in a row indicate a large catalog.
        let before = std::mem::replace(&mut took, begun.elapsed());
        tokio::time::sleep(PROBE_INTERVAL.max(took.min(before) * CATALOG_BACKOFF_FACTOR)).await;
    }
}

/// Looks for a restore of the database, forever.
pub(crate) async fn watch_progress(backend: Arc<Backend>, coordinator: Client) {
    loop {
        tokio::time::sleep(PROBE_INTERVAL).await;
        backend.await_wake().await;
        // The next round repeats a check that has failed. No undo record is deleted without a check of its own.
        let check = tokio::time::timeout(AFTER_PROBE_TIMEOUT, backend.check_progress(&coordinator));
        if let Some(Ok(Err(error))) = Box::pin(backend.on_this_primary(check)).await {
            tracing::debug!(resource = backend.name(), %error, "cannot check atone.progress");
        }
    }
}

/// Finds out whether this proxy alone has lost the leader, forever.
pub(crate) async fn watch_peers(backend: Arc<Backend>, coordinator: Client) {
    loop {
        tokio::time::sleep(PROBE_INTERVAL).await;
        backend.look_for_peers(&coordinator).await;
        backend.await_wake().await;
    }
}

/// Keeps an unused database dormant until it is needed, or until its heartbeat finds work or fails.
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
    loop {
        tokio::select! {
            () = tokio::time::sleep(HEARTBEAT_INTERVAL) => {}
            () = backend.await_wake() => break,
            () = backend.probe_requested() => break,
            () = coordinator.next_probe_round(backend.name(), round) => break,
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

/// Probes the primary every second, after a broken connection and at the coordinator's request. A probe
/// opens a connection, so most are skipped while the database is idle. `claims`: the proxy holds the embedded coordinator's lock there.
pub(crate) async fn watch(
    backend: Arc<Backend>,
    coordinator: Client,
    sessions: Arc<DeadlockMonitor>,
    claims: bool,
) {
    let mut last_activity = Instant::now();
    let (mut last, mut round, mut running) = (Instant::now(), 0, tokio::task::JoinSet::new());
    loop {
        backend.close_idle();
        if backend.take_activity() || backend.is_used() {
            last_activity = Instant::now();
        }
        let requested = async {
            tokio::select! {
                () = backend.probe_requested() => {}
                () = coordinator.next_probe_round(backend.name(), round) => {}
            }
        };
        let is_requested = tokio::time::timeout(PROBE_INTERVAL, requested).await.is_ok();
        coordinator.probe_begins(backend.name(), &backend.address());
        if is_requested {
            tokio::time::sleep(DEBOUNCE).await;
        } else if last.elapsed() < IDLE_PROBE_INTERVAL
            && !matches!(coordinator.standing(backend.name()), Some(Standing::Undecided(_)))
            && !sessions.has_bound_sessions()
            && backend.probe_failure().is_none()
            && backend.skip_probe().await
        {
            backend.metrics().reached(true);
            coordinator.probe_answered(backend.name());
            if last_activity.elapsed() >= backend.account().idle_timeout {
                Box::pin(stay_dormant(&backend, &coordinator, round, claims)).await;
                last_activity = Instant::now();
            }
            continue;
        }
        (last, round) = (Instant::now(), coordinator.probe_round(backend.name()));
        let failure = backend.probe().await.err();
        if let Some(error) = failure.as_ref().filter(|_| backend.probe_failure().is_none()) {
            tracing::warn!(resource = backend.name(), %error, "the service account cannot connect");
        }
        if failure.is_none() {
            coordinator.probe_answered(backend.name());
        }
        backend.set_probe_failure(failure);
        if backend.probe_failure().is_some() {
            tokio::time::sleep(RETRY_PAUSE).await;
        } else if !backend.is_read_only() && backend.primary_info().refused.is_none() {
            let is_needed = backend.is_used() || sessions.has_bound_sessions();
            while running.try_join_next().is_some() {}
            if running.len() < MAX_RUNNING {
                running.spawn(after_probe(backend.clone(), coordinator.clone(), is_needed));
            }
        }
    }
}

/// It runs beside the probes, because pooled connections may hang with their server.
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
