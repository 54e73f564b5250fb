//! `atone coverage`, its metrics, and `require_xid` with tables.

use crate::lock_waits::Tagged;
use crate::shop::{Shop, pooled, run};
use atone_tests::api::atone;
use serde_json::json;

pub(crate) async fn check(shop: &mut Shop) {
    run(&mut shop.direct().await, "CREATE TABLE log (id INT PRIMARY KEY)").await;
    // It commits although one of its writes is refused.
    let mut session = pooled(shop).await;
    let xid = run(&mut session, atone_tests::form::CREATE_NOT_STRICT).await;
    let mut request = Tagged { session, xid };
    request.run("UPDATE t SET v = 1 WHERE id = 1 | UPDATE t SET v = 2 WHERE id = 2").await.unwrap();
    request.run("TRUNCATE t").await.unwrap_err();
    request.decide("commit").await;
    let mut job = pooled(shop).await;
    run(&mut job, "UPDATE t SET v = 3 WHERE id = 1; UPDATE t SET s = 'secret'; INSERT INTO log VALUES (1)")
        .await;
    job.execute("UPDATE t SET s = 'other'").await.unwrap();

    let api = shop.proxy.coordinator_api();
    let page = api.get("/v1/coverage").unwrap().1;
    let [table] = &page["tables"].as_array().unwrap()[..] else { panic!("{page}") };
    let row = |one: &serde_json::Value| {
        json!([one["account"], one["statement"], one["untagged"], one["refused"], one["tagged"]])
    };
    let expected = json!([
        ["app", "UPDATE t SET s = ?", 2, 0, 0],
        ["app", "UPDATE t SET v = ? WHERE id = ?", 1, 0, 2],
        ["app", "TRUNCATE t", 0, 1, 0]
    ]);
    assert_eq!(
        json!(Vec::from_iter(table["statements"].as_array().unwrap().iter().map(row))),
        expected,
        "{:?}",
        shop.kind
    );
    let (code, text, _) = atone(api.url(), &["coverage", "--table", "shop.t"]).unwrap();
    assert!(
        code == 0 && text.contains("UPDATE t SET s = ?") && text.contains("1 of 1 tables have untagged"),
        "{text}"
    );
    let metrics = shop.proxy.http().get_text("/metrics").unwrap().1;
    for (name, count) in
        [("atone_proxy_untagged_writes_total", " 3"), ("atone_proxy_refused_statements_total", " 1")]
    {
        assert!(
            metrics.lines().any(|line| line.starts_with(name) && line.ends_with(count)),
            "{name}: {metrics}"
        );
    }

    shop.restart_with("require_xid = [{ table = \"shop.t\" }, { table = \"log\", account = \"another\" }]");
    let mut job = pooled(shop).await;
    // Enough for a lease, under which writes to other tables are not checked.
    for id in 10..40 {
        run(&mut job, &format!("INSERT INTO log SELECT {id} FROM t WHERE id = 1")).await;
    }
    let joined = match shop.kind.is_postgres() {
        true => "WITH gone AS (DELETE FROM t RETURNING id) SELECT 1",
        false => "UPDATE log, t SET t.v = 0",
    };
    for sql in ["UPDATE t SET v = 0", joined] {
        let (_, message) = job.query(sql).await.expect_err(sql);
        assert!(message.contains("the write to shop.t has no xid"), "{sql}: {message}");
    }
    Tagged::holding(shop, "UPDATE t SET v = 7 WHERE id = 1").await.decide("commit").await;
    assert_eq!(shop.totals().await, "2 9", "{:?}", shop.kind);
}

/// The list has no line for an installer's write, one line for a bulk insert of any size, and no literal.
pub(crate) async fn check_lines(shop: &Shop) {
    run(&mut shop.direct().await, "CREATE TABLE country (id INT PRIMARY KEY, name VARCHAR(20))").await;
    let mut job = pooled(shop).await;
    run(&mut job, "INSERT INTO country VALUES (1, 'installed')").await;
    run(&mut job, "UPDATE country SET name = 'renamed'").await;

    // The first global write puts the table in use.
    Tagged::holding(shop, "DELETE FROM country WHERE id = 1").await.decide("commit").await;
    for size in 1..=5 {
        let rows = Vec::from_iter((0..size).map(|row| format!("({size}{row}, NULL)")));
        run(&mut job, &format!("INSERT INTO country (id, name) VALUES {}", rows.join(", "))).await;
    }
    if !shop.kind.is_postgres() {
        // The proxy has not asked for the new mode yet. In its old one, the first string would end after `name = `.
        run(&mut job, "SET sql_mode = 'NO_BACKSLASH_ESCAPES'").await;
        run(&mut job, r"UPDATE country SET id = id + LENGTH('C:\'), name = 'private' WHERE id = 54").await;
        // In GBK this backslash is the second byte of a character.
        let mut chinese = pooled(shop).await;
        run(&mut chinese, "SET NAMES gbk").await;
        run(&mut chinese, r"UPDATE country SET id = id + 0 * LENGTH('中\'), name = 'private' WHERE id = 10")
            .await;
    }

    let page = shop.proxy.coordinator_api().get("/v1/coverage").unwrap().1;
    let page = page.to_string();
    let lines = |start: &str| page.matches(&format!("\"statement\":\"{start}")).count();
    assert_eq!(lines("INSERT INTO country (id, name)"), 1, "{:?}: {page}", shop.kind);
    assert_eq!(lines("INSERT INTO country VALUES") + lines("UPDATE country SET name"), 0, "{page}");
    assert!(!page.contains("private"), "{:?}: {page}", shop.kind);
}
