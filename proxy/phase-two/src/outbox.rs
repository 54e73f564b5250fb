//! Delivers the messages in a database's outbox, at least once, and removes old barrier rows.
//!
//! The *outbox* is the table `atone.outbox`, into which sessions write messages in their own transactions. Each message is for a
//! *target*, an HTTP service or a broker. A message of a global transaction waits until it is *settled*: released after the
//! commit, or discarded after the rollback. The *barrier* is a table that makes a service's handler safe against repeated calls.
//!
//! Every proxy of the database delivers, with one loop for each target. A *lane* is the messages that have the same key, and so
//! must arrive in order. A session *signals* a lane when it has committed a message there. A proxy claims the first message of a
//! lane in the database, which keeps all proxies off that lane. It then has the coordinator deliver a *run* of the lane's
//! messages in order, and deletes them together.
//!
//! Each loop calls `await_wake` between its rounds, which pauses it while the database is *dormant*, because nobody uses it.

mod delivery;
mod run;
mod schedule;

use crate::Backends;
use atone_protocol::{
    TxStatus, dyn_future,
    targets::{OutboxList, OutboxRequest, OutboxSize},
};
use atone_proxy_coordinator_client::Client;
use atone_proxy_database::{Backend, BackendError, MAX_SIGNALLED, Settlement};
use atone_proxy_io::tasks;
use delivery::Delivery;
use futures_util::future::join_all;
use std::{collections::HashMap, sync::Arc, time::Duration};
use tokio::{sync::mpsc, task::JoinSet, time::sleep};

/// How often the messages that still wait for their transaction's decision are looked at.
const WAITING_INTERVAL: Duration = Duration::from_secs(2);
/// How often old barrier rows are deleted.
const PURGE_INTERVAL: Duration = Duration::from_secs(600);
/// The first and the longest pause between attempts to migrate the outbox table. Each may hold up publishers briefly.
const MIGRATION_PAUSES: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(300));
/// A larger outbox is counted less often, so that counting reads about this many rows a second.
const COUNTED_PER_S: u64 = 5_000;
/// The bounds of that interval, in seconds.
const COUNT_INTERVAL_S: (u64, u64) = (2, 60);
/// The most targets with a loop. Applications can write any name into the outbox.
const MAX_TARGETS: usize = 1_000;

/// Runs the background work for a database's outbox and barrier, forever.
#[dyn_future]
pub async fn run(backend: Arc<Backend>, coordinator: Client) {
    // `messaging` says whether the configuration enables the outbox, and for how long it keeps barrier rows if it enables those.
    let messaging = backend.messaging();
    let outbox = async {
        if messaging.outbox {
            let (found, targets) = mpsc::channel(1);
            tokio::join!(
                migrate(&backend),
                dispatch(&backend, &coordinator, targets),
                measure(&backend, &coordinator, found),
                watch_waiting(&backend, &coordinator)
            );
        }
    };
    let barrier = async {
        while let Some(retention) = messaging.barrier {
            log(&backend, backend.purge_barriers(retention).await);
            sleep(PURGE_INTERVAL).await;
            backend.await_wake().await;
        }
    };
    tokio::join!(outbox, barrier, std::future::pending::<()>());
}

/// Logs a failure, and returns the value otherwise. A database that is down is not logged, since the monitor of the primary
/// reports it.
fn log<T>(backend: &Backend, result: Result<T, BackendError>) -> Option<T> {
    match &result {
        Err(error) if !error.is_unreachable() => {
            tracing::warn!(resource = backend.name(), %error, "cannot use the outbox or the barrier; will retry");
        }
        Ok(_) | Err(_) => {}
    }
    result.ok()
}

/// Brings the outbox table up to the current definition, and retries with growing pauses.
async fn migrate(backend: &Backend) {
    let (mut pause, longest) = MIGRATION_PAUSES;
    while !backend.messaging().is_migrated() {
        sleep(pause).await;
        pause = longest.min(pause * 2);
        if let Err(error) = backend.migrate_outbox().await {
            tracing::warn!(resource = backend.name(), %error, "cannot migrate atone.outbox, so messages have no delay or trace; will retry");
        }
    }
}

/// Starts a loop for each target that has messages, and passes the signals of sessions on to it. `found` has the targets that
/// `measure` has seen.
async fn dispatch(backend: &Arc<Backend>, coordinator: &Client, mut found: mpsc::Receiver<String>) {
    let (mut loops, mut targets) = (JoinSet::new(), HashMap::<String, mpsc::Sender<_>>::new());
    loop {
        let work: Vec<_> = tokio::select! {
            signals = backend.messaging().signals() => signals.into_iter().map(|(target, lane)| (target, Some(lane))).collect(),
            Some(target) = found.recv() => vec![(target, None)],
            Some(_) = loops.join_next() => {
                targets.retain(|_, signals| !signals.is_closed());
                continue;
            }
        };
        for (target, lane) in work {
            if !targets.contains_key(&target) && targets.len() < MAX_TARGETS {
                let (signals, signalled) = mpsc::channel(MAX_SIGNALLED);
                let delivery = Delivery::new(backend.clone(), coordinator.clone(), target.clone());
                loops.spawn(tasks::contain("message delivery", delivery.run(signalled)));
                targets.insert(target.clone(), signals);
            }
            if let (Some(signals), Some(lane)) = (targets.get(&target), lane) {
                // A signal may be dropped, because the target's loop also searches the table for lanes.
                let _ = signals.try_send(lane);
            }
        }
    }
}

/// Counts the messages for the metrics and the leader. That also finds the targets of other proxies' messages.
async fn measure(backend: &Backend, coordinator: &Client, found: mpsc::Sender<String>) {
    loop {
        let mut total = 0;
        if let Some(backlogs) = log(backend, backend.measure_outbox().await) {
            total = backlogs.iter().map(|backlog| backlog.messages).sum();

            // A message whose delivery was given up waits for an operator, and needs no loop.
            for backlog in backlogs.iter().filter(|backlog| backlog.state != "gave_up") {
                // The receiver lives as long as this future.
                let _ = found.send(backlog.target.clone()).await;
            }
            let measured = Some(OutboxSize { resource: backend.name().to_owned(), backlogs });
            if coordinator.connected() {
                coordinator.report_outbox(OutboxList { measured, ..OutboxList::default() });
            }
        }
        sleep(Duration::from_secs((total / COUNTED_PER_S).clamp(COUNT_INTERVAL_S.0, COUNT_INTERVAL_S.1)))
            .await;
        backend.await_wake().await;
    }
}

/// Settles the messages whose local transaction committed after phase two had looked for them.
async fn watch_waiting(backend: &Backend, coordinator: &Client) {
    loop {
        for xid in log(backend, backend.awaited_xids().await).unwrap_or_default() {
            let status = match xid.parse() {
                Ok(xid) => coordinator.status(xid).await,
                // An application can insert any text as the xid. One that does not parse counts as unknown.
                Err(_) => Ok(None),
            };

            // `Ok(None)` means that the coordinator does not know the xid. An operator must then decide (`Unknown`). After an
            // error, the next round asks again.
            let settlement = match status {
                Ok(Some((TxStatus::Active, _))) => continue,
                Ok(Some((TxStatus::Committed, _))) => Settlement::Deliver,
                Ok(Some((TxStatus::RollingBack | TxStatus::Blocked | TxStatus::RolledBack, _))) => {
                    Settlement::Discard
                }
                Ok(None) => Settlement::Unknown,
                Err(_) => break,
            };
            log(backend, backend.settle_messages(&xid, settlement).await);
        }
        sleep(WAITING_INTERVAL).await;
        backend.await_wake().await;
    }
}

/// Answers an operator's request for the messages of these databases.
#[dyn_future]
pub async fn answer(backends: Backends, coordinator: Client, request: OutboxRequest) {
    let outboxes = backends.values().filter(|backend| backend.messaging().outbox);
    let mut list = OutboxList { request: request.id, ..OutboxList::default() };
    for found in join_all(outboxes.map(|backend| backend.list_messages(&request))).await {
        match found {
            Ok(mut entries) => list.entries.append(&mut entries),
            Err(error) => list.missing.push(error.to_string()),
        }
    }
    coordinator.report_outbox(list);
}
