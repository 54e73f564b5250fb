//! The checks of `doctor` and `check` for MySQL and MariaDB.

use super::{
    BackendError, Connector, MySql, PoolLimits, ServerSettings, catalog, close_quietly,
    definitions::Definitions, privileges, schema, server, triggers, writers,
};
use crate::{Entry, Grant, catalog::triggers::UsedFunctions, finding::Finding};
use atone_proxy_config::Account;
use mysql_async::prelude::Queryable;

/// The tables of applications.
const TABLES: &str = "SELECT TABLE_SCHEMA, TABLE_NAME FROM information_schema.TABLES \
    WHERE TABLE_TYPE IN ('BASE TABLE', 'SYSTEM VERSIONED') \
    AND TABLE_SCHEMA NOT IN ('atone', 'mysql', 'sys', 'information_schema', 'performance_schema')";

impl MySql {
    /// Describes every table and the functions of its triggers, without serving the database.
    pub async fn all_tables(
        name: &str,
        account: &Account,
    ) -> Result<(Vec<Entry>, UsedFunctions), BackendError> {
        let wrap = |source| BackendError::database(name, source);
        let mut conn = Connector::new(name, account).connect().await?;
        let mariadb = ServerSettings::read(&mut conn, name).await?.is_mariadb();
        let mut entries = Vec::new();
        for (schema, table) in conn.query::<(String, String), _>(TABLES).await.map_err(wrap)? {
            entries.extend(catalog::read(&mut conn, mariadb, &schema, &table).await.map_err(wrap)?);
        }

        // List the stored functions, and the views that call one or lock rows. Without `may_lock`, `read` would skip the views on
        // a server that has no function. Then note which of these functions the triggers use.
        let may_lock = true;
        let writers = writers::read(&mut conn, &Definitions::default(), may_lock).await.map_err(wrap)?;
        close_quietly(conn).await;
        let mut functions = UsedFunctions::new();
        for entry in &entries {
            let Ok(table) = &entry.table else { continue };
            for trigger in &entry.as_mysql().triggers {
                triggers::note_function(&mut functions, &writers, table, trigger);
            }
        }

        // A table outside the configured `schemas` cannot be captured, because the service account could not undo a write there.
        entries.iter_mut().for_each(|entry| entry.limit_to(&account.schemas));
        Ok((entries, functions))
    }

    /// The privileges that the service account lacks.
    pub async fn missing_grants(name: &str, account: &Account) -> Result<Vec<Grant>, BackendError> {
        let mut conn = Connector::new(name, account).connect().await?;
        let grants = privileges::missing_grants(&mut conn, name, &account.schemas.0).await;
        close_quietly(conn).await;
        grants
    }

    /// Runs the checks of `atone doctor` on one server, on a connection of its own.
    pub async fn diagnose_server(name: &str, account: &Account) -> Result<Vec<Finding>, BackendError> {
        let wrap = |source| BackendError::database(name, source);
        let mut conn = Connector::new(name, account).connect().await?;
        let settings = ServerSettings::read(&mut conn, name).await?;
        let identified = server::identify(&mut conn, settings.is_mariadb()).await.map(drop).map_err(wrap);
        let connected_as = format!("connected as '{}', version {}", account.user, settings.get("version"));

        // Try a user-level lock. It ends with this connection.
        let named_lock =
            conn.query_drop("SELECT GET_LOCK(CONCAT('atone doctor ', CONNECTION_ID()), 0)").await;

        // `Finding::of` is a required check, and its last argument is the text for a pass. `Finding::unless` is a recommendation,
        // with the text for a pass and then the note for a failure.
        let mut found = vec![
            Finding::of(name, settings.check_release(name), &connected_as),
            Finding::of(
                name,
                privileges::check(&mut conn, name, &account.schemas.0).await,
                "the service account has the required privileges",
            ),
            Finding::of(name, server::writable(&mut conn, name).await, "it is writable"),
            Finding::of(name, settings.check(name), "its settings allow the proxy's writes"),
            Finding::of(name, identified, "its restarts and failovers can be detected"),
            settings.examine_lock_waits(name),
            Finding::unless(
                name,
                named_lock.is_ok(),
                "it allows GET_LOCK",
                "it refuses GET_LOCK, as Percona XtraDB Cluster's strict mode does: a wait for a global lock then ignores \
                 KILL QUERY and the session's statement timeout, and lasts until its lock wait timeout",
            ),
            Finding::of(
                name,
                schema::verify(&mut conn, name).await,
                "the schema atone is valid, or will be created at startup",
            ),
            Finding::unless(
                name,
                settings.get("innodb_flush_log_at_trx_commit") == "1",
                "commits are durable",
                "innodb_flush_log_at_trx_commit is not 1: a host crash can lose commits, including \
                     those of global transactions",
            ),
            Finding::unless(
                name,
                // Only MariaDB and older MySQL have this variable. Newer MySQL always has a certificate.
                matches!(settings.get("have_ssl"), "" | "YES"),
                "it offers TLS, which sessions use",
                "it offers no TLS: session traffic to it is not encrypted",
            ),
        ];

        // Check how it replicates, the optional privileges, XA, and the account's connection limit.
        let replicas =
            "SELECT COUNT(*) FROM information_schema.processlist WHERE command LIKE 'Binlog Dump%'";
        let replicas: Option<u64> = conn.query_first(replicas).await.unwrap_or_default();
        let semi_sync_status = conn
            .query("SHOW GLOBAL STATUS WHERE variable_name REGEXP '^Rpl_semi_sync_(master|source)_status$'")
            .await;
        let is_synchronous =
            semi_sync_status.unwrap_or_default().iter().any(|(_, value): &(String, String)| value == "ON");
        found.extend(Finding::of_standbys(name, replicas.unwrap_or_default(), is_synchronous));
        found.extend(privileges::diagnose_privileges(&mut conn, name, &account.schemas.0).await?);
        if account.mode.may_prepare() {
            let checked = super::xa::check(&mut conn, name, settings.is_mariadb()).await;
            found.push(Finding::of(name, checked, "the service account can finish XA branches"));
            found.extend(super::xa::diagnose_xa(name, &settings));
        }
        found.extend(PoolLimits::diagnose_connection_limit(name, account, settings.connection_limit));
        close_quietly(conn).await;
        Ok(found)
    }
}
