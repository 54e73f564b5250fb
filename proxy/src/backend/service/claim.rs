//! The lock that allows only one embedded coordinator per database.
//!
//! An embedded coordinator is known only to its own proxy. A second proxy with its own coordinator would not
//! see the first one's global locks, and nothing would report that. So each such proxy holds a named lock in
//! the database server for as long as it runs.

use super::{Backend, Side};
use crate::backend::BackendError;
use mysql_async::{Conn, prelude::Queryable};
use std::{sync::Arc, time::Duration};
use tokio_postgres::Client;

/// How long to wait for the lock. A proxy that was just killed, or is shutting down, may still hold it.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between checks that the lock is still held.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between attempts while the lock is not held.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Failed attempts that are not logged. After a reload, this proxy's old connection may hold the lock for a
/// while.
const SILENT_RETRIES: u32 = 60;

/// The connection that holds the lock.
pub enum Claim {
    /// GET_LOCK.
    MySql(Box<Conn>),
    /// An advisory lock.
    Postgres(Client),
}

impl Claim {
    async fn holds(&mut self) -> bool {
        let asked = async {
            match self {
                Self::MySql(conn) => conn.ping().await.is_ok(),
                Self::Postgres(client) => client.simple_query("").await.is_ok(),
            }
        };
        tokio::time::timeout(CHECK_INTERVAL, asked).await.unwrap_or(false)
    }
}

impl Backend {
    /// Takes the lock for the embedded coordinator. Fails if another proxy holds it.
    pub async fn claim(&self) -> Result<Option<Claim>, BackendError> {
        match self.try_claim(TIMEOUT).await {
            Ok(Some(claim)) => Ok(Some(claim)),
            Ok(None) => Err(BackendError::misconfigured(&self.name, CONFLICT)),
            Err(error) => {
                tracing::warn!(resource = self.name, %error, "cannot check whether another proxy serves this database with an embedded coordinator");
                Ok(None)
            }
        }
    }

    async fn try_claim(&self, wait: Duration) -> Result<Option<Claim>, BackendError> {
        Ok(match &self.side {
            Side::MySql(mysql) => mysql.claim(wait).await?.map(|conn| Claim::MySql(Box::new(conn))),
            Side::Postgres(postgres) => postgres.claim(wait).await?.map(Claim::Postgres),
        })
    }
}

const CONFLICT: &str = "another proxy serves it with its own embedded coordinator, so the two would not share global locks. \
     Set the same coordinators = [\"host:8091\"] in the configuration of both. If the other proxy has \
     stopped, retry: its lock expires after 15 s";

/// Holds the lock forever, following the primary across failovers.
pub async fn keep(backend: Arc<Backend>, mut claim: Option<Claim>) {
    let mut on = backend.primary_info().primary;
    let mut refused = 0;
    loop {
        tokio::time::sleep(if claim.is_some() { CHECK_INTERVAL } else { RETRY_INTERVAL }).await;
        let primary = backend.primary_info().primary;
        if let Some(held) = &mut claim
            && primary == on
            && held.holds().await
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
            Ok(new) => (claim, on, refused) = (new, primary, 0),
            Err(error) => {
                tracing::debug!(resource = backend.name(), %error, "cannot take the embedded coordinator's lock")
            }
        }
    }
}
