//! A database that is restored from a dump while its server keeps running.

use crate::deployment::{app, create_shop, run, write_undecided};
use crate::modes::until_value;
use atone_tests::servers::{
    Coordinator, Database, Kind, Proxy, binaries::Profile, database::SERVICE, temp_dir::TempDir,
};
use atone_tests::session::Session;
use atone_tests::{install, wait};
use serde_json::Value;

/// A dump of the schemas `shop` and `atone`, made with the vendor's tools.
pub(crate) struct Dump(TempDir);

impl Dump {
    pub(crate) fn of(database: &Database) -> Self {
        let dump = Self(TempDir::new("dump").unwrap());
        let mut tool = database.program("pg_dump");
        if database.kind().is_postgres() {
            tool.args(["-Fc", "-nshop", "-natone", "-d", &database.url(), "-f"]);
        } else {
            tool = std::process::Command::new(install::program("mariadb-dump", &["mariadb-client"]).unwrap());
            tool.args(mysql_login(database.port())).args([
                "--single-transaction",
                "--databases",
                "shop",
                "atone",
                "-r",
            ]);
        }
        install::run(tool.arg(dump.0.join("dump"))).unwrap();
        dump
    }

    /// Loads it through this port.
    pub(crate) fn restore(&self, database: &Database, port: u16) -> atone_tests::Result<String> {
        let file = self.0.join("dump");
        if database.kind().is_postgres() {
            let url = Database::url_at(database.kind(), port);
            return install::run(
                database.program("pg_restore").args(["--clean", "--if-exists", "-d", &url]).arg(file),
            );
        }
        install::run(database.client().args(mysql_login(port)).arg(format!("-esource {}", file.display())))
    }
}

fn mysql_login(port: u16) -> [String; 5] {
    [
        "--no-defaults".into(),
        "-h127.0.0.1".into(),
        format!("-P{port}"),
        format!("-u{}", SERVICE.0),
        format!("-p{}", SERVICE.1),
    ]
}

/// Two proxies in front of one database.
struct Shop {
    direct: Session,
    proxies: [Proxy; 2],
    coordinator: Coordinator,
    database: Database,
}

impl Shop {
    async fn start(kind: Kind) -> Self {
        let database = Database::lease(kind).unwrap();
        let direct = create_shop(&database).await;
        let coordinator = Coordinator::start(Profile::Debug).unwrap();
        let proxies =
            [(); 2].map(|()| Proxy::start(Profile::Debug, Some(&coordinator.grpc()), &[&database]).unwrap());
        Self { direct, proxies, coordinator, database }
    }

    async fn session(&self, proxy: usize) -> Session {
        app(self.database.kind(), self.proxies[proxy].port(self.database.kind())).await
    }

    /// Commits an order, and waits until its undo record is gone.
    async fn order(&mut self, id: usize) {
        let mut session = self.session(id % 2).await;
        let xid = write_undecided(&mut session, &format!("INSERT INTO t VALUES ({id}, 0)")).await;
        assert_eq!(run(&mut session, &format!("SELECT atone_commit('{xid}')")).await, "committed");
        until_value(&mut self.direct, "SELECT count(*) FROM atone.undo_log", "0").await;
    }

    async fn loss(&self, number: u8) -> Value {
        wait::until("the loss is reported", async || {
            let (status, loss) = self.coordinator.api().get(&format!("/v1/losses/{number}")).unwrap();
            if status == 200 { Ok(loss) } else { Err(loss) }
        })
        .await
    }

    async fn lost_keys(&self, number: u8) -> Vec<Value> {
        let loss = self.loss(number).await;
        loss["lost"]
            .as_array()
            .unwrap()
            .iter()
            .map(|tx| tx["branches"][0]["rows"][0]["key"].clone())
            .collect()
    }
}

#[tokio::test]
async fn the_lost_commits_are_reported_with_their_keys() {
    for kind in [Kind::Maria, Kind::Pg15] {
        // The first dump is older than any commit.
        let mut shop = Shop::start(kind).await;
        let dump = Dump::of(&shop.database);
        shop.order(20).await;
        shop.order(21).await;
        dump.restore(&shop.database, shop.database.port()).unwrap();
        assert_eq!(shop.lost_keys(1).await, ["20", "21"], "{kind:?}");

        // No proxy runs during the second restore.
        shop.order(22).await;
        let dump = Dump::of(&shop.database);
        shop.order(23).await;
        shop.proxies.iter_mut().for_each(|proxy| assert!(proxy.stop().unwrap().success()));
        dump.restore(&shop.database, shop.database.port()).unwrap();
        shop.proxies[0].restart().unwrap();
        shop.order(24).await;
        assert_eq!(shop.lost_keys(2).await, ["23"], "{kind:?}");
    }
}

#[tokio::test]
async fn an_undone_change_in_a_dump_is_undone_again_or_the_restore_fails() {
    let mut shop = Shop::start(Kind::Pg15).await;
    let mut session = shop.session(0).await;
    let xid = write_undecided(&mut session, "UPDATE t SET v = 11 WHERE id = 1").await;
    let dump = Dump::of(&shop.database);
    run(&mut session, &format!("SELECT atone_rollback('{xid}')")).await;
    shop.order(20).await;
    dump.restore(&shop.database, shop.database.port()).unwrap();
    assert_eq!(shop.loss(1).await["returned"][0]["xid"], xid);
    until_value(&mut shop.direct, "SELECT v FROM shop.t WHERE id = 1", "10").await;

    // A proxy lets no client write undo records, and pg_restore must learn that.
    let error = dump.restore(&shop.database, shop.proxies[0].port(Kind::Pg15)).unwrap_err().to_string();
    assert!(error.contains("COPY failed for table \"undo_log\""), "{error}");
}

/// A probe first asks whether `atone.server` exists, and then reads it. pg_restore may drop it in between.
#[tokio::test]
async fn a_probe_that_meets_the_drop_of_its_table_keeps_the_server() {
    let mut shop = Shop::start(Kind::Pg15).await;
    // A new pooled connection reads that table too, so the pools are filled first.
    shop.order(18).await;
    shop.order(19).await;
    // A proxy probes often while it has a session in a global transaction.
    let mut sessions = [shop.session(0).await, shop.session(1).await];
    for session in &mut sessions {
        run(session, "SELECT atone_begin('order', 600000)").await;
    }
    let mut restore = Session::open_as(SERVICE, Kind::Pg15, shop.database.port(), "shop").await.unwrap();
    run(&mut restore, "BEGIN").await;
    run(&mut restore, "DROP TABLE atone.server").await;
    let waiting_probes = "SELECT count(*) >= 2 FROM pg_locks WHERE NOT granted AND locktype = 'relation'";
    until_value(&mut shop.direct, waiting_probes, "t").await;
    run(&mut restore, "COMMIT").await;

    for session in &mut sessions {
        assert_eq!(run(session, "SELECT atone_commit()").await, "committed");
    }
    shop.order(20).await;
    shop.order(21).await;
    for proxy in &mut shop.proxies {
        assert!(!proxy.log().contains("not this resource's primary"), "{}", proxy.log());
    }
}

/// pg_restore creates the keys last. If it is slow, the coordinator notices the restore before that.
#[tokio::test]
async fn a_restore_that_is_noticed_half_way_can_create_its_keys() {
    let mut shop = Shop::start(Kind::Pg15).await;
    shop.order(20).await;
    run(
        &mut shop.direct,
        "ALTER TABLE atone.undo_log DROP CONSTRAINT undo_log_pkey; ALTER TABLE shop.t DROP CONSTRAINT t_pkey",
    )
    .await;
    run(&mut shop.direct, "DELETE FROM shop.t WHERE id = 20; DELETE FROM atone.progress").await;
    wait::until("the restore is noticed", async || {
        let log = shop.coordinator.log();
        if log.contains("gone back in time") { Ok(()) } else { Err(log) }
    })
    .await;

    let mut restore =
        Session::open_as(SERVICE, Kind::Pg15, shop.proxies[0].port(Kind::Pg15), "shop").await.unwrap();
    run(&mut restore, "ALTER TABLE ONLY shop.t ADD PRIMARY KEY (id)").await;
    run(&mut restore, "ALTER TABLE ONLY atone.undo_log ADD PRIMARY KEY (xid, branch_id, part)").await;
    assert_eq!(shop.lost_keys(1).await, ["20"]);
}

#[tokio::test]
async fn a_leader_that_stops_right_after_a_commit_still_notices_its_loss() {
    let mut shop = Shop::start(Kind::Pg15).await;
    shop.order(2).await;
    let dump = Dump::of(&shop.database);
    shop.order(3).await;
    shop.proxies.iter_mut().for_each(|proxy| assert!(proxy.stop().unwrap().success()));
    assert!(shop.coordinator.stop().unwrap().success());
    dump.restore(&shop.database, shop.database.port()).unwrap();
    shop.coordinator.restart().unwrap();
    shop.proxies.iter_mut().for_each(|proxy| proxy.restart().unwrap());
    assert_eq!(shop.lost_keys(1).await, ["3"]);
}
