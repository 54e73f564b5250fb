//! A write that bypasses the proxy blocks a rollback only if it has changed the branch's own columns. One previewed command then gives
//! the rows that the direct write alone would have left.

use crate::shop::{Shop, kinds, pooled, run};
use atone_tests::api::atone;
use atone_tests::session::Session;
use atone_tests::{tier, wait};
use futures_util::future::join_all;
use rand::prelude::*;
use serde_json::{Value, json};
use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

const ROWS: &str = "SELECT id, n, price, note FROM product ORDER BY id";
const COLUMNS: [&str; 3] = ["n", "price", "note"];

/// Creates `product` and its `twin`, which gets only the direct writes.
async fn shop_with_products(kind: atone_tests::servers::Kind) -> (Shop, Session) {
    let shop = Shop::start(kind).await;
    let mut direct = shop.direct().await;
    let automatic =
        if kind.is_postgres() { "" } else { "DEFAULT CURRENT_TIMESTAMP(6) ON UPDATE CURRENT_TIMESTAMP(6)" };
    for table in ["product", "twin"] {
        let columns = format!(
            "id INT PRIMARY KEY, n INT, price DECIMAL(8, 2), note VARCHAR(20), worth DECIMAL(20, 2) GENERATED ALWAYS AS (n * price) STORED, \
             changed TIMESTAMP(6) NULL {automatic}"
        );
        let rows = "(1, 500, 10, 'a'), (2, 500, 20, 'b'), (3, 500, 30, 'c'), (4, 500, 40, 'd')";
        run(
            &mut direct,
            &format!(
                "CREATE TABLE {table} ({columns}); INSERT INTO {table} (id, n, price, note) VALUES {rows}"
            ),
        )
        .await;
    }
    (shop, direct)
}

async fn assert_as_twin(direct: &mut Session, context: &str) {
    let twin = direct.query(&ROWS.replace("product", "twin")).await.unwrap();
    assert_eq!(direct.query(ROWS).await.unwrap(), twin, "{context}");
}

/// Runs `atone` against the shop's coordinator. Returns the exit code, and all that it has printed.
fn command(shop: &Shop, arguments: &[&str]) -> (i32, String) {
    let (code, out, error) = atone(shop.proxy.coordinator_api().url(), arguments).unwrap();
    (code, out + &error)
}

fn json_of(shop: &Shop, arguments: &[&str]) -> Value {
    let (code, text) = command(shop, &[&["--json"], arguments].concat());
    assert_eq!(code, 0, "{arguments:?}: {text}");
    serde_json::from_str(&text).unwrap()
}

/// Confirms a preview of `atone tx resolve` with these arguments.
fn confirm(shop: &Shop, arguments: &[&str], preview: &Value) -> (i32, String) {
    let more =
        ["--confirm", preview["code"].as_str().unwrap(), "--reason", "counted \u{2713}", "--by", "ann"];
    command(shop, &[arguments, &more].concat())
}

/// An assignment that changes the column in any row.
fn assignment(rng: &mut StdRng, column: &str, writer: &str) -> String {
    match column {
        "n" => format!("n = n + {}", rng.random_range(1..9)),
        "price" => format!("price = price + {}.25", rng.random_range(0..3)),
        _ => format!("note = '{writer}{}'", rng.random::<u32>()),
    }
}

#[tokio::test]
async fn a_rollback_leaves_what_the_direct_write_alone_would() {
    for kind in kinds() {
        let (shop, mut direct) = shop_with_products(kind).await;
        let mut app = pooled(&shop).await;
        let mut outcomes = BTreeSet::new();
        for seed in 0..tier::pick(24, 300) {
            // Up to three branches change one column each, and then a direct write changes one column of a row or of all.
            let rng = &mut StdRng::seed_from_u64(seed);
            let xid = run(&mut app, "SELECT atone_create()").await;
            let mut changed = BTreeSet::new();
            let mut log = format!("{kind:?}, seed {seed}");
            for _ in 0..rng.random_range(1..=3) {
                let (id, column) = (rng.random_range(1..=2), *COLUMNS.choose(rng).unwrap());
                let sql = format!("UPDATE product SET {} WHERE id = {id}", assignment(rng, column, "branch"));
                run(&mut app, &format!("{sql} /*atone_xid='{xid}'*/")).await;
                changed.insert((id, column));
                log += &format!("\n{sql}");
            }
            let (last, column) = (rng.random_range(1..=2), *COLUMNS.choose(rng).unwrap());
            let write = format!("SET {} WHERE id <= {last}", assignment(rng, column, "direct"));
            run(&mut direct, &format!("UPDATE product {write}")).await;
            log += &format!("\ndirectly: {write}");
            let meets_row = changed.iter().any(|(id, _)| *id <= last);
            let meets_column = changed.iter().any(|(id, own)| *id <= last && *own == column);

            let status = run(&mut app, &format!("SELECT atone_rollback('{xid}')")).await;
            assert_eq!(status, if meets_column { "blocked" } else { "rolled_back" }, "{log}");
            let by_difference = ["tx", "resolve", &xid, "--difference"];
            let mut how = "undo";
            if meets_column && column == "note" {
                // A text has no difference, so the operator keeps the rows, and sets them right.
                let preview = json_of(&shop, &by_difference);
                assert_eq!(confirm(&shop, &by_difference, &preview).0, 3, "{log}");
                let by_keeping = ["tx", "resolve", &xid, "--keep-current"];
                assert_eq!(confirm(&shop, &by_keeping, &json_of(&shop, &by_keeping)).0, 0, "{log}");
                how = "keep-current";
            } else if meets_column {
                let applied = confirm(&shop, &by_difference, &json_of(&shop, &by_difference));
                assert_eq!(applied.0, 0, "{log}\n{}", applied.1);
                how = "difference";
            }
            assert_eq!(shop.proxy.coordinator_api().status(&xid).unwrap(), "rolled_back", "{log}");
            run(&mut direct, &format!("UPDATE twin {write}")).await;
            assert_as_twin(&mut direct, &log).await;

            // Nothing of that is silent.
            let record = json_of(&shop, &["resolutions", &xid]);
            let hows = Vec::from_iter(
                record["resolutions"].as_array().unwrap().iter().map(|one| one["how"].clone()),
            );
            assert_eq!(hows.contains(&json!(how)), meets_row, "{log}\n{record}");
            let timeline = command(&shop, &["tx", "show", &xid]).1;
            assert_eq!(timeline.contains("was changed by someone else"), meets_row, "{log}\n{timeline}");
            outcomes.extend(meets_row.then_some(how));
        }
        assert_eq!(outcomes, BTreeSet::from(["difference", "keep-current", "undo"]), "{kind:?}");
        assert!(
            shop.proxy.coordinator_api().counter("atone_direct_writes_kept_total").unwrap() > 0,
            "{kind:?}"
        );
    }
}

#[tokio::test]
async fn a_resolution_applies_only_as_previewed_and_is_recorded() {
    for kind in kinds() {
        let (shop, mut direct) = shop_with_products(kind).await;
        let mut app = pooled(&shop).await;
        let xid = run(&mut app, "SELECT atone_create()").await;
        run(&mut app, &format!("UPDATE product SET n = n - 1 WHERE id = 1 /*atone_xid='{xid}'*/")).await;
        run(&mut direct, "UPDATE product SET n = n + 100 WHERE id = 1").await;
        assert_eq!(run(&mut app, &format!("SELECT atone_rollback('{xid}')")).await, "blocked");
        let stock = |rows: &Value| {
            ["before", "after", "current", "becomes"]
                .map(|image| rows["rows"][0]["columns"][1][image].clone())
        };

        assert_eq!(json_of(&shop, &["tx", "resolve", "--table", "twin", "--restore"])["branches"], json!([]));
        for (how, becomes) in [("--restore", "500"), ("--keep-current", "599"), ("--difference", "600")] {
            let preview = json_of(&shop, &["tx", "resolve", "--table", "product", how]);
            assert_eq!(
                stock(&preview["branches"][0]["rows"]),
                ["500", "499", "599", becomes],
                "{kind:?} {how}"
            );
        }

        // Neither another row nor another remedy than the preview's is applied.
        let all = ["tx", "resolve", "--all", "--difference"];
        let preview = json_of(&shop, &all);
        let other_remedy = confirm(&shop, &["tx", "resolve", "--all", "--restore"], &preview);
        run(&mut direct, "UPDATE product SET n = n + 100 WHERE id = 1").await;
        for (code, text) in [other_remedy, confirm(&shop, &all, &preview)] {
            assert!(code == 1 && text.contains("preview again"), "{kind:?}: {text}");
        }
        assert_eq!(run(&mut direct, "SELECT n FROM product WHERE id = 1").await, "699");

        assert_eq!(confirm(&shop, &all, &json_of(&shop, &all)).0, 0);
        assert_eq!(run(&mut direct, "SELECT n FROM product WHERE id = 1").await, "700");
        let record = &json_of(&shop, &["resolutions", &xid])["resolutions"][0];
        assert_eq!([&record["by"], &record["reason"]], ["ann", "counted \u{2713}"], "{kind:?}");
        assert_eq!(stock(&record["rows"]), ["500", "499", "699", "700"], "{kind:?}");
        assert!(command(&shop, &["audit"]).1.contains("resolve difference"), "{kind:?}");
        assert!(
            direct.query("SELECT * FROM atone.resolutions").await.is_err(),
            "{kind:?}: an application reads the record"
        );
    }
}

/// The sample is a row as 0.8.0 stores it.
#[tokio::test]
async fn a_stored_resolution_is_read() {
    for kind in kinds() {
        let shop = Shop::start(kind).await;
        shop.admin().await.query(include_str!("../lifecycle/golden/resolutions-v1-rows.sql")).await.unwrap();
        let (code, text) = command(&shop, &["resolutions", "01MASF3S7BKZ174JJT6AYRN0T9"]);
        let words = Vec::from_iter(text.split_whitespace()).join(" ");
        assert_eq!(code, 0, "{text}");
        assert!(
            words.contains("difference ann a delivery") && words.contains("* n 50 49 149 150"),
            "{kind:?}: {text}"
        );
    }
}

/// Each session orders its own product, and rolls every second order back. Returns the number that it has sold.
async fn place_orders(
    shop: &Shop,
    id: u32,
    is_stopped: &Cell<bool>,
    placed: &Cell<u32>,
) -> Result<u32, String> {
    let mut app = pooled(shop).await;
    let mut sold = 0;
    for order in (0..).take_while(|_| !is_stopped.get()) {
        let xid = run(&mut app, "SELECT atone_create()").await;
        let sale = format!("UPDATE product SET n = n - 1 WHERE id = {id} /*atone_xid='{xid}'*/");
        app.query(&sale).await.map_err(|(_, message)| message)?;
        tokio::time::sleep(Duration::from_millis(30)).await;
        let (decision, status) =
            if order % 2 == 0 { ("rollback", "rolled_back") } else { ("commit", "committed") };
        let reached = run(&mut app, &format!("SELECT atone_{decision}('{xid}')")).await;
        if reached != status {
            return Err(format!("order {order} of product {id} is {reached}"));
        }
        sold += order % 2;
        placed.set(placed.get() + 1);
    }
    Ok(sold)
}

#[tokio::test]
async fn a_hotfix_beside_steady_orders_gives_the_right_books() {
    for kind in kinds() {
        let (shop, mut direct) = shop_with_products(kind).await;
        let (is_stopped, placed) = (Cell::new(false), Cell::new(0));
        let api = shop.proxy.coordinator_api();

        // New prices fail no order, until rollbacks have certainly met them.
        let hotfixes = async {
            wait::until("rollbacks have met new prices", async || {
                run(&mut direct, "UPDATE product SET price = price + 1; UPDATE twin SET price = price + 1")
                    .await;
                let met = api.counter("atone_direct_writes_kept_total").unwrap();
                if met >= 8 || is_stopped.get() { Ok(()) } else { Err(met) }
            })
            .await;
            is_stopped.set(true);
        };
        let orders = (1..=4).map(async |id| {
            let sold = place_orders(&shop, id, &is_stopped, &placed).await;
            is_stopped.set(true);
            sold
        });
        let (sold, ()) = tokio::join!(join_all(orders), hotfixes);
        for (id, sold) in (1..).zip(sold) {
            run(&mut direct, &format!("UPDATE twin SET n = n - {} WHERE id = {id}", sold.unwrap())).await;
        }
        assert_as_twin(&mut direct, &format!("{kind:?}, after {} orders", placed.get())).await;

        // A delivery blocks the rollback of each open order. One command resolves them all.
        let mut app = pooled(&shop).await;
        let mut open = Vec::new();
        for id in 1..=4 {
            let xid = run(&mut app, "SELECT atone_create()").await;
            for _ in 0..id {
                run(&mut app, &format!("UPDATE product SET n = n - 1 WHERE id = {id} /*atone_xid='{xid}'*/"))
                    .await;
            }
            open.push(xid);
        }
        run(&mut direct, "UPDATE product SET n = n + 100; UPDATE twin SET n = n + 100").await;
        for xid in &open {
            assert_eq!(run(&mut app, &format!("SELECT atone_rollback('{xid}')")).await, "blocked");
        }
        let resolve = ["tx", "resolve", "--table", "shop.product", "--difference"];
        assert_eq!(confirm(&shop, &resolve, &json_of(&shop, &resolve)).0, 0, "{kind:?}");
        assert_as_twin(&mut direct, &format!("{kind:?}, after the delivery")).await;
        assert_eq!(api.locks("").unwrap(), Vec::<Value>::new(), "{kind:?}");
    }
}
