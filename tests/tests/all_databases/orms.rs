//! Ordinary operations of five ORMs, in `tests/orms`. In a global transaction none is refused, the results and rows equal
//! those of a direct run, and the rollback restores the dump.

use atone_tests::install::{examples, run};
use atone_tests::servers::binaries::{Profile, workspace};
use atone_tests::servers::database::{APP, SERVICE};
use atone_tests::servers::{Database, Kind, Proxy};
use atone_tests::session::Session;
use atone_tests::{Result, postgres, sql, wait};
use std::path::Path;
use std::process::Command;

const KINDS: [Kind; 4] = [Kind::MySql, Kind::Maria, Kind::Pg15, Kind::Pg18];

type Program = fn(&str) -> Result<Command>;

struct Suite {
    orm: &'static str,
    program: Program,
    database: Database,
}

impl Suite {
    /// Runs the program, and returns its report.
    fn run(&self, mode: &str, port: u16, xid: Option<&str>) -> Vec<String> {
        let family = match self.database.kind() {
            Kind::MySql => "mysql",
            Kind::Maria => "mariadb",
            Kind::Pg15 | Kind::Pg18 => "postgres",
        };
        let folder = workspace().join("tests/orms").join(self.orm);
        let mut command = (self.program)(folder.to_str().unwrap()).unwrap();
        let output = run(command.args([mode, family, &port.to_string(), APP.0, APP.1]).args(xid)).unwrap();
        let reports = |line: &&str| line.starts_with("ok ") || line.starts_with("FAILED ");
        output.lines().filter(reports).map(str::to_owned).collect()
    }

    /// Creates the tables anew, and returns their dump.
    async fn set_up(&self) -> String {
        let (kind, port) = (self.database.kind(), self.database.port());
        let (home, empty) = match kind.is_postgres() {
            true => ("public", ["DROP SCHEMA public CASCADE", "CREATE SCHEMA public AUTHORIZATION app"]),
            false => ("mysql", ["DROP SCHEMA IF EXISTS shop", "CREATE SCHEMA shop"]),
        };
        let mut admin = Session::open_as(SERVICE, kind, port, home).await.unwrap();
        for statement in empty {
            admin.query(statement).await.unwrap();
        }
        self.run("setup", port, None);
        self.dump().await
    }

    async fn dump(&self) -> String {
        let port = self.database.port();
        match self.database.kind().is_postgres() {
            true => {
                postgres::sql::dump(&postgres::sql::connect(port, SERVICE, None).await.unwrap(), "public")
                    .await
            }
            false => sql::dump(&mut sql::connect(port, SERVICE, None).await.unwrap(), "shop").await,
        }
        .unwrap()
    }

    /// Returns the operations that failed in the global transaction.
    async fn check(&self) -> Vec<String> {
        let kind = self.database.kind();
        let place = format!("{} on {kind:?}", self.orm);
        self.set_up().await;
        let (expected, changed) = (self.run("run", self.database.port(), None), self.dump().await);
        let passed = expected.iter().all(|line| line.starts_with("ok "));
        assert!(passed && expected.len() >= 25, "{place}, without the proxy: {expected:#?}");

        let before = self.set_up().await;
        let proxy = Proxy::start(Profile::Debug, None, &[&self.database]).unwrap();
        let api = proxy.coordinator_api();
        let xid = api.begin(self.orm, 600_000).unwrap();
        let report = self.run("run", proxy.port(kind), Some(&xid));
        let failed = report.iter().filter(|line| !line.starts_with("ok "));
        let failed: Vec<String> = failed.map(|line| format!("{place}: {line}")).collect();
        if failed.is_empty() {
            assert_eq!(report, expected, "{place}");
            assert_eq!(self.dump().await, changed, "{place}: phase one differs from the direct run");
        }
        let (_, metrics) = proxy.http().get_text("/metrics").unwrap();
        let unknown = metrics.lines().find(|line| line.starts_with("atone_proxy_unknown_statements_total"));
        assert!(unknown.is_some_and(|line| line.ends_with(" 0")), "{place}: {unknown:?}");
        api.rollback(&xid).unwrap();
        let status = wait::until("the rollback ends", async || match api.status(&xid).unwrap() {
            status if status == "rolling_back" => Err(status),
            status => Ok(status),
        });
        assert_eq!(status.await, "rolled_back", "{place}: {:?}", api.transaction(&xid));
        // Hibernate's sequence table is excluded, so that it never hands out an id twice.
        let restored = match (sequence_table(&before), sequence_table(&changed)) {
            (Some(old), Some(new)) => before.replace(old, new),
            _ => before,
        };
        assert_eq!(self.dump().await, restored, "{place}: the rollback did not restore the dump");
        failed
    }
}

/// The name and the only row of Hibernate's sequence table in a dump from MySQL.
fn sequence_table(dump: &str) -> Option<&str> {
    let rest = &dump[dump.find("Post_SEQ\n")?..];
    let (end, _) = rest.match_indices('\n').nth(1)?;
    Some(&rest[..=end])
}

async fn check(orm: &'static str, program: Program) {
    atone_tests::load::enter();
    let mut failed = Vec::new();
    for kind in KINDS {
        failed.extend(Suite { orm, program, database: Database::lease(kind).unwrap() }.check().await);
    }
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn hibernate() {
    check("hibernate", |folder| examples::java(folder, "target/app.jar", false)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn django() {
    check("django", examples::python).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn sqlalchemy() {
    check("sqlalchemy", examples::python).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn gorm() {
    check("gorm", examples::go).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn sequelize() {
    check("node/sequelize", |folder| examples::node(Path::new(folder).parent().unwrap(), "sequelize/app.js"))
        .await;
}
