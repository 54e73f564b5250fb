//! PostgreSQL: a client names another database of the server at a proxy's port.

use crate::shop::{Shop, run};
use atone_tests::postgres::Raw;
use atone_tests::servers::atone::Section;
use atone_tests::servers::database::APP;
use atone_tests::servers::postgres::SHOP;
use atone_tests::servers::{Kind, Proxy};

#[tokio::test]
async fn a_listener_refuses_the_database_of_another_proxy() {
    let shop = Shop::start(Kind::Pg15).await;
    let port = shop.proxy.port(shop.kind);
    run(&mut shop.admin().await, "CREATE DATABASE second OWNER app").await;
    let mut unprotected = Raw::connect(port, APP, "second", &[]).await.unwrap();
    unprotected.query("CREATE TABLE t AS SELECT 1").await.unwrap();

    let url = shop.database().url().replace(&format!("/{SHOP}"), "/second");
    let other = Proxy::serving(None, &[Section::new(shop.kind.resource(), &url, "")]).unwrap();
    for (port, own, foreign) in [(port, SHOP, "second"), (other.port(shop.kind), "second", SHOP)] {
        Raw::connect(port, APP, own, &[]).await.unwrap().query("SELECT 1").await.unwrap();
        let refusal = Raw::connect(port, APP, foreign, &[]).await.err().expect(foreign).to_string();
        assert!(refusal.contains(&format!("whose [[database]] names '{foreign}'")), "{refusal}");
    }
}
