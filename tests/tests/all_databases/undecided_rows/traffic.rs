//! Steady orders. Each is a global transaction that stays undecided for a while, so its tables are almost never free.

use super::client::Variant;
use super::cluster::Cluster;
use super::{Checked, same};
use atone_tests::wait;
use futures_util::future::join_all;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

const SESSIONS: u32 = 4;
/// An order calls another service for this long before its decision.
const PAUSE: Duration = Duration::from_millis(120);
/// One order in this many is rolled back.
const UNDONE_EVERY: u32 = 3;
/// Rows that a test creates beforehand can have smaller keys.
const FIRST_ORDER: u32 = 100_000;

#[derive(Default)]
pub(crate) struct Traffic {
    begun: Cell<u32>,
    /// Every order is rolled back.
    undoes_all: bool,
    stopped: Cell<bool>,
    decided: Cell<u32>,
    /// The numbers of the committed orders.
    pub kept: RefCell<BTreeSet<u32>>,
}

impl Traffic {
    pub(crate) fn of_rollbacks() -> Self {
        Self { undoes_all: true, ..Self::default() }
    }

    /// Runs the job once all sessions are busy. `order` gives the branch of the order with a number. No order may fail.
    pub(crate) async fn run<T>(
        &self,
        cluster: &Cluster,
        order: impl Fn(u32) -> String,
        job: impl Future<Output = Checked<T>>,
    ) -> Checked<T> {
        let job = async {
            self.await_decided(1).await;
            let result = job.await;
            self.stopped.set(true);
            result
        };
        let sessions = (0..SESSIONS).map(|session| self.place_orders(cluster, session, &order));
        let (result, errors) = tokio::join!(job, join_all(sessions));
        let (value, errors) = (result?, errors.concat());
        errors.first().map_or(Ok(value), |first| {
            Err(format!("{} of {} orders failed: {first}", errors.len(), self.begun.get()))
        })
    }

    pub(crate) async fn await_decided(&self, count: u32) {
        for next in 1..=count {
            wait::until("an order is decided", async || same("decided", self.decided.get().min(next), next))
                .await;
        }
    }

    /// Returns the errors.
    async fn place_orders(
        &self,
        cluster: &Cluster,
        session: u32,
        order: &impl Fn(u32) -> String,
    ) -> Vec<String> {
        let mut client =
            cluster.client(Variant { second_proxy: session % 2 == 1, ..Variant::default() }).await;
        let mut errors = Vec::new();
        tokio::time::sleep(PAUSE * session / SESSIONS).await;
        while !self.stopped.get() {
            let number = FIRST_ORDER + self.begun.replace(self.begun.get() + 1);
            client.begin_global().await;
            let written = client.transaction(&order(number)).await;
            tokio::time::sleep(PAUSE).await;
            let commits = written.is_ok() && !self.undoes_all && !number.is_multiple_of(UNDONE_EVERY);
            let error = client.decide(commits).await.and(written).err();
            errors.extend(error.map(|error| format!("order {number} of session {session}: {error}")));
            self.kept.borrow_mut().extend(commits.then_some(number));
            self.decided.set(self.decided.get() + 1);
        }
        errors
    }
}
