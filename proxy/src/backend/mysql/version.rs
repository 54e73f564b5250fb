//! The schema version of MySQL and MariaDB: how many table definitions the server has loaded.
//!
//! DDL evicts a table's definition, and those of its parents on MySQL. The next statement on the table loads it again,
//! so the count has changed by the time a branch holds the table's metadata lock. It also changes for other tables,
//! which only costs a comparison of the whole definition.

use super::{MySql, connect::connected};
use crate::backend::{CONNECT_TIMEOUT, primary::Server, schema_version::Version};
use mysql_async::{Conn, prelude::Queryable};
use std::time::Instant;

/// This table needs no privilege, and works with `performance_schema=OFF`.
const ON_MYSQL: &str = "SELECT VARIABLE_VALUE FROM performance_schema.global_status \
    WHERE VARIABLE_NAME = 'Opened_table_definitions'";

/// A new foreign key does not evict its parent here, so the foreign keys are part of the version.
const ON_MARIADB: &str = "SELECT CONCAT_WS(' ', VARIABLE_VALUE, (SELECT SUM(CRC32(CONCAT_WS(' ', ID, FOR_NAME, REF_NAME, TYPE))) \
    FROM information_schema.INNODB_SYS_FOREIGN)) FROM information_schema.GLOBAL_STATUS \
    WHERE VARIABLE_NAME = 'OPENED_TABLE_DEFINITIONS'";

/// None if the server does not tell.
pub(super) async fn read(conn: &mut Conn, mariadb: bool) -> Option<Version> {
    let answer: Vec<u8> = conn.exec_first(if mariadb { ON_MARIADB } else { ON_MYSQL }, ()).await.ok()??;
    Some(Version::of(answer))
}

impl MySql {
    /// The version at some time after `since`. None if it cannot be read.
    pub(super) async fn schema_version(&self, since: Instant) -> Option<Version> {
        let query = async {
            // The timeout below replaces the usual ping.
            let (mut conn, _) =
                self.connect(|pools| connected(pools.queries.get_conn(), &self.name)).await.ok()?;
            read(&mut conn, self.mariadb).await
        };
        tokio::time::timeout(CONNECT_TIMEOUT, self.catalog.version.get(since, query)).await.ok()?
    }
}
