//! PostgreSQL, as the proxy itself uses it.

mod catalogue;
mod coordinators;
mod describe;
mod disguises;
mod examine;
mod fitness;
mod folding;
mod footprint;
mod foreign_keys;
mod forms;
mod index_values;
mod keys;
mod look;
mod pool;
mod schema;
mod search;
mod server;
#[cfg(test)]
pub(crate) mod tests;
mod tx;
mod undo_log;

pub use footprint::Follow;
pub use search::{HELD_LIMIT, Places};
pub(super) use tx::{ORDER_ERRORS, Tx, refusal};

use super::{
    BackendError, CONNECT_TIMEOUT, Cause, Entry,
    claim::FORGOTTEN,
    primary::{Primary, Server},
};
use crate::config::Account;
use atone_protocol::Lineage;
use atone_undo_log::table::Captured;
use catalogue::Catalogue;
use pool::{Pools, Session};
use std::{
    sync::{Arc, RwLock},
    time::Duration,
};
use tokio_postgres::{Client, types::Type};

/// One database of a PostgreSQL server.
pub struct Postgres {
    name: String,
    config: tokio_postgres::Config,
    catalogue: Catalogue,
    disguises: RwLock<disguises::Learnt>,
    primary: Primary<Pools>,
    lineage: Lineage,
}

/// The advisory lock of proxies with a coordinator inside: `atone` in ASCII.
const CLAIM: i64 = 0x61_746f_6e65;
/// A dead connection is noticed this late.
const DEAD_AFTER: Duration = Duration::from_secs(10);

impl Postgres {
    /// Connects, and creates or checks the schema `atone`.
    pub(super) async fn open(name: &str, account: &Account) -> Result<Self, BackendError> {
        let config = config(account);
        let client = pool::connect(&config, name).await?;
        fitness::check(&client, name).await?;
        let lineage = schema::prepare(&client, name).await?;
        let identity =
            server::identify(&client).await.map_err(|error| BackendError::database(name, error))?;
        let pools = Pools::new(name, &config, &identity);
        let primary = Primary::new(identity, pools);
        let (catalogue, disguises) = (Catalogue::new(), RwLock::default());
        let opened = Self { name: name.to_owned(), config, catalogue, disguises, primary, lineage };
        opened.learn_disguises().await?;
        Ok(opened)
    }

    /// Which database it and all that take its place are.
    pub fn lineage(&self) -> Lineage {
        self.lineage
    }

    /// What a connection asks to learn on which server it is.
    pub fn identity(&self) -> &'static str {
        server::IDENTITY
    }

    /// Takes the database's lock for proxies with a coordinator inside; None: another holds it. It is free when the connection ends.
    pub(super) async fn claim(&self, patience: Duration) -> Result<Option<Client>, BackendError> {
        let client = pool::connect(&self.config, &self.name).await?;
        let forgets = format!("SET idle_session_timeout = '{}s'", FORGOTTEN.as_secs());
        client.batch_execute(&forgets).await.map_err(|error| BackendError::database(&self.name, error))?;
        let until = tokio::time::Instant::now() + patience;
        loop {
            let asked = client
                .query_typed_one("SELECT pg_catalog.pg_try_advisory_lock($1)", &[(&CLAIM, Type::INT8)])
                .await;
            let got = asked.and_then(|row| row.try_get(0));
            if got.map_err(|error| BackendError::database(&self.name, error))? {
                return Ok(Some(client));
            }
            if tokio::time::Instant::now() >= until {
                return Ok(None);
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// A connection for a transaction, and to which primary.
    async fn connection(&self) -> Result<(Session, Arc<str>), BackendError> {
        self.connect(|pools| async move { pools.transactions.get().await }).await
    }

    /// The same for questions, which transactions never keep waiting.
    async fn question(&self) -> Result<(Session, Arc<str>), BackendError> {
        self.connect(|pools| async move { pools.questions.get().await }).await
    }

    /// The table of this number, as it was a second ago at most; None when there is none, or a temporary one.
    pub async fn entry(&self, oid: u32) -> Result<Option<Arc<Entry>>, BackendError> {
        if let Some(known) = self.catalogue.recent(oid) {
            return Ok(known);
        }
        let (mut session, _) = self.question().await?;
        let asked = std::time::Instant::now();
        let mut entry = session.describe(oid).await?;
        if let Some(entry) = &mut entry {
            entry.index_values = self.index_values(&mut session, entry).await?;
        }
        let entry = entry.map(Arc::new);
        self.catalogue.remember(oid, asked, entry.clone());
        Ok(entry)
    }

    /// Are there triggers or constraints in the database that a local transaction may defer? As it was a second ago at most.
    pub async fn defers(&self) -> Result<bool, BackendError> {
        if let Some(known) = self.catalogue.recently_deferrable() {
            return Ok(known);
        }
        let (mut session, _) = self.question().await?;
        let asked = std::time::Instant::now();
        let some = "SELECT FROM pg_catalog.pg_trigger WHERE tgdeferrable LIMIT 1";
        let some = !session.query(some, &[]).await?.is_empty();
        self.catalogue.remember_deferrable(asked, some);
        Ok(some)
    }

    /// The rows with these rows' keys as they were last committed, without locking them; those that are not there are
    /// missing. While a local transaction holds their row locks that is how they were before it.
    pub async fn before_images(
        &self,
        entry: &Arc<Entry>,
        rows: &[&Captured],
    ) -> Result<Vec<Captured>, BackendError> {
        let Ok(table) = &entry.table else { return Ok(Vec::new()) };
        let key = |row: &&Captured| table.key_values(&row.row).into_iter().map(<[u8]>::to_vec).collect();
        let wanted: Vec<Vec<Vec<u8>>> = rows.iter().map(key).collect();
        let (mut session, _) = self.question().await?;
        let found = session.rows(entry, &wanted, false).await?;
        found.ok_or_else(|| self.changed_meanwhile(entry))
    }

    /// Has a table got triggers, foreign keys, columns or keys that it had not when it was first touched? The locks of the
    /// local transaction that touched it keep it from getting them later.
    pub async fn changed(&self, tables: &[Arc<Entry>]) -> Result<Option<String>, BackendError> {
        let (mut session, _) = self.question().await?;
        for entry in tables {
            let Some(oid) = entry.layout.as_ref().map(|l| l.oid) else { return Ok(Some(entry.name.clone())) };
            let now = session.describe(oid).await?;
            let same = now.is_some_and(|now| {
                (&now.name, &now.table, &now.layout) == (&entry.name, &entry.table, &entry.layout)
                    && (&now.triggers, now.fires, &now.cascades, &now.quiet)
                        == (&entry.triggers, entry.fires, &entry.cascades, &entry.quiet)
            });
            if !same {
                self.catalogue.forget();
                return Ok(Some(entry.name.clone()));
            }
        }
        Ok(None)
    }

    /// Forgets what is remembered of tables: one was changed through us.
    pub fn forget_tables(&self) {
        self.catalogue.forget();
    }

    /// Closes the connections.
    pub(super) async fn close(&self) {
        Self::disconnect(self.primary.connections()).await;
    }
}

/// How the service account connects.
fn config(account: &Account) -> tokio_postgres::Config {
    let mut config = tokio_postgres::Config::new();
    config
        .host(&account.host)
        .port(account.port)
        .user(&account.user)
        .password(&account.password)
        .dbname(&account.database)
        .application_name("atone-proxy")
        .connect_timeout(CONNECT_TIMEOUT)
        .keepalives_idle(DEAD_AFTER)
        .tcp_user_timeout(DEAD_AFTER)
        .ssl_mode(tokio_postgres::config::SslMode::Disable);
    config
}
