//! The reply to an autocommit write in an XA branch has the server's own numbers, whatever their length.

use atone_tests::mysql::{Raw, packet::PayloadReader, raw::Capabilities, response::Response};
use atone_tests::servers::{Database, Kind, Proxy, atone::Section, database::APP, database::SERVICE};
use atone_tests::session::Session;

/// The affected rows and the insert id of a statement's OK packet.
async fn numbers(raw: &mut Raw, sql: &str) -> [u64; 2] {
    raw.command(&raw.query(sql.as_bytes())).await.unwrap();
    let reply = raw.answer(Response::Results).await.unwrap();
    assert_eq!(reply[0].kind(), 0, "{sql}: {}", String::from_utf8_lossy(&reply[0].body));
    let mut reader = PayloadReader(&reply[0].body[1..]);
    [reader.lenenc(), reader.lenenc()]
}

#[tokio::test]
async fn affected_rows_and_insert_ids_reach_every_client_unchanged() {
    for kind in Kind::mysql_servers() {
        let database = Database::lease(kind).unwrap();
        let mut admin = Session::open_as(SERVICE, kind, database.port(), "mysql").await.unwrap();
        admin.query("CREATE SCHEMA shop").await.unwrap();
        admin.query("CREATE TABLE shop.t (id BIGINT AUTO_INCREMENT PRIMARY KEY)").await.unwrap();
        let section = Section::new(kind.resource(), &database.url(), "mode = \"xa\"");
        let proxy = Proxy::serving(None, &[section]).unwrap();
        for capabilities in [Capabilities::Old, Capabilities::New] {
            let mut raw = Raw::connect(proxy.port(kind), APP, "shop", capabilities).await.unwrap();
            // A number takes 1, 3, 4 or 9 bytes. All bits are set in these, so that none can be cleared unnoticed.
            for rows in [1, 250, 511] {
                for id in [1_023, 65_535, 16_777_215, 1_099_511_627_775] {
                    let values = Vec::from_iter((id + 1 - rows..=id).map(|id| format!("({id})"))).join(", ");
                    let xid = raw.one("SELECT atone_create()").await.unwrap();
                    let insert = format!("/*atone_xid='{xid}'*/ INSERT INTO t VALUES {values}");
                    assert_eq!(numbers(&mut raw, &insert).await, [rows, id], "{kind:?}, {capabilities:?}");
                    assert_eq!(
                        raw.one(&format!("SELECT atone_rollback('{xid}')")).await.unwrap(),
                        "rolled_back"
                    );
                }
            }
        }
    }
}
