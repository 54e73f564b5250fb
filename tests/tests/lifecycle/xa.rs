//! XA branches: `mode = "xa"` and `mode = "auto"`, on every kind of database.

mod auto;
mod beside_at;
mod crashes;
mod cycles;
mod missed_rows;
mod own_reads;
mod requirements;
mod sessions;

use crate::deployment::{app, create_shop, port, roll_back, run, section};
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::target::Target;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};
use atone_tests::session::Session;
use atone_tests::wait;

/// A database with the rows (1, 10) and (2, 20) in `shop.t`, and a coordinator.
struct Setup {
    kind: Kind,
    direct: Session,
    target: Target,
    coordinator: Coordinator,
    database: Database,
}

impl Setup {
    async fn new(database: Database) -> Self {
        let (target, mut direct) = (Target::start().unwrap(), create_shop(&database).await);
        run(&mut direct, "INSERT INTO shop.t VALUES (2, 20)").await;
        let targets = target.section("pay", "") + &target.section("events", "");
        let coordinator = Coordinator::start_with(Profile::Debug, &targets).unwrap();
        Self { kind: database.kind(), direct, target, coordinator, database }
    }

    fn proxy(&self, mode: &str) -> Proxy {
        let section = format!(
            "lock_wait_timeout_ms = 500\nmax_rows = 50\n{}mode = \"{mode}\"\noutbox = true\n",
            section(&self.database.url())
        );
        Proxy::start_at(Profile::Debug, Some(&self.coordinator.grpc()), &[], &section).unwrap()
    }

    async fn session(&self, proxy: &Proxy) -> Session {
        app(self.kind, port(proxy)).await
    }

    /// The committed values of `shop.t`.
    async fn values(&mut self) -> String {
        self.direct.query("SELECT v FROM shop.t ORDER BY id").await.unwrap().concat().join(" ")
    }

    async fn reset(&mut self) {
        run(&mut self.direct, "DELETE FROM shop.t; INSERT INTO shop.t VALUES (1, 10), (2, 20)").await;
    }

    /// The names of the prepared transactions.
    async fn prepared(&mut self) -> Vec<String> {
        let sql = if self.kind.is_postgres() { "SELECT gid FROM pg_prepared_xacts" } else { "XA RECOVER" };
        self.direct.query(sql).await.unwrap().into_iter().filter_map(|mut row| row.pop()).collect()
    }

    /// Waits until nothing is prepared, and no undo record is left.
    async fn until_finished(&mut self) {
        wait::until("nothing is prepared", async || {
            let prepared = self.prepared().await;
            let records =
                run(&mut self.direct, "SELECT count(*) FROM atone.undo_log WHERE status = 'NORMAL'").await;
            if prepared.is_empty() && records == "0" { Ok(()) } else { Err((prepared, records)) }
        })
        .await;
    }

    /// The kinds of a transaction's branches, in order.
    fn kinds(&self, xid: &str) -> String {
        let page = self.coordinator.api().transaction(xid).unwrap().1;
        let branches = page["branches"].as_array().unwrap().iter();
        branches.map(|branch| branch["kind"].as_str().unwrap()).collect::<Vec<_>>().join(" ")
    }

    /// Runs statements in a global transaction that rolls back, and again in one that commits. With `TAG` or `XID` in
    /// them, the session is not bound.
    async fn both_ways(&mut self, session: &mut Session, work: &str, kinds: &str, committed: &str) {
        for commit in [false, true] {
            let tagged = work.contains("TAG") || work.contains("XID");
            let xid =
                run(session, if tagged { "SELECT atone_create()" } else { "SELECT atone_begin()" }).await;
            for statement in work.replace("TAG", "/*atone_xid='XID'*/").replace("XID", &xid).split("; ") {
                match statement.strip_prefix("prepared ") {
                    Some(sql) => {
                        session.execute(sql).await.unwrap_or_else(|error| panic!("{sql}: {error:?}"))
                    }
                    None => drop(run(session, statement).await),
                }
            }
            assert_eq!(self.kinds(&xid), kinds, "{work}");
            assert_eq!(self.prepared().await.len(), kinds.matches("xa").count(), "{work}");
            if commit {
                assert_eq!(run(session, &format!("SELECT atone_commit('{xid}')")).await, "committed");
            } else {
                run(session, &format!("SELECT atone_join('{xid}')")).await;
                roll_back(session).await;
            }
            assert_eq!(self.values().await, if commit { committed } else { "10 20" }, "{work}");
            self.until_finished().await;
        }
        self.reset().await;
    }
}

/// Asserts that a statement fails with these words, and returns its code.
async fn fails(session: &mut Session, sql: &str, words: &str) -> String {
    let (code, message) = session.query(sql).await.expect_err(sql);
    assert!(message.contains(words), "{sql}: {message}");
    code
}

async fn modes(database: Database) {
    let mut setup = Setup::new(database).await;
    sessions::check(&mut setup).await;
    let (xa, auto) = (setup.proxy("xa"), setup.proxy("auto"));
    for proxy in [&xa, &auto] {
        let (mut first, mut later) = (setup.session(&xa).await, setup.session(proxy).await);
        missed_rows::check(&mut setup, &mut first, &mut later).await;
    }
    drop((xa, auto));
    own_reads::check(&mut setup).await;
    auto::check(&mut setup).await;
}

async fn crashes(database: Database) {
    crashes::check(&mut Setup::new(database).await).await;
}

#[tokio::test]
async fn modes_on_mysql() {
    modes(Database::lease(Kind::MySql).unwrap()).await;
}

#[tokio::test]
async fn modes_on_mariadb() {
    modes(Database::lease(Kind::Maria).unwrap()).await;
}

#[tokio::test]
async fn modes_on_postgres() {
    for kind in Kind::postgres_versions() {
        modes(Database::lease(kind).unwrap()).await;
    }
}

#[tokio::test]
#[ignore = "full tier"]
async fn crashes_on_mariadb() {
    crashes(Database::lease(Kind::Maria).unwrap()).await;
}

#[tokio::test]
async fn crashes_on_postgres() {
    for kind in Kind::postgres_versions() {
        crashes(Database::lease(kind).unwrap()).await;
    }
}

#[tokio::test]
#[ignore = "full tier"]
async fn crashes_on_mysql() {
    crashes(Database::lease(Kind::MySql).unwrap()).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn modes_on_further_releases() {
    use atone_tests::servers::Release;
    for release in [Release::MySql80, Release::MySql84, Release::Maria118] {
        modes(Database::start_release(release, &[]).unwrap()).await;
    }
}
