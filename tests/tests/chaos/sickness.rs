//! Faults in which one member is sick for a while, and the others should not notice. `orders` measures whether they do.

use crate::cluster::{Cluster, HEALTHY_PROXY, KINDS, SICK_PROXY};
use crate::faults::hang;
use crate::latency::Episode;
use crate::ledger::{self, SCHEMA};
use crate::orders::{Orders, SPARE_ROW, sell, value};
use atone_tests::form::{Form, tagged};
use atone_tests::servers::Forwarder;
use atone_tests::session::Session;
use atone_tests::{Context, Failure, Result, wait};
use rand::Rng;
use rand::rngs::StdRng;
use serde_json::Value;
use std::fmt;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// How long a process or a link is sick.
const DURATION: Duration = Duration::from_secs(11);
/// The cluster has this long to notice a sick member. Orders that begin earlier do not count.
const DETECTION: Duration = Duration::from_secs(3);
/// The time for the work that the previous fault has left.
const CATCH_UP: Duration = Duration::from_secs(2);
/// The period without faults before each sickness.
const BASELINE: Duration = Duration::from_secs(4);
/// The delay of a slow link in each direction.
const DELAY: Duration = Duration::from_millis(150);
/// The limit of rows and locks per branch in `docs/limits.md`.
const MAX_ROWS: usize = 100_000;
/// The longest timeout of a transaction.
const MAX_TIMEOUT_MS: u32 = 600_000;
/// The time for the undo of the largest branch, in a debug build on a busy machine.
const UNDO_TIMEOUT: Duration = Duration::from_secs(300);
/// For each database, a proxy keeps the keys of this many undone branches of the largest size.
const ROLLBACKS_TO_FILL_CACHE: usize = 2;
const ROWS_PER_INSERT: usize = 5_000;

/// Lets the process `$1` run for 20 ms in each of `$2` periods of 100 ms, as a container's CPU limit does.
const THROTTLE: &str =
    "for period in $(seq $2); do kill -STOP $1 || exit 1; sleep 0.08; kill -CONT $1; sleep 0.02; done";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Sickness {
    SlowLink,
    FrozenProxy,
    ThrottledProxy,
    ProxyWithoutDatabase,
    FrozenFollower,
    ThrottledLeader,
    KilledApplication,
    LargestWrite,
}

impl fmt::Display for Sickness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::SlowLink => "a proxy has a slow link",
            Self::FrozenProxy => "a proxy is frozen",
            Self::ThrottledProxy => "a proxy has a fifth of a core",
            Self::ProxyWithoutDatabase => "a proxy is cut off from a database",
            Self::FrozenFollower => "a follower is frozen",
            Self::ThrottledLeader => "the leader has a fifth of a core",
            Self::KilledApplication => "an application is killed",
            Self::LargestWrite => "a write at the limits",
        })
    }
}

/// The statements that create the tables of the orders and of the largest write.
pub(crate) fn tables() -> Vec<String> {
    let mut statements = Vec::new();
    for (table, rows) in [("product", SPARE_ROW + 1), ("batch", MAX_ROWS)] {
        statements.push(format!("CREATE TABLE {table} (id INT PRIMARY KEY, n INT NOT NULL)"));
        let rows = Vec::from_iter((0..rows).map(|id| format!("({id}, 0)")));
        for chunk in rows.chunks(ROWS_PER_INSERT) {
            statements.push(format!("INSERT INTO {table} VALUES {}", chunk.join(", ")));
        }
    }
    statements
}

impl Sickness {
    pub(crate) const OF_PROXIES: [Self; 4] =
        [Self::SlowLink, Self::FrozenProxy, Self::ThrottledProxy, Self::ProxyWithoutDatabase];
    pub(crate) const OF_OTHERS: [Self; 4] =
        [Self::FrozenFollower, Self::ThrottledLeader, Self::KilledApplication, Self::LargestWrite];

    /// Waits for a healthy cluster, leaves it alone for a while, and then injects this fault and ends it. `earlier` is the number of
    /// times that the run has injected it before.
    pub(crate) async fn run(
        self,
        cluster: &mut Cluster,
        orders: &Orders,
        earlier: usize,
        random: &mut StdRng,
    ) -> Result<Episode> {
        if self == Self::SlowLink {
            cluster.connect_sick_proxy_by_link().await?;
        }
        await_health(cluster).await;
        orders.next_commit().await;
        sleep(CATCH_UP).await;
        let baseline_begun = Instant::now();
        sleep(BASELINE).await;

        let losses_before = cluster.leadership_losses();
        let begun = Instant::now();
        self.inject(cluster, earlier, random).await?;
        let ended = Instant::now();
        let leadership_losses = cluster.leadership_losses() - losses_before;
        println!(
            "{self}: for {:.1} s, leadership lost {leadership_losses} times",
            (ended - begun).as_secs_f64()
        );

        // Nothing has to notice a large write, and it may be over within that time.
        let detection = if self == Self::LargestWrite { Duration::ZERO } else { DETECTION };
        Ok(Episode {
            sickness: self,
            baseline: baseline_begun..begun,
            sick: begun + detection..ended,
            leadership_losses,
        })
    }

    async fn inject(self, cluster: &mut Cluster, earlier: usize, random: &mut StdRng) -> Result<()> {
        let side = random.random_range(0..KINDS.len());
        match self {
            Self::SlowLink => {
                let link = &cluster.sick_links()?.to_leader;
                link.delay(DELAY);
                sleep(DURATION).await;
                link.delay(Duration::ZERO);
                Ok(())
            }
            Self::FrozenProxy => hang(cluster.proxies[SICK_PROXY].pid()?, DURATION).await,
            Self::ThrottledProxy => throttle(cluster.proxies[SICK_PROXY].pid()?).await,
            Self::ProxyWithoutDatabase => {
                let link = &cluster.sick_links()?.to_databases[side];
                link.hold(true);
                sleep(DURATION).await;
                link.hold(false);
                Ok(())
            }
            Self::FrozenFollower => {
                let follower = (cluster.await_leader().await + 1) % cluster.coordinators.len();
                hang(cluster.coordinators[follower].pid()?, DURATION).await
            }
            Self::ThrottledLeader => {
                let leader = cluster.await_leader().await;
                throttle(cluster.coordinators[leader].pid()?).await
            }
            Self::KilledApplication => kill_application(cluster, side, random.random()).await,
            Self::LargestWrite => {
                // The first writes are rolled back, and take the databases in turn. That fills the proxies' bounded caches early,
                // so that later growth is a leak.
                let commits = earlier >= ROLLBACKS_TO_FILL_CACHE * KINDS.len() && random.random();
                write_at_the_limits(cluster, earlier % KINDS.len(), commits).await
            }
        }
    }
}

async fn await_health(cluster: &Cluster) {
    wait::until("all proxies are healthy", async || {
        for proxy in &cluster.proxies {
            let (code, body) = proxy.http().get_text("/v1/health")?;
            if code != 200 {
                return Err(Failure::new(body));
            }
        }
        let problems = cluster.api().or_fail("there is no leader")?.unhealthy_proxies()?;
        if problems.is_empty() { Ok(()) } else { Err(Failure::new(problems.join("; "))) }
    })
    .await;
}

async fn throttle(pid: u32) -> Result<()> {
    let periods = DURATION.as_millis() / 100;
    let mut shell = tokio::process::Command::new("sh");
    shell.args(["-c", THROTTLE, "sh", &pid.to_string(), &periods.to_string()]);
    let status = shell.status().await.or_fail("sh")?;
    if status.success() { Ok(()) } else { Err(Failure::new(format!("no process {pid}"))) }
}

/// An application dies after its first branch. Returns when that is undone, which `orders::check` verifies.
async fn kill_application(cluster: &Cluster, side: usize, number: u32) -> Result<()> {
    let owner = format!("chaos-{number}");
    let link = Forwarder::to(cluster.ports[HEALTHY_PROXY][side])?;
    let mut owning = Session::open(KINDS[side], link.port(), SCHEMA).await?;
    let mut working = Session::open(KINDS[side], link.port(), SCHEMA).await?;
    value(&mut owning, &format!("SELECT atone_own('{owner}')")).await?;
    let create = format!("SELECT atone_create('killed', {MAX_TIMEOUT_MS}, 'owner={owner}')");
    let xid = value(&mut working, &create).await?;
    value(&mut working, &sell(SPARE_ROW, &xid)).await?;

    // A dropped session would send a last message, and a killed process sends none.
    link.cut(true);
    let page = await_end(cluster, &xid, wait::TIMEOUT).await?;
    if page["status"] != "rolled_back" || !page.to_string().contains(&format!("its owner {owner} is gone")) {
        return Err(Failure::new(format!("{xid} has not ended with its owner: {page}")));
    }
    Ok(())
}

/// Changes as many rows as a branch may. Either all of them must keep the change, or none.
async fn write_at_the_limits(cluster: &Cluster, side: usize, commits: bool) -> Result<()> {
    let values = async || ledger::query(&cluster.databases[side], "SELECT DISTINCT n FROM batch").await;
    let before: u32 = values().await?[0][0].parse().or_fail("a number")?;
    let mut session = Session::open(KINDS[side], cluster.ports[SICK_PROXY][side], SCHEMA).await?;
    let xid = value(&mut session, &Form::Tags.begin("batch", MAX_TIMEOUT_MS)).await?;
    value(&mut session, &tagged("UPDATE batch SET n = n + 1", &xid)).await?;
    value(&mut session, &Form::Tags.decide(commits, &xid)).await?;
    let page = await_end(cluster, &xid, UNDO_TIMEOUT).await?;
    println!("{MAX_ROWS} rows in {:?}: {}", KINDS[side], page["status"]);

    let expected = (before + u32::from(commits)).to_string();
    let found = values().await?.concat();
    if found != [expected.as_str()] {
        return Err(Failure::new(format!(
            "after {xid}, the rows in {:?} hold {found:?}, not {expected}",
            KINDS[side]
        )));
    }
    Ok(())
}

/// Waits until a transaction is committed or rolled back, and returns its details.
async fn await_end(cluster: &Cluster, xid: &str, limit: Duration) -> Result<Value> {
    let deadline = Instant::now() + limit;
    loop {
        // Every node answers for the leader.
        let (_, page) = cluster.coordinators[0].api().transaction(xid)?;
        if page["status"] == "committed" || page["status"] == "rolled_back" {
            return Ok(page);
        }
        if Instant::now() > deadline {
            return Err(Failure::new(format!("{xid} has not ended within {limit:?}: {page}")));
        }
        sleep(Duration::from_millis(250)).await;
    }
}
