//! The simplest installation: one proxy with an embedded coordinator and one database, killed with kill -9.

use atone_tests::servers::binaries::Profile;
use atone_tests::servers::{Database, Kind, Proxy, database::SERVICE};
use atone_tests::{sql, wait};
use mysql_async::prelude::Queryable;

#[tokio::test]
async fn a_proxy_with_its_own_coordinator() {
    for kind in Kind::MYSQL_FAMILY {
        let database = Database::lease(kind).unwrap();
        let mut proxy = Proxy::start(Profile::Debug, None, &[&database]).unwrap();
        let mut service = sql::connect(database.port(), SERVICE, None).await.unwrap();
        service.query_drop("CREATE DATABASE shop").await.unwrap();
        service.query_drop("CREATE TABLE shop.t (id INT PRIMARY KEY, v INT)").await.unwrap();
        service.query_drop("INSERT INTO shop.t VALUES (1, 10)").await.unwrap();
        let before = sql::dump(&mut service, "shop").await.unwrap();

        let mut conn = sql::connect_app(proxy.port(kind), "shop").await.unwrap();
        sql::begin(&mut conn).await.unwrap();
        conn.query_drop("UPDATE t SET v = 11").await.unwrap();
        assert_eq!(sql::rollback(&mut conn).await.unwrap(), "rolled_back");
        assert_eq!(sql::dump(&mut service, "shop").await.unwrap(), before);

        // Proxy and coordinator crash after a branch has committed locally. They undo it after the restart.
        let xid = sql::one(&mut conn, "SELECT atone_begin('dies', 6000)").await.unwrap().unwrap();
        conn.query_drop("UPDATE t SET v = 12").await.unwrap();
        proxy.kill9();
        assert_ne!(sql::dump(&mut service, "shop").await.unwrap(), before);
        proxy.restart().unwrap();
        let api = proxy.coordinator_api();
        wait::until("the timeout has undone it", async || match api.status(&xid) {
            Ok(status) if status == "rolled_back" => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await;
        assert_eq!(sql::dump(&mut service, "shop").await.unwrap(), before);
        assert!(api.locks("").unwrap().is_empty());
        assert!(proxy.stop().unwrap().success(), "SIGTERM ends it well");
    }
}
