//! Starts the conformance services, and sends them steps.

use super::peers::Relay;
use crate::deployment::{admin, run};
use atone_tests::api::Api;
use atone_tests::install::examples;
use atone_tests::servers::process::Process;
use atone_tests::servers::temp_dir::TempDir;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy, ports};
use atone_tests::servers::{atone::Section, binaries::workspace};
use atone_tests::session::Session;
use atone_tests::{Result, wait};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::io::Write;
use std::net::TcpStream;
use std::process::Command;
use std::sync::Mutex;
use std::time::Duration;

/// A JVM starts slowly on a busy machine.
const START_ATTEMPTS: usize = 5;

/// A service, and what it can do.
pub(crate) struct Package {
    pub command: fn() -> Result<Command>,
    /// Its ways to write in a local transaction, and in autocommit.
    pub local: &'static [&'static str],
    pub autocommit: &'static [&'static str],
    pub clients: &'static [&'static str],
    /// WSGI servers drop headers with an underscore.
    pub takes_seata_header: bool,
    /// Its framework has hooks that run after a local commit.
    pub has_commit_hooks: bool,
    /// Its hooks can lose the state by which a router chooses their database.
    pub has_routers: bool,
    /// A local transaction can stay open around blocks. Django refuses that.
    pub keeps_local_transactions: bool,
    /// A block runs again although it has changed an object that its ORM loaded before the block.
    pub retries_with_earlier_objects: bool,
    /// Its ways to write that the package sees, but cannot cover.
    pub uncovered: fn(Kind) -> &'static [&'static str],
}

pub(crate) fn folder(language: &str) -> String {
    workspace().join("tests/clients").join(language).display().to_string()
}

/// The command that runs the Spring service, built with this Maven profile.
pub(crate) fn spring_on(profile: &str) -> Result<Command> {
    let mut command = examples::jvm(&folder("spring"), profile)?;
    command.args(["-jar", "target/app.jar"]);
    Ok(command)
}

pub(crate) static SPRING: Package = Package {
    command: || spring_on("boot-3.5"),
    local: &["jpa", "mybatis", "local", "second"],
    autocommit: &["autocommit", "mybatis-autocommit", "batch", "texts", "reused"],
    clients: &["feign", "template", "built", "client"],
    takes_seata_header: true,
    has_commit_hooks: true,
    has_routers: true,
    keeps_local_transactions: true,
    retries_with_earlier_objects: false,
    uncovered: |_| &[],
};
pub(crate) static DJANGO: Package = Package {
    command: || examples::python_script(&folder("python"), "django_app.py"),
    local: &["orm", "second"],
    autocommit: &["autocommit", "batch"],
    clients: &["requests", "httpx"],
    takes_seata_header: false,
    has_commit_hooks: true,
    has_routers: true,
    keeps_local_transactions: false,
    retries_with_earlier_objects: true,
    uncovered: |kind| if kind.is_postgres() { &["psycopg2"] } else { &["pymysql", "aiomysql"] },
};
pub(crate) static FLASK: Package = Package {
    command: || examples::python_script(&folder("python"), "flask_app.py"),
    local: &["orm", "local"],
    autocommit: &["autocommit"],
    has_commit_hooks: false,
    keeps_local_transactions: true,
    ..DJANGO
};
pub(crate) static FASTAPI: Package = Package {
    command: || examples::python_script(&folder("python"), "fastapi_app.py"),
    clients: &["httpx"],
    takes_seata_header: true,
    ..FLASK
};
pub(crate) static SEQUELIZE: Package = Package {
    command: || examples::node(folder("node").as_ref(), "sequelize.cjs"),
    local: &["orm", "prepared"],
    autocommit: &["autocommit", "callbacks", "reused"],
    clients: &["fetch", "http"],
    has_routers: false,
    uncovered: |kind| if kind.is_postgres() { &[] } else { &["mariadb"] },
    ..SPRING
};
pub(crate) static TYPEORM: Package = Package {
    command: || examples::node(folder("node").as_ref(), "typeorm.mjs"),
    has_commit_hooks: false,
    retries_with_earlier_objects: true,
    ..SEQUELIZE
};
pub(crate) static GO: Package = Package {
    command: || examples::go(&folder("go")),
    local: &["orm", "local"],
    autocommit: &["autocommit", "reused"],
    clients: &["client"],
    uncovered: |_| &["autocommit", "reused", "local", "orm"],
    ..FASTAPI
};

impl Package {
    pub(crate) fn ways(&self) -> impl Iterator<Item = &'static str> + Clone {
        self.local.iter().chain(self.autocommit).copied()
    }
}

pub(crate) fn leaf(op: &str, text: &str, number: usize) -> Value {
    json!({ "op": op, "text": text, "number": number, "steps": [] })
}

pub(crate) fn nest(op: &str, steps: Vec<Value>) -> Value {
    json!({ "op": op, "text": "", "number": 0, "steps": steps })
}

pub(crate) fn block(retries: usize, steps: Vec<Value>) -> Value {
    json!({ "op": "transaction", "text": "", "number": retries, "steps": steps })
}

pub(crate) fn call(client: &str, url: &str, steps: Vec<Value>) -> Value {
    json!({ "op": "call", "text": format!("{client} {url}"), "number": 0, "steps": steps })
}

/// A proxy and its databases.
pub(crate) struct Stack {
    pub api: Api,
    direct: Vec<Session>,
    pub proxy: Proxy,
    databases: Vec<Database>,
}

pub(crate) struct Books {
    pub entries: BTreeSet<usize>,
    /// The sum of the accounts.
    pub total: usize,
}

impl Stack {
    pub(crate) async fn start(kinds: &[Kind]) -> Self {
        Self::start_with(kinds, None).await
    }

    /// Starts a proxy that uses this coordinator, or else its embedded one.
    pub(crate) async fn start_with(kinds: &[Kind], coordinator: Option<&Coordinator>) -> Self {
        Self::launch(kinds, coordinator, "").await
    }

    /// Like [`Self::start_with`]. `keys` holds further lines for each database's section.
    pub(crate) async fn launch(kinds: &[Kind], coordinator: Option<&Coordinator>, keys: &str) -> Self {
        let databases: Vec<_> = kinds.iter().map(|kind| Database::lease(*kind).unwrap()).collect();
        let accounts = Vec::from_iter((1..=80).map(|id| format!("({id}, 0)"))).join(", ");
        let tables = format!(
            "CREATE TABLE entry (id BIGINT PRIMARY KEY, tenant_id INT); \
             CREATE SCHEMA shop_tenant; CREATE TABLE shop_tenant.entry (id BIGINT PRIMARY KEY, tenant_id INT); \
             CREATE TABLE account (id INT PRIMARY KEY, n INT); INSERT INTO account VALUES {accounts}"
        );
        let mut direct = Vec::new();
        for database in &databases {
            let script = match database.kind().is_postgres() {
                true => format!(
                    "{tables}; GRANT USAGE ON SCHEMA shop_tenant TO app; GRANT ALL ON entry, shop_tenant.entry, account TO app"
                ),
                false => format!("CREATE DATABASE shop; USE shop; {tables}"),
            };
            let mut session = admin(database).await;
            run(&mut session, &script).await;
            direct.push(session);
        }
        let sections = Vec::from_iter(databases.iter().map(|database| Section::of(database, keys)));
        let proxy = Proxy::serving(coordinator, &sections).unwrap();
        let api = coordinator.map_or_else(|| proxy.coordinator_api(), Coordinator::api);
        Self { api, direct, proxy, databases }
    }

    fn index(&self, kind: Kind) -> usize {
        self.databases.iter().position(|database| database.kind() == kind).unwrap()
    }

    pub(crate) fn proxy_port(&self, kind: Kind) -> u16 {
        self.proxy.port(kind)
    }

    pub(crate) fn database(&self, kind: Kind) -> &Database {
        &self.databases[self.index(kind)]
    }

    pub(crate) fn serve(&self, package: &'static Package, kind: Kind) -> Service {
        self.serve_with(package, kind, &[])
    }

    /// Starts a service with these environment variables in place of the usual ones.
    pub(crate) fn serve_with(
        &self,
        package: &'static Package,
        kind: Kind,
        variables: &[(&str, u16)],
    ) -> Service {
        let (mut command, logs) = ((package.command)().unwrap(), TempDir::new("service").unwrap());
        let given_port = variables.iter().find(|(name, _)| *name == "PORT");
        let port = given_port.map_or_else(ports::free, |(_, port)| *port);
        let relay = Relay::start(kind, self.proxy.port(kind));
        let direct = self.databases[self.index(kind)].port();
        command.env("FAMILY", if kind.is_postgres() { "postgres" } else { "mysql" });
        let usual = [
            ("PORT", port),
            ("PROXY_PORT", relay.port),
            ("DECISION_PORT", relay.port),
            ("DIRECT_PORT", direct),
            ("POOL_SIZE", 4),
            ("MAX_CONCURRENCY", 100),
        ];
        command.envs(usual.iter().chain(variables).map(|(name, number)| (name, number.to_string())));
        let mut process = Process::start("service", &mut command, &logs.join("log")).unwrap();
        let mut listens = || process.until("listening", || TcpStream::connect(("127.0.0.1", port)).ok());
        (1..START_ATTEMPTS).find_map(|_| listens().ok()).unwrap_or_else(|| listens().unwrap());
        let config = ureq::Agent::config_builder().http_status_as_error(false).proxy(None);
        // A server may close an idle connection just as it is used again.
        let config =
            config.max_idle_age(Duration::from_secs(1)).timeout_global(Some(Duration::from_secs(90)));
        Service { package, kind, relay, port, agent: config.build().into(), process, _logs: logs }
    }

    pub(crate) async fn entries(&mut self, kind: Kind) -> BTreeSet<usize> {
        self.ids_in(kind, "entry").await
    }

    pub(crate) async fn ids_in(&mut self, kind: Kind, table: &str) -> BTreeSet<usize> {
        let at = self.index(kind);
        let rows = self.direct[at].query(&format!("SELECT id FROM {table}")).await.unwrap();
        rows.concat().iter().map(|id| id.parse().unwrap()).collect()
    }

    /// Waits until all is decided, and then reads and resets the tables.
    pub(crate) async fn take_books(&mut self, kind: Kind) -> Books {
        wait::until("no lock is held", async || {
            let locks = self.api.locks("").unwrap();
            if locks.is_empty() { Ok(()) } else { Err(locks) }
        })
        .await;
        let (entries, at) = (self.entries(kind).await, self.index(kind));
        let total = run(&mut self.direct[at], "SELECT sum(n) FROM account").await.parse().unwrap();
        run(&mut self.direct[at], "DELETE FROM entry; UPDATE account SET n = 0").await;
        Books { entries, total }
    }

    /// Checks that `atone coverage` has seen tagged writes, and no others.
    pub(crate) fn assert_all_tagged(&self) {
        let page = self.api.get("/v1/coverage").unwrap().1;
        let tables = page["tables"].as_array().unwrap();
        let is_tagged =
            |table: &Value| table["untagged"] == 0 && table["refused"] == 0 && table["tagged"] != 0;
        assert!(!tables.is_empty() && tables.iter().all(is_tagged), "{page}");
    }
}

/// The status and the body.
pub(crate) type Reply = (u16, String);

pub(crate) struct Service {
    pub package: &'static Package,
    pub kind: Kind,
    pub relay: Relay,
    pub process: Process,
    port: u16,
    agent: ureq::Agent,
    _logs: TempDir,
}

impl Service {
    pub(crate) fn url(&self) -> String {
        format!("http://127.0.0.1:{}/run", self.port)
    }

    pub(crate) fn send(&self, header: Option<(&str, &str)>, steps: &[Value]) -> Reply {
        let request = self.agent.post(self.url()).header("Content-Type", "application/json");
        let request = header.into_iter().fold(request, |request, (name, xid)| request.header(name, xid));
        let mut response = request.send(json!(steps).to_string()).unwrap();
        (response.status().as_u16(), response.body_mut().read_to_string().unwrap())
    }

    /// Sends a request, and does not wait for its response. The caller keeps the connection open.
    pub(crate) fn send_without_waiting(&self, steps: &[Value]) -> TcpStream {
        let body = json!(steps).to_string();
        let head = "POST /run HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: application/json";
        let request = format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        let mut connection = TcpStream::connect(("127.0.0.1", self.port)).unwrap();
        connection.write_all(request.as_bytes()).unwrap();
        connection
    }

    /// Sends requests, each with its xid if it has one, from this many users.
    pub(crate) fn run_all(&self, users: usize, requests: Vec<(Option<String>, Vec<Value>)>) -> Vec<Reply> {
        let (queue, replies) = (Mutex::new(requests.into_iter().enumerate()), Mutex::new(Vec::new()));
        let next = || queue.lock().unwrap().next();
        let user = || {
            while let Some((at, (xid, steps))) = next() {
                let reply = self.send(xid.as_deref().map(|xid| ("Atone-Xid", xid)), &steps);
                replies.lock().unwrap().push((at, reply));
            }
        };
        std::thread::scope(|scope| (0..users).for_each(|_| drop(scope.spawn(user))));
        let mut replies = replies.into_inner().unwrap();
        replies.sort();
        replies.into_iter().map(|(_, reply)| reply).collect()
    }
}
