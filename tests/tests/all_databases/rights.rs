//! No account gains rights through the undo log or through another session's xid.

use crate::shop::Shop;
use atone_tests::api::atone;
use atone_tests::servers::Kind;

#[tokio::test]
#[ignore = "extended tier"]
async fn on_mysql() {
    let shop = Shop::start(Kind::MySql).await;
    an_error_names_the_holder_but_cannot_decide_it(&shop).await;
    a_copied_undo_record_is_not_applied(&shop).await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn on_postgres() {
    let shop = Shop::start(Kind::Pg15).await;
    an_error_names_the_holder_but_cannot_decide_it(&shop).await;
    clients_cannot_write_the_undo_table(&shop).await;
    a_copied_undo_record_is_not_applied(&shop).await;
}

async fn an_error_names_the_holder_but_cannot_decide_it(shop: &Shop) {
    let ((mut holder, xid), mut other) = (shop.global().await, shop.app().await);
    holder.query("UPDATE t SET v = 11 WHERE id = 1").await.unwrap();
    let (_, message) = other.query("UPDATE t SET v = 12 WHERE id = 1").await.unwrap_err();
    let prefix = &xid[..14];
    assert!(message.contains(prefix) && !message.contains(&xid[..15]), "{message}");
    for function in ["atone_commit", "atone_rollback"] {
        other.query(&format!("SELECT {function}('{prefix}')")).await.expect_err(function);
    }

    let api = shop.proxy.coordinator_api();
    for command in [&["tx", "show", prefix][..], &["locks", "list", "--xid", prefix]] {
        let (code, shown, error) = atone(api.url(), command).unwrap();
        assert!(code == 0 && shown.contains(&xid), "{command:?}: {shown}{error}");
    }
    assert_eq!(api.status(&xid).unwrap(), "active");

    assert_eq!(holder.query("SELECT atone_rollback()").await.unwrap(), [["rolled_back"]]);
    let (mut second, committed) = shop.global().await;
    second.query("SELECT atone_commit()").await.unwrap();
    for xid in [&xid, &committed] {
        let (_, timeline, _) = atone(api.url(), &["tx", "show", xid]).unwrap();
        let decision = timeline.lines().find(|line| line.contains("by app"));
        assert!(decision.is_some_and(|line| line.contains(shop.kind.resource())), "{timeline}");
    }
}

async fn clients_cannot_write_the_undo_table(shop: &Shop) {
    let row = "VALUES ('x', 1, 0, 1, 'NORMAL', '')";
    let statements = [
        format!("INSERT INTO atone.undo_log {row}"),
        format!("insert into \"atone\" . UNDO_LOG {row}"),
        format!("WITH i AS (INSERT INTO atone.undo_log {row}) SELECT 1"),
        format!("DO $$ BEGIN EXECUTE 'INSERT INTO atone.undo_' || $v$log {row}$v$; END $$"),
        format!("SET search_path = atone; INSERT INTO undo_log {row}"),
    ];
    for statement in &statements {
        let (code, message) = shop.app().await.query(statement).await.expect_err(statement);
        assert_eq!(code, "42501", "{statement}: {message}");
        shop.app().await.execute(statement).await.expect_err(statement);
        let (mut app, _) = shop.global().await;
        app.query(statement).await.expect_err(statement);
        app.query("SELECT atone_rollback()").await.unwrap();
    }
    let count = "SELECT count(*) FROM atone.undo_log WHERE xid = 'x'";
    assert_eq!(shop.admin().await.query(count).await.unwrap(), [["0"]]);
}

async fn a_copied_undo_record_is_not_applied(shop: &Shop) {
    let ((mut victim, genuine), (mut copier, forged)) = (shop.global().await, shop.global().await);
    victim.query("UPDATE t SET v = 11 WHERE id = 1").await.unwrap();
    copier.query("UPDATE t SET v = 22 WHERE id = 2").await.unwrap();
    let copy = format!(
        "UPDATE atone.undo_log SET record = (SELECT max(record) FROM \
         (SELECT DISTINCT record FROM atone.undo_log WHERE xid = '{genuine}') r) WHERE xid = '{forged}'"
    );
    let copy = if shop.kind.is_postgres() { copy.replace("max(record)", "record") } else { copy };
    shop.admin().await.query(&copy).await.unwrap();

    let status = copier.query("SELECT atone_rollback()").await;
    let (_, shown) = shop.proxy.coordinator_api().transaction(&forged).unwrap();
    assert_eq!(shown["status"], "blocked", "{status:?}");
    assert!(shown.to_string().contains("not authentic"), "{shown}");
    assert_eq!(shop.totals().await, "2 33");
    assert_eq!(victim.query("SELECT atone_rollback()").await.unwrap(), [["rolled_back"]]);
    assert_eq!(shop.totals().await, "2 32");
}
