//! Clients that keep beginning, registering and deciding, and record the answers.

use super::{LONG, Proxy, branch, http, register, until, xid};
use atone_protocol::{TaskKind, TaskOutcome, TxStatus, Xid};
use atone_proxy_coordinator_client::Client;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

/// The answers about each transaction, in order.
#[derive(Clone, Default)]
pub(crate) struct Acknowledged(BTreeMap<Xid, Vec<&'static str>>);

pub(crate) struct Load {
    acknowledged: Arc<Mutex<Acknowledged>>,
    /// The longest time without an answer.
    stall: Arc<Mutex<(Instant, Duration)>>,
    writers: Vec<JoinHandle<()>>,
}

impl Load {
    /// Starts eight clients for these coordinators.
    pub(crate) fn begin(coordinators: &[String]) -> Self {
        let proxy = Proxy::among(coordinators, &["orders"], "p1", None);
        let (client, _) = proxy.answering(|task| match task.kind {
            TaskKind::Resolve => TaskOutcome::Committed,
            _ => TaskOutcome::Done,
        });
        let acknowledged: Arc<Mutex<Acknowledged>> = Arc::default();
        let stall = Arc::new(Mutex::new((Instant::now(), Duration::ZERO)));
        let writer = |writer: u64| {
            let (client, acknowledged, stall) =
                (client.clone(), Arc::clone(&acknowledged), Arc::clone(&stall));
            tokio::spawn(async move {
                for n in 0u64.. {
                    one(&client, writer * 1_000_000 + n, &acknowledged).await;
                    let mut stall = stall.lock().unwrap();
                    *stall = (Instant::now(), stall.1.max(stall.0.elapsed()));
                }
            })
        };
        let mut writers: Vec<_> = (0..8).map(writer).collect();
        // Like a proxy's probes: the next leader must learn the primary.
        let looking = client.clone();
        writers.push(tokio::spawn(async move {
            loop {
                looking.report_primary(crate::common::probed("p1"));
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        }));
        Self { acknowledged, stall, writers }
    }

    /// Waits for this number of answered transactions.
    pub(crate) async fn until(&self, count: usize) {
        let answered = || async { (self.count() >= count).then_some(()) };
        until("enough is answered", answered).await;
    }

    pub(crate) fn count(&self) -> usize {
        self.acknowledged.lock().unwrap().0.len()
    }

    /// The longest time without an answer since the last call.
    pub(crate) fn stall(&self) -> Duration {
        std::mem::take(&mut self.stall.lock().unwrap().1)
    }

    pub(crate) fn end(self) -> Acknowledged {
        self.writers.iter().for_each(JoinHandle::abort);
        self.acknowledged.lock().unwrap().clone()
    }
}

async fn one(client: &Client, n: u64, acknowledged: &Mutex<Acknowledged>) {
    let (xid, b) = (xid(), branch());
    let note = |what| acknowledged.lock().unwrap().0.entry(xid).or_default().push(what);
    if client.begin(xid, "load", Duration::from_secs(300)).await.is_ok() {
        note("begun");
    }
    if client.register(register(xid, b, &[n], Duration::ZERO)).await.is_ok() {
        note("registered");
    }
    client.report_committed(xid, b, "orders", "p1");
    match n % 3 {
        0 if client.commit(xid).await == Ok(TxStatus::Committed) => note("committed"),
        1 if client.rollback(xid, "asked", LONG).await == Ok(TxStatus::RolledBack) => note("rolled_back"),
        _ => {}
    }
}

impl Acknowledged {
    /// Checks that this coordinator agrees with every answer.
    pub(crate) async fn holds_at(&self, address: &str) {
        for (xid, answers) in &self.0 {
            let (code, body) = http("GET", format!("http://{address}/v1/transactions/{xid}"), None).await;
            assert_eq!(code, 200, "{xid} was answered {answers:?} and is gone: {body}");
            let page: serde_json::Value = serde_json::from_str(&body).unwrap();
            let last = *answers.last().unwrap();
            match last {
                "committed" | "rolled_back" => assert_eq!(page["status"], last, "{xid} {answers:?}"),
                "registered" => {
                    assert_eq!(page["branches"].as_array().unwrap().len(), 1, "{xid} {answers:?}")
                }
                _ => {}
            }
        }
    }
}
