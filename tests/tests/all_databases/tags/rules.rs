//! `local_writes = "refuse"`, `require_xid` and `exclude_tables`.

use super::{create, insert, misuse, run, survivors, tag};
use crate::shop::Shop;

const EXCLUDED: &str = "exclude_tables = [\"next_id\", \"shop.audit\"]";

pub(crate) async fn check(shop: &mut Shop) {
    let function = match shop.kind.is_postgres() {
        true => format!("CREATE FUNCTION f() RETURNS INT LANGUAGE sql AS '{} RETURNING id'", insert(50)),
        false => format!("CREATE FUNCTION f() RETURNS INT DETERMINISTIC BEGIN {}; RETURN 1; END", insert(50)),
    };
    let tables = [
        "CREATE TABLE next_id (n INT)",
        "INSERT INTO next_id VALUES (0)",
        "CREATE TABLE audit (id INT PRIMARY KEY)",
    ];
    run(&mut shop.direct().await, &tables).await;
    match shop.kind.is_postgres() {
        true => run(&mut shop.direct().await, &[&function]).await,
        false => run(&mut shop.admin().await, &["USE shop", &function]).await,
    }
    for keys in ["local_writes = \"refuse\"", "local_writes = \"pass\"\nrequire_xid = [\"app\"]"] {
        shop.restart_with(&format!("{keys}\n{EXCLUDED}"));
        an_untagged_write_is_refused(shop).await;
    }
    shop.restart_with(&format!("require_xid = [\"another\"]\n{EXCLUDED}"));
    excluded_tables_are_neither_locked_nor_undone(shop).await;
}

async fn an_untagged_write_is_refused(shop: &Shop) {
    let mut app = shop.app().await;
    let xid = create(&mut app).await;
    let call =
        if shop.kind.is_postgres() { "DO $$ BEGIN PERFORM f(); COMMIT; END $$" } else { "SET @a = f()" };
    let large = insert(10) + &" ".repeat(1 << 20);
    for write in [&insert(10), "UPDATE t SET v = 0", "SELECT 1; DELETE FROM t", "SELECT f()", call, &large] {
        misuse(&mut app, write, "has no xid").await;
    }
    app.execute("DELETE FROM t").await.expect_err("a prepared write");
    run(&mut app, &["BEGIN"]).await;
    misuse(&mut app, &insert(10), "has no xid").await;
    run(&mut app, &["ROLLBACK", "BEGIN", &(insert(11) + &tag(&xid)), &insert(12), "COMMIT"]).await;
    run(
        &mut app,
        &["SELECT count(*) FROM t", "UPDATE next_id SET n = 0", "CREATE TABLE u (a INT)", "DROP TABLE u"],
    )
    .await;
    assert_eq!(shop.totals().await, "4 30");
    assert_eq!(survivors(shop, &xid).await, "");
}

async fn excluded_tables_are_neither_locked_nor_undone(shop: &Shop) {
    let (mut app, mut other) = (shop.app().await, shop.app().await);
    let xid = create(&mut app).await;
    let (next, tagged) = ("UPDATE next_id SET n = n + 1", |sql: &str| format!("{sql} {}", tag(&xid)));
    run(&mut app, &[&tagged(next), &insert(100), "BEGIN", next, &tagged(&insert(10)), next]).await;
    app.execute("INSERT INTO audit VALUES (1)").await.unwrap();
    run(&mut app, &["SELECT id FROM audit WHERE id = 1 FOR UPDATE", "COMMIT"]).await;
    run(&mut app, &["BEGIN", &tagged("SELECT n FROM next_id FOR UPDATE"), next, "COMMIT"]).await;
    let locks = shop.proxy.coordinator_api().locks(&format!("xid={xid}")).unwrap();
    assert!(locks.len() == 1 && locks[0].to_string().contains("shop.t"), "{locks:?}");
    run(&mut other, &[next, "UPDATE audit SET id = 2"]).await;
    assert_eq!(survivors(shop, &xid).await, "100");
    assert_eq!(other.query("SELECT n, id FROM next_id, audit").await.unwrap(), [["5", "2"]]);
}
