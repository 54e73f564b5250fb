//! Grants application accounts INSERT on the undo table, the outbox and the barrier, and nothing else. They need it
//! because those rows are part of their own local transaction.

use atone_protocol::dyn_future;
use dashmap::DashSet;
use mysql_async::{Conn, prelude::Queryable};

/// Accounts known to have the privilege.
#[derive(Default)]
pub(super) struct Grants(DashSet<(String, &'static str)>);

impl Grants {
    pub(super) fn known(&self, account: &str, table: &'static str) -> bool {
        self.0.contains(&(account.to_owned(), table))
    }

    /// Called after a failover: the new server may have different grants.
    pub(super) fn forget(&self) {
        self.0.clear();
    }

    /// `account` is the result of CURRENT_USER(): `user@host`.
    #[dyn_future]
    pub(super) async fn give(
        &self,
        conn: &mut Conn,
        account: &str,
        table: &'static str,
    ) -> Result<(), String> {
        let (user, host) =
            account.rsplit_once('@').ok_or_else(|| format!("'{account}' is not of the form user@host"))?;
        let quote = |text: &str| format!("'{}'", text.replace('\\', "\\\\").replace('\'', "''"));
        let grant = format!("GRANT INSERT ON {table} TO {}@{}", quote(user), quote(host));
        conn.query_drop(&grant).await.map_err(|error| {
            format!(
                "the service account cannot grant {account} INSERT on {table} ({error}). Ask a \
                 DBA to run: {grant}"
            )
        })?;
        self.0.insert((account.to_owned(), table));
        Ok(())
    }
}
