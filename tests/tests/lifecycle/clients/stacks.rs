//! The popular drivers, clients and frameworks under the packages. Each is a way to write of a service in
//! `tests/clients/stacks`.

use super::service::{GO, Package, Stack, block, folder, leaf};
use atone_tests::install::examples;
use atone_tests::load;
use atone_tests::servers::Kind;
use std::collections::BTreeSet;

const REQUESTS: usize = 300;
const USERS: usize = 12;

static NODE_STACKS: Package =
    Package { command: || examples::node(folder("stacks/node").as_ref(), "app.mjs"), ..GO };
static PYTHON_STACKS: Package =
    Package { command: || examples::python_script(&folder("stacks/python"), "app.py"), ..GO };
static JAVA_STACKS: Package =
    Package { command: || examples::java(&folder("stacks/java"), "target/app.jar", false), ..GO };
static GO_STACKS: Package = Package { command: || examples::go(&folder("stacks/go")), ..GO };
pub(crate) static RAILS: Package = Package { command: || examples::rails("rails"), ..GO };
pub(crate) static PDO: Package = Package { command: || examples::php("php-pdo"), ..GO };

/// For each way: a write that is undone, one that is kept, and concurrent requests that end in their own transactions.
async fn covered(package: &'static Package, kind: Kind, ways: &[&str]) {
    let _alone = load::run_alone();
    let mut stack = Stack::start(&[kind]).await;
    let service = stack.serve(package, kind);
    for way in ways {
        // A third of the requests have no global transaction, a third commit, and a third roll back.
        let steps = |id: usize| match id % 3 {
            0 => vec![leaf("write", way, id)],
            1 => vec![block(0, vec![leaf("write", way, id)])],
            _ => vec![block(0, vec![leaf("write", way, id), leaf("throw", "", 0)])],
        };
        for (users, requests) in [(1, 3), (USERS, REQUESTS)] {
            let replies = service.run_all(users, (1..=requests).map(|id| (None, steps(id))).collect());
            for (id, (status, text)) in (1..).zip(replies) {
                let is_right = if id % 3 == 2 { text.contains("planned") } else { status == 200 };
                assert!(is_right, "{way}, request {id}: {status} {text}\n{}", service.process.log());
            }
            let kept = BTreeSet::from_iter((1..=requests).filter(|id| id % 3 != 2));
            assert_eq!(stack.take_books(kind).await.entries, kept, "{way} on {kind:?}");
        }
    }
}

/// The same for a hook, which only joins. The test begins and decides.
async fn joins(package: &'static Package, kind: Kind) {
    let _alone = load::run_alone();
    let mut stack = Stack::start(&[kind]).await;
    let service = stack.serve(package, kind);
    let requests = Vec::from_iter((1..=REQUESTS).map(|id| {
        let xid = (id % 3 != 0).then(|| stack.api.begin("hook", 120_000).unwrap());
        (xid, vec![leaf("write", ["local", "autocommit"][id % 2], id)])
    }));
    let replies = service.run_all(4, requests.clone());
    assert_eq!(replies.iter().find(|(status, _)| *status != 200), None, "{}", service.process.log());
    for (id, (xid, _)) in (1..).zip(&requests) {
        let Some(xid) = xid else { continue };
        assert_eq!(if id % 3 == 1 { stack.api.commit(xid) } else { stack.api.rollback(xid) }.unwrap().0, 200);
    }
    assert_eq!(service.send(Some(("Atone-Xid", "x'*/")), &requests[0].1).0, 400);
    let kept = BTreeSet::from_iter((1..=REQUESTS).filter(|id| id % 3 != 2));
    assert_eq!(stack.take_books(kind).await.entries, kept, "{kind:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn node() {
    let prisma = ["prisma", "prisma-batch", "prisma-interactive"];
    let postgres =
        ["postgres.js", "postgres.js-begin", "second-pg", "axios", "got", "nest", "queue", "every-method"];
    covered(&NODE_STACKS, Kind::Pg18, &[&prisma[..], &postgres].concat()).await;
    covered(&NODE_STACKS, Kind::MySql, &[&prisma[..], &["second-mysql2", "every-method"]].concat()).await;
    covered(&NODE_STACKS, Kind::Maria, &["mysql"]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn python() {
    let ways = [
        "second-engine",
        "session",
        "psycopg",
        "psycopg-async",
        "asyncpg",
        "aiohttp",
        "rest-framework",
        "every-method",
    ];
    covered(&PYTHON_STACKS, Kind::Pg18, &ways).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn java() {
    let ways = [
        "web-client",
        "http-service",
        "feign-circuit-breaker",
        "sharding",
        "dynamic",
        "grpc",
        "dubbo",
        "no-rollback-for",
        "every-method",
        "every-method-behind-wall",
        "repeats",
    ];
    covered(&JAVA_STACKS, Kind::Pg18, &ways).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn go() {
    covered(
        &GO_STACKS,
        Kind::Pg18,
        &["pgxpool", "pgxpool-batch", "pgxpool-without-context", "gin", "gin-panic", "grpc", "every-method"],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn rails() {
    joins(&RAILS, Kind::Pg18).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn pdo() {
    joins(&PDO, Kind::Pg18).await;
    joins(&PDO, Kind::Maria).await;
}

/// The service has named no database to the package, and must roll back all the same.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn python_participant_on_a_plain_driver() {
    static PLAIN: Package =
        Package { command: || examples::python_script(&folder("stacks/python"), "plain_app.py"), ..GO };
    let _alone = load::run_alone();
    let mut stack = Stack::start(&[Kind::Pg18]).await;
    let service = stack.serve(&PLAIN, Kind::Pg18);
    for way in ["psycopg", "asyncpg", "engine", "async-engine"] {
        let xid = stack.api.begin("plain", 120_000).unwrap();
        assert_eq!(
            service.send(Some(("Atone-Xid", &xid)), &[leaf("write", way, 1), leaf("throw", "", 0)]).0,
            500
        );
        assert_eq!(stack.api.commit(&xid).unwrap().0, 409, "{way}: {}", service.process.log());
        assert_eq!(stack.take_books(Kind::Pg18).await.entries, BTreeSet::new(), "{way}");
    }
}
