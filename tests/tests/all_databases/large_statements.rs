//! Very long and very deep statements get the server's answer or a refusal, in bounded memory.

use crate::shop::Shop;
use atone_tests::servers::Kind;
use atone_tests::{load, tier};

const MIB: usize = 1 << 20;

fn list(numbers: impl Iterator<Item = usize>, element: impl Fn(usize) -> String) -> String {
    numbers.map(element).collect::<Vec<_>>().join(",")
}

/// An INSERT of about this size, and its number of rows.
fn insert(size: usize, text_length: usize) -> (String, usize) {
    let (text, count) = ("x".repeat(text_length), size / (text_length + 14));
    (format!("INSERT INTO t VALUES {}", list(100..100 + count, |id| format!("({id},0,'{text}')"))), count)
}

/// Expressions that a recursive parser handles with one stack frame per repetition.
fn deep_expressions(count: usize) -> Vec<String> {
    let nested = |open: &str, close: &str| format!("{}1{}", open.repeat(count), close.repeat(count));
    vec![
        nested("", "+0"),
        format!("CASE WHEN {}TRUE THEN 1 END", "id = 0 OR ".repeat(count)),
        nested("(", ")"),
        nested("- ", ""),
        nested("ABS(", ")"),
        nested("(SELECT ", ")"),
        nested("CASE WHEN TRUE THEN ", " END"),
    ]
}

async fn deep_statements(shop: &Shop) {
    for expression in
        tier::pick(vec![30, 40_000], vec![30, 900, 40_000]).into_iter().flat_map(deep_expressions)
    {
        let (sql, start) = (format!("UPDATE t SET v = {expression} WHERE id = 1"), &expression[..20]);
        let place = format!("{:?}, {} bytes of {start}", shop.kind, expression.len());
        let reset = async || shop.direct().await.query("UPDATE t SET v = 10 WHERE id = 1").await.unwrap();
        let expected = shop.direct().await.query(&sql).await.map_err(|(code, _)| code);
        reset().await;
        assert_eq!(shop.app().await.query(&sql).await.map_err(|(code, _)| code), expected, "{place}");
        reset().await;

        let (mut app, _) = shop.global().await;
        match app.query(&sql).await {
            Err((_, message)) if message.starts_with("atone: ") => {
                assert!(
                    message.contains("over ") || message.contains("limit") || expected.is_err(),
                    "{place}: {message}"
                );
            }
            answer => assert_eq!(answer.is_ok(), expected.is_ok(), "{place}: {answer:?}"),
        }
        assert_eq!(app.query("SELECT atone_rollback()").await.unwrap(), [["rolled_back"]], "{place}");
        assert_eq!(shop.totals().await, "2 30", "{place}");
    }
}

async fn a_long_in_list_is_captured(shop: &Shop) {
    let (mut app, _) = shop.global().await;
    let sql =
        format!("UPDATE t SET v = v + 1 WHERE id IN ({})", list((2..100_002).rev(), |id| id.to_string()));
    app.query(&sql).await.unwrap();
    assert_eq!(shop.totals().await, "2 31");
    assert_eq!(app.query("SELECT atone_rollback()").await.unwrap(), [["rolled_back"]]);
    assert_eq!(shop.totals().await, "2 30");
}

async fn a_statement_over_the_limit_is_checked_by_table(shop: &Shop) {
    let sql = format!("UPDATE t SET v = 5 WHERE id = 1 AND {}TRUE", "TRUE AND ".repeat(500_000));
    let (mut holder, _) = shop.global().await;
    let (code, message) = holder.query(&sql).await.unwrap_err();
    assert!(["1235", "0A000"].contains(&&*code) && message.contains("1000000 tokens"), "{code}: {message}");
    holder.query("UPDATE t SET v = 11 WHERE id = 1").await.unwrap();
    let (_, message) = shop.app().await.query(&sql).await.unwrap_err();
    assert!(message.contains("locked by global transaction"), "{message}");
    assert_eq!(holder.query("SELECT atone_rollback()").await.unwrap(), [["rolled_back"]]);
    shop.app().await.query(&sql).await.unwrap();
    assert_eq!(shop.totals().await, "2 25");
}

async fn memory_is_bounded(shop: &mut Shop, size: usize) {
    let (sql, count) = insert(size, 1);
    shop.proxy.restart_to_measure_memory().unwrap();
    let mut app = shop.app().await;
    app.query("UPDATE t SET v = 10 WHERE id = 1").await.unwrap();
    let before = shop.proxy.reset_peak_memory().unwrap();
    app.query(&sql).await.unwrap();
    let growth = shop.proxy.peak_memory().unwrap().saturating_sub(before);
    assert!(growth < 8 * sql.len() + 32 * MIB, "{:?}: {} MiB", shop.kind, growth / MIB);
    assert_eq!(shop.totals().await, format!("{} 30", count + 2));
    shop.direct().await.query("DELETE FROM t WHERE id > 2").await.unwrap();
}

#[tokio::test]
#[ignore = "full tier"]
async fn long_and_deep_statements() {
    for kind in [Kind::MySql, Kind::Pg15] {
        let mut shop = Shop::start(kind).await;
        memory_is_bounded(&mut shop, MIB).await;
        deep_statements(&shop).await;
        a_long_in_list_is_captured(&shop).await;
    }
}

#[tokio::test]
#[ignore = "full tier"]
async fn statements_of_many_megabytes() {
    let _alone = load::run_alone();
    for kind in [Kind::MySql, Kind::Maria, Kind::Pg18] {
        let mut shop = Shop::start(kind).await;
        memory_is_bounded(&mut shop, 5 * MIB).await;

        let ((sql, count), (mut app, xid)) = (insert(16 * MIB + 4096, 800), shop.global().await);
        app.query(&sql).await.unwrap();
        assert_eq!(shop.totals().await, format!("{} 30", count + 2));
        app.query("SELECT atone_rollback()").await.unwrap();
        let api = shop.proxy.coordinator_api();
        let finished = async || api.status(&xid).ok().filter(|status| status == "rolled_back").ok_or(&xid);
        atone_tests::wait::until("the rollback is finished", finished).await;
        assert_eq!(shop.totals().await, "2 30");

        a_statement_over_the_limit_is_checked_by_table(&shop).await;
    }
}
