//! The servers, tables and measuring tools of the benches.

use crate::servers::atone::Section;
use crate::servers::binaries::Profile;
use crate::servers::database::{Durability, SERVICE};
use crate::servers::{Database, Kind, Proxy};
use crate::session::{Rows, Session};
use crate::{Context, Result};
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// The rows of `account`. `Bench.java` has the same number.
pub const ACCOUNTS: u32 = 10_000;
/// Linux reports CPU time in hundredths of a second.
const TICKS_PER_SECOND: f64 = 100.0;
/// How long undo records may remain after a measurement.
const LONGEST_DRAIN: Duration = Duration::from_secs(30);

/// A database server with the schema `shop`.
pub struct Server {
    /// The service account's session.
    pub admin: Session,
    /// The application's session, past the proxy.
    pub direct: Session,
    /// The server's process.
    pub database: Database,
}

impl Server {
    /// Starts a new server, and creates the schema.
    pub async fn start(kind: Kind, durability: Durability) -> Result<Self> {
        Self::start_with(kind, durability, &[]).await
    }

    /// Like [`Self::start`], with further options for the server.
    pub async fn start_with(kind: Kind, durability: Durability, further: &[&str]) -> Result<Self> {
        // No path uses TLS. The proxy would use it towards a server that offers it.
        let (options, home, owner): (&[&str], _, _) = match kind {
            Kind::Pg15 | Kind::Pg18 => (&["max_prepared_transactions=128"], "public", "AUTHORIZATION app"),
            Kind::MySql => (&["--tls-version=", "--max-connections=1000"], "mysql", ""),
            Kind::Maria => (&["--max-connections=1000"], "mysql", ""),
        };
        let database = Database::start_custom(kind, durability, &[options, further].concat())?;
        let mut admin = Session::open_as(SERVICE, kind, database.port(), home).await?;
        run(&mut admin, &format!("CREATE SCHEMA shop {owner}")).await?;
        let direct = Session::open(kind, database.port(), "shop").await?;
        Ok(Self { admin, direct, database })
    }

    /// Creates a table with the ids 1 to `rows`.
    pub async fn create_accounts(&mut self, table: &str, rows: u32) -> Result<()> {
        let values: Vec<String> = (1..=rows).map(|id| format!("({id}, 0, 'account number {id}')")).collect();
        let columns = "id INT PRIMARY KEY, v BIGINT NOT NULL, note VARCHAR(64) NOT NULL";
        run(&mut self.direct, &format!("CREATE TABLE {table} ({columns})")).await?;
        run(&mut self.direct, &format!("INSERT INTO {table} VALUES {}", values.join(", "))).await?;
        if self.database.kind().is_postgres() {
            run(&mut self.direct, &format!("ANALYZE {table}")).await?;
        }
        Ok(())
    }

    /// Waits until this table of undo records is empty, so that deferred work is counted too.
    pub async fn drain(&mut self, undo: &str) -> Result<()> {
        let (begun, count) = (Instant::now(), format!("SELECT COUNT(*) FROM {undo}"));
        while number(&mut self.admin, &count).await? > 0 {
            if begun.elapsed() > LONGEST_DRAIN {
                eprintln!("undo records remain in {undo}; the next measurement pays for them");
                break;
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        Ok(())
    }

    /// Its section in the proxy's configuration.
    pub fn section(&self) -> Section {
        Section::new(&self.name(), &self.database.url(), "")
    }

    /// Its name in the proxy's configuration.
    pub fn name(&self) -> String {
        format!("db{}", self.database.port())
    }
}

/// Starts a proxy with an embedded coordinator.
pub fn proxy<'a>(profile: Profile, servers: impl IntoIterator<Item = &'a Server>) -> Result<Proxy> {
    Proxy::launch(profile, None, &servers.into_iter().map(Server::section).collect::<Vec<_>>(), "")
}

/// The `main` of the bench with this name. It measures the release build, or the programs of `--binaries DIR`.
pub fn run_bench(name: &str, measure: impl AsyncFnOnce(Profile) -> Result<()>) -> ExitCode {
    let profile = match &Vec::from_iter(std::env::args().skip(1).filter(|arg| arg != "--bench"))[..] {
        [] => Profile::Release,
        [option, directory] if option == "--binaries" => Profile::prebuilt(directory),
        _ => {
            eprintln!("usage: cargo bench --bench {name} -- [--binaries DIR]");
            return ExitCode::FAILURE;
        }
    };
    match tokio::runtime::Runtime::new().expect("a runtime").block_on(Box::pin(measure(profile))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            eprintln!("{failure}");
            ExitCode::FAILURE
        }
    }
}

/// Runs a statement. A failure quotes its beginning.
pub async fn run(session: &mut Session, sql: &str) -> Result<Rows> {
    session.query(sql).await.map_err(|(_, message)| message).or_fail(&sql[..sql.len().min(60)])
}

/// The result of a query for one integer.
pub async fn number(session: &mut Session, sql: &str) -> Result<u64> {
    run(session, sql).await?.concat().concat().parse().or_fail(sql)
}

/// The CPU time that these processes and their children have used, in seconds.
pub fn cpu_seconds(pids: &[u32]) -> f64 {
    // A child may end at any time. Its time then moves to its parent.
    let read = |path: String| std::fs::read_to_string(path).unwrap_or_default();
    let mut ticks = 0.0;
    for pid in pids {
        let family = format!("{pid} {}", read(format!("/proc/{pid}/task/{pid}/children")));
        for stat in family.split_whitespace().map(|pid| read(format!("/proc/{pid}/stat"))) {
            // utime, stime, cutime and cstime, counted from the end of the name in parentheses.
            let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace().skip(11).take(4);
            ticks += fields.filter_map(|field| field.parse::<f64>().ok()).sum::<f64>();
        }
    }
    ticks / TICKS_PER_SECOND
}

/// The middle value, or the upper one of two. NaN if there is none.
pub fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}
