//! Follows the procedures of `docs/recovery.md`, with the commands as that page prints them.

use crate::deployment::{
    admin, app, create_shop, port, rollback_works, run, section, start, start_error, until_health,
};
use crate::manual::{line, shell};
use atone_tests::servers::atone::Section;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::target::Target;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};
use atone_tests::{
    api::{Api, atone},
    form::tagged,
    wait::until,
};
use std::path::PathBuf;

/// The values for the page's placeholders.
struct Operator {
    api: Api,
    config: PathBuf,
}

impl Operator {
    fn of(proxy: &Proxy) -> Self {
        Self { api: proxy.coordinator_api(), config: proxy.config() }
    }

    fn follow(&self, start: &str, subject: &str, more: &str) -> Result<String, String> {
        let (line, config) = (line("recovery.md", start), self.config.to_str().unwrap());
        let line = line
            .replace("XID", subject)
            .replace("HOST:PORT", subject)
            .replace("proxy.toml", config)
            .replace("tc.toml", subject);
        shell(&format!("ATONE_SERVER={} {line} {more}", self.api.url()))
    }
}

async fn write(proxy: &Proxy, kind: Kind, xid: &str, statement: &str) {
    run(&mut app(kind, proxy.port(kind)).await, &format!("{statement} /*atone_xid='{xid}'*/")).await;
}

async fn until_values(database: &Database, wanted: &[&str]) {
    let mut admin = admin(database).await;
    until("the table has its values", async || {
        let values = admin.query("SELECT v FROM shop.t ORDER BY id").await.unwrap().concat();
        if values == wanted { Ok(()) } else { Err(values) }
    })
    .await;
}

#[tokio::test]
async fn a_cluster_is_rebuilt_from_a_survivor_that_lacks_decisions() {
    let (mut nodes, _ways): (Vec<_>, Vec<_>) =
        (0..3).map(|_| Coordinator::joining(Profile::Debug, None).unwrap()).unzip();
    let addresses: Vec<String> = nodes.iter().map(Coordinator::grpc).collect();
    assert_eq!(atone(&nodes[0].url(), &["cluster", "init", &addresses[1], &addresses[2]]).unwrap().0, 0);
    let (kind, api) = (Kind::Maria, nodes[0].api());
    let database = Database::lease(kind).unwrap();
    let mut direct = create_shop(&database).await;
    let proxy = Proxy::start(Profile::Debug, Some(&addresses.join(",")), &[&database]).unwrap();
    let mut session = app(kind, proxy.port(kind)).await;
    let create = "SELECT atone_create('order', 600000)";
    let (undecided, committed) = (run(&mut session, create).await, run(&mut session, create).await);
    write(&proxy, kind, &undecided, "UPDATE t SET v = 11").await;
    write(&proxy, kind, &committed, "INSERT INTO t VALUES (2, 20)").await;
    until("the survivor has both branches", async || {
        let nodes = api.get("/v1/cluster").unwrap().1["nodes"].take();
        if nodes[2]["behind"] == 0 { Ok(()) } else { Err(nodes) }
    })
    .await;
    nodes[2].kill9();
    run(&mut session, &format!("SELECT atone_commit('{committed}')")).await;
    let unknown = run(&mut session, create).await;
    write(&proxy, kind, &unknown, "INSERT INTO t VALUES (3, 30)").await;
    let records = "SELECT count(*) FROM atone.undo_log";
    until("the committed record is deleted", async || {
        (run(&mut direct, records).await == "2").then_some(()).ok_or("not yet")
    })
    .await;
    for lost in &mut nodes[..2] {
        lost.kill9();
        std::fs::remove_dir_all(lost.data()).unwrap();
    }

    let (operator, file) = (
        Operator { api: nodes[2].api(), config: proxy.config() },
        nodes[2].data().with_file_name("config.toml"),
    );
    let shown = operator.follow("atone-tc", file.to_str().unwrap(), "").unwrap_err();
    assert!(
        [&undecided, &committed, "nothing was changed"].iter().all(|words| shown.contains(words)),
        "{shown}"
    );
    operator.follow("atone-tc", file.to_str().unwrap(), "--yes").unwrap();
    nodes.iter_mut().for_each(|node| node.restart().unwrap());
    until_health(&proxy, "/status", "ready").await;
    for address in &addresses[..2] {
        operator.follow("atone cluster add", address, "").unwrap();
    }

    assert!(operator.follow("atone tx list", "", "").unwrap().contains("in doubt"));
    for verb in ["commit", "rollback"] {
        assert!(
            session
                .query(&format!("SELECT atone_{verb}('{committed}')"))
                .await
                .unwrap_err()
                .1
                .contains("in doubt")
        );
    }
    assert!(operator.follow("atone tx show", &committed, "").unwrap().contains("no undo record"));
    assert!(
        atone(operator.api.url(), &["tx", "decide", &committed, "commit", "--reason", "paid"])
            .unwrap()
            .1
            .contains("committed")
    );
    let orphans = operator.follow("atone orphans list", "", "").unwrap();
    assert!(orphans.contains(&unknown) && !orphans.contains(&undecided), "{orphans}");
    operator.follow("atone tx decide", &undecided, "").unwrap();
    operator.follow("atone orphans undo", &unknown, "--yes").unwrap();
    until_values(&database, &["10", "20"]).await;
    rollback_works(&mut session).await;
    let audit = atone(operator.api.url(), &["audit"]).unwrap().1;
    assert!(audit.contains("force-new-cluster") && audit.contains("decide commit"), "{audit}");
}

#[tokio::test]
async fn the_orphans_of_a_lost_volume_are_undone_or_kept() {
    let databases = [Kind::Maria, Kind::Pg15].map(|kind| Database::lease(kind).unwrap());
    for database in &databases {
        create_shop(database).await;
    }
    let section = |at: usize, keys| Section::new(databases[at].kind().resource(), &databases[at].url(), keys);
    let mut proxy = Proxy::serving(None, &[section(0, "mode = \"xa\""), section(1, "")]).unwrap();
    let operator = Operator::of(&proxy);
    let [undone, kept] = [(); 2].map(|()| operator.api.begin("order", 600_000).unwrap());
    for database in &databases {
        write(&proxy, database.kind(), &undone, "UPDATE t SET v = 11 WHERE id = 1").await;
        write(&proxy, database.kind(), &kept, "INSERT INTO t VALUES (2, 20)").await;
    }
    write(&proxy, Kind::Pg15, &undone, "UPDATE t SET v = 12 WHERE id = 1").await;
    assert!(
        operator.follow("atone orphans undo", &undone, "--yes").unwrap_err().contains("no orphaned branch")
    );
    let stranger = Coordinator::start(Profile::Debug).unwrap();
    let misdirected = Operator { api: stranger.api(), config: proxy.config() }.follow(
        "atone orphans undo",
        &undone,
        "--yes",
    );
    assert!(misdirected.unwrap_err().contains("--server"));

    proxy.kill9();
    std::fs::remove_dir_all(proxy.config().with_file_name("data")).unwrap();
    proxy.restart().unwrap();
    let doctor = format!("atone doctor --config {}", proxy.config().display());
    until("the proxy names the command", async || {
        proxy.log().contains("atone orphans").then_some(()).ok_or("not yet")
    })
    .await;
    assert!(shell(&doctor).unwrap_err().contains("atone orphans"));
    let listed = operator.follow("atone orphans list", "", "").unwrap();
    assert_eq!(listed.lines().filter(|line| line.contains(", ")).count(), 2, "{listed}");
    let shown = operator.follow("atone orphans show", &undone, "").unwrap();
    assert!(
        ["shop.t 1", "prepared", "cannot be checked"].iter().all(|words| shown.contains(words)),
        "{shown}"
    );
    assert!(operator.follow("atone orphans keep", &undone, "").unwrap_err().contains("nothing was changed"));
    operator.follow("atone orphans undo", &undone, "--yes").unwrap();
    operator.follow("atone orphans keep", &kept, "--yes").unwrap();
    until_health(&proxy, "/status", "ready").await;
    for database in &databases {
        until_values(database, &["10", "20"]).await;
    }
    assert!(atone(operator.api.url(), &["audit", "--xid", &kept]).unwrap().1.contains("orphans keep"));
}

#[tokio::test]
async fn the_messages_of_orphans_follow_the_operators_choice() {
    for mode in ["at", "xa"] {
        let database = Database::lease(Kind::Maria).unwrap();
        let mut direct = create_shop(&database).await;
        let target = Target::start().unwrap();
        let keys = format!("mode = \"{mode}\"\noutbox = true\n");
        let mut proxy = start(&(section(&database.url()) + &keys + &target.section("events", ""))).unwrap();
        let operator = Operator::of(&proxy);
        let [undone, kept] = [(); 2].map(|()| operator.api.begin("order", 600_000).unwrap());
        for (id, xid, payload) in [(2, &undone, "undone"), (3, &kept, "kept")] {
            let insert = tagged(&format!("INSERT INTO t VALUES ({id}, 0)"), xid);
            let publish = tagged(&format!("SELECT atone_publish('events', '{payload}', '{payload}')"), xid);
            run(&mut app(Kind::Maria, port(&proxy)).await, &format!("BEGIN; {insert}; {publish}; COMMIT"))
                .await;
        }

        proxy.kill9();
        std::fs::remove_dir_all(proxy.config().with_file_name("data")).unwrap();
        proxy.restart().unwrap();
        operator.follow("atone orphans undo", &undone, "--yes").unwrap();
        operator.follow("atone orphans keep", &kept, "--yes").unwrap();
        until("the outbox is empty", async || {
            let messages = direct.query("SELECT message_key, state FROM atone.outbox").await.unwrap();
            if messages.is_empty() { Ok(()) } else { Err((mode, messages)) }
        })
        .await;
        assert_eq!(Vec::from_iter(target.calls("").into_iter().map(|call| call.body)), ["kept"], "{mode}");
    }
}

#[tokio::test]
async fn a_restored_copy_is_adopted_and_atone_is_removed() {
    for kind in atone_tests::tier::sample(&[Kind::Pg15], &[Kind::Maria, Kind::Pg15]) {
        let mut source = Database::start(kind).unwrap();
        create_shop(&source).await;
        let production = Proxy::start(Profile::Debug, None, &[&source]).unwrap();
        let xid = production.coordinator_api().begin("order", 600_000).unwrap();
        write(&production, kind, &xid, "UPDATE t SET v = 11").await;
        let adopt = |database: &Database| {
            let config = production.config().with_file_name("staging.toml");
            let text = section(&database.url()).replace("\"shop\"", "\"staging\"");
            std::fs::write(&config, format!("data_dir = {:?}\n{text}", config.with_extension("data")))
                .unwrap();
            assert!(start_error(&text).contains("atone adopt"));
            Operator { config, ..Operator::of(&production) }.follow("atone adopt", "", "--yes")
        };
        assert!(adopt(&source).unwrap_err().contains("is serving"));
        let copy = source.fork().unwrap();
        adopt(&copy).unwrap();
        let lineage = "SELECT lineage FROM atone.lineage";
        assert_ne!(
            run(&mut admin(&copy).await, lineage).await,
            run(&mut admin(&source).await, lineage).await
        );
        let mut staging = Proxy::serving(None, &[Section::new("staging", &copy.url(), "")]).unwrap();
        rollback_works(&mut app(kind, staging.port_of("staging")).await).await;
        Operator::of(&staging).follow("atone orphans undo", &xid, "--yes").unwrap();
        until_values(&copy, &["10"]).await;
        until_values(&source, &["11"]).await;

        staging.stop().unwrap();
        run(
            &mut admin(&copy).await,
            if kind.is_postgres() { "DROP SCHEMA atone CASCADE" } else { "DROP SCHEMA atone" },
        )
        .await;
        run(&mut app(kind, copy.port()).await, &format!("UPDATE t SET v = 5 /*atone_xid='{xid}'*/")).await;
        until_values(&copy, &["5"]).await;
    }
}
