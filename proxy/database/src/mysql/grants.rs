//! Grants application accounts INSERT on the undo table, the outbox and the barrier. They need it because those rows are part of
//! their own local transaction. The *outbox* holds the messages that they publish, and the *barrier* the tokens of the calls that
//! a service has handled.
//!
//! An account may also get the right to read which branches have an undo record. The proxy runs that query in the account's own
//! transaction, to learn which branches its snapshot sees.

use atone_protocol::dyn_future;
use dashmap::DashSet;
use mysql_async::{Conn, prelude::Queryable};

/// A privilege, and its table.
pub(super) type Right = (&'static str, &'static str);

/// The right to see which branches have an undo record. Neither column shows an xid or an image.
pub(super) const LIST_BRANCHES: Right = ("SELECT (branch_id, status)", crate::UNDO_LOG);

/// Accounts known to have a right.
#[derive(Default)]
pub(super) struct Grants(DashSet<(String, Right)>);

impl Grants {
    pub(super) fn known(&self, account: &str, right: Right) -> bool {
        self.0.contains(&(account.to_owned(), right))
    }

    /// Called after a failover: the new server may have different grants.
    pub(super) fn forget(&self) {
        self.0.clear();
    }

    /// Grants a right, and remembers that. `account` is the result of CURRENT_USER(): `user@host`.
    #[dyn_future]
    pub(super) async fn give(
        &self,
        conn: &mut Conn,
        account: &str,
        (privilege, table): Right,
    ) -> Result<(), String> {
        let (user, host) =
            account.rsplit_once('@').ok_or_else(|| format!("'{account}' is not of the form user@host"))?;
        let quote = |text: &str| format!("'{}'", text.replace('\\', "\\\\").replace('\'', "''"));
        let grant = format!("GRANT {privilege} ON {table} TO {}@{}", quote(user), quote(host));
        conn.query_drop(&grant).await.map_err(|error| {
            format!(
                "the service account cannot grant {account} {privilege} on {table} ({error}). Ask a \
                 DBA to run: {grant}"
            )
        })?;
        self.0.insert((account.to_owned(), (privilege, table)));
        Ok(())
    }
}
