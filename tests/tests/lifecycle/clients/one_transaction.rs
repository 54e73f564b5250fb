//! The recipes of `docs/one-transaction-per-request.md`, in XA mode.

use super::service::{DJANGO, Package, Reply, SPRING, Service, Stack, leaf, nest};
use super::stacks::{PDO, RAILS};
use crate::deployment::{admin, run};
use atone_tests::servers::{Kind, binaries::workspace};
use atone_tests::{load, wait};
use serde_json::Value;
use std::sync::Arc;

fn write(id: usize) -> Value {
    leaf("write", "autocommit", id)
}

fn add(id: usize) -> Value {
    leaf("add", "", id)
}

async fn follows_the_recipe(package: &'static Package, kinds: &[Kind]) {
    let _alone = load::run_alone();
    for &kind in kinds {
        let mut stack = Stack::launch(&[kind], None, "mode = 'xa'").await;
        let service = Arc::new(stack.serve_with(package, kind, &[("ONE_TRANSACTION", 1)]));
        let api = stack.api.clone();
        let begin = || api.begin("request", 120_000).unwrap();

        // A second local transaction could not change the same row.
        for (id, commits) in [(1, true), (2, false)] {
            let xid = begin();
            let reply = service.send(Some(("Atone-Xid", &xid)), &[write(id), add(1), add(1)]);
            assert_eq!(reply.0, 200, "{reply:?} {}", service.process.log());
            let shown = api.transaction(&xid).unwrap().1;
            assert_eq!(shown["branches"].as_array().map(Vec::len), Some(1), "{shown}");
            assert_eq!(if commits { api.commit(&xid) } else { api.rollback(&xid) }.unwrap().0, 200);
        }

        // Both requests fail, and leave nothing for a caller that tries to commit all the same.
        let xid = begin();
        assert_eq!(service.send(Some(("Atone-Xid", &xid)), &[write(3), leaf("throw", "", 0)]).0, 500);
        api.commit(&xid).unwrap();
        let xid = begin();
        let reply = swallow_an_abort(&stack, &service, &xid).await;
        assert_eq!(reply.0, 500, "{kind:?}: {reply:?}");
        api.commit(&xid).unwrap();

        let books = stack.take_books(kind).await;
        assert_eq!((books.entries, books.total), ([1].into(), 2), "{kind:?}");
    }
}

/// Sends a request that ignores the error with which the database has aborted its transaction.
async fn swallow_an_abort(stack: &Stack, service: &Arc<Service>, xid: &str) -> Reply {
    let ignoring = |step| nest("try", vec![step]);
    if service.kind.is_postgres() {
        return service.send(Some(("Atone-Xid", xid)), &[write(4), ignoring(write(4))]);
    }
    // InnoDB aborts the smaller transaction of a deadlock.
    let mut rival = admin(stack.database(service.kind)).await;
    run(
        &mut rival,
        "USE shop; BEGIN; UPDATE account SET n = n + 1 WHERE id > 10; INSERT INTO entry (id) VALUES (5)",
    )
    .await;
    let steps = [add(1), write(4), ignoring(write(5)), write(6)];
    let request = tokio::task::spawn_blocking({
        let service = service.clone();
        let xid = xid.to_owned();
        move || service.send(Some(("Atone-Xid", &xid)), &steps)
    });
    wait::until("the request waits for the rival", async || {
        let waits = rival.query("SHOW GLOBAL STATUS LIKE 'Innodb_row_lock_current_waits'").await.unwrap();
        if waits[0][1] == "1" { Ok(()) } else { Err(waits) }
    })
    .await;
    run(&mut rival, "UPDATE account SET n = n + 1 WHERE id = 1; ROLLBACK").await;
    request.await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn spring() {
    follows_the_recipe(&SPRING, &[Kind::Pg18, Kind::MySql]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn django() {
    follows_the_recipe(&DJANGO, &[Kind::Pg18, Kind::MySql]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn rails() {
    follows_the_recipe(&RAILS, &[Kind::Pg18]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn php() {
    follows_the_recipe(&PDO, &[Kind::Pg18, Kind::Maria]).await;
}

#[test]
fn the_manual_shows_the_tested_code() {
    let read = |path| std::fs::read_to_string(workspace().join(path)).unwrap();
    let recipes = "docs/one-transaction-per-request.md";
    for (page, fence, source) in [
        (recipes, "```java\n", "tests/clients/spring/src/main/java/conformance/RequestTransaction.java"),
        (recipes, "```python\n", "tests/clients/python/request_transaction.py"),
        (recipes, "```ruby\n", "examples/rails/request_transaction.rb"),
        (recipes, "```php\n", "examples/php-pdo/request_transaction.php"),
        ("clients/node/README.md", "```mjs\n", "tests/clients/stacks/node/queue.mjs"),
    ] {
        let text = read(page);
        let shown = text.split_once(fence).unwrap().1.split_once("```").unwrap().0;
        assert!(read(source).contains(shown), "{page} differs from {source}");
    }
}
