//! How the service account connects to PostgreSQL.

use super::{BackendError, CONNECT_TIMEOUT};
use crate::config::Account;
use std::time::Duration;
use tokio_postgres::{Client, Config, NoTls};

/// Session settings of a service connection: unambiguous names and values, short lock waits and durable
/// commits.
const SETUP: &str = "SET client_encoding = 'UTF8'; SET search_path = pg_catalog; SET TimeZone = 'UTC'; \
    SET DateStyle = 'ISO'; SET standard_conforming_strings = on; SET client_min_messages = 'error'; \
    SET default_transaction_isolation = 'read committed'; SET default_transaction_read_only = off; \
    SET default_transaction_deferrable = off; SET lock_timeout = '3s'; SET statement_timeout = '60s'; \
    SET idle_in_transaction_session_timeout = '15s'; \
    SET row_security = off; SET jit = off; SET plan_cache_mode = force_generic_plan; \
    SELECT set_config('synchronous_commit', 'on', false) WHERE current_setting('synchronous_commit') = 'off'";

/// The time until a dead connection is detected.
const DEAD_AFTER: Duration = Duration::from_secs(10);

/// Opens service connections to one database.
#[derive(Clone)]
pub struct Connector {
    name: String,
    config: Config,
}

impl Connector {
    pub fn new(name: &str, account: &Account) -> Self {
        Self { name: name.to_owned(), config: config(account) }
    }

    /// A new connection, set up. Its driver is a task that ends when the client is dropped.
    pub async fn connect(&self) -> Result<Client, BackendError> {
        let (config, name) = (&self.config, self.name.as_str());
        let connecting = async {
            let (client, driver) = config.connect(NoTls).await?;
            let resource = name.to_owned();
            crate::tasks::spawn("connection to PostgreSQL", async move {
                if let Err(error) = driver.await {
                    tracing::debug!(resource, %error, "service connection lost");
                }
            });
            client.batch_execute(SETUP).await?;
            Ok(client)
        };
        match tokio::time::timeout(CONNECT_TIMEOUT, connecting).await {
            Ok(connected) => {
                connected.map_err(|error: tokio_postgres::Error| BackendError::database(name, error))
            }
            Err(_) => Err(BackendError::Timeout(name.to_owned())),
        }
    }
}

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
