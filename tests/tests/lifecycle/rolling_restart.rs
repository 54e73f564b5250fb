//! Two proxies behind HAProxy and three coordinators restart in turn, under global traffic from HikariCP and SQLAlchemy.
//!
//! The settings are the manual's, with shorter times.

use crate::deployment::{create_shop, run, until_health};
use atone_tests::api::atone;
use atone_tests::install::{self, examples};
use atone_tests::servers::binaries::{Profile, workspace};
use atone_tests::servers::{Coordinator, Database, Kind, Proxy, ports, process::Process, temp_dir::TempDir};
use atone_tests::session::Session;
use atone_tests::{load, wait};
use std::process::Command;

const KINDS: [Kind; 2] = [Kind::Maria, Kind::Pg15];
/// The shortest maximum lifetime that HikariCP accepts.
const LIFETIME_S: &str = "30";
const PROXY_KEYS: &str = "shutdown_delay_s = 5\nclient_wait_s = 40\n";

fn start_proxy(coordinators: &[Coordinator], databases: &[Database; 2]) -> Proxy {
    let addresses = Vec::from_iter(coordinators.iter().map(Coordinator::grpc)).join(",");
    let mut proxy = Proxy::start(Profile::Debug, Some(&addresses), &databases.each_ref()).unwrap();
    let config = std::fs::read_to_string(proxy.config()).unwrap();
    std::fs::write(proxy.config(), format!("{PROXY_KEYS}{config}")).unwrap();
    assert!(proxy.stop().unwrap().success());
    proxy.restart().unwrap();
    proxy
}

fn start_haproxy(dir: &TempDir, ports: [u16; 2], proxies: &[Proxy]) -> Process {
    let mut config = "global\n maxconn 500\ndefaults\n mode tcp\n timeout connect 5s\n timeout client 1h\n timeout server 1h\n".to_owned();
    for (kind, port) in KINDS.into_iter().zip(ports) {
        config +=
            &format!("listen {kind:?}\n bind 127.0.0.1:{port}\n option httpchk GET /v1/health/serving\n");
        for (number, proxy) in proxies.iter().enumerate() {
            let http = proxy.http();
            let check = http.url().rsplit(':').next().unwrap();
            config += &format!(
                " server proxy{number} 127.0.0.1:{} check port {check} inter 1s fall 2 rise 1\n",
                proxy.port(kind)
            );
        }
    }
    std::fs::write(dir.join("haproxy.cfg"), config).unwrap();
    let mut command = Command::new(install::program("haproxy", &["haproxy"]).unwrap());
    let mut haproxy = Process::start(
        "haproxy",
        command.args(["-db", "-f"]).arg(dir.join("haproxy.cfg")),
        &dir.join("haproxy.log"),
    )
    .unwrap();
    haproxy.until("it listens", || std::net::TcpStream::connect(("127.0.0.1", ports[1])).ok()).unwrap();
    haproxy
}

/// Waits until both applications have committed more requests.
async fn await_traffic(direct: &mut Session) {
    for rows in ["id < 20", "id >= 20"] {
        let mut sum = async || {
            run(direct, &format!("SELECT sum(v) FROM shop.t WHERE {rows}")).await.parse::<u32>().unwrap()
        };
        let before = sum().await;
        wait::until("requests commit", async || if sum().await > before + 50 { Ok(()) } else { Err(rows) })
            .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier"]
async fn no_request_fails() {
    let folder = |name: &str| workspace().join("tests/applications/pools").join(name).display().to_string();
    let programs = [
        ("hikari", examples::java(&folder("hikari"), "target/app.jar", false).unwrap()),
        ("sqlalchemy", examples::python(&folder("sqlalchemy")).unwrap()),
    ];
    let _alone = load::run_alone();

    // Start the installation. Each worker has a row of its own in both databases.
    let databases = Database::each(KINDS, Database::lease).unwrap();
    let mut direct = [create_shop(&databases[0]).await, create_shop(&databases[1]).await];
    let rows = Vec::from_iter((10..14).chain(20..24).map(|id| format!("({id}, 0)"))).join(", ");
    for session in &mut direct {
        run(session, &format!("DELETE FROM shop.t; INSERT INTO shop.t VALUES {rows}")).await;
    }
    let mut nodes = [(); 3].map(|()| Coordinator::start_with(Profile::Debug, "join = true").unwrap());
    assert_eq!(
        atone(&nodes[0].url(), &["cluster", "init", &nodes[1].grpc(), &nodes[2].grpc()]).unwrap().0,
        0
    );
    let mut proxies = [(); 2].map(|()| start_proxy(&nodes, &databases));
    for proxy in &proxies {
        until_health(proxy, "/status", "ready").await;
    }
    let dir = TempDir::new("rolling-restart").unwrap();
    let ports = KINDS.map(|_| ports::free());
    let _haproxy = start_haproxy(&dir, ports, &proxies);
    let mut applications = programs.map(|(name, mut command)| {
        command.env("MYSQL_PORT", ports[0].to_string()).env("POSTGRES_PORT", ports[1].to_string());
        command.env("POSTGRES_DB", databases[1].url().rsplit('/').next().unwrap());
        Process::start(
            name,
            command.env("LIFETIME_S", LIFETIME_S).env("STOP", dir.join("stop")),
            &dir.join(name),
        )
        .unwrap()
    });
    await_traffic(&mut direct[0]).await;

    // Restart everything, beginning with the leader.
    for node in &mut nodes {
        assert!(node.stop().unwrap().success());
        node.restart().unwrap();
        wait::until("the node is ready", async || {
            node.api().get("/v1/health").ok().filter(|page| page.0 == 200).ok_or(())
        })
        .await;
        await_traffic(&mut direct[0]).await;
    }
    for proxy in &mut proxies {
        assert!(proxy.stop().unwrap().success());
        proxy.restart().unwrap();
        until_health(proxy, "/status", "ready").await;
        await_traffic(&mut direct[0]).await;
    }

    // An application fails if any of its requests has.
    std::fs::write(dir.join("stop"), "").unwrap();
    let mut committed = 0;
    for application in &mut applications {
        assert!(application.wait_for_end().unwrap().success(), "{}", application.log());
        committed += application.log().rsplit("committed ").next().unwrap().trim().parse::<u32>().unwrap();
    }
    for session in &mut direct {
        assert_eq!(run(session, "SELECT sum(v) FROM shop.t").await, committed.to_string());
    }
}
