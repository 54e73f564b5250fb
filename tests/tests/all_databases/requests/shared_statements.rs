//! A driver keeps a prepared statement for each text, and so for each tag.

use crate::shop::{Shop, pooled, run};
use atone_tests::mysql::raw::Capabilities;
use atone_tests::servers::{Kind, database::APP, postgres::SHOP};
use atone_tests::{mysql, postgres};

const REQUESTS: usize = 30;

pub(crate) async fn check(shop: &Shop) {
    let (mut app, mut xids) = (pooled(shop).await, Vec::new());
    for _ in 0..REQUESTS {
        xids.push(run(&mut app, "SELECT atone_create('request', 600000)").await);
    }
    match shop.kind.is_postgres() {
        true => on_postgres(shop, &xids).await,
        false => on_mysql(shop, &xids).await,
    }
    // Each execution has joined the transaction of its own handle.
    for (at, xid) in xids.iter().enumerate() {
        run(&mut app, &format!("SELECT atone_{}('{xid}')", if at % 2 == 0 { "commit" } else { "rollback" }))
            .await;
    }
    let kept = Vec::from_iter((0..REQUESTS).step_by(2).map(|at| (100 + at).to_string())).join(" ");
    assert_eq!(
        run(&mut app, "SELECT id FROM t WHERE id >= 100 AND id < 200 ORDER BY id").await,
        kept,
        "{:?}",
        shop.kind
    );
    assert_eq!(
        run(&mut app, "SELECT id, s FROM t WHERE id >= 200 ORDER BY id").await,
        "200 again",
        "{:?}",
        shop.kind
    );
}

/// Tags come last, first, or after a semicolon.
fn tagged(sql: &str, xid: &str, at: usize) -> String {
    match at % 3 {
        0 => format!("{sql} /*atone_xid='{xid}'*/"),
        1 => format!(
            "/*traceparent='00-{:032x}-00f067aa0ba902b7-01',tracestate='atone%3D{xid}'*/ {sql}",
            at + 1
        ),
        _ => format!("{sql}; /*atone_xid='{xid}'*/"),
    }
}

async fn on_mysql(shop: &Shop, xids: &[String]) {
    let mut script = String::new();
    for (at, xid) in xids.iter().enumerate() {
        script += &format!("P s{at} {}\n", tagged("INSERT INTO t (id, s) VALUES (?, ?)", xid, at));
        script += &format!("E s{at} {} | {}\n", 100 + at, if at == 0 { "'text" } else { "7" });
    }
    // The first handle still has its own parameter types.
    script += "A s0 200 | 'again\nA s1 201 | 8\n";
    // MySQL prepares a statement again by itself when a parameter's type changes, and counts that under both names.
    let count = "Q SHOW SESSION STATUS WHERE Variable_name IN ('Com_stmt_prepare', 'Com_stmt_reprepare')\n";
    script += count;
    script.extend((1..REQUESTS).map(|at| format!("C s{at}\n")));
    script += "L s0 1 long\nR s0\nC s0\n";
    script += &format!("P again {}\n{count}", tagged("INSERT INTO t (id, s) VALUES (?, ?)", &xids[0], 0));
    let port = shop.proxy.port(shop.kind);
    let connect = async || mysql::Raw::connect(port, APP, "shop", Capabilities::Old).await;
    let log = mysql::script::play(&script, connect).await.unwrap();
    assert!(!log.iter().any(|line| line.contains("atone:") || line.contains("Unknown prepared")), "{log:#?}");
    // The server has prepared it once, and again after its last handle was closed. On MySQL the proxy also prepares it again whenever
    // the second parameter changes between a string and a number: three times before the first count, and once for the long data.
    let expected = if shop.kind == Kind::Maria { [1, 2] } else { [4, 6] };
    let values = |name: &'static str| {
        // The name is followed by the value's length, as `\x01`.
        log.iter().filter_map(move |line| line.split_once(name)?.1.get(4..)?.parse::<usize>().ok())
    };
    let requested = values("Com_stmt_prepare").zip(values("Com_stmt_reprepare")).map(|(all, own)| all - own);
    assert_eq!(Vec::from_iter(requested), expected, "{log:#?}");
}

async fn on_postgres(shop: &Shop, xids: &[String]) {
    let mut script = String::new();
    for (at, xid) in xids.iter().enumerate() {
        script +=
            &format!("P s{at} {}\nD S s{at}\nS\n", tagged("INSERT INTO t (id, s) VALUES ($1, $2)", xid, at));
        script += &format!("B - s{at} {} | text\nE - 0\nS\n", 100 + at);
        script += &format!(
            "P r{at} {}\nB - r{at} 1\nE - 0\nS\n",
            tagged("SELECT v FROM t WHERE id = $1", xid, at / 3 * 3)
        );
    }
    let count = |text| {
        format!("Q SELECT 'count ' || count(*) FROM pg_prepared_statements WHERE statement LIKE '{text}%'\n")
    };
    script += &format!(
        "B - s0 200 | again\nE - 0\nS\n{}Q EXECUTE r1 (2)\nQ DEALLOCATE r1\nQ DEALLOCATE \"r2\"\n",
        count("SELECT v")
    );
    script.extend((0..REQUESTS).map(|at| format!("C S r{at}\n")));
    script += &format!("S\n{}", count("SELECT v"));
    let port = shop.proxy.port(shop.kind);
    // At `read_committed`, the untagged EXECUTE would wait for the undecided inserts.
    let settings = [("search_path", "shop"), ("atone.isolation", "read_uncommitted")];
    let connect = async || postgres::Raw::connect(port, APP, SHOP, &settings).await;
    let log = postgres::script::play(&script, connect).await.unwrap();
    assert!(!log.iter().any(|line| line.starts_with("  E")), "{log:#?}");
    let counts = Vec::from_iter(log.iter().filter(|line| line.starts_with("  D") && line.contains("count ")));
    assert!(counts[0].contains("count 1") && counts[1].contains("count 0"), "{counts:?}");

    // A text whose Parse has failed is not shared.
    let later = |at: usize| format!("P n{at} {}\nS\n", tagged("SELECT * FROM later", &xids[at], 0));
    let script = format!("{}Q CREATE TABLE later (a INT)\n{}B - n1\nE - 0\nS\n", later(0), later(1));
    let log = postgres::script::play(&script, connect).await.unwrap();
    assert_eq!(log.iter().filter(|line| line.starts_with("  E")).count(), 1, "{log:#?}");
}
