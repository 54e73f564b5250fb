//! Messages to a real Kafka and a real RocketMQ, read back by their own Java clients.

mod late_copy;

use crate::deployment::{app, create_shop, doctor, port, run, section, start};
use crate::modes::until_value;
use atone_tests::servers::{
    Database, Kind, binaries::workspace, certificates::Certificates, network, ports, process::Process,
    temp_dir::TempDir,
};
use atone_tests::{install, load, wait};
use std::collections::HashSet;
use std::fs;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::path::PathBuf;
use std::process::Command;

const DATABASE: Kind = Kind::Pg15;

/// Runs the programs of one broker in a directory of their own.
struct Java {
    sources: PathBuf,
    class_path: String,
    dir: TempDir,
}

impl Java {
    fn install(broker: &str) -> Self {
        let sources = workspace().join("tests/brokers").join(broker);
        let pom = sources.join("pom.xml");
        let version = BuildHasherDefault::<DefaultHasher>::new().hash_one(fs::read(&pom).unwrap());
        install::program("javac", &["default-jdk-headless"]).unwrap();
        let cache = install::once(&format!("{broker}-{version:x}"), |dir| {
            install::class_path(&pom, &dir.join("jars"))
        })
        .unwrap();
        Self {
            sources,
            class_path: fs::read_to_string(cache.join("jars")).unwrap(),
            dir: TempDir::new(broker).unwrap(),
        }
    }

    fn command(&self, arguments: &str) -> Command {
        let mut java = Command::new("java");
        java.args([
            "-Xmx512m",
            "-XX:TieredStopAtLevel=1",
            "-XX:+UseSerialGC",
            "-Djava.net.preferIPv4Stack=true",
        ]);
        java.arg(format!("-Duser.home={}", self.dir.path().display()))
            .args(["-cp", &self.class_path])
            .args(arguments.split_whitespace());
        java.env("ROCKETMQ_HOME", self.dir.path()).current_dir(self.dir.path());
        java
    }

    fn start(&self, command: &mut Command, ready: &str) -> Process {
        let log = self.dir.join(format!("{:x}.log", rand::random::<u32>()).as_str());
        let mut process = Process::start("the broker", command, &log).unwrap();
        process.until("ready", || fs::read_to_string(&log).ok()?.contains(ready).then_some(())).unwrap();
        process
    }

    /// The first copy of each message, in the order of its partition or queue.
    fn consume(&self, server: &str) -> Vec<String> {
        let mut seen = HashSet::new();
        self.consume_all(server).into_iter().filter(|message| seen.insert(message.clone())).collect()
    }

    /// Like [`Self::consume`], with all copies.
    fn consume_all(&self, server: &str) -> Vec<String> {
        let output =
            install::run(self.command("").arg(self.sources.join("Consume.java")).arg(server)).unwrap();
        output.lines().filter_map(|line| line.strip_prefix("message ")).map(str::to_owned).collect()
    }
}

/// `targets` are the keys of targets for one topic, with the password `sesame`.
async fn check(targets: &[String], start_broker: impl Fn() -> Process, consume: impl Fn() -> Vec<String>) {
    let (database, mut broker) = (Database::lease(DATABASE).unwrap(), start_broker());
    let mut direct = create_shop(&database).await;
    let target = |name: &str, keys: &str| {
        format!("[[target]]\nname = '{name}'\ntopic = 'events'\nheaders.TAGS = 'shop'\n{keys}\n")
    };
    let mut config = section(&database.url())
        + "outbox = true\n"
        + &target("wrong", &targets[0].replace("sesame", "wrong"));
    config.extend(targets.iter().enumerate().map(|(at, keys)| target(&at.to_string(), keys)));
    let (mut proxy, mut committed) = (start(&config).unwrap(), Vec::new());
    let mut session = app(DATABASE, port(&proxy)).await;
    run(&mut session, &format!("SELECT atone_publish('0', 'order-0', '{}')", "x".repeat(200_000))).await;
    until_value(&mut direct, "SELECT state FROM atone.outbox WHERE last_error LIKE '%too large%'", "gave_up")
        .await;
    run(&mut session, "SELECT atone_publish('wrong', 'k', 'never')").await;
    wait::until("the password is refused", async || {
        let error =
            run(&mut direct, "SELECT lower(last_error) FROM atone.outbox WHERE target = 'wrong'").await;
        if error.contains("authentication") || error.contains("signature") { Ok(()) } else { Err(error) }
    })
    .await;
    doctor(&config).has("ok", "target '0' is reachable");

    let ready = "SELECT count(*) FROM atone.outbox WHERE state <> 'gave_up' AND target <> 'wrong'";
    for round in 0..12 {
        let (xid, commits) = (run(&mut session, "SELECT atone_create('', 600000)").await, round % 3 != 2);
        for number in 0..200 {
            let (key, target) = (format!("order-{}", number % 11), number % 11 % targets.len());
            let id = run(
                &mut session,
                &format!(
                    "SELECT atone_publish('{target}', '{key}', '{round}.{number}') /*atone_xid='{xid}'*/"
                ),
            )
            .await;
            committed.extend(commits.then(|| format!("{key} {id} shop {round}.{number}")));
        }
        run(&mut session, &format!("SELECT atone_{}('{xid}')", if commits { "commit" } else { "rollback" }))
            .await;
        // The kills come as delivery starts.
        until_value(&mut direct, "SELECT count(*) FROM atone.outbox WHERE state = 'waiting'", "0").await;
        match round {
            3 => broker.kill9(),
            6 => {
                broker = start_broker();
                until_value(&mut direct, ready, "0").await;
            }
            4 | 9 => {
                proxy.restart().unwrap();
                session = app(DATABASE, port(&proxy)).await;
            }
            _ => {}
        }
    }
    until_value(&mut direct, ready, "0").await;
    let mut consumed = consume();
    for messages in [&mut committed, &mut consumed] {
        messages.sort_by_key(|line| line.split(' ').next().map(str::to_owned));
    }
    assert_eq!(consumed, committed);
}

#[tokio::test]
#[ignore = "full tier"]
async fn kafka() {
    let (java, certificates, _alone) =
        (Java::install("kafka"), Certificates::new().unwrap(), load::run_alone());
    let [plain, secure, mutual, controller] = [(); 4].map(|()| ports::free().to_string());
    let relayed = ports::free();
    let relay = late_copy::Relay::to(relayed);
    let properties = fs::read_to_string(java.sources.join("broker.properties")).unwrap();
    let properties = properties
        .replace("{plain}", &plain)
        .replace("{secure}", &secure)
        .replace("{mutual}", &mutual)
        .replace("{relayed}", &relayed.to_string())
        .replace("{relay}", &relay.port().to_string())
        .replace("{controller}", &controller);
    fs::write(java.dir.join("broker.properties"), properties).unwrap();
    let key_store = ["server.key", "server.crt"].map(|file| fs::read(certificates.path(file)).unwrap());
    fs::write(java.dir.join("server.pem"), key_store.concat()).unwrap();
    fs::copy(certificates.path("ca.crt"), java.dir.join("ca.pem")).unwrap();
    let users = [256, 512].map(|bits| format!("--add-scram=SCRAM-SHA-{bits}=[name=atone,password=sesame]"));
    install::run(
        java.command("kafka.tools.StorageTool format -t AtoneTestCluster000000 -c broker.properties")
            .args(users),
    )
    .unwrap();

    let login = |sasl| {
        certificates.fill(&format!("url = 'kafka://atone:sesame@localhost:{secure}'\ntls = true\nca_file = 'CERTS/ca.crt'\nsasl = '{sasl}'"))
    };
    let targets = [
        login("PLAIN"),
        login("SCRAM-SHA-256"),
        login("SCRAM-SHA-512"),
        certificates.fill(&format!(
            "url = 'kafka://localhost:{mutual}'\ntls = true\nca_file = 'CERTS/ca.crt'\n\
            certificate_file = 'CERTS/client.crt'\nkey_file = 'CERTS/client.key'"
        )),
        format!("url = 'kafka://127.0.0.1:{plain}'"),
    ];
    let broker = || java.start(&mut java.command("kafka.Kafka broker.properties"), "Kafka Server started");
    check(&targets, broker, || java.consume(&format!("127.0.0.1:{plain}"))).await;
    let _broker = broker();
    late_copy::check(&relay, relayed, || java.consume_all(&format!("127.0.0.1:{plain}"))).await;
    check_quota_and_compaction(&java, &format!("127.0.0.1:{plain}")).await;
}

async fn check_quota_and_compaction(java: &Java, server: &str) {
    let tool =
        |verb| install::run(java.command("").arg(java.sources.join("Compacted.java")).args([server, verb]));
    tool("create").unwrap();
    let database = Database::lease(DATABASE).unwrap();
    let mut direct = create_shop(&database).await;
    let target = format!("[[target]]\nname = 'state'\ntopic = 'state'\nurl = 'kafka://{server}'\n");
    let proxy = start(&(section(&database.url()) + "outbox = true\n" + &target)).unwrap();
    let mut session = app(DATABASE, port(&proxy)).await;
    let mut values = Vec::from_iter((0..80).map(|number| format!("{number:02x}ff").repeat(500)));
    for value in &values {
        run(&mut session, &format!(r"SELECT atone_publish('state', 'k', '\x{value}'::bytea)")).await;
    }
    run(&mut session, "SELECT atone_publish('state', 'k', NULL); SELECT atone_publish('state', NULL, '')")
        .await;
    values.push("null".to_owned());
    until_value(&mut direct, "SELECT string_agg(state, ',') FROM atone.outbox", "gave_up").await;
    let error = run(&mut direct, "SELECT last_error FROM atone.outbox").await;
    assert!(error.contains("without key"), "{error}");
    let metrics = proxy.coordinator_api().get_text("/metrics").unwrap().1;
    assert!(!metrics.contains("outcome=\"throttled\"} 0\n"), "the quota has had no effect");
    let printed = tool("print").unwrap();
    let consumed = Vec::from_iter(printed.lines().filter_map(|line| line.strip_prefix("value ")));
    assert!(consumed == values, "{} records for {} messages", consumed.len(), values.len());
}

#[tokio::test]
#[ignore = "full tier"]
async fn rocketmq() {
    let (java, _alone) = (Java::install("rocketmq"), load::run_alone());
    install::server(DATABASE).unwrap();
    // Its replication port listens on every interface.
    network::isolate(async || {
        let start = |class: &str, file| {
            java.start(
                java.command(&format!("org.apache.rocketmq.{class} -c")).arg(java.sources.join(file)),
                "boot success",
            )
        };
        let _name_server = start("namesrv.NamesrvStartup", "namesrv.properties");
        let targets = ["url = 'rocketmq://atone:sesame@127.0.0.1:9876'".to_owned()];
        check(
            &targets,
            || start("broker.BrokerStartup", "broker.properties"),
            || java.consume("127.0.0.1:9876"),
        )
        .await;
    })
    .await;
}
