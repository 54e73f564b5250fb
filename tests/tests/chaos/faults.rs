//! The brief faults, and the recovery from each.

use crate::cluster::Cluster;
use crate::ledger::SCHEMA;
use crate::links::Partition;
use atone_tests::api::run_cli;
use atone_tests::servers::database::SERVICE;
use atone_tests::servers::{Database, Kind};
use atone_tests::session::Session;
use atone_tests::{Context, Result};
use std::fmt;
use std::process::Command;
use std::time::Duration;

/// A follower that hears nothing for this long wants an election.
const BEYOND_ELECTION_TIMEOUT: Duration = Duration::from_secs(3);

/// One fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fault {
    /// kill -9 of the leader.
    LeaderDies,
    /// kill -9 of a follower.
    FollowerDies,
    /// A follower is partitioned for longer than an election timeout, and returns.
    FollowerReturns,
    /// A follower loses its data, and an operator adds it again.
    DiskIsReplaced,
    /// kill -9 of all coordinators.
    CoordinatorsDie,
    /// SIGTERM and restart of the leader, as for maintenance.
    LeaderRestarts,
    /// SIGSTOP and SIGCONT of the leader, which resumes as a stale leader.
    LeaderHangs,
    /// A network partition of the leader.
    Partition(Partition),
    /// A coordinator's disk is full. It must exit without acknowledging a failed write.
    DiskIsFull,
    /// A coordinator's disk is slow.
    DiskIsSlow,
    /// kill -9 of a proxy.
    ProxyDies,
    /// SIGSTOP and SIGCONT of a proxy with requests in flight.
    ProxyHangs,
    /// kill -9 of a database at any time.
    DatabaseDies,
    /// kill -9 of a database during a COMMIT.
    DatabaseDiesInCommit,
    /// A clean restart of a database.
    DatabaseRestarts,
    /// kill -9 of everything, as in a power cut.
    PowerCut,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Partition(partition) => return partition.fmt(f),
            Self::LeaderDies => "the leader dies",
            Self::FollowerDies => "a follower dies",
            Self::FollowerReturns => "a follower is cut off and returns",
            Self::DiskIsReplaced => "a follower's disk is replaced",
            Self::CoordinatorsDie => "all coordinators die",
            Self::LeaderRestarts => "the leader is restarted",
            Self::LeaderHangs => "the leader hangs",
            Self::DiskIsFull => "a coordinator's disk is full",
            Self::DiskIsSlow => "a coordinator's disk is slow",
            Self::ProxyDies => "a proxy dies",
            Self::ProxyHangs => "a proxy hangs",
            Self::DatabaseDies => "a database dies",
            Self::DatabaseDiesInCommit => "a database dies while it commits",
            Self::DatabaseRestarts => "a database is restarted",
            Self::PowerCut => "a power cut",
        })
    }
}

fn signal(name: &str, pid: u32) -> Result<()> {
    let sent = Command::new("kill").args(["-s", name, &pid.to_string()]).status().or_fail("kill")?;
    sent.success().then_some(()).or_fail(format!("no process {pid}"))
}

impl Fault {
    /// The faults that this machine supports and whose names contain this text.
    pub(crate) fn all(cluster: &Cluster, name: &str) -> Vec<Self> {
        let mut possible = vec![
            Self::LeaderDies,
            Self::FollowerDies,
            Self::FollowerReturns,
            Self::DiskIsReplaced,
            Self::CoordinatorsDie,
            Self::LeaderRestarts,
            Self::LeaderHangs,
            Self::ProxyDies,
            Self::ProxyHangs,
            Self::DatabaseDies,
            Self::DatabaseDiesInCommit,
            Self::DatabaseRestarts,
            Self::PowerCut,
        ];
        possible.extend(cluster.links.partitions().iter().copied().map(Self::Partition));
        if cluster.disk.is_some() {
            possible.extend([Self::DiskIsFull, Self::DiskIsSlow]);
        }
        possible.retain(|fault| fault.to_string().contains(name));
        possible
    }

    /// Whether the leader and a majority stay healthy, so that any election during this fault is needless.
    pub(crate) fn spares_the_leader(self) -> bool {
        match self {
            Self::FollowerDies
            | Self::FollowerReturns
            | Self::DiskIsReplaced
            | Self::ProxyDies
            | Self::ProxyHangs
            | Self::DatabaseDies
            | Self::DatabaseDiesInCommit
            | Self::DatabaseRestarts => true,
            // The leader may have the small disk.
            Self::DiskIsFull
            | Self::DiskIsSlow
            | Self::LeaderDies
            | Self::CoordinatorsDie
            | Self::LeaderRestarts
            | Self::LeaderHangs
            | Self::Partition(_)
            | Self::PowerCut => false,
        }
    }

    /// Injects the fault for this long, and then recovers from it.
    pub(crate) async fn inject(self, cluster: &mut Cluster, duration: Duration) -> Result<()> {
        let count = cluster.coordinators.len();
        let leader = cluster.leader().unwrap_or_default();
        let follower = (leader + 1) % count;
        // The random duration also selects the target.
        let any = duration.subsec_micros() as usize / 1_000;
        match self {
            Self::LeaderDies => die(cluster, &[leader], duration).await,
            Self::FollowerDies => die(cluster, &[follower], duration).await,
            Self::FollowerReturns => {
                let partitions = cluster.links.partitions();
                let partition = partitions[any % partitions.len()];
                cluster.links.partition(partition, follower, true)?;
                tokio::time::sleep(duration + BEYOND_ELECTION_TIMEOUT).await;
                cluster.links.partition(partition, follower, false)?;
                cluster.await_all_voters().await;
                Ok(())
            }
            Self::DiskIsReplaced => replace_disk(cluster, leader, follower, duration).await,
            Self::CoordinatorsDie => die(cluster, &(0..count).collect::<Vec<_>>(), duration).await,
            Self::LeaderRestarts => {
                let coordinator = &mut cluster.coordinators[leader];
                coordinator.stop()?;
                coordinator.restart()
            }
            Self::LeaderHangs => {
                let pid = cluster.coordinators[leader].pid()?;
                hang(pid, duration).await
            }
            Self::Partition(partition) => {
                cluster.links.partition(partition, leader, true)?;
                tokio::time::sleep(duration).await;
                cluster.links.partition(partition, leader, false)
            }
            Self::DiskIsFull => fill(cluster, duration).await,
            Self::DiskIsSlow => {
                cluster.disk.as_ref().or_fail("there is no small disk")?.stall(duration).await
            }
            Self::ProxyDies => {
                let which = any % cluster.proxies.len();
                cluster.proxies[which].kill9();
                tokio::time::sleep(duration).await;
                cluster.proxies[which].restart()
            }
            Self::ProxyHangs => {
                let which = any % cluster.proxies.len();
                let pid = cluster.proxies[which].pid()?;
                hang(pid, duration).await
            }
            Self::DatabaseDies => {
                let which = any % cluster.databases.len();
                cluster.databases[which].kill9();
                tokio::time::sleep(duration).await;
                cluster.databases[which].restart()
            }
            Self::DatabaseDiesInCommit => {
                let which = any % cluster.databases.len();
                until_it_commits(&cluster.databases[which]).await;
                cluster.databases[which].kill9();
                tokio::time::sleep(duration).await;
                cluster.databases[which].restart()
            }
            Self::DatabaseRestarts => {
                let which = any % cluster.databases.len();
                cluster.databases[which].reboot()
            }
            Self::PowerCut => {
                cluster.proxies.iter_mut().for_each(|proxy| proxy.kill9());
                cluster.coordinators.iter_mut().for_each(|coordinator| coordinator.kill9());
                cluster.databases.iter_mut().for_each(|database| database.kill9());
                for database in &mut cluster.databases {
                    database.restart()?;
                }
                for coordinator in &mut cluster.coordinators {
                    coordinator.restart()?;
                }
                cluster.proxies.iter_mut().try_for_each(|proxy| proxy.restart())
            }
        }
    }
}

/// Returns when a COMMIT is running in the database, or after a second without one.
async fn until_it_commits(database: &Database) {
    let committing = match database.kind() {
        Kind::Maria | Kind::MySql => {
            "SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE ID <> CONNECTION_ID() AND INFO LIKE '%COMMIT%'"
        }
        Kind::Pg15 | Kind::Pg18 => {
            "SELECT count(*) FROM pg_stat_activity WHERE pid <> pg_backend_pid() AND state = 'active' AND query ILIKE '%commit%'"
        }
    };
    let look = async {
        let mut session = Session::open_as(SERVICE, database.kind(), database.port(), SCHEMA).await.ok()?;
        while session.query(committing).await.ok()?.first()?.first()? == "0" {}
        Some(())
    };
    let _ = tokio::time::timeout(Duration::from_secs(1), look).await;
}

async fn die(cluster: &mut Cluster, who: &[usize], duration: Duration) -> Result<()> {
    who.iter().for_each(|index| cluster.coordinators[*index].kill9());
    tokio::time::sleep(duration).await;
    who.iter().try_for_each(|index| cluster.coordinators[*index].restart())
}

/// Wipes a follower's data, and runs the one command that the manual gives for that.
async fn replace_disk(
    cluster: &mut Cluster,
    leader: usize,
    follower: usize,
    duration: Duration,
) -> Result<()> {
    const CATCH_UP_MINUTES: usize = 5;
    cluster.coordinators[follower].kill9();
    std::fs::remove_dir_all(&cluster.data_directories()[follower]).or_fail("wiping the data")?;
    tokio::time::sleep(duration).await;
    cluster.coordinators[follower].restart()?;
    let address = cluster.coordinators[follower].grpc();
    let add = || run_cli(&cluster.cli, &cluster.coordinators[leader].url(), &["cluster", "add", &address]);
    // The command waits for a minute, and then says to repeat it. A debug build may need longer for the log of a long run.
    let mut result = add()?;
    for _ in 1..CATCH_UP_MINUTES {
        if result.2.contains("is still catching up") {
            println!("{}", result.2.trim());
            result = add()?;
        }
    }
    (result.0 == 0).then_some(()).or_fail(result.2)?;
    cluster.await_all_voters().await;
    Ok(())
}

pub(crate) async fn hang(pid: u32, duration: Duration) -> Result<()> {
    signal("STOP", pid)?;
    tokio::time::sleep(duration).await;
    signal("CONT", pid)
}

/// The last node has the small disk. It exits at its first failed write, which may come after the fault's duration.
async fn fill(cluster: &mut Cluster, duration: Duration) -> Result<()> {
    let disk = cluster.disk.as_ref().or_fail("there is no small disk")?;
    disk.fill()?;
    tokio::time::sleep(duration).await;
    disk.clear()?;
    let last = cluster.coordinators.len() - 1;
    cluster.coordinators[last].restart()
}
