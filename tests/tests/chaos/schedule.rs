//! Which faults a run injects, in which order, and under which load.

use crate::client::{Clients, Conduct};
use crate::cluster::Cluster;
use crate::faults::Fault;
use crate::orders::Orders;
use crate::report::Report;
use crate::sickness::Sickness;
use atone_tests::{Context, Result};
use rand::Rng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use std::time::{Duration, Instant};

/// How long the cluster runs undisturbed before each brief fault.
const QUIET_PERIOD: Duration = Duration::from_millis(1500);

#[derive(Clone, Copy)]
enum Step {
    Brief(Fault),
    Lasting(Sickness),
}

/// Deals the faults in a random order. Each comes once before any comes again.
pub(crate) struct Schedule {
    all: Vec<Step>,
    remaining: Vec<Step>,
    /// Whether the clients of `client` run. They take all CPU time that they can get.
    pub has_transfers: bool,
}

impl Schedule {
    pub(crate) fn new(faults: Vec<Fault>, sicknesses: Vec<Sickness>) -> Self {
        let all =
            faults.into_iter().map(Step::Brief).chain(sicknesses.into_iter().map(Step::Lasting)).collect();
        Self { all, remaining: Vec::new(), has_transfers: true }
    }

    fn next_step(&mut self, random: &mut StdRng) -> Result<Step> {
        if self.remaining.is_empty() {
            self.remaining.clone_from(&self.all);
            self.remaining.shuffle(random);
        }
        self.remaining.pop().or_fail("the options select no fault that is available on this machine")
    }

    /// Runs clients and injects faults until `end`.
    pub(crate) async fn round(
        &mut self,
        cluster: &mut Cluster,
        random: &mut StdRng,
        end: Instant,
        report: &mut Report,
    ) -> Result<()> {
        let clients = self.has_transfers.then(|| Clients::enter(cluster, random, Conduct::Careless));
        let orders = cluster.has_sick_proxy().then(|| Orders::start(cluster));
        report.growth.restart_count();
        while Instant::now() < end {
            match self.next_step(random)? {
                Step::Brief(fault) => {
                    let workload = &clients.as_ref().or_fail("a brief fault needs the transfers")?.workload;
                    tokio::time::sleep(QUIET_PERIOD).await;
                    if fault.spares_the_leader() {
                        // The previous fault must be over, or this one could take the majority.
                        cluster.await_all_voters().await;
                    }
                    let losses_before = cluster.leadership_losses();
                    workload.longest_gap();
                    let duration = Duration::from_millis(random.random_range(200..3_000));
                    fault.inject(cluster, duration).await.or_fail(fault)?;
                    let recovered = Instant::now();
                    workload.next_commit().await;
                    report.note(fault.to_string(), workload.longest_gap(), recovered.elapsed());
                    if fault.spares_the_leader() && cluster.leadership_losses() > losses_before {
                        report.note_needless_election(&fault);
                    }
                }
                Step::Lasting(sickness) => {
                    let orders = orders.as_ref().or_fail("a sickness needs the orders")?;
                    let earlier =
                        report.healthy.episodes.iter().filter(|episode| episode.sickness == sickness).count();
                    let episode =
                        Box::pin(sickness.run(cluster, orders, earlier, random)).await.or_fail(sickness)?;
                    if episode.leadership_losses > 0 && sickness != Sickness::ThrottledLeader {
                        report.note_needless_election(&sickness);
                    }
                    report.healthy.episodes.push(episode);
                    // The next fault must not be charged with this one's gap between commits.
                    if let Some(clients) = &clients {
                        clients.workload.next_commit().await;
                    }
                }
            }
            let transfers = clients.as_ref().map_or(0, |clients| clients.workload.commits());
            report.growth.sample(cluster, transfers + orders.as_ref().map_or(0, Orders::commits)).await;
        }
        if let Some(orders) = orders {
            report.healthy.orders.extend(orders.stop().await?);
        }
        if let Some(clients) = clients {
            report.attempts.extend(clients.leave().await?);
        }
        Ok(())
    }
}
