//! The identity of a MySQL or MariaDB server, and connection pools tied to it.
//!
//! The *identity* changes with each restart and failover. The proxy *probes* it regularly. A new server is accepted only if it is
//! writable and has the same *lineage*, the random id that replicas and backups inherit.
//!
//! `PrimaryInfo` is the result of a probe. Its `primary` is the identity, and `refused` is the reason if the server is not
//! accepted. Only PostgreSQL uses its `alias`. `Server` is the trait through which `crate::primary` runs the probes for both
//! dialects, and documents its methods.

use super::connect::ServerChanged;
use super::{
    BackendError, CONNECT_TIMEOUT, Cause, MySql, PoolLimits, Primary, Server, ServerSettings, close_quietly,
    privileges, requirements::is_on, schema,
};
use crate::PrimaryInfo;
use atone_protocol::Lineage;
use mysql_async::{Conn, Opts, OptsBuilder, Pool, PoolConstraints, PoolOpts, prelude::Queryable};
use std::{sync::Arc, time::Duration};

/// The longest time between two looks for idle connections.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Identifies a server and its current run. After a crash a server may have lost acknowledged commits, and a
/// former primary may have been rebuilt from another server. Both must count as a new primary.
///
/// Within one statement, uptime and clock refer to the same instant, so their difference (the start time) is
/// constant. It is taken modulo 2^64, because a session may have set its clock to an earlier time.
///
/// The parts are cast to binary, because the proxy also runs this query in clients' sessions, which may have any character set.
const MYSQL: &str = "SELECT CONCAT_WS(':', CAST(@@server_uuid AS BINARY), \
    CAST((18446744073709551616 + UNIX_TIMESTAMP() - \
    (SELECT CAST(VARIABLE_VALUE AS DECIMAL(20)) FROM performance_schema.session_status \
    WHERE VARIABLE_NAME = 'Uptime')) MOD 18446744073709551616 AS BINARY))";
/// MariaDB has no server UUID.
const MARIADB: &str = "SELECT CONCAT_WS(':', CAST(@@hostname AS BINARY), @@port, @@server_id, \
    CAST(@@datadir AS BINARY), CAST((18446744073709551616 + UNIX_TIMESTAMP() - \
    (SELECT CAST(VARIABLE_VALUE AS DECIMAL(20)) FROM information_schema.SESSION_STATUS \
    WHERE VARIABLE_NAME = 'UPTIME')) MOD 18446744073709551616 AS BINARY))";

/// The connections of the service account to one server.
#[derive(Clone)]
pub(crate) struct Pools {
    /// For transactions; a connection is reset after each use, unless its transaction has committed.
    pub transactions: Pool,
    /// For single statements, mostly catalog queries.
    pub queries: Pool,
    /// For *holds*, the short row locks by which the service account makes a SKIP LOCKED read skip globally locked rows. They
    /// have their own pool, so that they never make a transaction wait for a connection.
    pub holds: Pool,
    /// The password that the pools were made with. The driver cannot change it, so a new password needs new pools.
    password: Arc<str>,
}

impl MySql {
    /// Identifies the server behind this connection, and checks whether it can be the primary. `before` is the previous result. A
    /// server that cannot be the primary is no error: the result then has the reason in `refused`.
    async fn see(&self, conn: &mut Conn, before: &PrimaryInfo) -> Result<PrimaryInfo, BackendError> {
        let primary = match identify(conn, self.mariadb).await {
            Ok(primary) => primary,
            Err(mysql_async::Error::Server(error)) => {
                let what = format!("the server type has changed since the proxy started ({error})");
                return Ok(PrimaryInfo { primary: "unknown".into(), alias: None, refused: Some(what) });
            }
            Err(error) => return Err(self.wrap(error)),
        };

        // A database that is configured as `read_only` gets no write, so any server is accepted for it, even a replica.
        if self.read_only {
            return Ok(PrimaryInfo { primary, alias: None, refused: None });
        }
        if primary == before.primary && before.refused.is_none() {
            // In a switchover, the old primary becomes read-only before the new one accepts writes.
            return match writable(conn, &self.name).await {
                Err(BackendError::Misconfigured { what, .. }) => {
                    Ok(PrimaryInfo { primary, alias: None, refused: Some(what) })
                }
                other => other.map(|()| before.clone()),
            };
        }

        // The server is new, or was refused before, so it gets the full check. An error that the server itself returns is a
        // reason to refuse it. A broken connection only fails this probe. `check` uses only this connection and has no timeout of
        // its own, so the last arm merely completes the match.
        let refused = match check(conn, &self.name, self.lineage, &self.catalog.schemas.0).await {
            Ok(()) => None,
            Err(BackendError::Misconfigured { what, .. }) => Some(what),
            Err(BackendError::Database {
                source: Cause::MySql(mysql_async::Error::Server(error)), ..
            }) => Some(error.to_string()),
            Err(
                error @ (BackendError::Database { .. }
                | BackendError::Uncomputed(..)
                | BackendError::OwnerCode(..)),
            ) => return Err(error),
            Err(error @ (BackendError::Timeout(_) | BackendError::ServerChanged(_))) => {
                Some(error.to_string())
            }
        };
        Ok(PrimaryInfo { primary, alias: None, refused })
    }
}

impl Server for MySql {
    type Pools = Pools;

    fn name(&self) -> &str {
        &self.name
    }

    fn primary(&self) -> &Primary<Pools> {
        &self.primary
    }

    /// Identifies the server at the address. It uses a new connection, because a pooled one stays with its old server.
    async fn probe_server(&self, before: &PrimaryInfo) -> Result<PrimaryInfo, BackendError> {
        let mut conn = self.connector.get().connect().await?;
        self.follow_password();
        // A dead host never replies.
        let seen = tokio::time::timeout(CONNECT_TIMEOUT, self.see(&mut conn, before)).await;
        let primary_info = seen.unwrap_or_else(|_| Err(BackendError::Timeout(self.name.clone())));
        close_quietly(conn).await;
        primary_info
    }

    /// Whether a pooled connection finds the server writable. It stands in for a probe when the server is at `max_connections`.
    async fn is_still_primary(&self, known: &PrimaryInfo) -> bool {
        let check = async {
            writable(&mut self.primary.connections().queries.get_conn().await.ok()?, &self.name).await.ok()
        };
        known.refused.is_none() && matches!(tokio::time::timeout(CONNECT_TIMEOUT, check).await, Ok(Some(())))
    }

    /// Replaces the pools if the service account's password has changed.
    fn follow_password(&self) {
        if *self.primary.connections().password != self.connector.get().password() {
            self.renew_pools();
        }
    }

    fn pools(&self, primary: &Arc<str>) -> Pools {
        Pools::new(&self.connector.get().options(), *self.limits.get(), self.mariadb, primary)
    }

    async fn disconnect(pools: Pools) {
        for pool in [pools.transactions, pools.queries, pools.holds] {
            let _ = pool.disconnect().await;
        }
    }

    /// Clears what was cached from the old primary: the table definitions, and the rights that were granted to application
    /// accounts.
    fn forget(&self) {
        self.catalog.forget();
        self.grants.forget();
    }
}

/// Fails unless a server that has appeared after startup can replace the original. It must have the necessary privileges and
/// settings, have the same lineage, and be writable.
async fn check(
    conn: &mut Conn,
    name: &str,
    lineage: Lineage,
    schemas: &[String],
) -> Result<(), BackendError> {
    privileges::check(conn, name, schemas).await?;
    ServerSettings::read(conn, name).await?.check(name)?;
    schema::check_replacement(conn, name, lineage).await?;
    writable(conn, name).await
}

/// Fails on a read-only server, such as a replica. The service account may be privileged to write there, but
/// that would break replication.
pub(super) async fn writable(conn: &mut Conn, name: &str) -> Result<(), BackendError> {
    // An Aurora replica sets only `innodb_read_only`.
    let values: Option<(String, String)> = conn
        .query_first("SELECT @@global.read_only, @@global.innodb_read_only")
        .await
        .map_err(|source| BackendError::database(name, source))?;
    if values.is_some_and(|(server, innodb)| is_on(&server) || is_on(&innodb)) {
        return Err(read_only(name));
    }
    Ok(())
}

/// Like [`writable`], as a statement within a batch. On a read-only server it adds 1 to the largest BIGINT, and so fails with
/// [`OUT_OF_RANGE`]. A switch reads as a number or as a word, depending on the server, so `CONCAT` makes a text of it.
pub(super) const ASSERT_WRITABLE: &str = "SELECT 9223372036854775807 + (CONCAT(@@global.read_only) NOT IN ('0', 'OFF') \
    OR CONCAT(@@global.innodb_read_only) NOT IN ('0', 'OFF'))";
pub(super) const OUT_OF_RANGE: u16 = 1690;

pub(super) fn read_only(name: &str) -> BackendError {
    BackendError::misconfigured(name, "it is read-only (probably a replica that has not been promoted)")
}

impl Pools {
    /// Each new connection checks its server's identity, and fails if that is not `primary`.
    pub(super) fn new(options: &OptsBuilder, limits: PoolLimits, mariadb: bool, primary: &Arc<str>) -> Self {
        let expected = primary.clone();
        let options = options.clone().after_connect(move |conn| {
            let expected = expected.clone();
            Box::pin(async move {
                if identify(conn, mariadb).await? == expected {
                    Ok(())
                } else {
                    Err(mysql_async::Error::Other(Box::new(ServerChanged)))
                }
            })
        });
        let pool = |size: usize, reset: bool| {
            // Without a TTL the pool would close each idle connection at once.
            let pool_options = PoolOpts::default()
                .with_constraints(PoolConstraints::new(0, size).unwrap_or_default())
                .with_inactive_connection_ttl(limits.idle)
                .with_ttl_check_interval(limits.idle.min(IDLE_CHECK_INTERVAL))
                .with_reset_connection(reset);
            Pool::new(options.clone().pool_opts(pool_options))
        };
        Self {
            password: Opts::from(options.clone()).pass().unwrap_or_default().into(),
            transactions: pool(limits.transactions, true),
            holds: pool(limits.holds, true),
            // A single statement leaves no state that needs a reset.
            queries: pool(limits.queries, false),
        }
    }
}

/// The query that identifies a connection's server.
pub(super) fn identity_query(mariadb: bool) -> &'static str {
    if mariadb { MARIADB } else { MYSQL }
}

pub(super) async fn identify(conn: &mut Conn, mariadb: bool) -> Result<Arc<str>, mysql_async::Error> {
    let identity: Option<Vec<u8>> = conn.query_first(identity_query(mariadb)).await?;
    Ok(String::from_utf8_lossy(&identity.unwrap_or_default()).into())
}
