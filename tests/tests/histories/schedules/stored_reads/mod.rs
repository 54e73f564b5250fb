//! Schedules of transactions that read plainly, and then store a value that they have computed from the result. They do so in one
//! local transaction or across two, through two proxies. No committed row may hold a value that only an undone transaction wrote,
//! unless the metric `atone_dependent_commits_total` has counted that commit.

mod executor;
mod generate;
mod oracle;

use super::client::Client;
use super::fixture::{SCHEMA, create_schema};
use super::number;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};
use atone_tests::{Result, tier};
use generate::{MAX_TRANSACTIONS, Schedule, TABLES};

/// The metric excuses a commit. So it must count few, or the oracle would check nothing.
const MAX_COUNTED_PERCENT: u64 = 10;

struct Fixture {
    /// One connection to each proxy, for each transaction of a schedule.
    connections: Vec<[Client; 2]>,
    /// Fills and reads the tables, directly.
    owner: Client,
    _proxies: [Proxy; 2],
    coordinator: Coordinator,
    _database: Database,
}

/// What a clean schedule adds to the totals.
#[derive(Default)]
struct Counts {
    failed_for_a_read: u64,
    counted_commits: u64,
}

impl Fixture {
    async fn start(kind: Kind, profile: Profile) -> Result<Self> {
        let database = Database::lease(kind)?;
        create_schema(kind, database.port()).await?;
        let mut owner = Client::open(kind, database.port(), SCHEMA, 0).await?;
        for table in TABLES {
            let columns = "id int PRIMARY KEY, grp int NOT NULL, v int NOT NULL, w int NOT NULL";
            owner.must(&format!("CREATE TABLE {table} ({columns})")).await;
            owner.must(&format!("CREATE INDEX {table}_grp ON {table} (grp)")).await;
        }
        let coordinator = Coordinator::start(profile)?;
        let proxy = || Proxy::start(profile, Some(&coordinator.grpc()), &[&database]);
        let proxies = [proxy()?, proxy()?];
        let mut connections = Vec::new();
        for number in 0..MAX_TRANSACTIONS {
            let open = |proxy: usize| Client::open(kind, proxies[proxy].port(kind), SCHEMA, number);
            connections.push([open(0).await?, open(1).await?]);
        }
        Ok(Self { connections, owner, _proxies: proxies, coordinator, _database: database })
    }

    /// How many commits have gone on in a cycle or at the timeout.
    fn counted_commits(&self) -> u64 {
        let value = |outcome: &str| {
            let name = format!("atone_dependent_commits_total{{outcome=\"{outcome}\"}}");
            self.coordinator.api().counter(&name).expect("the coordinator answers")
        };
        value("cycle") + value("timeout")
    }

    /// Runs and judges one schedule. The error is a report with all statements.
    async fn check(&mut self, seed: u64) -> std::result::Result<Counts, String> {
        let schedule = Schedule::generate(seed);
        for table in TABLES {
            self.owner.must(&format!("DELETE FROM {table}")).await;
            self.owner.must(&schedule.setup(table)).await;
        }
        let counted_before = self.counted_commits();
        let (outcomes, log) = executor::run(&schedule, &mut self.connections).await;
        let counted_commits = self.counted_commits() - counted_before;
        let values = self.owner.must("SELECT v FROM source UNION SELECT v FROM target").await.concat();
        let stored = Vec::from_iter(values.iter().map(|value| value.parse().expect("a number")));
        let lines = Vec::from_iter(log.iter().enumerate().map(|(at, line)| format!("{at:2} {line}")));
        let report = |why: String| format!("ATONE_SCHEDULE_SEED={seed}: {why}\n{}", lines.join("\n"));
        if number("ATONE_SCHEDULE_SEED").is_some() {
            println!("{}", lines.join("\n"));
        }
        oracle::check_nothing_came_back(&outcomes, &stored, counted_commits).map_err(report)?;
        let failed_for_a_read = oracle::check_errors(&outcomes).map_err(report)?;
        Ok(Counts { failed_for_a_read, counted_commits })
    }
}

async fn run(kind: Kind) {
    let _programs = crate::programs(Profile::Debug).await;
    let seeds = super::seeds(tier::pick(40, 1000));
    let count = seeds.end - seeds.start;
    let results = super::halves::run(seeds, async |seeds| {
        let mut fixture = Fixture::start(kind, Profile::Debug).await.expect("the servers start");
        let mut results = Vec::new();
        for seed in seeds {
            results.push(fixture.check(seed).await);
        }
        results
    });

    let mut total = Counts::default();
    let mut failures = 0;
    for result in results.into_iter().flatten() {
        match result {
            Ok(counts) => {
                total.failed_for_a_read += counts.failed_for_a_read;
                total.counted_commits += counts.counted_commits;
            }
            Err(report) => {
                failures += 1;
                println!("=== {kind:?}, {report}");
            }
        }
    }
    let Counts { failed_for_a_read, counted_commits } = total;
    println!(
        "{kind:?}: {count} schedules, {failed_for_a_read} errors for a read, {counted_commits} counted commits"
    );
    assert_eq!(failures, 0, "{kind:?}: of {count} schedules");
    assert!(failed_for_a_read >= count / 20, "{kind:?}: too few undone reads for a meaningful check");
    assert!(counted_commits * 100 <= MAX_COUNTED_PERCENT * count.max(super::MIN_SAMPLE), "{kind:?}");
}

#[tokio::test]
async fn mysql_9() {
    run(Kind::MySql).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn mariadb() {
    run(Kind::Maria).await;
}

#[tokio::test]
async fn postgresql_15() {
    run(Kind::Pg15).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn postgresql_18() {
    run(Kind::Pg18).await;
}

/// With this bug, a read forgets a change as soon as it is undone. The oracle must notice.
#[tokio::test]
#[ignore = "full tier"]
async fn planted_forget_undone_reads() {
    const ATTEMPTS: u64 = 100;
    let profile = Profile::Planted("forget_undone_reads");
    let _programs = crate::programs(profile).await;
    'servers: for kind in [Kind::Maria, Kind::Pg15] {
        let mut fixture = Fixture::start(kind, profile).await.expect("the servers start");
        for seed in 1..=ATTEMPTS {
            if let Err(report) = fixture.check(seed).await {
                assert!(report.contains("after reading an undone change"), "{report}");
                continue 'servers;
            }
        }
        panic!("{kind:?}: all {ATTEMPTS} schedules are clean");
    }
}
