//! Delivers the messages in a database's outbox, at least once, and removes old barrier rows.
//!
//! Every proxy of the database delivers. A proxy claims a message in the database, and has the coordinator call the
//! target. Only the oldest message of a key can be claimed, which keeps that key in order. Each target has its own
//! slots, so a dead one holds up no other.

use crate::{
    backend::{Backend, BackendError, Due, Fate},
    phase_two::Backends,
};
use atone_protocol::{
    CallError, Client, TxStatus,
    primaries::Standing,
    targets::{OutboxList, OutboxRequest, backoff},
};
use futures_util::future::join_all;
use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};

/// How often the outbox is read without a signal. That finds the messages of a proxy that has died.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const PURGE_INTERVAL: Duration = Duration::from_secs(600);
/// The most messages in flight for one target.
const SLOTS: usize = 32;
/// What a delivery may take beyond its target's timeout. A claim lasts this much longer again.
const MARGIN: Duration = Duration::from_secs(1);
/// The pause for a message whose target is not configured.
const UNKNOWN_TARGET_PAUSE: Duration = Duration::from_secs(30);

/// Runs the background work for a database's outbox and barrier, forever.
pub async fn run(backend: Arc<Backend>, coordinator: Client) {
    let messaging = backend.messaging();
    let outbox = async {
        if messaging.outbox {
            tokio::join!(deliver_all(&backend, &coordinator), watch_waiting(&backend, &coordinator));
        }
    };
    let barrier = async {
        while let Some(retention) = messaging.barrier {
            log(&backend, backend.purge_barriers(retention).await);
            sleep(PURGE_INTERVAL).await;
        }
    };
    tokio::join!(outbox, barrier, std::future::pending::<()>());
}

/// The monitor of the primary reports a database that is down.
fn log<T>(backend: &Backend, result: Result<T, BackendError>) -> Option<T> {
    match &result {
        Err(error) if !error.is_unreachable() => {
            tracing::warn!(resource = backend.name(), %error, "cannot use the outbox or the barrier; will retry");
        }
        Ok(_) | Err(_) => {}
    }
    result.ok()
}

async fn deliver_all(backend: &Arc<Backend>, coordinator: &Client) {
    let (mut tasks, mut retries) = (JoinSet::new(), BTreeSet::<Instant>::new());
    // The target and id of the message in each task.
    let mut running: HashMap<tokio::task::Id, (String, String)> = HashMap::new();
    loop {
        retries = retries.split_off(&Instant::now());
        // A copy holds messages that the primary has delivered, or will.
        let acts = coordinator.connected() && coordinator.standing(backend.name()) == Some(Standing::Primary);
        let targets = if acts { log(backend, backend.due_targets().await) } else { None };
        for target in targets.unwrap_or_default() {
            let free = SLOTS - running.values().filter(|(of, _)| *of == target).count();
            let due = if free > 0 { log(backend, backend.due_messages(&target, free).await) } else { None };
            for due in due.unwrap_or_default() {
                let message = (target.clone(), due.message.id.clone());
                if !running.values().any(|known| *known == message) {
                    running.insert(
                        tasks.spawn(deliver(backend.clone(), coordinator.clone(), due)).id(),
                        message,
                    );
                }
            }
        }
        let poll = Instant::now() + POLL_INTERVAL;
        let mut ended = tokio::select! {
            Some(ended) = tasks.join_next_with_id() => Some(ended),
            () = backend.messaging().changed.notified() => None,
            () = sleep_until(retries.first().map_or(poll, |retry| poll.min(*retry))) => None,
        };
        while let Some(result) = ended.take().or_else(|| tasks.try_join_next_with_id()) {
            let (task, pause) = result.unwrap_or_else(|panic| (panic.id(), None));
            running.remove(&task);
            retries.extend(pause.filter(|pause| *pause < POLL_INTERVAL).map(|pause| Instant::now() + pause));
        }
    }
}

/// Makes one attempt. Returns the pause until the next, if there is one.
async fn deliver(backend: Arc<Backend>, coordinator: Client, due: Due) -> Option<Duration> {
    let Some(pause) = log(&backend, attempt(&backend, &coordinator, due).await) else {
        // The message may still be due. Keep its slot, so that it is not tried again at once.
        sleep(POLL_INTERVAL).await;
        return None;
    };
    pause
}

async fn attempt(
    backend: &Backend,
    coordinator: &Client,
    due: Due,
) -> Result<Option<Duration>, BackendError> {
    let id = due.message.id.clone();
    let policy = match backend.messaging().policy(coordinator, &due.message.target).await {
        Ok(policy) => policy,
        Err(error) => {
            let pause = Some(if matches!(error, CallError::Refused(_)) {
                UNKNOWN_TARGET_PAUSE
            } else {
                POLL_INTERVAL
            });
            return backend
                .fail_message((&id, due.attempts), &error.to_string(), pause)
                .await
                .map(|()| pause);
        }
    };
    let (budget, attempt) = (policy.timeout + MARGIN, due.attempts.saturating_add(1));
    if !backend.claim_message(&due, budget + MARGIN).await? {
        // Another proxy has it, and will probably take the next one too.
        sleep(Duration::from_millis(5)).await;
        return Ok(None);
    }
    let (why, pause) = match coordinator.deliver(due.message, budget).await {
        Ok(()) => return backend.delete_message(&id).await.map(|()| None),
        Err(CallError::Refused(why)) if policy.max_attempts.is_some_and(|limit| attempt >= limit) => {
            tracing::warn!(resource = backend.name(), id, attempt, "gave up on a message: {why}");
            (why.to_string(), None)
        }
        Err(error) => (error.to_string(), Some(backoff(attempt, rand::random()))),
    };
    backend.fail_message((&id, attempt), &why, pause).await.map(|()| pause)
}

/// Settles the messages whose local transaction committed after phase two had looked for them.
async fn watch_waiting(backend: &Backend, coordinator: &Client) {
    loop {
        log(backend, backend.measure_outbox().await);
        for xid in log(backend, backend.awaited_xids().await).unwrap_or_default() {
            let status = match xid.parse() {
                Ok(xid) => coordinator.status(xid).await,
                Err(_) => Ok(None),
            };
            let fate = match status {
                Ok(Some((TxStatus::Active, _))) => continue,
                Ok(Some((TxStatus::Committed, _))) => Fate::Deliver,
                Ok(Some((TxStatus::RollingBack | TxStatus::Blocked | TxStatus::RolledBack, _))) => {
                    Fate::Discard
                }
                Ok(None) => Fate::Unknown,
                Err(_) => break,
            };
            log(backend, backend.settle_messages(&xid, fate).await);
        }
        sleep(2 * POLL_INTERVAL).await;
    }
}

/// Answers an operator's request for the messages of these databases.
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
