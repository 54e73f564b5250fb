//! The command line, the API and the metrics give one verdict on health, and it is true.

use crate::deployment::{app, create_shop, port, run};
use atone_tests::api::atone;
use atone_tests::servers::atone::Section;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};
use atone_tests::wait;

fn proxy(coordinator: &Coordinator, database: &Database, keys: &str) -> Proxy {
    Proxy::serving(Some(coordinator), &[Section::new("shop", &database.url(), keys)]).unwrap()
}

/// Waits until all three views have this verdict, with exactly one reason for each of these texts.
async fn await_verdict(coordinator: &Coordinator, verdict: &str, texts: &[&str]) {
    let api = coordinator.api();
    wait::until(&format!("the verdict is {verdict}, for {texts:?}"), async || {
        let page = api.get("/v1/health/verdict").unwrap().1;
        let printed = atone(&coordinator.url(), &["health"]).unwrap().1;
        let metric = api.counter(&format!("atone_health_verdict{{verdict=\"{verdict}\"}}")).unwrap();
        let reasons = page["reasons"].as_array().unwrap();
        let is_named = |text: &&str| {
            printed.contains(text)
                && reasons.iter().any(|one| one["message"].as_str().unwrap().contains(text))
        };
        let agree = page["verdict"] == verdict && printed.lines().next() == Some(verdict) && metric == 1;
        if agree && reasons.len() == texts.len() && texts.iter().all(is_named) {
            Ok(())
        } else {
            Err(format!("{page}\n{printed}"))
        }
    })
    .await;
    assert_eq!(api.get("/v1/health").unwrap().0, 200, "the load balancer's check");
}

async fn an_outage_is_down(kind: Kind) {
    let mut coordinator = Coordinator::start(Profile::Debug).unwrap();
    await_verdict(&coordinator, "degraded", &["no proxy has announced a database"]).await;
    let mut database = Database::lease(kind).unwrap();
    create_shop(&database).await;
    let mut only = proxy(&coordinator, &database, "");
    await_verdict(&coordinator, "healthy", &[]).await;
    let url = coordinator.url();
    let retire = |name: &str| atone(&url, &["retire", name]).unwrap();
    assert!(retire("shop").2.contains("still serves") && retire("shpo").2.contains("no database 'shpo'"));

    database.kill9();
    await_verdict(&coordinator, "down", &["no proxy reaches 'shop'"]).await;
    assert_eq!(coordinator.api().get("/v1/resources").unwrap().1["databases"][0]["state"], "unserved");
    database.restart().unwrap();
    await_verdict(&coordinator, "healthy", &[]).await;

    // A new leader knows the database only from its log.
    let mut session = app(kind, port(&only)).await;
    let xid = run(&mut session, "SELECT atone_create()").await;
    run(&mut session, &format!("UPDATE t SET v = v + 1 WHERE id = 1 /*atone_xid='{xid}'*/")).await;
    only.kill9();
    await_verdict(&coordinator, "down", &["no proxy serves 'shop'"]).await;
    coordinator.kill9();
    coordinator.restart().unwrap();
    await_verdict(&coordinator, "down", &["no proxy serves 'shop'"]).await;
    let messages = coordinator.api().get("/v1/messages").unwrap().1;
    assert!(messages["missing"].to_string().contains("no proxy serves 'shop'"), "{messages}");
    assert!(retire("shop").2.contains(&xid));
    only.restart().unwrap();
    assert_eq!(coordinator.api().rollback(&xid).unwrap().1["status"], "rolled_back");
    await_verdict(&coordinator, "healthy", &[]).await;

    // A retired database stays retired, until a proxy serves it again.
    only.stop().unwrap();
    await_verdict(&coordinator, "down", &["atone retire shop"]).await;
    assert_eq!(retire("shop").1, "shop is retired\n");
    coordinator.kill9();
    coordinator.restart().unwrap();
    await_verdict(&coordinator, "degraded", &["no proxy has announced a database"]).await;
    only.restart().unwrap();
    await_verdict(&coordinator, "healthy", &[]).await;
    only.kill9();
    await_verdict(&coordinator, "down", &["no proxy serves 'shop'"]).await;
}

#[tokio::test]
async fn an_outage_of_mysql_is_down() {
    an_outage_is_down(Kind::Maria).await;
}

#[tokio::test]
async fn an_outage_of_postgres_is_down() {
    an_outage_is_down(Kind::Pg15).await;
}

#[tokio::test]
async fn each_differing_safety_setting_is_named() {
    let coordinator = Coordinator::start(Profile::Debug).unwrap();
    let database = Database::lease(Kind::Maria).unwrap();
    create_shop(&database).await;
    let _first = proxy(&coordinator, &database, "exclude_tables = [\"a\", \"b\"]");
    // Neither the order of a list nor a default that is spelled out is a difference.
    let same =
        "exclude_tables = [\"b\", \"a\"]\nstrict = true\nlocal_writes = \"guard\"\nmax_connections = 77";
    let _second = proxy(&coordinator, &database, same);
    await_verdict(&coordinator, "healthy", &[]).await;

    let settings = [
        ("exclude_tables", "[\"a\"]"),
        ("local_writes", "\"pass\""),
        ("late_writes", "\"refuse\""),
        ("after_lost_commits", "\"refuse\""),
        ("require_xid", "[{ table = \"t\" }]"),
        ("exclude_sequence_tables", "false"),
        ("check_own_writes", "false"),
        ("isolation", "\"read_uncommitted\""),
        ("strict", "false"),
        ("counter", "[{ table = \"t\", column = \"v\", shared = \"decrease\" }]"),
        ("version_column", "[{ table = \"u\", column = \"version\" }]"),
    ];
    let keys = settings.map(|(key, value)| format!("{key} = {value}")).join("\n");
    let mut third = proxy(&coordinator, &database, &keys);
    let texts = settings.map(|(key, _)| format!("'shop' differ in {key}: "));
    await_verdict(&coordinator, "degraded", &texts.each_ref().map(String::as_str)).await;
    third.stop().unwrap();
    await_verdict(&coordinator, "healthy", &[]).await;
}

#[tokio::test]
async fn a_follower_gives_the_verdict_with_and_without_a_quorum() {
    let mut leader = Coordinator::start(Profile::Debug).unwrap();
    let mut followers = [(); 2].map(|()| Coordinator::start_with(Profile::Debug, "join = true").unwrap());
    for follower in &followers {
        assert_eq!(atone(&leader.url(), &["cluster", "add", &follower.grpc()]).unwrap().0, 0);
    }
    let api = followers[0].api();
    let until = async |verdict: &str, text: &str| {
        wait::until(&format!("a follower says {verdict}: {text}"), async || {
            let page = api.get("/v1/health/verdict").unwrap().1;
            if page["verdict"] == verdict && page.to_string().contains(text) { Ok(()) } else { Err(page) }
        })
        .await;
    };
    followers[1].kill9();
    until("degraded", &format!("at {} does not answer", followers[1].grpc())).await;
    leader.kill9();
    until("down", "no quorum: 1 of 3").await;
}
