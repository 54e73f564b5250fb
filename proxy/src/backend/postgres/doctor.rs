//! A look at a PostgreSQL server that is not served yet, by the checks of the start.

use super::{BackendError, Postgres, fitness, pool, schema};
use crate::{backend::examined::Found, config::Account};

const ABOUT: &str = "SELECT pg_catalog.current_setting('server_version'), \
    pg_catalog.current_setting('fsync')::bool AND (SELECT reset_val <> 'off' FROM pg_catalog.pg_settings \
        WHERE name = 'synchronous_commit'), \
    pg_catalog.current_setting('ssl')::bool";

impl Postgres {
    pub(in crate::backend) async fn examine(
        name: &str,
        account: &Account,
    ) -> Result<Vec<Found>, BackendError> {
        let database = |error| BackendError::database(name, error);
        let client = pool::connect(&super::config(account), name).await?;
        let row = client.query_typed_one(ABOUT, &[]).await.map_err(database)?;
        let version: String = row.try_get(0).map_err(database)?;
        let (flushed, tls): (bool, bool) =
            (row.try_get(1).map_err(database)?, row.try_get(2).map_err(database)?);
        let is = format!("reached as '{}', version {version}", account.user);
        Ok(vec![
            Found::of(name, Ok(()), &is),
            Found::of(name, fitness::check(&client, name).await, "server and account are as they must be"),
            Found::of(
                name,
                schema::look(&client, name).await,
                "the schema atone is as it must be, or can be made at the start",
            ),
            Found::unless(
                name,
                flushed,
                "commits are on disk when they are answered",
                "fsync or synchronous_commit is off: a crash loses commits (with fsync off, of global transactions too)",
            ),
            Found::unless(
                name,
                tls,
                "it offers TLS, which sessions use",
                "it offers no TLS: what sessions say to it can be read on the way",
            ),
        ])
    }
}
