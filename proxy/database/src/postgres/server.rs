//! The probe of a PostgreSQL server, which decides whether it is the primary.
//!
//! The proxy probes its database's address regularly. A server's *identity* is a text that changes whenever the server may have
//! lost commits, as in a failover or a crash (`super::identity`). A server with a new identity is accepted only if it meets the
//! requirements and has the same *lineage*, the random id that replicas and backups inherit.
//!
//! The identity contains the time at which some statistics were last reset, because a crash resets them. But
//! `pg_stat_reset_shared()` does so too. So the first identity after each start is stored in the server, and stays its `name`.
//! `current` is what the identity query returns now, and differs from `name` after such a reset. Client sessions get only that
//! value, so `PrimaryInfo` keeps it as the `alias`.

use super::{BackendError, Cause, Pools, Postgres, Primary, Server, requirements, schema};
use crate::PrimaryInfo;
use atone_protocol::Lineage;
use std::sync::Arc;
use tokio_postgres::Client;

impl Server for Postgres {
    type Pools = Pools;

    fn name(&self) -> &str {
        &self.name
    }

    fn primary(&self) -> &Primary<Pools> {
        &self.primary
    }

    /// Identifies the server that the address leads to now. `before` is the result of the last probe. The result has `refused`
    /// set if the server answers but cannot be the primary. `Err` means that the probe has got no answer.
    async fn probe_server(&self, before: &PrimaryInfo) -> Result<PrimaryInfo, BackendError> {
        let client = self.connector.get().connect().await?;
        let identity = match self.identity_query.identify(&client).await {
            Ok(identity) => identity,
            Err(error) => match error.as_db_error() {
                // The query was chosen at startup, as one that the server answered. An SQL error now suggests another kind of
                // server.
                Some(error) => {
                    let what = format!("the server type has changed since the proxy started ({error})");
                    return Ok(PrimaryInfo { primary: "unknown".into(), alias: None, refused: Some(what) });
                }
                None => return Err(BackendError::database(&self.name, error)),
            },
        };

        // The server that is accepted already needs no new check, and a database that is configured as `read_only` accepts any
        // server. It stands for a replica, to which the proxy writes nothing.
        let known = identity.name == before.primary && before.refused.is_none();
        let checked =
            if known || self.read_only { Ok(()) } else { check(&client, &self.name, self.lineage).await };

        // A failed requirement, or an error that the server itself has sent, refuses the server. A broken connection shows
        // nothing about it, and is the probe's own error.
        //
        // `check` returns only `Misconfigured` and `Database`. The other four variants cannot occur on this connection, and are
        // listed only to make the match complete.
        let refused = match checked {
            Ok(()) => None,
            Err(BackendError::Misconfigured { what, .. }) => Some(what),
            Err(BackendError::Database { source: Cause::Postgres(error), .. })
                if error.as_db_error().is_some() =>
            {
                Some(Cause::Postgres(error).to_string())
            }
            Err(
                error @ (BackendError::Database { .. }
                | BackendError::Uncomputed(..)
                | BackendError::OwnerCode(..)),
            ) => return Err(error),
            Err(error @ (BackendError::Timeout(_) | BackendError::ServerChanged(_))) => {
                Some(error.to_string())
            }
        };

        // Store the accepted identity in `atone.server`, so that it stays the server's name after a reset of the statistics.
        if refused.is_none() && !self.read_only {
            identity.pin(&client, &self.name).await;
        }
        Ok(PrimaryInfo { primary: identity.name, alias: Some(identity.current), refused })
    }

    /// Stands in for a probe when the server is at `max_connections`, and so refuses the probe's new connection.
    async fn is_still_primary(&self, known: &PrimaryInfo) -> bool {
        // Any answer on a pooled connection will do. A server cannot become a standby without a restart, which would end it.
        let check = async { self.primary.connections().queries.get().await?.run("SELECT 1").await };
        known.refused.is_none()
            && matches!(tokio::time::timeout(super::CONNECT_TIMEOUT, check).await, Ok(Ok(())))
    }

    fn pools(&self, primary: &Arc<str>) -> Pools {
        Pools::new(&self.name, &self.connector.get(), *self.limits.get(), (self.identity_query, primary))
    }

    async fn disconnect(pools: Pools) {
        pools.transactions.close();
        pools.queries.close();
        pools.holds.close();
        pools.finishers.close();
    }

    /// Drops the cached table definitions. It is called when a probe has found a server with another identity, which may have
    /// other tables.
    fn forget(&self) {
        self.catalog.forget();
    }
}

/// A server that appeared after startup must be a copy of the original.
async fn check(client: &Client, name: &str, lineage: Lineage) -> Result<(), BackendError> {
    requirements::check(client, name).await?;
    schema::check_replacement(client, name, lineage).await
}
