//! Seata's stock Java clients against Atone's coordinator.

use crate::deployment::{admin, doctor, run, section};
use crate::examples::create_tables;
use atone_tests::api::{Api, atone};
use atone_tests::install::{self, examples};
use atone_tests::servers::binaries::{Profile, workspace};
use atone_tests::servers::nacos::{self, Nacos};
use atone_tests::servers::process::Process;
use atone_tests::servers::temp_dir::TempDir;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy, ports};
use atone_tests::{load, wait};
use std::collections::BTreeMap;
use std::fs;
use std::net::TcpStream;
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

const ORDERS: usize = 1000;
const ITEMS: usize = 50;
const WORKERS: usize = 8;
/// A JVM starts slowly on a busy machine.
const START_ATTEMPTS: usize = 5;

/// A release of Nacos's client that uses HTTP. Later ones use gRPC, which the mock does not have.
const NACOS_CLIENT: &str = "<dependency><groupId>com.alibaba.nacos</groupId><artifactId>nacos-client</artifactId>\
    <version>1.4.6</version></dependency>";

async fn check_client(group: &str, version: &str) {
    check_client_with(group, version, None).await;
}

/// With `nacos`, the client is given only that registry's address, and the registry fails from the first transaction on.
async fn check_client_with(group: &str, version: &str, nacos: Option<&Nacos>) {
    let _alone = load::run_alone();
    let dir = TempDir::new("seata").unwrap();
    let source = |name| fs::read_to_string(workspace().join("tests/seata").join(name)).unwrap();
    let mut pom = source("pom.xml").replace("${seata.group}", group).replace("${seata.version}", version);
    if nacos.is_some() {
        pom = pom.replace("</dependencies>", &format!("{NACOS_CLIENT}</dependencies>"));
    }
    fs::write(dir.join("pom.xml"), pom).unwrap();
    fs::write(dir.join("SeataCheck.java"), source("SeataCheck.java").replace("io.seata", group)).unwrap();
    install::class_path(&dir.join("pom.xml"), &dir.join("jars")).unwrap();
    let jdk = |name| {
        let mut command = Command::new(install::program(name, &["default-jdk-headless"]).unwrap());
        command
            .current_dir(dir.path())
            .arg("-cp")
            .arg(format!(".:{}", fs::read_to_string(dir.join("jars")).unwrap()));
        command
    };
    install::run(jdk("javac").args(["-proc:none", "SeataCheck.java"])).unwrap();

    let (database, port) = (Database::lease(Kind::MySql).unwrap(), ports::free());
    run(&mut admin(&database).await, "CREATE DATABASE shop").await;
    let mut sections = format!("[seata]\nlisten = {port}\n");
    if let Some(nacos) = nacos {
        sections += &format!("[seata.nacos]\nservers = '127.0.0.1:{}'", nacos.port());
    }
    let proxy = Proxy::start_with(Profile::Debug, None, &[&database], &sections).unwrap();
    let url = |port| {
        format!(
            "jdbc:mysql://127.0.0.1:{port}/shop?user=app&password=app-password&allowPublicKeyRetrieval=true"
        )
    };
    let mut java = jdk("java");
    let mut coordinators = format!("127.0.0.1:{port}");
    if let Some(nacos) = nacos {
        wait::until("the coordinator has registered", async || {
            nacos.state().instances.keys().next().cloned().ok_or(())
        })
        .await;
        coordinators.clear();
        java.args(["-Dregistry.type=nacos", "-Dregistry.nacos.group=SEATA_GROUP"]);
        java.arg(format!("-Dregistry.nacos.serverAddr=127.0.0.1:{}", nacos.port()));
        // Nacos's client keeps its log and its cache there.
        java.arg(format!("-Duser.home={}", dir.path().display()));
    }
    java.args(["-XX:TieredStopAtLevel=1", "--add-opens=java.base/java.lang=ALL-UNNAMED", "SeataCheck"]);
    java.args([coordinators, url(database.port()), url(proxy.port(Kind::MySql))]);
    let client = std::thread::spawn(move || java.output().unwrap());
    if let Some(nacos) = nacos {
        let api = proxy.coordinator_api();
        while !client.is_finished() && api.counter("atone_transactions_begun_total").unwrap() == 0 {
            tokio::time::sleep(wait::POLL_INTERVAL).await;
        }
        nacos.state().failing = ["list", "register", "heartbeat", "remove"].into();
    }
    let output = client.join().unwrap();
    let text = String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned();
    assert!(text.contains("13 passed, 0 failed"), "{text}");
    assert!(proxy.coordinator_api().locks("").unwrap().is_empty());
}

#[tokio::test]
#[ignore = "full tier"]
async fn client_1_4_2() {
    check_client("io.seata", "1.4.2").await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn client_1_6_1() {
    check_client("io.seata", "1.6.1").await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn client_2_0_0() {
    check_client("io.seata", "2.0.0").await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn client_2_6_0() {
    check_client("org.apache.seata", "2.6.0").await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn clients_find_their_coordinator_in_nacos() {
    for (group, version) in [("io.seata", "1.4.2"), ("org.apache.seata", "2.6.0")] {
        let nacos = Nacos::start(nacos::Version::Two, None).unwrap();
        check_client_with(group, version, Some(&nacos)).await;
    }
}

#[test]
fn the_doctor_checks_the_nacos_of_the_embedded_coordinator() {
    let nacos = Nacos::start(nacos::Version::Three, None).unwrap();
    let file = format!(
        "[seata]\nlisten = {}\n[seata.nacos]\nservers = '127.0.0.1:{}'\n{}",
        ports::free(),
        nacos.port(),
        section(&format!("mysql://atone@127.0.0.1:{}", ports::free()))
    );
    doctor(&file).has("ok", "Nacos lists no coordinator");
    nacos.state().failing.insert("list");
    doctor(&file).has("FAIL", "cannot list the instances in Nacos");
}

#[test]
fn the_section_belongs_to_the_embedded_coordinator() {
    // The check must not reach a real server on a standard port.
    let file = fs::read_to_string(examples::folder("seata/proxy.toml")).unwrap();
    let file = file
        .replace(":5432/", &format!(":{}/", ports::free()))
        .replace(":15432", ":0")
        .replace(":8092", ":0");
    doctor(&file).has("ok", "[seata] listen");
}

fn start_service(command: &mut Command, port: u16, logs: &TempDir) -> Process {
    let mut process = Process::start("example", command, &logs.join(&port.to_string())).unwrap();
    let mut listens = || process.until("listening", || TcpStream::connect(("127.0.0.1", port)).ok());
    (1..START_ATTEMPTS).find_map(|_| listens().ok()).unwrap_or_else(|| listens().unwrap());
    process
}

/// Orders that are sent once each.
#[derive(Default)]
struct Orders {
    sent: AtomicUsize,
    /// The HTTP status of each, or 0 if it got none.
    answers: Mutex<BTreeMap<usize, u16>>,
}

impl Orders {
    /// Sends the orders below `end`, and runs `fault` while some are under way.
    fn send(&self, port: u16, end: usize, fault: impl FnOnce()) {
        let (api, fault_at) = (Api::new(port).with_timeout(Duration::from_secs(90)), end - 3 * WORKERS);
        let fault_time = std::sync::Barrier::new(2);
        let next = || {
            self.sent.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |id| (id < end).then_some(id + 1))
        };
        let work = || {
            while let Ok(id) = next() {
                if id == fault_at {
                    fault_time.wait();
                }
                let card = if id % 3 == 0 { "declined" } else { "good" };
                let answer =
                    api.post_text(&format!("/orders?id={id}&item={}&card={card}", 1 + id % ITEMS), "");
                self.answers.lock().unwrap().insert(id, answer.map_or(0, |(code, _)| code));
            }
        };
        std::thread::scope(|scope| {
            (0..WORKERS).for_each(|_| drop(scope.spawn(work)));
            fault_time.wait();
            fault();
        });
    }
}

#[tokio::test]
#[ignore = "full tier"]
async fn a_seata_service_and_a_python_service_survive_kills() {
    let _alone = load::run_alone();
    let mut java = examples::java("seata/orders", "target/orders.jar", false).unwrap();
    let mut python = examples::python_script("seata", "payments.py").unwrap();
    let [mysql, postgres] = [Kind::MySql, Kind::Pg15].map(|kind| Database::lease(kind).unwrap());
    let (mut shop, mut bank) =
        (create_tables(&mysql, "seata").await, create_tables(&postgres, "seata").await);
    let addresses = [(); 3].map(|()| format!("127.0.0.1:{}", ports::free()));
    let mut nodes = addresses.each_ref().map(|address| {
        Coordinator::start_with(Profile::Debug, &format!("join = true\n[seata]\nlisten = '{address}'"))
            .unwrap()
    });
    assert_eq!(
        atone(&nodes[0].url(), &["cluster", "init", &nodes[1].grpc(), &nodes[2].grpc()]).unwrap().0,
        0
    );
    let proxy =
        Proxy::start(Profile::Debug, Some(&nodes.each_ref().map(Coordinator::grpc).join(",")), &[&postgres])
            .unwrap();
    let (logs, port, payments_port) = (TempDir::new("seata").unwrap(), ports::free(), ports::free());
    let ports = [
        ("PORT", port),
        ("PAYMENTS_PORT", payments_port),
        ("MYSQL_PORT", mysql.port()),
        ("POSTGRES_PORT", proxy.port(Kind::Pg15)),
    ];
    for command in [&mut java, &mut python] {
        command
            .envs(ports.map(|(name, port)| (name, port.to_string())))
            .env("COORDINATORS", addresses.join(";"));
    }
    let _payments = start_service(&mut python, payments_port, &logs);
    let mut service = start_service(&mut java, port, &logs);

    let orders = Orders::default();
    let reports = |node: &Coordinator, line: &str| {
        node.api().get_text("/metrics").unwrap().1.lines().any(|one| one == line)
    };
    orders.send(port, ORDERS / 3, || {
        let leader = nodes.iter_mut().find(|node| reports(node, "atone_raft_leader 1")).unwrap();
        leader.kill9();
        leader.restart().unwrap();
    });
    orders.send(port, ORDERS * 2 / 3, || service.kill9());
    let _service = start_service(&mut java, port, &logs);
    orders.send(port, ORDERS, || ());

    wait::until("all transactions are finished and no lock is held", async || {
        let idle = ["atone_transactions_active 0", "atone_transactions_unfinished 0", "atone_locks 0"];
        let is_idle = nodes.iter().any(|node| idle.iter().all(|line| reports(node, line)));
        is_idle.then_some(()).ok_or_else(|| nodes[0].api().get("/v1/health"))
    })
    .await;
    let bought = shop.query("SELECT id, item FROM purchase ORDER BY id").await.unwrap();
    assert_eq!(bought, bank.query("SELECT id, item FROM payment ORDER BY id").await.unwrap());
    let counts = shop.query("SELECT item, COUNT(*) FROM purchase GROUP BY item ORDER BY item").await.unwrap();
    assert_eq!(
        counts,
        shop.query("SELECT item, sold FROM stock WHERE sold <> 0 ORDER BY item").await.unwrap()
    );
    assert_eq!(
        counts,
        bank.query("SELECT item, paid FROM revenue WHERE paid <> 0 ORDER BY item").await.unwrap()
    );
    let mut codes = BTreeMap::<u16, usize>::new();
    for (id, code) in orders.answers.into_inner().unwrap() {
        let is_bought = bought.iter().any(|row| row[0] == id.to_string());
        assert!(if is_bought { id % 3 != 0 } else { code != 201 }, "order {id} got {code}");
        *codes.entry(code).or_default() += 1;
    }
    println!("orders by HTTP status: {codes:?}");
    // The others met a kill, or the locks of a transaction that waited for its timeout.
    assert!(codes[&201] + codes[&402] >= ORDERS * 3 / 4, "{codes:?}");
}
