//! Tags in PostgreSQL pipelines, where the proxy learns late that a transaction has ended.

use super::{create, insert, survivors, tag};
use crate::shop::Shop;
use atone_tests::postgres::raw::Raw;
use atone_tests::postgres::script::play;
use atone_tests::servers::database::APP;
use atone_tests::servers::postgres::SHOP;

pub(crate) async fn check(shop: &Shop) {
    let xid = create(&mut shop.app().await).await;
    let run = |sql: &str| format!("P - {sql}\nB - -\nE - 0\n");
    let (read, tagged) =
        (run(&format!("SELECT v FROM t {}", tag(&xid))), |id| run(&(insert(id) + &tag(&xid))));
    let (begin, commit, plain) = (run("BEGIN"), run("COMMIT"), |id| run(&insert(id)));
    let scripts = [
        // The JDBC driver sends BEGIN with the first statement.
        format!("{begin}{}S\n{}S\n{commit}S\n{}S", tagged(10), plain(11), plain(100)),
        // One implicit transaction, then two.
        format!("{read}{}S", plain(12)),
        format!("{read}s\n{}s\n< Z\n< Z", plain(101)),
        format!("{begin}{}{commit}{}S", tagged(13), plain(102)),
        format!("{begin}{read}S\n{commit}{begin}{}{commit}S", plain(103)),
        format!(
            "q SELECT 1\nq BEGIN\nq SELECT 1 {}\nq {}\nq COMMIT\n{}",
            tag(&xid),
            insert(14),
            "< Z\n".repeat(5)
        ),
        format!(
            "{begin}P - SELECT set_config($1, $2, true)\nB - - atone.xid | {xid}\nE - 0\n{}{commit}S",
            plain(15)
        ),
        // The JDBC driver splits a text at its semicolons, and its tag goes with the last part.
        format!("{begin}{}{}{}S\n{commit}S", plain(20), plain(21), tagged(22)),
        format!("{begin}{}{commit}{}S", plain(104), tagged(23)),
    ];
    let connect = async || {
        Ok(Raw::connect(shop.proxy.port(shop.kind), APP, SHOP, &[("search_path", "shop")]).await?.gathering())
    };
    for script in scripts {
        let log = play(&script, connect).await.unwrap();
        assert!(!log.iter().any(|line| line.starts_with("  E")), "{log:#?}");
    }
    let late = [
        format!("{}H\n{}S", plain(16), tagged(17)),
        format!(
            "q SELECT 1\nq BEGIN\nq {}\nq {} {}\nq COMMIT\n{}",
            insert(18),
            insert(19),
            tag(&xid),
            "< Z\n".repeat(5)
        ),
    ];
    for script in late {
        let log = play(&script, connect).await.unwrap();
        assert!(log.iter().any(|line| line.contains("already written")), "{log:#?}");
    }
    assert_eq!(shop.totals().await, "17 30");
    assert_eq!(survivors(shop, &xid).await, "100 101 102 103 104");
}
