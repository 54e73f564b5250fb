//! The `doctor` checks for MySQL and MariaDB.

use super::{BackendError, Connector, MySql, close_quietly, privileges, schema, server};
use crate::{backend::doctor::Finding, config::Account};
use mysql_async::prelude::Queryable;

impl MySql {
    pub(in crate::backend) async fn examine(
        name: &str,
        account: &Account,
    ) -> Result<Vec<Finding>, BackendError> {
        let wrap = |source| BackendError::database(name, source);
        let mut conn = Connector::new(name, account).connect().await?;
        let version: Option<String> = conn.query_first("SELECT VERSION()").await.map_err(wrap)?;
        let flushed: Option<u8> =
            conn.query_first("SELECT @@global.innodb_flush_log_at_trx_commit").await.map_err(wrap)?;
        // Only MariaDB and older MySQL have this variable. Newer MySQL always has a certificate.
        let tls: Option<(String, String)> =
            conn.query_first("SHOW GLOBAL VARIABLES LIKE 'have_ssl'").await.map_err(wrap)?;
        let is = format!("connected as '{}', version {}", account.user, version.unwrap_or_default());
        let found = vec![
            Finding::of(name, Ok(()), &is),
            Finding::of(
                name,
                privileges::check(&mut conn, name).await,
                "the service account has the required privileges",
            ),
            Finding::of(name, server::writable(&mut conn, name).await, "it is writable"),
            Finding::of(
                name,
                schema::verify(&mut conn, name).await,
                "the schema atone is valid, or will be created at startup",
            ),
            Finding::unless(
                name,
                flushed == Some(1),
                "commits are durable",
                "innodb_flush_log_at_trx_commit is not 1: a host crash can lose commits, including \
                     those of global transactions",
            ),
            Finding::unless(
                name,
                tls.is_none_or(|(_, have)| have == "YES"),
                "it offers TLS, which sessions use",
                "it offers no TLS: session traffic to it is not encrypted",
            ),
        ];
        close_quietly(conn).await;
        Ok(found)
    }
}
