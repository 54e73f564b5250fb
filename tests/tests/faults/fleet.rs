//! Several proxies of one database share its background work, and go on with it when its maintainer fails.

use crate::lost_commits::{direct, run};
use atone_tests::form::tagged;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::SERVICE;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};
use atone_tests::session::Session;
use atone_tests::wait;
use std::time::{Duration, Instant};

const KIND: Kind = Kind::Pg15;
/// Each probe reads this, after a login of its own.
const PROBE: &str = "SELECT identity FROM atone.server";
const SWEEP: &str = "SELECT DISTINCT xid FROM atone.undo_log";

struct Fleet {
    proxies: Vec<Proxy>,
    admin: Session,
    database: Database,
    _coordinator: Coordinator,
}

impl Fleet {
    async fn start(size: usize) -> Self {
        let database = Database::start_with_options(KIND, &["log_statement=all"]).unwrap();
        let mut admin = direct(&database).await;
        run(&mut admin, "CREATE SCHEMA shop AUTHORIZATION app").await;
        run(&mut admin, "CREATE TABLE shop.t (id INT PRIMARY KEY, v INT)").await;
        run(&mut admin, "INSERT INTO shop.t VALUES (1, 0), (2, 0)").await;
        run(&mut admin, "ALTER TABLE shop.t OWNER TO app").await;
        let coordinator = Coordinator::start(Profile::Debug).unwrap();
        let start = |_| Proxy::start(Profile::Debug, Some(&coordinator.grpc()), &[&database]).unwrap();
        Self { proxies: (0..size).map(start).collect(), admin, database, _coordinator: coordinator }
    }

    async fn session(&self, proxy: usize) -> Session {
        Session::open(KIND, self.proxies[proxy].port(KIND), "shop").await.unwrap()
    }

    /// Changes a row in a global transaction that stays undecided, and returns its xid.
    async fn write(&self, proxy: usize, row: u32) -> String {
        let mut session = self.session(proxy).await;
        let xid = run(&mut session, "SELECT atone_create('test', 600000)").await;
        run(&mut session, &tagged(&format!("UPDATE t SET v = v + 1 WHERE id = {row}"), &xid)).await;
        xid
    }

    /// Waits until exactly one proxy counts the undo rows, and returns its number.
    async fn await_maintainer(&self) -> usize {
        wait::until("one proxy maintains the database", async || {
            let metrics = |proxy: &Proxy| proxy.http().get_text("/metrics").unwrap().1;
            let counts = |at: &usize| metrics(&self.proxies[*at]).contains("atone_proxy_undo_rows{");
            match Vec::from_iter((0..self.proxies.len()).filter(counts))[..] {
                [one] => Ok(one),
                ref others => Err(others.to_vec()),
            }
        })
        .await
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.database.dir().join("log")).unwrap()
    }

    /// Waits for five seconds in which the server's log has each text at most so many times.
    async fn await_at_most(&self, limits: &[(&str, usize)]) {
        wait::until(&format!("the server runs at most {limits:?}"), async || {
            let (before, begun) = (self.log().len(), Instant::now());
            tokio::time::sleep(Duration::from_secs(5)).await;
            let lines = self.log().split_off(before);
            // A slow machine only raises the limits.
            let periods = begun.elapsed().as_secs_f64() / 5.0;
            let is_within =
                |(text, limit): &(&str, usize)| lines.matches(text).count() as f64 <= *limit as f64 * periods;
            if limits.iter().all(is_within) { Ok(()) } else { Err(lines) }
        })
        .await;
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn one_proxy_probes_and_sweeps_for_all_and_another_takes_over() {
    let mut fleet = Fleet::start(3).await;
    let xid = fleet.write(2, 1).await;
    fleet.await_maintainer().await;
    fleet.await_at_most(&[(PROBE, 6), (SWEEP, 6)]).await;

    // The others find out that the account cannot log in, although they do not probe.
    for (right, health) in [("NOLOGIN", 503), ("LOGIN", 200)] {
        run(&mut fleet.admin, &format!("ALTER ROLE {} {right}", SERVICE.0)).await;
        for proxy in &fleet.proxies {
            wait::until(&format!("the health page answers {health}"), async || {
                let page = proxy.http().get_text("/v1/health").unwrap();
                if page.0 == health { Ok(()) } else { Err(page) }
            })
            .await;
        }
    }

    // Only a sweep deletes the record of a rollback.
    let maintainer = fleet.await_maintainer().await;
    fleet.proxies.remove(maintainer).kill9();
    let status = run(&mut fleet.session(0).await, &format!("SELECT atone_rollback('{xid}')")).await;
    assert_eq!(status, "rolled_back");
    wait::until("the undo table is swept", async || {
        let left = run(&mut fleet.admin, "SELECT COUNT(*) FROM atone.undo_log").await;
        if left == "0" { Ok(()) } else { Err(left) }
    })
    .await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_database_without_global_transactions_gets_only_a_heartbeat_and_the_check_of_its_catalog() {
    let fleet = Fleet::start(1).await;
    let xid = fleet.write(0, 1).await;
    run(&mut fleet.session(0).await, &format!("SELECT atone_commit('{xid}')")).await;
    fleet.await_at_most(&[(PROBE, 0), (SWEEP, 0), ("LOG:", 7)]).await;

    // The next global transaction brings all work back.
    fleet.write(0, 2).await;
    let before = fleet.log().len();
    wait::until("it probes and sweeps", async || {
        let lines = fleet.log().split_off(before);
        if lines.contains(PROBE) && lines.contains(SWEEP) { Ok(()) } else { Err(lines) }
    })
    .await;
}
