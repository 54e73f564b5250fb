//! Helpers for tests that write their own `[[database]]` section and run `doctor` or a proxy on it.

use atone_tests::api::atone;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::SERVICE;
use atone_tests::servers::temp_dir::TempDir;
use atone_tests::servers::{Database, Kind, Proxy};
use atone_tests::session::Session;
use atone_tests::{Result, sql, wait};
use serde_json::Value;

/// A section for the database `shop`, on a free port.
pub(crate) fn section(url: &str) -> String {
    format!("[[database]]\nname = \"shop\"\nlisten = \"127.0.0.1:0\"\nurl = \"{url}\"\n")
}

/// The URL of a database for another account, which has the service account's password.
pub(crate) fn url_as(database: &Database, user: &str) -> String {
    database.url().replace(&format!("//{}:", SERVICE.0), &format!("//{user}:"))
}

/// A proxy with an embedded coordinator.
pub(crate) fn start(section: &str) -> Result<Proxy> {
    Proxy::start_at(Profile::Debug, None, &[], section)
}

/// What a proxy prints when it refuses to start.
pub(crate) fn start_error(section: &str) -> String {
    start(section).err().expect("the proxy does not start").to_string()
}

pub(crate) fn health(proxy: &Proxy) -> Value {
    proxy.http().get("/v1/health").unwrap().1
}

/// The port of the database `shop`.
pub(crate) fn port(proxy: &Proxy) -> u16 {
    health(proxy)["listening"]["shop"].as_str().unwrap().rsplit_once(':').unwrap().1.parse().unwrap()
}

/// Waits until a field of the health page has this value.
pub(crate) async fn until_health(proxy: &Proxy, pointer: &str, value: impl Into<Value>) {
    let value = value.into();
    wait::until(&format!("health has {pointer} = {value}"), async || {
        let health = health(proxy);
        if health.pointer(pointer) == Some(&value) { Ok(()) } else { Err(health) }
    })
    .await;
}

/// The output of `atone doctor`.
#[derive(Debug)]
pub(crate) struct Report(String);

pub(crate) fn doctor(section: &str) -> Report {
    let dir = TempDir::new("doctor").unwrap();
    let (file, data) = (dir.join("proxy.toml"), dir.join("data"));
    let ports = "http = \"127.0.0.1:0\"\ncoordinator_http = \"127.0.0.1:0\"";
    std::fs::write(&file, format!("data_dir = \"{}\"\n{ports}\n{section}", data.display())).unwrap();
    let (code, out, error) = atone("", &["doctor", "--config", file.to_str().unwrap()]).unwrap();
    assert_eq!(code, i32::from(out.contains("FAIL")), "{out}{error}");
    Report(out)
}

impl Report {
    #[track_caller]
    pub(crate) fn passes(&self) -> &Self {
        assert!(!self.0.contains("FAIL"), "{}", self.0);
        self
    }

    /// Asserts that a line starts with `level` and contains `words`.
    #[track_caller]
    pub(crate) fn has(&self, level: &str, words: &str) -> &Self {
        let found = self.0.lines().any(|line| line.starts_with(level) && line.contains(words));
        assert!(found, "no {level} with '{words}' in:\n{}", self.0);
        self
    }
}

/// A direct session with all privileges.
pub(crate) async fn admin(database: &Database) -> Session {
    match database.kind().is_postgres() {
        true => Session::open_as(SERVICE, database.kind(), database.port(), "public").await.unwrap(),
        false => Session::MySql(Box::new(sql::connect(database.port(), SERVICE, None).await.unwrap())),
    }
}

/// The application's session in the schema `shop`.
pub(crate) async fn app(kind: Kind, port: u16) -> Session {
    Session::open(kind, port, "shop").await.unwrap()
}

/// Runs statements that are separated by `; `, and returns the first value of the last result.
pub(crate) async fn run(session: &mut Session, statements: &str) -> String {
    let mut rows = Vec::new();
    for statement in statements.split("; ") {
        rows = session.query(statement).await.unwrap_or_else(|error| panic!("{statement}: {error:?}"));
    }
    rows.into_iter().flatten().next().unwrap_or_default()
}

/// Creates the application's table `shop.t` with the row (1, 10). Returns a direct session.
pub(crate) async fn create_shop(database: &Database) -> Session {
    let (mut admin, postgres) = (admin(database).await, database.kind().is_postgres());
    run(&mut admin, if postgres { "CREATE SCHEMA shop AUTHORIZATION app" } else { "CREATE DATABASE shop" })
        .await;
    run(&mut admin, "CREATE TABLE shop.t (id INT PRIMARY KEY, v INT); INSERT INTO shop.t VALUES (1, 10)")
        .await;
    if postgres {
        run(&mut admin, "ALTER TABLE shop.t OWNER TO app").await;
    }
    admin
}

/// Runs one statement in a new global transaction, by its tag. Returns the xid, which stays undecided.
pub(crate) async fn write_undecided(session: &mut Session, statement: &str) -> String {
    let xid = run(session, "SELECT atone_create('order', 600000)").await;
    run(session, &format!("{statement} /*atone_xid='{xid}'*/")).await;
    xid
}

/// Rolls the session's global transaction back, and waits until that is done.
pub(crate) async fn roll_back(session: &mut Session) {
    let xid = run(session, "SELECT atone_xid()").await;
    wait::until("the rollback is done", async || {
        let status = run(session, &format!("SELECT atone_rollback('{xid}')")).await;
        if status == "rolled_back" { Ok(()) } else { Err(status) }
    })
    .await;
}

/// Asserts that a change of `shop.t` is undone.
pub(crate) async fn rollback_works(session: &mut Session) {
    let before = run(session, "SELECT v FROM t WHERE id = 1").await;
    let during = run(
        session,
        "SELECT atone_begin(); UPDATE t SET v = v + 1 WHERE id = 1; SELECT v FROM t WHERE id = 1",
    )
    .await;
    assert_ne!(during, before);
    roll_back(session).await;
    assert_eq!(run(session, "SELECT v FROM t WHERE id = 1").await, before);
}
