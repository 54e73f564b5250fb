//! Each carrier joins exactly one local transaction. Rows from 100 on are local writes, and must survive.

use super::{create, insert, misuse, run, survivors, tag};
use crate::shop::Shop;

pub(crate) async fn check(shop: &Shop) {
    a_comment_joins_its_statement(shop).await;
    a_local_transaction_joins_until_its_first_write(shop).await;
    the_next_transaction_is_not_joined(shop).await;
    a_multi_statement_follows_its_tag(shop).await;
    a_wrong_xid_is_an_error(shop).await;
    a_large_statement_keeps_its_tag(shop).await;
    match shop.kind.is_postgres() {
        true => a_local_setting_joins(shop).await,
        false => without_autocommit(shop).await,
    }
}

async fn a_comment_joins_its_statement(shop: &Shop) {
    let mut app = shop.app().await;
    let xid = create(&mut app).await;
    let forms = [
        format!("{} #", tag(&xid)),
        format!("# {};", tag(&xid)),
        format!("# /*db_driver='x',traceparent='00-1-2-01',tracestate='a%%3Db%%2Catone%%3D{xid}'*/"),
        format!("# /*baggage='atone.xid%3D{xid}', route='/a'*/"),
        format!("/* service='shop' atone_xid='{xid}' */ #"),
        format!("# /*tracestate='v%3D1%2C+atone%3D{xid}'*/"),
    ];
    for (at, form) in forms.iter().enumerate() {
        app.query(&form.replace('#', &insert(10 + at))).await.unwrap();
        app.execute(&form.replace('#', &insert(20 + at))).await.unwrap();
    }
    let in_literal = format!("INSERT INTO t VALUES (101, 0, '/*atone_xid=\"{xid}\"*/')");
    run(&mut app, &[&insert(100), &format!("SELECT v FROM t {}", tag(&xid)), &in_literal]).await;
    assert_eq!(app.query("SELECT atone_xid()").await.unwrap(), [[""]]);
    assert_eq!(shop.totals().await, "16 30");
    assert_eq!(survivors(shop, &xid).await, "100 101");
}

async fn a_local_transaction_joins_until_its_first_write(shop: &Shop) {
    let mut app = shop.app().await;
    let xid = create(&mut app).await;
    let (read, join) =
        (format!("SELECT v FROM t {}", tag(&xid)), format!("SELECT atone_join_local('{xid}')"));
    let session = format!("SELECT atone_join('{xid}')");
    run(&mut app, &["BEGIN", "SELECT v FROM t", &(insert(10) + &tag(&xid)), &insert(11), "COMMIT"]).await;
    run(&mut app, &["BEGIN", &read, "SAVEPOINT a", &insert(12), "ROLLBACK TO a", &insert(13), "COMMIT"])
        .await;
    run(&mut app, &[&format!("BEGIN {}", tag(&xid)), &insert(14), "COMMIT", &insert(100)]).await;
    run(&mut app, &["BEGIN", "SELECT v FROM t", &join, &insert(15), "COMMIT", &insert(101)]).await;
    run(&mut app, &["BEGIN", "SELECT v FROM t", &session, &insert(16), "COMMIT", &insert(17)]).await;
    run(&mut app, &["SELECT atone_leave()"]).await;
    misuse(&mut app, &join, "send BEGIN first").await;
    for late in [&(insert(18) + &tag(&xid)), &read, &join, &session, "SELECT atone_begin()"] {
        run(&mut app, &["BEGIN", &insert(19)]).await;
        misuse(&mut app, late, "already written").await;
        run(&mut app, &["ROLLBACK"]).await;
    }
    assert_eq!(survivors(shop, &xid).await, "100 101");

    run(&mut app, &["BEGIN", "SELECT v FROM t"]).await;
    let xid = app.query("SELECT atone_begin()").await.unwrap().concat().concat();
    run(&mut app, &[&insert(10), "COMMIT"]).await;
    assert_eq!(survivors(shop, &xid).await, "");
}

async fn the_next_transaction_is_not_joined(shop: &Shop) {
    let mut app = shop.app().await;
    let xid = create(&mut app).await;
    let (mut id, mut expected) = (100, Vec::new());
    for end in ["COMMIT", "ROLLBACK", "COMMIT AND CHAIN", "ROLLBACK AND CHAIN", "COMMIT; BEGIN"] {
        for joins in [format!("SELECT v FROM t {}", tag(&xid)), insert(id - 90) + &tag(&xid)] {
            run(&mut app, &["BEGIN", &joins, end, &insert(id), "COMMIT"]).await;
            expected.push(id.to_string());
            id += 1;
        }
    }
    app.query(&(insert(1) + &tag(&xid))).await.expect_err("a duplicate key");
    run(&mut app, &[&insert(id)]).await;
    assert_eq!(survivors(shop, &xid).await, format!("{} {id}", expected.join(" ")));
}

async fn a_multi_statement_follows_its_tag(shop: &Shop) {
    let mut app = shop.app().await;
    let xid = create(&mut app).await;
    let two = format!("{}; {} {}", insert(10), insert(11), tag(&xid));
    let inside = format!("BEGIN; {} {}; {}; COMMIT", tag(&xid), insert(12), insert(13));
    let open = format!("{} BEGIN; {}", tag(&xid), insert(14));
    run(&mut app, &[&two, &insert(100), &inside, &insert(101), &open, &insert(15), "COMMIT", &insert(102)])
        .await;
    assert_eq!(survivors(shop, &xid).await, "100 101 102");
}

async fn a_wrong_xid_is_an_error(shop: &Shop) {
    let mut app = shop.app().await;
    let (xid, other) = (create(&mut app).await, create(&mut app).await);
    for malformed in [&xid[1..], "", "None"] {
        misuse(&mut app, &(insert(10) + &tag(malformed)), "malformed").await;
        app.execute(&(insert(10) + &tag(malformed))).await.expect_err(malformed);
    }
    misuse(&mut app, &format!("{} /* atone_xid {xid} */", insert(10)), "malformed").await;
    misuse(&mut app, &(tag(&other) + &insert(10) + &tag(&xid)), "two xids").await;
    for first in [insert(10) + &tag(&xid), format!("SELECT v FROM t {}", tag(&xid))] {
        for second in [insert(11) + &tag(&other), format!("SELECT v FROM t {}", tag(&other))] {
            run(&mut app, &["BEGIN", &first]).await;
            misuse(&mut app, &second, &format!("cannot join {other}")).await;
            run(&mut app, &[&format!("ROLLBACK {}", tag(&other))]).await;
        }
    }
    let (code, _) = app.query(&format!("DROP TABLE t {}", tag(&xid))).await.unwrap_err();
    assert!(["1235", "0A000"].contains(&code.as_str()), "{code}");

    run(&mut app, &[&format!("SELECT atone_commit('{other}')")]).await;
    for (over, words) in
        [(other.as_str(), "already committed"), ("01ARZ3NDEKTSV4RRFFQ69G5FAV", "no such global")]
    {
        let alone = app.query(&(insert(10) + &tag(over))).await.unwrap_err();
        run(&mut app, &["BEGIN", &(insert(10) + &tag(over))]).await;
        for (code, message) in [alone, app.query("COMMIT").await.unwrap_err()] {
            assert!(
                ["1792", "25006"].contains(&code.as_str()) && message.contains(words),
                "{code} {message}"
            );
        }
        // A job that continues the trace can still read.
        run(&mut app, &[&format!("SELECT v FROM t {}", tag(over))]).await;
    }
    run(&mut app, &[&insert(100)]).await;
    assert_eq!(survivors(shop, &xid).await, "100");
}

async fn a_large_statement_keeps_its_tag(shop: &Shop) {
    let mut app = shop.app().await;
    let xid = create(&mut app).await;
    let large = |id: usize| format!("{}{}", insert(id), " ".repeat(1 << 20));
    run(&mut app, &[&(large(10) + &tag(&xid)), &large(100)]).await;
    app.execute(&(large(11) + &tag(&xid))).await.unwrap();
    run(&mut app, &["BEGIN", &format!("SELECT v FROM t {}", tag(&xid)), &large(12), "COMMIT"]).await;
    run(&mut app, &["BEGIN", &large(13)]).await;
    misuse(&mut app, &(insert(14) + &tag(&xid)), "already written").await;
    run(&mut app, &["ROLLBACK"]).await;
    assert_eq!(survivors(shop, &xid).await, "100");
}

async fn a_local_setting_joins(shop: &Shop) {
    let mut app = shop.app().await;
    let xid = create(&mut app).await;
    let (set, config) =
        (format!("SET LOCAL atone.xid = '{xid}'"), format!("SELECT set_config('atone.xid', '{xid}', true)"));
    run(&mut app, &["BEGIN", &set, &insert(10)]).await;
    // The server, and so its log, never gets the xid's secret part.
    assert_eq!(app.query("SHOW atone.xid").await.unwrap(), [[format!("{xid:.14}xxxxxxxxxxxx")]]);
    assert_eq!(app.query("SELECT atone_xid()").await.unwrap(), [[xid.as_str()]]);
    run(&mut app, &["COMMIT", &insert(100), "BEGIN", &config, &insert(11), "COMMIT", &insert(101)]).await;
    run(&mut app, &[&format!("BEGIN; {set}; {}; COMMIT", insert(12)), &format!("{set}; {}", insert(13))])
        .await;
    for statement in ["BEGIN", &set, &insert(14), "COMMIT", &insert(102)] {
        app.execute(statement).await.unwrap();
    }
    misuse(&mut app, &set, "send BEGIN first").await;
    misuse(&mut app, &format!("{}; {set}", insert(15)), "send them separately").await;
    misuse(&mut app, &format!("BEGIN; {set}; COMMIT; {}", insert(15)), "send them separately").await;
    for unread in [config.replace("true", "false"), format!("SET atone.xid = $a${xid}$a$")] {
        app.query(&unread).await.expect_err(&unread);
    }
    assert_eq!(survivors(shop, &xid).await, "100 101 102");
}

/// PyMySQL, JDBC and most ORMs send no BEGIN.
async fn without_autocommit(shop: &Shop) {
    let mut app = shop.app().await;
    let xid = create(&mut app).await;
    let (read, join) =
        (format!("SELECT v FROM t {}", tag(&xid)), format!("SELECT atone_join_local('{xid}')"));
    run(&mut app, &["SET autocommit = 0", &read, &insert(10), "COMMIT", &insert(100), "COMMIT"]).await;
    run(&mut app, &[&join, &insert(11), "COMMIT", &join, "ROLLBACK", &insert(101), "COMMIT"]).await;
    // This opens no transaction, so a pool may not end one.
    run(&mut app, &[&format!("SELECT 1 {}", tag(&xid)), &insert(102), "COMMIT"]).await;
    run(&mut app, &[&(insert(12) + &tag(&xid)), "SET autocommit = 1", &insert(103)]).await;
    assert_eq!(survivors(shop, &xid).await, "100 101 102 103");
}
