//! The schema version of MySQL and MariaDB: how many table definitions the server has loaded.
//!
//! DDL evicts a table's definition, and those of its parents on MySQL. The next statement on the table loads it again,
//! so the count has changed by the time a branch holds the table's metadata lock. It also changes for other tables,
//! which only costs a comparison of the whole definition.
//!
//! An *entry* is the proxy's cached description of a table. It is still right if the version is the one at which it was last
//! confirmed.
//!
//! MySQL's version query is costly, so concurrent callers of `schema_version` share one. A session does not call it at all while
//! the server has opened no further table, which it learns from `COM_STATISTICS` (`link::opened_tables`).

use super::{MySql, batch::batch, connect::connected};
use crate::{Entry, catalog::schema_version::Version, pool_limits::CONNECT_TIMEOUT, primary::Server};
use atone_protocol::dyn_future;
use atone_sql::mysql::sql::identifier;
use mysql_async::{Conn, Row, prelude::Queryable};
use std::{
    sync::Arc,
    time::{Duration, Instant},
};

/// The longest wait in `renew`. The caller then reads the definition instead, which reports any error.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(1);

/// This table needs no privilege, and works with `performance_schema=OFF`.
const ON_MYSQL: &str = "SELECT VARIABLE_VALUE FROM performance_schema.global_status \
    WHERE VARIABLE_NAME = 'Opened_table_definitions'";

/// On MariaDB a new foreign key does not evict its parent, so the foreign keys are part of the version.
const ON_MARIADB: &str = "SELECT CONCAT_WS(' ', VARIABLE_VALUE, (SELECT SUM(CRC32(CONCAT_WS(' ', ID, FOR_NAME, REF_NAME, TYPE))) \
    FROM information_schema.INNODB_SYS_FOREIGN)) FROM information_schema.GLOBAL_STATUS \
    WHERE VARIABLE_NAME = 'OPENED_TABLE_DEFINITIONS'";

pub(super) fn query(mariadb: bool) -> &'static str {
    if mariadb { ON_MARIADB } else { ON_MYSQL }
}

/// The version in the result of `query`.
pub(super) fn of(rows: Option<Vec<Row>>) -> Option<Version> {
    Some(Version::of(rows?.pop()?.take_opt::<Vec<u8>, _>(0)?.ok()?))
}

/// Reads the version on this connection. `None` if the server does not tell.
pub(super) async fn read(conn: &mut Conn, mariadb: bool) -> Option<Version> {
    // Branches ask often, so the query stays prepared where the server has room for it.
    let answer: Option<Vec<u8>> = match conn.exec_first(query(mariadb), ()).await {
        Err(mysql_async::Error::Server(_)) => conn.query_first(query(mariadb)).await.ok()?,
        answer => answer.ok()?,
    };
    answer.map(Version::of)
}

impl MySql {
    /// Extends the life of an expired entry and returns it, if its table is unchanged. After `None`, the caller must read the
    /// table's definition.
    #[dyn_future]
    pub(super) async fn renew(&self, schema: &str, table: &str) -> Option<Arc<Entry>> {
        let asked = self.catalog.is_renewable(schema, table).then(Instant::now)?;
        // SHOW CREATE TABLE makes the server load an evicted definition, so that the version shows the change. It does not queue
        // behind DDL.
        let statements = [
            format!("SHOW CREATE TABLE {}.{}", identifier(schema), identifier(table)),
            query(self.mariadb).into(),
        ];
        let read = async {
            let (mut conn, _) =
                self.connect(|pools| connected(move || pools.queries.get_conn(), &self.name)).await.ok()?;
            of(batch(&mut conn, &statements).await.ok()?.pop())
        };
        let version = tokio::time::timeout(RENEWAL_TIMEOUT, read).await.ok()?;
        self.catalog.renew((schema, table), asked, version)
    }

    /// The version at some time after `since`. None if it cannot be read.
    #[dyn_future]
    pub(super) async fn schema_version(&self, since: Instant) -> Option<Version> {
        let query = async {
            // The timeout below replaces the usual ping.
            let (mut conn, _) =
                self.connect(|pools| connected(move || pools.queries.get_conn(), &self.name)).await.ok()?;
            read(&mut conn, self.mariadb).await
        };
        tokio::time::timeout(CONNECT_TIMEOUT, self.catalog.version.get(since, query)).await.ok()?
    }
}
