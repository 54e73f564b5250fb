//! Commands that the proxy does not know, such as those of replication.

use crate::case::schema;
use atone_tests::mysql::Raw;
use atone_tests::mysql::raw::Capabilities;
use atone_tests::mysql::response::Response;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::{APP, SERVICE};
use atone_tests::servers::{Database, Kind, Proxy};
use atone_tests::sql;
use mysql_async::prelude::Queryable;

/// COM_BINLOG_DUMP from the start of the first file, as replica 9.
const BINLOG_DUMP: &[u8] = b"\x12\x04\0\0\0\0\0\x09\0\0\0";

async fn fails(raw: &mut Raw, payload: &[u8]) -> bool {
    raw.command(payload).await.unwrap();
    raw.answer(Response::Results).await.unwrap()[0].body[0] == 0xff
}

#[tokio::test]
async fn a_session_is_still_inspected_after_one_that_the_server_rejects() {
    let schema = schema("unknown_commands", "CREATE TABLE t (id INT PRIMARY KEY);\n").await;
    for kind in Kind::mysql_servers() {
        for command in [BINLOG_DUMP, b"\x55", &vec![0x55; 2 << 20]] {
            let (port, before) = (schema.fixture.proxy.port(kind), schema.dump(kind).await);
            let raw = &mut Raw::connect(port, APP, &schema.name, Capabilities::Old).await.unwrap();
            let xid = raw.one("SELECT atone_create('', 600000)").await.unwrap();
            assert!(fails(raw, command).await);
            assert!(
                !fails(raw, format!("\x03INSERT INTO t VALUES (1) /*atone_xid='{xid}'*/").as_bytes()).await
            );
            schema.fixture.api().rollback(&xid).unwrap();
            assert_eq!(schema.wait_until_idle(&xid).await, "rolled_back");
            assert_eq!(schema.dump(kind).await, before, "{kind:?}: the tag was ignored");
            assert!(fails(raw, b"\x03USE atone").await);
        }
    }
}

#[tokio::test]
async fn a_replica_receives_the_binary_log() {
    let server = Database::start_with_options(Kind::Maria, &["--log-bin", "--binlog-checksum=NONE"]).unwrap();
    let proxy = Proxy::start(Profile::Debug, None, &[&server]).unwrap();
    let mut replica =
        Raw::connect(proxy.port(Kind::Maria), SERVICE, "mysql", Capabilities::Old).await.unwrap();
    assert!(!fails(&mut replica, b"\x03SET @mariadb_slave_capability = 4").await);
    replica.command(BINLOG_DUMP).await.unwrap();
    let mut direct = sql::connect(server.port(), SERVICE, None).await.unwrap();
    direct.query_drop("CREATE DATABASE replicated").await.unwrap();
    loop {
        let event = replica.message().await.unwrap().remove(0).body;
        assert_eq!(event[0], 0, "{}", event.escape_ascii());
        if event.ends_with(b"CREATE DATABASE replicated") {
            break;
        }
    }
}
