//! A look at a MySQL or MariaDB server that is not served yet, by the checks of the start.

use super::{BackendError, MySql, connected, leave, privileges, schema, server};
use crate::{backend::examined::Found, config::Account};
use mysql_async::{Conn, prelude::Queryable};

impl MySql {
    pub(in crate::backend) async fn examine(
        name: &str,
        account: &Account,
    ) -> Result<Vec<Found>, BackendError> {
        let wrap = |source| BackendError::database(name, source);
        let mut conn = connected(Conn::new(super::options(account)), name).await?;
        let version: Option<String> = conn.query_first("SELECT VERSION()").await.map_err(wrap)?;
        let flushed: Option<u8> =
            conn.query_first("SELECT @@global.innodb_flush_log_at_trx_commit").await.map_err(wrap)?;
        // MariaDB, and MySQL before it always had a certificate.
        let tls: Option<(String, String)> =
            conn.query_first("SHOW GLOBAL VARIABLES LIKE 'have_ssl'").await.map_err(wrap)?;
        let is = format!("reached as '{}', version {}", account.user, version.unwrap_or_default());
        let found = vec![
            Found::of(name, Ok(()), &is),
            Found::of(
                name,
                privileges::check(&mut conn, name).await,
                "the account has the privileges it needs",
            ),
            Found::of(name, server::writable(&mut conn, name).await, "it takes writes"),
            Found::of(
                name,
                schema::look(&mut conn, name).await,
                "the schema atone is as it must be, or will be made at the start",
            ),
            Found::unless(
                name,
                flushed == Some(1),
                "commits are on disk when they are answered",
                "innodb_flush_log_at_trx_commit is not 1: a crash of the machine loses commits, of global transactions too",
            ),
            Found::unless(
                name,
                tls.is_none_or(|(_, have)| have == "YES"),
                "it offers TLS, which sessions use",
                "it offers no TLS: what sessions say to it can be read on the way",
            ),
        ];
        leave(conn).await;
        Ok(found)
    }
}
