//! Executions whose values are too large for one frame, or arrive ahead of them as long data.

use crate::case::impatient_schema;
use atone_tests::fixture::Schema;
use atone_tests::form::tagged;
use atone_tests::mysql::raw::{Capabilities, Raw};
use atone_tests::servers::{Kind, database::APP};
use atone_tests::sql;
use mysql_async::prelude::Queryable;

const BLOB: u8 = 0xfc;
const VAR_STRING: u8 = 0xfd;
const LOCK_WAIT_TIMEOUT: u16 = 1205;
const TABLE_NOT_LOCKED: u16 = 1100;
/// The length of a value that needs a second frame.
const TWO_FRAMES: usize = 17_000_000;

/// A client that sends the protocol's commands itself, because drivers choose how a value is sent.
struct Client(Raw);

impl Client {
    async fn connect(schema: &Schema<'_>, kind: Kind) -> Self {
        let port = schema.fixture.proxy.port(kind);
        Self(Raw::connect(port, APP, &schema.name, Capabilities::Old).await.unwrap())
    }

    /// Sends a command that returns no rows. Gives its affected rows, or its error code.
    async fn send(&mut self, command: &[u8]) -> Result<u8, u16> {
        self.0.command(command).await.unwrap();
        match self.0.message().await.unwrap()[0].body[..] {
            [0, affected, ..] => Ok(affected),
            [0xff, low, high, ..] => Err(u16::from_le_bytes([low, high])),
            _ => panic!("the command has returned rows"),
        }
    }

    async fn query(&mut self, sql: &str) -> Result<u8, u16> {
        self.send(&[b"\x03", sql.as_bytes()].concat()).await
    }

    /// Prepares a statement with one parameter and no result, and returns its id.
    async fn prepare(&mut self, sql: &str) -> Vec<u8> {
        self.0.command(&[b"\x16", sql.as_bytes()].concat()).await.unwrap();
        let reply = self.0.message().await.unwrap().remove(0).body;
        assert_eq!(reply[0], 0, "{sql}: {}", String::from_utf8_lossy(&reply));

        // The parameter's definition and an EOF packet follow.
        self.0.message().await.unwrap();
        self.0.message().await.unwrap();
        reply[1..5].to_vec()
    }

    /// Executes a statement. `value` is its parameter's encoded value, and is empty if that was sent as long data.
    async fn execute(&mut self, id: &[u8], value_type: u8, value: &[u8]) -> Result<u8, u16> {
        // These are the flags, the iteration count, the NULL bitmap, and the byte that announces the types.
        let options = [0, 1, 0, 0, 0, 0, 1];
        self.send(&[b"\x17", id, &options, &[value_type, 0], value].concat()).await
    }

    /// Runs a statement whose parameter makes the execution longer than one frame.
    async fn execute_large(&mut self, sql: &str) -> Result<u8, u16> {
        let id = self.prepare(sql).await;
        let value = [&[0xfe][..], &(TWO_FRAMES as u64).to_le_bytes(), &vec![b'x'; TWO_FRAMES]].concat();
        self.execute(&id, BLOB, &value).await
    }

    /// Runs a statement with a short parameter, which `is_long_data` sends ahead of the execution.
    async fn execute_with(&mut self, sql: &str, value_type: u8, is_long_data: bool) -> Result<u8, u16> {
        let value = "a";
        let id = self.prepare(sql).await;
        if !is_long_data {
            return self.execute(&id, value_type, &[&[1], value.as_bytes()].concat()).await;
        }
        self.0.command(&[b"\x18", &id[..], &[0, 0], value.as_bytes()].concat()).await.unwrap();
        self.execute(&id, value_type, &[]).await
    }
}

#[tokio::test]
#[ignore = "full tier"]
async fn a_large_execution_keeps_the_table_locks() {
    let _alone = atone_tests::load::run_alone();
    let tables = "CREATE TABLE big (id INT PRIMARY KEY, b LONGBLOB); CREATE TABLE other (id INT)";
    let schema = impatient_schema("large_locked", tables).await;
    for kind in Kind::mysql_servers() {
        for isolation in ["read_committed", "read_uncommitted"] {
            for autocommit in [1, 0] {
                let case = format!("{kind:?}, {isolation}, autocommit {autocommit}");
                let mut client = Client::connect(&schema, kind).await;
                let settings = format!("SET @atone_isolation = '{isolation}', autocommit = {autocommit}");
                client.query(&settings).await.unwrap();
                client.query("LOCK TABLES big WRITE").await.unwrap();
                assert_eq!(client.execute_large("INSERT INTO big VALUES (1, ?)").await, Ok(1), "{case}");
                assert_eq!(client.query("DELETE FROM big").await, Ok(1), "{case}");
                assert_eq!(client.query("DELETE FROM other").await, Err(TABLE_NOT_LOCKED), "{case}");
                client.query("UNLOCK TABLES").await.unwrap();
            }
        }
    }
}

#[tokio::test]
#[ignore = "full tier"]
async fn a_large_execution_writes_no_undecided_row() {
    let _alone = atone_tests::load::run_alone();
    let tables = "CREATE TABLE t (id INT PRIMARY KEY, v INT); INSERT INTO t VALUES (1, 10)";
    let schema = impatient_schema("large_checked", tables).await;
    let procedure = "CREATE PROCEDURE store(b LONGBLOB) BEGIN UPDATE t SET v = LENGTH(b); COMMIT; END";
    let writes = ["CALL store(?)", "UPDATE t SET v = LENGTH(?)", "UPDATE t SET v = LENGTH(?) WHERE v = 10"];
    for kind in Kind::mysql_servers() {
        let mut direct = schema.direct(kind).await;
        direct.query_drop(procedure).await.unwrap();
        let mut holder = schema.app(kind).await;
        holder.query_drop("SELECT atone_begin('holder', 600000)").await.unwrap();
        holder.query_drop("UPDATE t SET v = 11").await.unwrap();
        for isolation in ["read_committed", "read_uncommitted"] {
            for write in writes {
                let mut client = Client::connect(&schema, kind).await;
                client.query(&format!("SET @atone_isolation = '{isolation}'")).await.unwrap();
                let outcome = client.execute_large(write).await;
                let stored = sql::one(&mut direct, "SELECT v FROM t").await.unwrap();
                assert_eq!(stored.as_deref(), Some("11"), "{kind:?}, {isolation}: {write}");
                assert_eq!(outcome, Err(LOCK_WAIT_TIMEOUT), "{kind:?}, {isolation}: {write}");
            }
        }
        assert_eq!(sql::rollback(&mut holder).await.unwrap(), "rolled_back", "{kind:?}");
    }
}

/// The type of a parameter decides whether the server compares it as text or as bytes.
#[tokio::test]
async fn a_string_parameter_chooses_the_same_rows_as_directly() {
    let tables = "CREATE TABLE word (id INT PRIMARY KEY, w VARCHAR(9), v INT);
        INSERT INTO word VALUES (1, 'a', 0), (2, 'A', 0), (3, 'B', 0), (4, 'b', 0)";
    let schema = impatient_schema("long_data_types", tables).await;
    let conditions = [
        "w = ?",
        "w <> ?",
        "w > ? ORDER BY id LIMIT 1",
        "id < 2 AND ? = 'A'",
        "id = 1 OR UPPER(?) LIKE BINARY w",
        "id = LOCATE(?, 'Aa')",
    ];
    for kind in Kind::mysql_servers() {
        let before = schema.dump(kind).await;
        let mut control = schema.app(kind).await;
        let port = schema.fixture.database(kind).port();
        let mut direct = Client(Raw::connect(port, APP, &schema.name, Capabilities::Old).await.unwrap());
        let mut client = Client::connect(&schema, kind).await;
        for condition in conditions {
            for (value_type, is_long_data) in [(BLOB, true), (BLOB, false), (VAR_STRING, true)] {
                let case = format!("{kind:?}, type {value_type}, long data {is_long_data}: {condition}");
                let write = format!("UPDATE word SET v = 1 WHERE {condition}");
                let expected = direct.execute_with(&write, value_type, is_long_data).await;
                let written = schema.dump(kind).await;
                direct.query("UPDATE word SET v = 0").await.unwrap();

                let xid = sql::create(&mut control).await.unwrap();
                assert_eq!(
                    client.execute_with(&tagged(&write, &xid), value_type, is_long_data).await,
                    expected,
                    "{case}"
                );
                assert_eq!(schema.dump(kind).await, written, "{case}");
                assert_eq!(sql::roll_back_xid(&mut control, &xid).await.unwrap(), "rolled_back", "{case}");
                assert_eq!(schema.dump(kind).await, before, "{case}");
            }
        }
    }
}
