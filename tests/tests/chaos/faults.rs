//! What goes wrong, and how it is mended.

use crate::cluster::Cluster;
use crate::ledger::SCHEMA;
use crate::links::Cut;
use atone_tests::servers::database::SERVICE;
use atone_tests::servers::{Database, Kind};
use atone_tests::session::Session;
use atone_tests::{Context, Result};
use std::fmt;
use std::process::Command;
use std::time::Duration;

/// One fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// kill -9 of the coordinator that leads.
    LeaderDies,
    /// kill -9 of one that follows.
    FollowerDies,
    /// kill -9 of all of them at once.
    CoordinatorsDie,
    /// SIGTERM, and a new start: maintenance.
    LeaderRestarts,
    /// SIGSTOP and SIGCONT: it comes back and believes that it leads.
    LeaderHangs,
    /// The leading coordinator loses sight of others.
    Cut(Cut),
    /// A coordinator's disk is full: it must end, and say nothing wrong before.
    DiskIsFull,
    /// Whatever one of them writes takes long to reach its disk.
    DiskIsSlow,
    /// kill -9 of a proxy.
    ProxyDies,
    /// SIGSTOP and SIGCONT of a proxy, with whatever it has under way.
    ProxyHangs,
    /// kill -9 of a database, in whatever it is doing.
    DatabaseDies,
    /// kill -9 of a database while a COMMIT runs there.
    DatabaseDiesInCommit,
    /// A database is ended in good order, and started again.
    DatabaseRestarts,
    /// Everything at once, as in a power cut.
    PowerCut,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Cut(cut) => return cut.fmt(f),
            Self::LeaderDies => "the leading coordinator dies",
            Self::FollowerDies => "a following coordinator dies",
            Self::CoordinatorsDie => "all coordinators die",
            Self::LeaderRestarts => "the leading coordinator is restarted",
            Self::LeaderHangs => "the leading coordinator hangs",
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
    /// All that this machine can have, and that have this in their name.
    pub fn all(cluster: &Cluster, name: &str) -> Vec<Self> {
        let mut possible = vec![
            Self::LeaderDies,
            Self::FollowerDies,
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
        possible.extend(cluster.links.cuts().iter().copied().map(Self::Cut));
        if cluster.disk.is_some() {
            possible.extend([Self::DiskIsFull, Self::DiskIsSlow]);
        }
        possible.retain(|fault| fault.to_string().contains(name));
        possible
    }

    /// Lets it happen, last so long, and be mended.
    pub async fn strike(self, cluster: &mut Cluster, lasts: Duration) -> Result<()> {
        let count = cluster.coordinators.len();
        let leader = cluster.leader().unwrap_or_default();
        let follower = (leader + 1) % count;
        // Some time decides, so that each of several is hit now and then.
        let any = lasts.subsec_micros() as usize / 1_000;
        match self {
            Self::LeaderDies => die(cluster, &[leader], lasts).await,
            Self::FollowerDies => die(cluster, &[follower], lasts).await,
            Self::CoordinatorsDie => die(cluster, &(0..count).collect::<Vec<_>>(), lasts).await,
            Self::LeaderRestarts => {
                let coordinator = &mut cluster.coordinators[leader];
                coordinator.stop()?;
                coordinator.restart()
            }
            Self::LeaderHangs => {
                let pid = cluster.coordinators[leader].pid()?;
                hang(pid, lasts).await
            }
            Self::Cut(cut) => {
                cluster.links.cut(cut, leader, true)?;
                tokio::time::sleep(lasts).await;
                cluster.links.cut(cut, leader, false)
            }
            Self::DiskIsFull => fill(cluster, lasts).await,
            Self::DiskIsSlow => cluster.disk.as_ref().or_fail("there is no small disk")?.stall(lasts).await,
            Self::ProxyDies => {
                let which = any % cluster.proxies.len();
                cluster.proxies[which].kill9();
                tokio::time::sleep(lasts).await;
                cluster.proxies[which].restart()
            }
            Self::ProxyHangs => {
                let which = any % cluster.proxies.len();
                let pid = cluster.proxies[which].pid()?;
                hang(pid, lasts).await
            }
            Self::DatabaseDies => {
                let which = any % cluster.databases.len();
                cluster.databases[which].kill9();
                tokio::time::sleep(lasts).await;
                cluster.databases[which].restart()
            }
            Self::DatabaseDiesInCommit => {
                let which = any % cluster.databases.len();
                until_it_commits(&cluster.databases[which]).await;
                cluster.databases[which].kill9();
                tokio::time::sleep(lasts).await;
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

/// Returns when somebody's COMMIT is under way there, or after a second in which none was seen.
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

async fn die(cluster: &mut Cluster, who: &[usize], lasts: Duration) -> Result<()> {
    who.iter().for_each(|index| cluster.coordinators[*index].kill9());
    tokio::time::sleep(lasts).await;
    who.iter().try_for_each(|index| cluster.coordinators[*index].restart())
}

async fn hang(pid: u32, lasts: Duration) -> Result<()> {
    signal("STOP", pid)?;
    tokio::time::sleep(lasts).await;
    signal("CONT", pid)
}

/// The last node has the small disk. It ends when it finds no room, which may be later than this lasts.
async fn fill(cluster: &mut Cluster, lasts: Duration) -> Result<()> {
    let disk = cluster.disk.as_ref().or_fail("there is no small disk")?;
    disk.fill()?;
    tokio::time::sleep(lasts).await;
    disk.clear()?;
    let last = cluster.coordinators.len() - 1;
    cluster.coordinators[last].restart()
}
