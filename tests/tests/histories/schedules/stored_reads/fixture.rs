//! One database, its coordinators and two proxies. Schedules that run at once share these, and each has a lane to itself.

use super::executor::{self, Outcome};
use super::generate::{MAX_TRANSACTIONS, Schedule, TABLES};
use crate::schedules::client::Client;
use crate::schedules::coordinators::Coordinators;
use crate::schedules::fixture::{SCHEMA, create_schema};
use crate::schedules::number;
use atone_tests::Result;
use atone_tests::servers::atone::Outline;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::{Database, Kind, Proxy};

/// A writer often stays undecided for longer, so that reads both wait for decisions and use before images.
const READ_WAIT: &str = "read_wait_ms = 400";

pub(crate) struct Fixture {
    pub lanes: Vec<Lane>,
    pub proxies: [Proxy; 2],
    pub coordinators: Coordinators,
    database: Database,
}

impl Fixture {
    pub(crate) fn start(kind: Kind, profile: Profile, nodes: usize) -> Result<Self> {
        Self::on(Database::lease(kind)?, profile, nodes, Outline::Parsed)
    }

    pub(crate) fn on(database: Database, profile: Profile, nodes: usize, outline: Outline) -> Result<Self> {
        let coordinators = Coordinators::start(profile, nodes)?;
        let proxy = || Proxy::start_with(profile, Some(&coordinators.addresses()), &[&database], READ_WAIT);
        let mut proxies = [proxy()?, proxy()?];
        for proxy in &mut proxies {
            proxy.set_outline(outline)?;
        }
        Ok(Self { lanes: Vec::new(), proxies, coordinators, database })
    }

    pub(crate) async fn add_lanes(&mut self, count: usize) -> Result<()> {
        let kind = self.database.kind();
        for _ in 0..count {
            let schema = format!("{SCHEMA}_{}", self.lanes.len());
            create_schema(kind, self.database.port(), &schema).await?;
            let mut owner = Client::open(kind, self.database.port(), &schema, 0).await?;
            for table in TABLES {
                let columns = "id int PRIMARY KEY, grp int NOT NULL, v int NOT NULL, w int NOT NULL";
                owner.must(&format!("CREATE TABLE {table} ({columns})")).await;
                owner.must(&format!("CREATE INDEX {table}_grp ON {table} (grp)")).await;
            }
            let mut connections = Vec::new();
            for number in 0..MAX_TRANSACTIONS {
                let open = |proxy: usize| Client::open(kind, self.proxies[proxy].port(kind), &schema, number);
                connections.push([open(0).await?, open(1).await?]);
            }
            self.lanes.push(Lane { connections, owner });
        }
        Ok(())
    }
}

/// A schema with its connections. The tables have the same names in all lanes.
pub(crate) struct Lane {
    /// One connection to each proxy, for each transaction of a schedule.
    pub connections: Vec<[Client; 2]>,
    /// Fills and reads the tables, directly.
    pub owner: Client,
}

impl Lane {
    pub(crate) async fn run(&mut self, schedule: &Schedule) -> Run {
        for table in TABLES {
            self.owner.must(&format!("DELETE FROM {table}")).await;
            self.owner.must(&schedule.setup(table)).await;
        }
        let (outcomes, log) = executor::run(schedule, &mut self.connections).await;
        let values = self.owner.must("SELECT v FROM source UNION SELECT v FROM target").await.concat();
        let stored = Vec::from_iter(values.iter().map(|value| value.parse().expect("a number")));
        let run = Run { seed: schedule.seed, outcomes, stored, log };
        if number("ATONE_SCHEDULE_SEED").is_some() {
            println!("{}", run.report("its statements"));
        }
        run
    }
}

/// What has happened in one schedule.
pub(crate) struct Run {
    seed: u64,
    pub outcomes: Vec<Outcome>,
    /// The column `v` of every row at the end.
    pub stored: Vec<i32>,
    log: Vec<String>,
}

impl Run {
    /// The seed, this heading, and all statements.
    pub(crate) fn report(&self, heading: &str) -> String {
        let lines = Vec::from_iter(self.log.iter().enumerate().map(|(at, line)| format!("{at:2} {line}")));
        format!("ATONE_SCHEDULE_SEED={}: {heading}\n{}", self.seed, lines.join("\n"))
    }
}
