//! The coordinators register themselves in Nacos, here a mock. `seata` has the tests with Seata's own client.

use atone_tests::api::atone;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::certificates::Certificates;
use atone_tests::servers::nacos::{Instance, Key, Nacos, PASSWORD, USER, Version};
use atone_tests::servers::temp_dir::TempDir;
use atone_tests::servers::{Coordinator, Forwarder, ports};
use atone_tests::wait;
use serde_json::json;
use std::fs;
use std::path::Path;

const DEFAULT_PLACE: &str = "public/SEATA_GROUP@@seata-server/default";

/// A coordinator, and the port of its listener for Seata's clients.
struct Node {
    coordinator: Coordinator,
    port: u16,
}

fn sections(port: u16, keys: &str) -> String {
    format!("[seata]\nlisten = {port}\n[seata.nacos]\ninterval_ms = 50\n{keys}\n")
}

fn servers(nacos: &Nacos) -> String {
    format!("servers = '127.0.0.1:{}'\n", nacos.port())
}

fn doctor(file: &Path) -> (i32, String) {
    let (code, report, error) = atone("", &["doctor", "--config", file.to_str().unwrap()]).unwrap();
    (code, report + &error)
}

/// Checks the file of a node that has never run.
fn doctor_of_new_node(keys: &str) -> (i32, String) {
    let dir = TempDir::new("nacos").unwrap();
    let own = format!("listen = '127.0.0.1:0'\nhttp = '127.0.0.1:0'\ndata_dir = {:?}\n", dir.join("data"));
    fs::write(dir.join("tc.toml"), own + &sections(ports::free(), keys)).unwrap();
    doctor(&dir.join("tc.toml"))
}

impl Node {
    fn start(keys: &str) -> Self {
        Self::start_with("", keys)
    }

    fn start_with(own_keys: &str, keys: &str) -> Self {
        let port = ports::free();
        let text = format!("{own_keys}\n{}", sections(port, keys));
        Self { coordinator: Coordinator::start_with(Profile::Debug, &text).unwrap(), port }
    }

    fn key(&self) -> Key {
        Key { place: DEFAULT_PLACE.to_owned(), ip: "127.0.0.1".to_owned(), port: self.port }
    }

    fn doctor(&self) -> (i32, String) {
        doctor(&self.coordinator.config())
    }

    fn is_failing(&self) -> bool {
        let metrics = self.coordinator.api().get_text("/metrics").unwrap().1;
        let value = metrics.lines().find_map(|line| line.strip_prefix("atone_seata_nacos_failing "));
        value.unwrap() == "1"
    }

    async fn await_problem(&self, words: &str) -> String {
        wait::until(&format!("atone health reports '{words}'"), async || {
            let report = atone(&self.coordinator.url(), &["health"]).unwrap().1;
            let line = report.lines().find(|line| line.starts_with("NACOS: ") && line.contains(words));
            line.map(str::to_owned).ok_or(report.clone())
        })
        .await
    }

    async fn await_no_problem(&self) {
        wait::until("the registration works", async || if self.is_failing() { Err(()) } else { Ok(()) })
            .await;
    }

    fn commit_a_transaction(&self) {
        let api = self.coordinator.api();
        let xid = api.begin("order", 60_000).unwrap();
        api.commit(&xid).unwrap();
        assert_eq!(api.status(&xid).unwrap(), "committed");
    }
}

fn listed(nacos: &Nacos) -> Vec<Key> {
    nacos.state().instances.keys().cloned().collect()
}

async fn await_listed(nacos: &Nacos, expected: &[Key]) {
    let mut expected = expected.to_vec();
    expected.sort();
    wait::until(&format!("Nacos lists {expected:?}"), async || {
        let found = listed(nacos);
        if found == expected { Ok(()) } else { Err(found) }
    })
    .await;
}

/// Waits for two more requests of a kind, so that a whole round lies between them.
async fn await_more(nacos: &Nacos, operation: &str) {
    let wanted = nacos.count(operation) + 2;
    wait::until(&format!("more requests: {operation}"), async || {
        let count = nacos.count(operation);
        if count >= wanted { Ok(()) } else { Err(count) }
    })
    .await;
}

fn login(dir: &TempDir, password: &str) -> String {
    fs::write(dir.join("password"), format!("{password}\n")).unwrap();
    format!("username = '{USER}'\npassword_file = {:?}\n", dir.join("password"))
}

async fn registers_renews_and_leaves(version: Version) {
    let certificates = Certificates::new().unwrap();
    let nacos = Nacos::start(version, Some(&certificates)).unwrap();
    nacos.state().requires_login = true;
    let dir = TempDir::new("nacos").unwrap();
    let server = format!("servers = ['https://localhost:{}']\n{}", nacos.port(), login(&dir, PASSWORD));
    let place =
        "namespace = 'shop'\ngroup = 'G'\nservice = 'tc'\ncluster = 'east'\nadvertise = 'tc1.example:9'";
    let mut node = Node::start(&format!("{server}ca_file = {:?}\n{place}", certificates.path("ca.crt")));
    let own = [Key { place: "shop/G@@tc/east".to_owned(), ip: "tc1.example".to_owned(), port: 9 }];
    await_listed(&nacos, &own).await;
    await_more(&nacos, "heartbeat").await;
    assert_eq!([nacos.count("login"), nacos.count("register")], [1, 1]);
    assert!(!node.is_failing());

    let (code, report) = node.doctor();
    assert!(code == 0 && report.contains("ok    Nacos lists this node as tc1.example:9"), "{report}");
    let (code, report) =
        doctor_of_new_node(&format!("{server}ca_file = {:?}", certificates.path("other.crt")));
    assert!(code == 1 && report.contains("invalid peer certificate"), "{report}");

    // Nacos restarts.
    {
        let mut state = nacos.state();
        state.tokens.clear();
        state.instances.clear();
    }
    await_listed(&nacos, &own).await;

    assert!(node.coordinator.stop().unwrap().success());
    assert_eq!(listed(&nacos), []);
    let shown = nacos.state().urls.concat() + &node.coordinator.log();
    assert!(!shown.contains("hunter2") && !shown.contains("secret-token"), "{shown}");
}

#[tokio::test]
async fn a_node_registers_renews_and_leaves_on_nacos_2() {
    registers_renews_and_leaves(Version::Two).await;
}

#[tokio::test]
async fn a_node_registers_renews_and_leaves_on_nacos_3() {
    registers_renews_and_leaves(Version::Three).await;
}

#[tokio::test]
async fn a_node_is_not_registered_beside_another_coordinator() {
    for version in [Version::Two, Version::Three] {
        let nacos = Nacos::start(version, None).unwrap();
        let seata = Key { place: DEFAULT_PLACE.to_owned(), ip: "seata.example".to_owned(), port: 8091 };
        let elsewhere = Key { place: DEFAULT_PLACE.replace("/default", "/west"), ..seata.clone() };
        let set = |key: &Key, healthy| {
            nacos.state().instances.insert(key.clone(), Instance { healthy, metadata: json!({}) });
        };
        set(&seata, true);
        set(&elsewhere, true);
        let node = Node::start(&servers(&nacos));
        node.await_problem("another coordinator for seata-server").await;
        let (code, report) = node.doctor();
        assert!(
            code == 1 && report.contains("seata.example:8091. Clients would use two lock tables"),
            "{report}"
        );
        assert!(nacos.count("register") == 0 && node.is_failing());

        set(&seata, false);
        await_listed(&nacos, &[seata.clone(), elsewhere.clone(), node.key()]).await;
        node.await_no_problem().await;

        set(&seata, true);
        await_listed(&nacos, &[seata, elsewhere]).await;
    }
}

#[tokio::test]
async fn another_atone_cluster_is_another_coordinator() {
    let nacos = Nacos::start(Version::Three, None).unwrap();
    let (code, report) = doctor_of_new_node(&servers(&nacos));
    assert!(code == 0 && report.contains("Nacos lists no coordinator"), "{report}");
    let first = Node::start(&servers(&nacos));
    await_listed(&nacos, &[first.key()]).await;
    assert_eq!(doctor_of_new_node(&servers(&nacos)).0, 1);
    let second = Node::start(&servers(&nacos));
    second.await_problem(&format!("127.0.0.1:{} (another Atone cluster)", first.port)).await;
    assert_eq!([first.doctor().0, second.doctor().0], [0, 1]);
    assert_eq!(listed(&nacos), [first.key()]);
}

#[tokio::test]
async fn without_a_list_a_node_renews_but_does_not_register() {
    let nacos = Nacos::start(Version::Two, None).unwrap();
    nacos.state().failing.insert("list");
    let dir = TempDir::new("nacos").unwrap();
    let node = Node::start(&(servers(&nacos) + &login(&dir, PASSWORD)));
    let problem = node.await_problem("cannot list the instances").await;
    assert!(problem.contains("HTTP 500") && !problem.contains("secret-token"), "{problem}");
    let (code, report) = node.doctor();
    assert!(code == 1 && report.contains("FAIL  cannot list") && !report.contains("lists no"), "{report}");
    assert_eq!(nacos.count("register"), 0);

    nacos.state().failing = ["register"].into();
    node.await_problem("cannot register").await;
    let (code, report) = node.doctor();
    assert!(code == 1 && report.contains("does not list the running node"), "{report}");

    nacos.state().failing.clear();
    await_listed(&nacos, &[node.key()]).await;
    nacos.state().failing.insert("list");
    node.await_problem("cannot list the instances").await;
    await_more(&nacos, "heartbeat").await;
    nacos.state().instances.clear();
    await_more(&nacos, "list").await;
    assert_eq!(listed(&nacos), []);
}

#[tokio::test]
async fn a_refused_login_is_reported_and_a_new_password_needs_no_restart() {
    let nacos = Nacos::start(Version::Three, None).unwrap();
    nacos.state().requires_login = true;
    let (code, report) = doctor_of_new_node(&servers(&nacos));
    assert!(code == 1 && report.contains("HTTP 403; set username and password_file"), "{report}");

    let dir = TempDir::new("nacos").unwrap();
    let mut node = Node::start(&(servers(&nacos) + &login(&dir, "hunter1")));
    let shown =
        node.await_problem("cannot log in as seata").await + &node.doctor().1 + &node.coordinator.log();
    assert!(!shown.contains("hunter1"), "{shown}");
    login(&dir, PASSWORD);
    await_listed(&nacos, &[node.key()]).await;
}

#[tokio::test]
async fn a_refused_login_is_only_a_warning_where_none_is_required() {
    for version in [Version::Two, Version::Three] {
        let nacos = Nacos::start(version, None).unwrap();
        let dir = TempDir::new("nacos").unwrap();
        let mut node = Node::start(&(servers(&nacos) + &login(&dir, "hunter1")));
        await_listed(&nacos, &[node.key()]).await;
        node.await_no_problem().await;
        assert_eq!(node.coordinator.log().matches("cannot log in as seata").count(), 1);
        let (_, report) = node.doctor();
        assert!(report.contains("needs no login, and refuses the user seata"), "{report}");
    }
}

#[tokio::test]
async fn an_outage_of_nacos_stops_no_start_transaction_or_shutdown() {
    let nacos = Nacos::start(Version::Two, None).unwrap();
    let [first, second] = [(); 2].map(|()| Forwarder::to(nacos.port()).unwrap());
    first.cut(true);
    second.cut(true);
    let mut node = Node::start(&format!("servers = [{:?}, {:?}]", first.address(), second.address()));
    node.await_problem("cannot list the instances").await;
    node.commit_a_transaction();

    // One server is enough, and it may come back as the next version.
    second.cut(false);
    await_listed(&nacos, &[node.key()]).await;
    nacos.state().version = Version::Three;
    await_more(&nacos, "heartbeat").await;

    second.hold(true);
    node.commit_a_transaction();
    assert!(node.coordinator.stop().unwrap().success());
    assert!(node.coordinator.log().contains("cannot remove this node from Nacos"));
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_node_is_registered_only_while_its_cluster_has_a_majority() {
    let nacos = Nacos::start(Version::Three, None).unwrap();
    let mut nodes = [(); 3].map(|()| Node::start_with("join = true", &servers(&nacos)));
    wait::until("a node without a cluster says why it is not registered", async || {
        let health = nodes[0].coordinator.api().get("/v1/health").unwrap().1;
        if health["problems"].to_string().contains("cannot serve clients") { Ok(()) } else { Err(health) }
    })
    .await;
    assert_eq!(listed(&nacos), []);
    let [first, second, third] = nodes.each_ref().map(|node| &node.coordinator);
    assert_eq!(atone(&first.url(), &["cluster", "init", &second.grpc(), &third.grpc()]).unwrap().0, 0);
    let all = nodes.each_ref().map(Node::key);
    await_listed(&nacos, &all).await;

    nodes[0].coordinator.kill9();
    nodes[1].coordinator.kill9();
    await_listed(&nacos, &all[..2]).await;
    nodes[1].coordinator.restart().unwrap();
    await_listed(&nacos, &all).await;
}

#[test]
fn a_wrong_setting_fails_the_start_and_the_doctor() {
    let nacos = Nacos::start(Version::Two, None).unwrap();
    for (keys, words) in [
        ("password = 'hunter2'", "unknown field `password`"),
        ("cluster = 'zone_a'", "cluster: expected a name of letters, digits and the characters -"),
        ("username = 'seata'", "[seata.nacos] give both username and password_file"),
    ] {
        let keys = servers(&nacos) + keys;
        let refused = Coordinator::start_with(Profile::Debug, &sections(ports::free(), &keys)).err().unwrap();
        let (code, report) = doctor_of_new_node(&keys);
        assert_eq!(code, 1);
        for shown in [refused.to_string(), report] {
            assert!(shown.contains(words) && !shown.contains("hunter2"), "{shown}");
        }
    }
    let (code, report) = doctor_of_new_node(&(servers(&nacos) + "version = 3"));
    assert!(code == 1 && report.contains("it has no API of Nacos 3"), "{report}");
}

#[tokio::test]
async fn the_older_api_is_preferred_and_doctor_compares_the_servers() {
    let [first, second] = [(); 2].map(|()| Nacos::start(Version::Three, None).unwrap());
    first.state().serves_both = true;
    let node = Node::start(&format!("servers = '127.0.0.1:{},127.0.0.1:{}'\n", first.port(), second.port()));
    wait::until("the node renews its registration", async || {
        if first.count("heartbeat") + second.count("heartbeat") > 1 { Ok(()) } else { Err(()) }
    })
    .await;
    assert_eq!(listed(&first), [node.key()]);
    let urls = first.state().urls.clone();
    assert!(urls.iter().all(|url| url.starts_with("/nacos/v1/")), "{urls:?}");

    // The second server has not heard of the instance.
    let (code, report) = node.doctor();
    assert!(
        code == 1 && report.contains(&format!("{}/nacos lists only 0 of the 1", second.port())),
        "{report}"
    );
    let instances = first.state().instances.clone();
    second.state().instances = instances;
    assert_eq!(node.doctor().0, 0);
}
