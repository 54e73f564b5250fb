//! Finds the connections that wait for a lock, in the database or at the coordinator.

use atone_tests::api::Api;
use atone_tests::servers::Kind;
use atone_tests::session::Session;

pub struct LockViews {
    /// A direct connection of the service account.
    pub server: Session,
    pub api: Api,
    pub kind: Kind,
}

impl LockViews {
    pub async fn in_database(&mut self) -> Vec<u64> {
        let sql = match self.kind {
            Kind::Pg15 | Kind::Pg18 => "SELECT pid FROM pg_locks WHERE NOT granted",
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

    pub fn at_coordinator(&self) -> Vec<u64> {
        let (_, body) = self.api.get("/v1/waits").expect("the coordinator answers");
        let waits = body["waits"].as_array().expect("the waits are a list");
        // The coordinator learns late that a row lock was granted.
        let global = waits.iter().filter(|wait| wait["kind"] != "row_lock");
        global.filter_map(|wait| wait["connection"].as_u64()).collect()
    }
}
