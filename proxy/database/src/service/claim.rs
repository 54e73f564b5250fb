//! The lock that allows only one embedded coordinator per database.
//!
//! An *embedded* coordinator runs inside a proxy's process, and is known only to that proxy. A second proxy with its own
//! coordinator would not see the first one's global locks, and nothing would report that. So each such proxy holds a named lock
//! in the database server for as long as it runs.
//!
//! That lock is the *claim*. The server releases it when its connection ends. A *heartbeat* is the periodic statement for a
//! database that is *quiet* (only local transactions use it) or *dormant* (nobody uses it). It may run on the same connection,
//! and then also shows that the connection is alive.

use super::{Backend, Side};
use crate::BackendError;
use atone_protocol::dyn_future;
use mysql_async::{Conn, prelude::Queryable};
use std::{sync::Arc, time::Duration};
use tokio_postgres::Client;

/// How long to wait for the lock. A proxy that was just killed, or is shutting down, may still hold it.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between checks that the lock is still held.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How much later than that a quiet database's heartbeat may come, and still take the place of the check.
const HEARTBEAT_LATENESS: Duration = Duration::from_millis(500);
/// Interval between attempts while the lock is not held.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Only one in this many failed attempts is logged, and so not the first ones. After a reload, this proxy's old connection may
/// hold the lock for a while.
const SILENT_RETRIES: u32 = 60;

/// A connection outside the pools. A database has up to two. The first holds the claim, or sends the heartbeats of a dormant
/// database, or both. The second holds the *wait locks*, on which sessions block in the server while they wait for a global lock
/// (`super::wait_locks`).
pub enum Dedicated {
    MySql(Box<Conn>),
    Postgres(Client),
}

impl Dedicated {
    /// Runs a statement, and returns the number of changed rows. `name` is the database's name, for an error.
    pub(super) async fn change(&mut self, name: &str, sql: &str) -> Result<u64, BackendError> {
        match self {
            Self::MySql(conn) => {
                conn.query_drop(sql).await.map_err(|error| BackendError::database(name, error))?;
                Ok(conn.affected_rows())
            }
            Self::Postgres(client) => {
                client.execute_typed(sql, &[]).await.map_err(|error| BackendError::database(name, error))
            }
        }
    }

    pub(super) async fn is_alive(&mut self) -> bool {
        let asked = async {
            match self {
                Self::MySql(conn) => conn.ping().await.is_ok(),
                Self::Postgres(client) => client.simple_query("").await.is_ok(),
            }
        };
        tokio::time::timeout(CHECK_INTERVAL, asked).await.unwrap_or(false)
    }
}

impl Side {
    pub(super) async fn dedicated_connection(&self) -> Result<Dedicated, BackendError> {
        Ok(match self {
            Self::MySql(mysql) => Dedicated::MySql(Box::new(mysql.dedicated_connection().await?)),
            Self::Postgres(postgres) => Dedicated::Postgres(postgres.dedicated_connection().await?),
        })
    }
}

impl Backend {
    /// Takes the lock for the embedded coordinator. Fails if another proxy holds it.
    #[dyn_future]
    pub async fn claim(&self) -> Result<(), BackendError> {
        match self.try_claim(TIMEOUT).await {
            Ok(Some(claim)) => *self.claim.lock().await = Some(claim),
            Ok(None) => return Err(BackendError::misconfigured(&self.name, CONFLICT)),
            // The start goes on without the lock, and `keep` tries again.
            Err(error) => {
                tracing::warn!(resource = self.name, %error, "cannot check whether another proxy serves this database with an embedded coordinator");
            }
        }
        Ok(())
    }

    /// Sends a heartbeat, and returns the number of changed rows. On PostgreSQL it uses the connection that holds the claim, if
    /// that is free, which spares that connection its own check. Otherwise a pooled connection sends it. MySQL always uses a
    /// pooled one. If the caller's timeout cancelled a heartbeat there, that would end its connection, and the claim with it.
    pub(super) async fn send_heartbeat(&self, sql: &str) -> Result<u64, BackendError> {
        if let Ok(mut claim) = self.claim.try_lock()
            && let Some(connection @ Dedicated::Postgres(_)) = &mut *claim
        {
            let changed = connection.change(&self.name, sql).await?;
            self.claim_answered.notify_waiters();
            return Ok(changed);
        }
        self.change(sql).await
    }

    /// The connection that has got the lock, or `None` if another proxy still holds it after `wait`.
    async fn try_claim(&self, wait: Duration) -> Result<Option<Dedicated>, BackendError> {
        Ok(match &self.side {
            Side::MySql(mysql) => mysql.claim(wait).await?.map(|conn| Dedicated::MySql(Box::new(conn))),
            Side::Postgres(postgres) => postgres.claim(wait).await?.map(Dedicated::Postgres),
        })
    }
}

/// The error if another proxy holds the claim.
const CONFLICT: &str = "another proxy serves it with its own embedded coordinator, so the two would not share global locks. \
     Set the same coordinators = [\"host:8091\"] in the configuration of both. If the other proxy has \
     stopped, retry: its lock expires after 15 s";

/// Holds the lock forever, following the primary across failovers. It checks the lock's connection every few seconds, and takes
/// the lock again if that is lost.
#[dyn_future]
pub async fn keep(backend: Arc<Backend>) {
    // `on` is the server on which the lock was taken, and `refused` counts the attempts that have found it taken since.
    let mut on = backend.primary_info().primary;
    let mut refused = 0;
    loop {
        let is_held = backend.claim.lock().await.is_some();
        let pause = if is_held { CHECK_INTERVAL + HEARTBEAT_LATENESS } else { RETRY_INTERVAL };

        // The pause ends early if `send_heartbeat` gets an answer on the claim's connection.
        let has_answered = tokio::time::timeout(pause, backend.claim_answered.notified()).await.is_ok();
        // While the database is dormant, its heartbeats check the connection.
        backend.await_wake().await;
        let mut claim = backend.claim.lock().await;
        let primary = backend.primary_info().primary;

        // The lock is still held if the server is the same, and its connection has just answered a heartbeat or answers now.
        if let Some(held) = &mut *claim
            && primary == on
            && (has_answered || held.is_alive().await)
        {
            continue;
        }
        // Drop the old connection first: it may be to the same server.
        drop(claim.take());
        match backend.try_claim(Duration::ZERO).await {
            Ok(None) => {
                refused += 1;
                if refused % SILENT_RETRIES == 0 {
                    tracing::error!(resource = backend.name(), "{CONFLICT}");
                }
            }
            Ok(new) => {
                *claim = new;
                on = primary;
                refused = 0;
            }
            Err(error) => {
                tracing::debug!(resource = backend.name(), %error, "cannot take the embedded coordinator's lock")
            }
        }
    }
}
