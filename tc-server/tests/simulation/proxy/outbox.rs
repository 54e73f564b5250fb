//! Publishing, and delivery from an outbox. It follows the proxy's `txn::messaging` and `outbox` modules.

use super::Proxy;
use crate::bugs::Bug;
use crate::client::BUDGET;
use crate::database::{Connection, Due, Published, Refused};
use crate::targets::{PATIENT, TIMEOUT};
use atone_protocol::messages::{Answer, Request};
use atone_protocol::targets::{MAX_QUEUE_WAIT, Message, Policy, TargetRequest};
use atone_protocol::{Lineage, TxStatus, Xid};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Keys of messages. There are few, so that messages queue.
const KEYS: u8 = 4;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const WAITING_INTERVAL: Duration = Duration::from_secs(2);
/// How long a run starts further messages.
const RUN_TIME: Duration = Duration::from_millis(500);
/// What a delivery may take beyond its target's timeout. A claim lasts this much longer again.
const MARGIN: Duration = Duration::from_secs(1);

impl Proxy {
    /// `atone_publish` in an open local transaction.
    pub(super) async fn publish(
        &self,
        connection: &Connection,
        database: usize,
        xid: Option<Xid>,
    ) -> Result<(), Refused> {
        if let Some(xid) = xid {
            let (resource, lineage) = (self.databases[database].name(), Lineage::new(database as u64 + 1));
            let enlist = Request::Target(TargetRequest::Messages { xid, resource, lineage });
            let Some(Answer::Registered(_)) = self.call(enlist, BUDGET).await else {
                return Err(Refused::No);
            };
        }
        let (key, now) = (self.env.random(0..KEYS), Instant::now());
        let waiting = xid.is_some() && !self.env.has(Bug::DeliverBeforeDecision);
        let message = Published { xid, key, created_at: now, committed_at: now };
        connection.publish(self.env.new_xid(), message, waiting).await
    }

    /// A local transaction that only publishes. It may roll back, or commit after its global transaction is decided.
    pub(crate) async fn post(&self, database: usize, xid: Option<Xid>) {
        let Ok(connection) = self.databases[database].begin(self.number).await else { return };
        if self.publish(&connection, database, xid).await.is_err() || self.env.with_percent(15) {
            return connection.roll_back().await;
        }
        if self.env.with_percent(30) {
            sleep(self.env.ms(1..1_500)).await;
        }
        // The checks learn the outcome from the database.
        let _ = connection.commit(None).await;
    }

    /// Delivers a database's messages, forever.
    pub(super) async fn run_outbox(self: Arc<Self>, database: usize) {
        let in_order = !self.env.has(Bug::AnyMessageOrder);
        loop {
            sleep(POLL_INTERVAL).await;
            if !self.databases[database].has_messages() {
                continue;
            }
            let due = self.databases[database].outbox(self.number, move |outbox| outbox.runs(in_order)).await;
            for run in due.map(|(due, _)| due).unwrap_or_default() {
                let me = Arc::clone(&self);
                // After an error, the claim expires.
                self.run(async move { me.deliver(database, run).await.unwrap_or_default() });
            }
        }
    }

    async fn deliver(&self, database: usize, run: Vec<Due>) -> Result<(), Refused> {
        let (database, budget, first) =
            (&self.databases[database], MAX_QUEUE_WAIT + TIMEOUT + MARGIN, run[0]);
        let (until, mut delivered) = (first.read_at + RUN_TIME + budget + MARGIN, Vec::new());
        if !database.outbox(self.number, move |outbox| outbox.claim(first, until)).await?.0 {
            return Ok(());
        }
        for due in run {
            let (id, key, is_retry) = (due.id.to_string(), due.key.to_string(), due.attempts > 0);
            let message = Message { id, target: PATIENT.to_owned(), key, is_retry, ..Message::default() };
            let answer = self.call(Request::Target(TargetRequest::Deliver(message)), budget).await;
            if !answer.map_or(self.env.has(Bug::UnansweredIsDelivered), |answer| answer == Answer::Done) {
                let pause = Policy::default().pause(
                    &String::new().into(),
                    due.attempts + 1,
                    self.env.random(0.0..1.0),
                );
                database.outbox(self.number, move |outbox| outbox.postpone(due, until, pause)).await?;
                break;
            }
            delivered.push(due.id);
            if first.read_at.elapsed() > RUN_TIME {
                break;
            }
        }
        database.outbox(self.number, move |outbox| outbox.delete(&delivered)).await.map(drop)
    }

    /// Applies a decision to the messages that wait for it. Returns the primary that it ran on.
    pub(super) async fn settle(&self, database: usize, xid: Xid, committed: bool) -> Result<u64, Refused> {
        let settled =
            self.databases[database].outbox(self.number, move |outbox| outbox.settle(xid, committed));
        settled.await.map(|((), epoch)| epoch)
    }

    /// Settles the messages whose local transaction committed after phase two had looked for them, forever.
    pub(super) async fn watch_waiting(self: Arc<Self>, database: usize) {
        loop {
            sleep(WAITING_INTERVAL).await;
            let awaited = self.databases[database].outbox(self.number, |outbox| outbox.awaited()).await;
            for xid in awaited.map(|(xids, _)| xids).unwrap_or_default() {
                let committed = match self.call(Request::StatusOf { xid }, BUDGET).await {
                    Some(Answer::Status(TxStatus::Active, _)) | None => continue,
                    Some(Answer::Status(status, _)) => status == TxStatus::Committed,
                    Some(answer) => {
                        return self.env.violate(|| format!("a message waits for {xid}: {answer:?}"));
                    }
                };
                // The next round tries again.
                let _ = self.settle(database, xid, committed).await;
            }
        }
    }
}
