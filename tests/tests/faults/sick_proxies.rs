//! One of two proxies is slow, silent or cut off. The leader names it, and the other proxy's work goes on.

use crate::lost_commits::{direct, run};
use atone_tests::form::tagged;
use atone_tests::servers::atone::Section;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::{Coordinator, Database, Forwarder, Kind, Proxy};
use atone_tests::session::Session;
use atone_tests::wait;
use std::time::Duration;

const KIND: Kind = Kind::Pg15;
const MISSING_REPORTS: &str = "atone_task_retries_total{reason=\"no report\"}";
/// So many rollbacks run at once that each eligible proxy gets some.
const ROLLBACKS: u32 = 8;

/// A proxy with its own links.
struct LinkedProxy {
    proxy: Proxy,
    to_leader: Forwarder,
    to_database: Forwarder,
}

impl LinkedProxy {
    fn start(coordinator: &Coordinator, database: &Database) -> Self {
        let to_leader = Forwarder::to_address(&coordinator.grpc()).unwrap();
        let to_database = Forwarder::to(database.port()).unwrap();
        let section = Section::new(KIND.resource(), &Database::url_at(KIND, to_database.port()), "");
        let proxy = Proxy::launch(Profile::Debug, Some(&to_leader.address()), &[section], "").unwrap();
        Self { proxy, to_leader, to_database }
    }

    async fn session(&self) -> Session {
        Session::open(KIND, self.proxy.port(KIND), "shop").await.unwrap()
    }

    /// Changes a row in a global transaction, and returns the status after this decision.
    async fn order(&self, row: u32, decision: &str) -> String {
        let mut session = self.session().await;
        let xid = run(&mut session, "SELECT atone_create()").await;
        run(&mut session, &tagged(&format!("UPDATE t SET v = v + 1 WHERE id = {row}"), &xid)).await;
        run(&mut session, &format!("SELECT atone_{decision}('{xid}')")).await
    }

    fn probe(&self, path: &str) -> u16 {
        self.proxy.http().get_text(path).unwrap().0
    }

    async fn await_probe(&self, path: &str, expected: u16) {
        wait::until(&format!("{path} answers {expected}"), async || {
            let code = self.probe(path);
            if code == expected { Ok(()) } else { Err(code) }
        })
        .await;
    }
}

/// A single coordinator tells its proxies no other address, so they cannot avoid their links.
struct Fleet {
    healthy: LinkedProxy,
    sick: LinkedProxy,
    coordinator: Coordinator,
    database: Database,
}

impl Fleet {
    async fn start() -> Self {
        let database = Database::lease(KIND).unwrap();
        let mut admin = direct(&database).await;
        run(&mut admin, "CREATE SCHEMA shop AUTHORIZATION app").await;
        run(&mut admin, "CREATE TABLE shop.t (id INT PRIMARY KEY, v INT)").await;
        run(&mut admin, "INSERT INTO shop.t SELECT generate_series(0, 99), 0").await;
        run(&mut admin, "ALTER TABLE shop.t OWNER TO app").await;
        let coordinator = Coordinator::start(Profile::Debug).unwrap();
        let healthy = LinkedProxy::start(&coordinator, &database);
        let sick = LinkedProxy::start(&coordinator, &database);
        for proxy in [&healthy, &sick] {
            proxy.await_probe("/v1/health", 200).await;
            assert_eq!(proxy.order(0, "rollback").await, "rolled_back");
        }
        Self { healthy, sick, coordinator, database }
    }

    /// Runs orders on the healthy proxy until the leader names exactly one proxy, with this cause.
    async fn await_unhealthy(&self, cause: &str) {
        wait::until(&format!("one proxy is unhealthy: {cause}"), async || {
            assert_eq!(self.healthy.order(0, "commit").await, "committed");
            let problems = self.coordinator.api().unhealthy_proxies().unwrap();
            if problems.len() == 1 && problems[0].contains(cause) { Ok(()) } else { Err(problems) }
        })
        .await;
    }

    async fn check_rollbacks_need_no_retry(&self) {
        let api = self.coordinator.api();
        let before = api.counter(MISSING_REPORTS).unwrap();
        let rollbacks = (1..=ROLLBACKS).map(|row| self.healthy.order(row, "rollback"));
        for status in futures_util::future::join_all(rollbacks).await {
            assert_eq!(status, "rolled_back");
        }
        assert_eq!(api.counter(MISSING_REPORTS).unwrap(), before);
        assert_eq!(
            run(&mut direct(&self.database).await, "SELECT SUM(v) FROM shop.t WHERE id > 0").await,
            "0"
        );
    }

    async fn await_recovery(&self) {
        self.sick.await_probe("/v1/health", 200).await;
        wait::until("no proxy is unhealthy", async || {
            let problems = self.coordinator.api().unhealthy_proxies().unwrap();
            if problems.is_empty() { Ok(()) } else { Err(problems) }
        })
        .await;
        assert_eq!(self.sick.order(0, "commit").await, "committed");
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_distant_proxy_is_unhealthy_until_its_link_recovers() {
    let fleet = Fleet::start().await;
    let mut reader = fleet.sick.session().await;
    // A proxy that serves reads wants a lease, and writers on other proxies wait for its holder.
    let reads = async {
        loop {
            assert_eq!(run(&mut reader, "SELECT v FROM t WHERE id = 99").await, "0");
            tokio::time::sleep(wait::POLL_INTERVAL).await;
        }
    };
    let fault = async {
        fleet.sick.to_leader.delay(Duration::from_millis(150));
        fleet.await_unhealthy("slow").await;
        fleet.check_rollbacks_need_no_retry().await;
        fleet.sick.to_leader.delay(Duration::ZERO);
        fleet.await_recovery().await;
    };
    tokio::select! {
        () = reads => {}
        () = fault => {}
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_silent_proxy_gets_no_rollbacks() {
    let fleet = Fleet::start().await;
    fleet.sick.to_leader.hold(true);
    fleet.await_unhealthy("silent").await;
    fleet.check_rollbacks_need_no_retry().await;
    fleet.sick.to_leader.hold(false);
    fleet.await_recovery().await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_proxy_without_its_database_gets_no_rollbacks() {
    let fleet = Fleet::start().await;
    fleet.sick.to_database.hold(true);
    fleet.await_unhealthy("cannot reach").await;
    fleet.check_rollbacks_need_no_retry().await;
    fleet.sick.to_database.hold(false);
    fleet.await_recovery().await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_proxy_leaves_the_balancer_only_while_others_reach_the_leader() {
    const SERVING: &str = "/v1/health/serving";
    let fleet = Fleet::start().await;
    fleet.sick.to_leader.cut(true);
    fleet.sick.await_probe(SERVING, 503).await;
    assert_eq!(fleet.healthy.probe(SERVING), 200);

    // No proxy is better than another now, and reads still work.
    fleet.healthy.to_leader.cut(true);
    fleet.sick.await_probe(SERVING, 200).await;
    assert_eq!(fleet.healthy.probe(SERVING), 200);

    fleet.healthy.to_leader.cut(false);
    fleet.sick.await_probe(SERVING, 503).await;
    fleet.sick.to_leader.cut(false);
    fleet.sick.await_probe(SERVING, 200).await;
}
