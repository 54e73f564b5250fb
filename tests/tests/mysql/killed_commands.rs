//! `KILL QUERY` can hit any of the commands that the proxy sends for a prepared local write. These tests choose the commands:
//! a forwarder replaces them with a statement that only raises the error of a kill.
//!
//! Whichever are hit, the write must not be stored, and the session must be able to write afterwards.

use crate::local_writes::{TABLES, holding, value};
use atone_tests::fixture::{Fixture, Schema};
use atone_tests::mysql::packet::framed;
use atone_tests::servers::atone::Section;
use atone_tests::servers::{Database, Forwarder, Kind, Proxy};
use atone_tests::sql;
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Statement};
use std::sync::{Arc, Mutex};

const COM_QUERY: u8 = 0x03;
const COM_STMT_EXECUTE: u8 = 0x17;

/// Identifies the writer's connection among the proxy's.
const MARKER: &str = "DO 'the writer'";
const KILLED: &str = "SIGNAL SQLSTATE '70100' SET MYSQL_ERRNO = 1317";
/// Has the effects of a deadlock on its victim.
const DEADLOCK: &str =
    "CREATE PROCEDURE deadlock() BEGIN ROLLBACK; SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1213; END;\n";

/// What happens to the commands of one write.
#[derive(Default)]
struct Faults {
    /// The positions of the commands to kill.
    killed: Vec<usize>,
    /// The next locking read ends in a deadlock.
    has_deadlock: bool,
    /// The commands so far.
    sent: Vec<String>,
}

impl Faults {
    /// The statement that the server gets instead of this command.
    fn replacement(&mut self, text: &str) -> Option<&'static str> {
        self.sent.push(text.to_owned());
        if text.ends_with("FOR UPDATE") && std::mem::take(&mut self.has_deadlock) {
            return Some("CALL deadlock()");
        }
        self.killed.contains(&(self.sent.len() - 1)).then_some(KILLED)
    }
}

/// A session on its own proxy, whose commands to the server can be replaced.
struct Writer {
    conn: Conn,
    faults: Arc<Mutex<Faults>>,
    _servers: (Proxy, Forwarder),
}

impl Writer {
    async fn connect(schema: &Schema<'_>, kind: Kind) -> Self {
        let faults = Arc::new(Mutex::new(Faults::default()));
        let shared = faults.clone();
        // The forwarder has one task for each connection.
        let writer_task = Mutex::new(None);
        let edit = move |frame: Vec<u8>| {
            let Some([COM_QUERY | COM_STMT_EXECUTE, text @ ..]) = frame.get(4..) else { return frame };
            let text = String::from_utf8_lossy(text);
            let mut writer_task = writer_task.lock().unwrap();
            if text.ends_with(MARKER) {
                *writer_task = Some(tokio::task::id());
            }
            if *writer_task != Some(tokio::task::id()) {
                return frame;
            }
            match shared.lock().unwrap().replacement(&text) {
                Some(sql) => framed(0, &[&[COM_QUERY], sql.as_bytes()].concat()),
                None => frame,
            }
        };
        let link = Forwarder::editing(schema.fixture.database(kind).port(), Arc::new(edit)).unwrap();
        let url = format!("{}?ssl-mode=DISABLED", Database::url_at(kind, link.port()));
        let section = Section::new(kind.resource(), &url, "");
        let proxy = Proxy::serving(Some(&schema.fixture.coordinator), &[section]).unwrap();
        let mut conn = sql::connect_app(proxy.port(kind), &schema.name).await.unwrap();
        conn.query_drop(MARKER).await.unwrap();
        conn.query_drop("SET @atone_lock_wait_ms = 0").await.unwrap();
        Self { conn, faults, _servers: (proxy, link) }
    }

    /// Executes the write under these faults. Returns its error code, and the commands that the proxy has sent for it.
    async fn execute(&mut self, write: &Statement, faults: Faults) -> (u16, Vec<String>) {
        *self.faults.lock().unwrap() = faults;
        let result = self.conn.exec_drop(write, (1,)).await;
        (sql::errno(&result), std::mem::take(&mut *self.faults.lock().unwrap()).sent)
    }

    /// The error code of a write that meets no lock and no fault.
    async fn write_again(&mut self) -> u16 {
        sql::errno(&self.conn.query_drop("UPDATE log SET n = n + 1 WHERE id = 1").await)
    }
}

/// Tries every command, and every pair of commands.
#[tokio::test]
async fn an_autocommit_write_survives_any_two_kills() {
    let fixture = Fixture::private();
    let schema = fixture.schema("killed_pairs", TABLES).await;
    for kind in Kind::mysql_servers() {
        let mut holder = holding(&schema, kind, "UPDATE t SET v = 5 WHERE id = 1").await;
        let mut writer = Writer::connect(&schema, kind).await;
        let write = writer.conn.prep("UPDATE t SET v = v + ? WHERE v = 5").await.unwrap();
        let mut cases = vec![Vec::new()];
        let mut pairs = 0;
        while let Some(killed) = cases.pop() {
            let faults = Faults { killed: killed.clone(), ..Faults::default() };
            let (code, sent) = writer.execute(&write, faults).await;
            let place = format!("{kind:?}: killed {killed:?} of {sent:#?}");
            assert!([1205, 1317].contains(&code), "{place}: {code}");
            assert_eq!(writer.write_again().await, 0, "{place}");
            assert_eq!(value(&mut holder, "SELECT v FROM t WHERE id = 1").await, "5", "{place}");

            // A kill changes which commands follow, so the second one is chosen from those that were sent.
            if killed.len() == 2 {
                pairs += 1;
            } else {
                let next = killed.last().map_or(0, |last| last + 1);
                cases.extend((next..sent.len()).map(|at| [&killed[..], &[at]].concat()));
            }
        }
        assert!(pairs > 10, "{kind:?}: the write's commands were not seen");
        assert_eq!(sql::rollback(&mut holder).await.unwrap(), "rolled_back", "{kind:?}");
    }
}

/// Only the deadlock's error tells the client that its whole transaction has been rolled back.
#[tokio::test]
async fn a_kill_does_not_hide_a_deadlock() {
    let fixture = Fixture::private();
    let schema = fixture.schema("killed_victim", &format!("{TABLES}{DEADLOCK}")).await;
    for kind in Kind::mysql_servers() {
        // The proxy checks only the writes to an enlisted table.
        sql::commit(&mut holding(&schema, kind, "UPDATE t SET v = 5 WHERE id = 1").await).await.unwrap();
        let mut writer = Writer::connect(&schema, kind).await;
        let write = writer.conn.prep("UPDATE t SET v = v + ? WHERE v = 20").await.unwrap();
        for at in 0.. {
            writer.conn.query_drop("BEGIN").await.unwrap();
            writer.conn.query_drop("UPDATE t SET v = 0 WHERE id = 3").await.unwrap();
            let faults = Faults { killed: vec![at], has_deadlock: true, ..Faults::default() };
            let (code, sent) = writer.execute(&write, faults).await;
            let place = format!("{kind:?}: killed {at} of {sent:#?}");
            assert_eq!(code, 1213, "{place}");
            assert_eq!(writer.write_again().await, 0, "{place}");
            assert_eq!(value(&mut writer.conn, "SELECT SUM(v) FROM t").await, "55", "{place}");
            if at >= sent.len() {
                break;
            }
        }
    }
}
