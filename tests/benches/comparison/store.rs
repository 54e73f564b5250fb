//! Seata's database store (`store.mode=db`), on a database server of its own that flushes each commit.
//!
//! The tables have the columns, keys and indexes that Seata 2.0.0 prescribes in `script/server/db`. Its Maven artifacts
//! do not contain those scripts. The connection pool and the background tasks keep Seata's defaults.

use crate::links::Delay;
use atone_tests::bench::lab::{Server, number, run};
use atone_tests::servers::Kind;
use atone_tests::servers::database::{APP, Durability};
use atone_tests::{Failure, Result};
use std::time::{Duration, Instant};

/// The secondary indexes, as table and columns.
const INDEXES: [(&str, &str); 6] = [
    ("global_table", "status, gmt_modified"),
    ("global_table", "transaction_id"),
    ("branch_table", "xid"),
    ("lock_table", "xid"),
    ("lock_table", "branch_id"),
    ("lock_table", "status"),
];
/// Seata's servers take turns at these background tasks, each by a row of `distributed_lock`.
const TASKS: [&str; 4] = ["AsyncCommitting", "RetryCommitting", "RetryRollbacking", "TxTimeoutCheck"];
/// Seata's status of a committed transaction whose phase two is still to run.
const ASYNC_COMMITTING: u8 = 8;
/// Phase two can fall behind for as long as the load lasts, and the warm-up takes over a minute.
const LONGEST_DRAIN: Duration = Duration::from_secs(600);

pub(crate) struct DatabaseStore {
    server: Server,
}

impl DatabaseStore {
    pub(crate) async fn start(kind: Kind) -> Result<Self> {
        let mut server = Server::start(kind, Durability::Full).await?;
        for (table, columns) in tables(kind) {
            run(&mut server.direct, &format!("CREATE TABLE {table} ({columns})")).await?;
        }
        for (at, (table, columns)) in INDEXES.iter().enumerate() {
            run(&mut server.direct, &format!("CREATE INDEX index_{at} ON {table} ({columns})")).await?;
        }
        for task in TASKS {
            run(&mut server.direct, &format!("INSERT INTO distributed_lock VALUES ('{task}', ' ', 0)"))
                .await?;
        }
        Ok(Self { server })
    }

    pub(crate) fn pid(&self) -> u32 {
        self.server.database.pid()
    }

    /// The settings with which Seata's server uses this store, over a link with this delay.
    pub(crate) fn settings(&self, delay: Delay) -> Vec<String> {
        let (product, driver, parameters) = if self.server.database.kind().is_postgres() {
            ("postgresql", "org.postgresql.Driver", "sslmode=disable&currentSchema=shop")
        } else {
            // Seata's default URL has `rewriteBatchedStatements`.
            let parameters = "rewriteBatchedStatements=true&sslMode=DISABLED&allowPublicKeyRetrieval=true";
            ("mysql", "com.mysql.cj.jdbc.Driver", parameters)
        };
        let port = delay.before(self.server.database.port());
        vec![
            "store.mode=db".to_owned(),
            format!("store.db.dbType={product}"),
            format!("store.db.driverClassName={driver}"),
            format!("store.db.url=jdbc:{product}://127.0.0.1:{port}/shop?{parameters}"),
            format!("store.db.user={}", APP.0),
            format!("store.db.password={}", APP.1),
        ]
    }

    /// Waits for phase two of all committed transactions, so that it does not run during another mode's turn.
    ///
    /// Seata deletes the row of a transaction that was rolled back only after 130 s. This does not wait for that.
    pub(crate) async fn drain(&mut self) -> Result<()> {
        let count = format!("SELECT COUNT(*) FROM global_table WHERE status = {ASYNC_COMMITTING}");
        let begun = Instant::now();
        let backlog = number(&mut self.server.direct, &count).await?;
        while number(&mut self.server.direct, &count).await? > 0 {
            if begun.elapsed() > LONGEST_DRAIN {
                return Err(Failure::new(format!("Seata has not finished phase two in {LONGEST_DRAIN:?}")));
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        let seconds = begun.elapsed().as_secs_f64();
        eprintln!("seata-db finished phase two of {backlog} commits {seconds:.1} s after the load ended");
        Ok(())
    }
}

/// The name and the columns of each table.
fn tables(kind: Kind) -> [(&'static str, String); 4] {
    let is_postgres = kind.is_postgres();
    let status = if is_postgres { "SMALLINT" } else { "TINYINT" };
    let time = if is_postgres { "TIMESTAMP" } else { "DATETIME" };
    let task_name = if is_postgres { "VARCHAR(20)" } else { "CHAR(20)" };
    let expiry = if is_postgres { "BIGINT NOT NULL" } else { "BIGINT" };
    let times = |digits: u8| format!("gmt_create {time}({digits}), gmt_modified {time}({digits})");

    let transactions = format!(
        "xid VARCHAR(128) PRIMARY KEY, transaction_id BIGINT, status {status} NOT NULL, \
         application_id VARCHAR(32), transaction_service_group VARCHAR(32), transaction_name VARCHAR(128), \
         timeout INT, begin_time BIGINT, application_data VARCHAR(2000), {}",
        times(0)
    );
    let branches = format!(
        "branch_id BIGINT PRIMARY KEY, xid VARCHAR(128) NOT NULL, transaction_id BIGINT, \
         resource_group_id VARCHAR(32), resource_id VARCHAR(256), branch_type VARCHAR(8), status {status}, \
         client_id VARCHAR(64), application_data VARCHAR(2000), {}",
        times(6)
    );
    let locks = format!(
        "row_key VARCHAR(128) PRIMARY KEY, xid VARCHAR(128), transaction_id BIGINT, branch_id BIGINT NOT NULL, \
         resource_id VARCHAR(256), table_name VARCHAR(32), pk VARCHAR(36), status {status} NOT NULL DEFAULT 0, {}",
        times(0)
    );
    let tasks = format!("lock_key {task_name} PRIMARY KEY, lock_value VARCHAR(20) NOT NULL, expire {expiry}");
    [
        ("global_table", transactions),
        ("branch_table", branches),
        ("lock_table", locks),
        ("distributed_lock", tasks),
    ]
}
