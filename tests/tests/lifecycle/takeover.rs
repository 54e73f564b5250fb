//! After a proxy crashes, any other proxy of the same database undoes its branches.

use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::SERVICE;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};
use atone_tests::session::Session;
use atone_tests::wait;

#[tokio::test]
async fn another_proxy_undoes_what_a_dead_one_has_written() {
    for kind in [Kind::MySql, Kind::Maria, Kind::Pg15, Kind::Pg18] {
        let (database, coordinator) =
            (Database::lease(kind).unwrap(), Coordinator::start(Profile::Debug).unwrap());
        let postgres = kind.is_postgres();
        let home = if postgres { "public" } else { "mysql" };
        let mut dba = Session::open_as(SERVICE, kind, database.port(), home).await.unwrap();
        let schema = if postgres { "CREATE SCHEMA shop" } else { "CREATE DATABASE shop" };
        let table = "CREATE TABLE shop.t (id INT PRIMARY KEY, v INT)";
        for text in [schema, table, "INSERT INTO shop.t VALUES (1, 10)"] {
            dba.query(text).await.unwrap();
        }
        if postgres {
            dba.query("GRANT USAGE ON SCHEMA shop TO app").await.unwrap();
            dba.query("GRANT ALL ON shop.t TO app").await.unwrap();
        }
        let proxy = || Proxy::start(Profile::Debug, Some(&coordinator.grpc()), &[&database]).unwrap();
        let (first, _second) = (proxy(), proxy());
        let mut app = Session::open(kind, first.port(kind), "shop").await.unwrap();
        let xid =
            wait::until("a transaction is begun", async || app.query("SELECT atone_begin()").await).await;
        app.query("UPDATE t SET v = 11").await.unwrap();
        drop((app, first));
        assert_eq!(dba.query("SELECT v FROM shop.t").await.unwrap()[0][0], "11", "{kind:?}");
        let (code, answer) = coordinator.api().rollback(&xid[0][0]).unwrap();
        assert_eq!((code, &answer["status"]), (200, &"rolled_back".into()), "{kind:?}: {answer}");
        assert_eq!(dba.query("SELECT v FROM shop.t").await.unwrap()[0][0], "10", "{kind:?}");
    }
}
