//! Probes of the databases' primaries. It follows the proxy's `backend::primary` and `app::monitor` modules.

use super::Proxy;
use crate::bugs::Bug;
use atone_protocol::primaries::{Contents, Evidence, Standing, Verdict};
use atone_protocol::{Lineage, Resource};
use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::sleep;

/// What a proxy knows of one database.
pub(crate) struct Seen {
    /// The primaries that it has found.
    pub epochs: BTreeSet<u64>,
    /// The leader's last round.
    pub round: u64,
}

impl Proxy {
    /// The primary's name in reports to the coordinator.
    pub(super) fn primary(&self, epoch: u64) -> String {
        let reported = if self.env.has(Bug::OldPrimary) { 1 } else { epoch };
        format!("life {reported}")
    }

    fn seen(&self) -> MutexGuard<'_, Vec<Seen>> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn resource(&self, database: usize, round: u64) -> Resource {
        let (name, lineage) = (self.databases[database].name(), Lineage::new(database as u64 + 1));
        let history: Vec<_> = self.seen()[database].epochs.iter().map(|epoch| self.primary(*epoch)).collect();
        let primary = history.last().cloned().unwrap_or_default();
        Resource {
            address: name.clone(),
            name,
            primary,
            lineage,
            evidence: Evidence { history, round, ..Evidence::default() },
            ..Resource::default()
        }
    }

    pub(super) fn resources(&self) -> Vec<Resource> {
        (0..self.databases.len()).map(|database| self.resource(database, 0)).collect()
    }

    /// Records and reports the current primary, as found by a probe of this `round`. Without one, it takes no time.
    pub(crate) fn observe_primary(&self, database: usize, epoch: u64, round: Option<u64>) {
        // A probe that began before a failover may finish after it.
        if self.seen()[database].epochs.last() > Some(&epoch) {
            return;
        }
        self.seen()[database].epochs.insert(epoch);
        let resource = self.resource(database, round.unwrap_or_default());
        if round.is_none() {
            self.overtook[database].store(epoch, Relaxed);
            return self.client.send_now(|leader, id| leader.report_primary(id, resource));
        }
        let overtook = Arc::clone(&self.overtook);
        self.client.send(move |leader, id| {
            if epoch >= overtook[database].load(Relaxed) {
                leader.report_primary(id, resource);
            }
        });
    }

    async fn probe(&self, database: usize) {
        let round = self.seen()[database].round;
        if let Ok(connection) = self.databases[database].begin(self.number).await {
            let epoch = connection.epoch;
            connection.roll_back().await;
            self.observe_primary(database, epoch, Some(round));
            self.report_contents(database, epoch, round);
        }
    }

    /// Lets the leader log a successor. A simulated failover loses no commit, so there is no time or branch to compare.
    fn report_contents(&self, database: usize, epoch: u64, round: u64) {
        let resource = self.databases[database].name();
        let contents = Contents { resource, server: self.primary(epoch), round, ..Contents::default() };
        self.client.send(move |leader, id| leader.report_contents(id, contents));
    }

    pub(super) async fn take_verdict(&self, verdict: Verdict) {
        let database = self.databases.iter().position(|db| db.name() == verdict.resource);
        if let (Some(database), Standing::Undecided(round)) = (database, verdict.standing) {
            self.seen()[database].round = round;
            self.probe(database).await;
        }
    }

    /// Probes the primaries once a second.
    pub(super) async fn watch(&self) {
        loop {
            for database in 0..self.databases.len() {
                self.probe(database).await;
            }
            sleep(Duration::from_secs(1)).await;
        }
    }
}
