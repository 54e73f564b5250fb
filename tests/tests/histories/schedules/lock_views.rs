//! Finds the connections that wait for a lock, in the database or at the coordinator, and the rows that are held.

use super::coordinators::Coordinators;
use atone_tests::Result;
use atone_tests::servers::Kind;
use atone_tests::servers::database::SERVICE;
use atone_tests::session::Session;

pub(crate) struct LockViews {
    /// A direct connection of the service account.
    server: Session,
    kind: Kind,
}

impl LockViews {
    pub(crate) async fn open(kind: Kind, port: u16, schema: &str) -> Result<Self> {
        let mut server = Session::open_as(SERVICE, kind, port, schema).await?;
        if !kind.is_postgres() {
            let dirty = "SET SESSION TRANSACTION ISOLATION LEVEL READ UNCOMMITTED";
            server.query(dirty).await.expect("the level can be set");
        }
        Ok(Self { server, kind })
    }

    /// The keys of this table on which other transactions than `own` have global locks.
    pub(crate) fn held_keys(coordinators: &Coordinators, table: &str, own: Option<&String>) -> Vec<String> {
        let locks = coordinators.until_answered(|_, api| api.locks("").ok());
        let in_table = |name: &str| name.rsplit('.').next() == Some(table);
        let others = locks.iter().filter(|lock| {
            lock["table"].as_str().is_some_and(in_table) && own.is_none_or(|xid| lock["xid"] != **xid)
        });
        let keys = others.filter_map(|lock| lock["key"].as_str().filter(|key| key.parse::<i32>().is_ok()));
        keys.map(str::to_owned).collect()
    }

    /// The keys of the rows that this transaction wrote last. On MySQL and MariaDB, where `UPDATE` returns no rows,
    /// this includes uncommitted writes.
    pub(crate) async fn written_keys(&mut self, table: &str, number: usize) -> Vec<String> {
        let rows = self.server.query(&format!("SELECT id FROM {table} WHERE w = {number}")).await;
        rows.expect("the table can be read").concat()
    }

    pub(crate) async fn in_database(&mut self) -> Vec<u64> {
        let sql = match self.kind {
            // The proxy makes a session wait for an advisory lock with two keys whenever it waits for the coordinator, even for its
            // election. Only the coordinator's list tells whether that is a wait for a global lock.
            Kind::Pg15 | Kind::Pg18 => {
                "SELECT pid FROM pg_locks WHERE NOT granted AND NOT (locktype = 'advisory' AND objsubid = 2)"
            }
            Kind::MySql => {
                "SELECT processlist_id FROM performance_schema.data_lock_waits \
                 JOIN performance_schema.threads ON thread_id = requesting_thread_id"
            }
            Kind::Maria => return self.in_innodb_status().await,
        };
        let rows = self.server.query(sql).await.expect("the locks can be read");
        rows.iter().filter_map(|row| row[0].parse().ok()).collect()
    }

    async fn in_innodb_status(&mut self) -> Vec<u64> {
        // The tables in information_schema are refreshed only after 100 ms without a read. This report is current.
        let rows = self.server.query("SHOW ENGINE INNODB STATUS").await.expect("the status can be read");
        let waiting =
            rows[0][2].split("\n---TRANSACTION ").skip(1).filter(|text| text.contains("\nLOCK WAIT "));
        waiting.filter_map(|text| text.split_once(" thread id ")?.1.split_once(',')?.0.parse().ok()).collect()
    }

    /// Whether the commit of this global transaction waits for the writers of rows that it has read.
    pub(crate) fn commit_waits(coordinators: &Coordinators, xid: &str) -> bool {
        let Some(body) = coordinators.get("/v1/waits") else { return false };
        let waits = body["waits"].as_array().expect("the waits are a list");
        waits.iter().any(|wait| wait["kind"] == "commit" && wait["xid"] == xid)
    }

    /// During an election there are none, so the next step starts only once there is a leader, or no step needs one.
    pub(crate) fn at_coordinator(coordinators: &Coordinators) -> Vec<u64> {
        let Some(body) = coordinators.get("/v1/waits") else { return Vec::new() };
        let waits = body["waits"].as_array().expect("the waits are a list");
        // The coordinator learns late that a row lock was granted.
        let global = waits.iter().filter(|wait| wait["kind"] != "row_lock");
        global.filter_map(|wait| wait["connection"].as_u64()).collect()
    }
}
