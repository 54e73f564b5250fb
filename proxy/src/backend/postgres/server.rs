//! The identity of a PostgreSQL server.

use super::{BackendError, Cause, Pools, Postgres, Primary, Server, requirements, schema};
use crate::backend::PrimaryInfo;
use atone_protocol::Lineage;
use std::sync::Arc;
use tokio_postgres::Client;

/// Identifies the database cluster, its timeline, and the current run of its shared memory. Any role can run
/// it, under any session settings.
///
/// A promotion starts a new timeline. The WAL file name shows that at once, the control file only later.
///
/// After a crash, even of one backend while the postmaster keeps running, commits made with
/// synchronous_commit = off may be lost. The reset time of the recovery prefetch statistics changes on each
/// such restart. A manual reset also looks like a new primary, which is safe.
pub(super) const IDENTITY: &str = "SELECT pg_catalog.concat_ws(':', \
    (SELECT system_identifier FROM pg_catalog.pg_control_system()), \
    CASE WHEN pg_catalog.pg_is_in_recovery() THEN 'standby' ELSE \
    pg_catalog.substr(pg_catalog.pg_walfile_name(pg_catalog.pg_current_wal_lsn()), 1, 8) END, \
    (SELECT extract(epoch FROM stats_reset) FROM pg_catalog.pg_stat_recovery_prefetch), \
    pg_catalog.current_database())";

pub(super) async fn identify(client: &Client) -> Result<Arc<str>, tokio_postgres::Error> {
    let row = client.query_typed_one(IDENTITY, &[]).await?;
    Ok(row.try_get::<_, String>(0)?.into())
}

impl Server for Postgres {
    type Pools = Pools;

    fn name(&self) -> &str {
        &self.name
    }

    fn primary(&self) -> &Primary<Pools> {
        &self.primary
    }

    async fn probe_server(&self, before: &PrimaryInfo) -> Result<PrimaryInfo, BackendError> {
        let client = self.connector.connect().await?;
        let primary = match identify(&client).await {
            Ok(primary) => primary,
            Err(error) => match error.as_db_error() {
                Some(error) => {
                    let what = format!("the server type has changed since the proxy started ({error})");
                    return Ok(PrimaryInfo { primary: "unknown".into(), refused: Some(what) });
                }
                None => return Err(BackendError::database(&self.name, error)),
            },
        };
        if primary == before.primary && before.refused.is_none() {
            return Ok(before.clone());
        }
        let refused = match check(&client, &self.name, self.lineage).await {
            Ok(()) => None,
            Err(BackendError::Misconfigured { what, .. }) => Some(what),
            Err(BackendError::Database { source: Cause::Postgres(error), .. })
                if error.as_db_error().is_some() =>
            {
                Some(Cause::Postgres(error).to_string())
            }
            Err(error @ (BackendError::Database { .. } | BackendError::Uncomputed(..))) => return Err(error),
            Err(error @ (BackendError::Timeout(_) | BackendError::ServerChanged(_))) => {
                Some(error.to_string())
            }
        };
        Ok(PrimaryInfo { primary, refused })
    }

    fn pools(&self, primary: &Arc<str>) -> Pools {
        Pools::new(&self.name, &self.connector, primary)
    }

    async fn disconnect(pools: Pools) {
        pools.transactions.close();
        pools.queries.close();
        pools.holds.close();
    }

    fn forget(&self) {
        self.catalog.forget();
    }
}

/// A server that appeared after startup must be a copy of the original.
async fn check(client: &Client, name: &str, lineage: Lineage) -> Result<(), BackendError> {
    requirements::check(client, name).await?;
    schema::check_replacement(client, name, lineage).await
}
