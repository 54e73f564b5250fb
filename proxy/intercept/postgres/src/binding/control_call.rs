//! What the shared rules for control operations and tags need from a PostgreSQL session. A control operation is a call such as
//! `atone_begin()`, which the proxy executes itself.
//!
//! A *block* is a transaction that began with BEGIN. Without one, the messages up to a Sync form an *implicit transaction*. An
//! *unchecked* write is one that the proxy has relayed without capturing it. `settings.fit` has the reason why this session
//! cannot enter a global transaction, if there is one.

use crate::{
    link::{End, FirstError, Link, Stop},
    round_trip::{abandon, check_counters, send},
    transaction::Transaction,
};
use atone_proxy_branch::{
    Binding, ClientError, ErrorKind,
    control::{self, ALREADY_WRITTEN},
    control_session::{ControlError, ControlSession},
};
use atone_proxy_io::wire::postgres::Fault;

/// A session, as the rules in `atone_proxy_branch` use it through the trait `ControlSession`.
pub(crate) struct ControlCall<'a> {
    pub link: &'a mut Link,
    pub txn: &'a mut Transaction,
}

impl From<ControlError<End>> for Stop {
    fn from(error: ControlError<End>) -> Self {
        match error {
            ControlError::Refused(failure) => Self::Refused(failure),
            ControlError::End(end) => Self::End(end),
        }
    }
}

/// The client's error for a failed insert into one of the proxy's tables.
fn failed_insert(table: &str, Fault { state, message, .. }: Fault) -> ClientError {
    // These are serialization_failure, deadlock_detected and lock_not_available.
    let kind = match state.as_bytes() {
        b"40001" => ErrorKind::Retry,
        b"40P01" => ErrorKind::Deadlock,
        b"55P03" => ErrorKind::LockTimeout,
        _ => ErrorKind::InvalidState,
    };
    ClientError::new(kind, format!("cannot insert into {table}: {message}"))
}

impl ControlSession for ControlCall<'_> {
    type End = End;

    /// The link between the session and its xid.
    fn binding(&mut self) -> &mut Binding {
        &mut self.txn.binding
    }

    /// The account that the client has authenticated as.
    async fn account(&mut self) -> Result<String, End> {
        Ok(self.link.settings.account.clone())
    }

    /// Whether the open local transaction has captured writes.
    fn has_written(&self) -> bool {
        self.txn.writes.has_changes()
    }

    /// Whether the next statement belongs to the same local transaction as this one, because the client has sent BEGIN.
    fn in_local_transaction(&self) -> bool {
        self.link.block.is_explicit()
    }

    /// Fails if the open local transaction has written outside a global transaction. It could not join one then, because those
    /// writes cannot be undone.
    async fn check_unwritten(&mut self) -> Result<(), ControlError<End>> {
        // Only the server's row counters show whether a function has written.
        if self.txn.writes.may_have_written() {
            check_counters(self.link, self.txn).await.map_err(ControlError::End)?;
        }

        // Besides captured writes, DDL and unchecked writes count, as long as their block or implicit transaction is open.
        let open = self.link.block.is_explicit() || self.link.batch.awaits_sync();
        if self.has_written() || open && (self.txn.targets.has_ddl() || self.txn.unchecked.any()) {
            return Err(ClientError::misuse(ALREADY_WRITTEN).into());
        }
        Ok(())
    }

    /// Fails unless the session may enter a global transaction now. It must be fit for that, its local transaction must not have
    /// failed or written, and its server must be the primary.
    async fn prepare_to_enter(&mut self) -> Result<(), ControlError<End>> {
        if let Err(why) = &self.link.settings.fit {
            return Err(ClientError::misuse(format!("{why} cannot enter a global transaction")).into());
        }
        if self.link.block.has_failed() {
            let message = "cannot begin or join: this local transaction has failed; ROLLBACK first";
            return Err(ClientError::misuse(message).into());
        }
        self.check_unwritten().await?;

        // A session may enter only if its server is the current primary. An *identity* is a text that changes with each failover
        // or crash. The only sign of a crash that every role can read is the reset time of a statistic, so the identity includes
        // that. But a DBA can reset the statistic too. So `reported_identity`, which the server gave at the start of the session,
        // is translated once into `identity`, the one that the server has had since its start.
        if self.link.server.identity.is_empty() {
            self.link.server.identity =
                Box::pin(self.link.resource.backend.name_of_server(&self.link.server.reported_identity))
                    .await;
        }
        Ok(control::confirm_primary(&mut self.txn.binding, &self.link.server.identity).await?)
    }

    /// Runs `sql`, an INSERT into one of the proxy's tables, in the client's local transaction. Returns whether it has added a row.
    /// `table` is one of these:
    ///
    /// * `atone.outbox`, for `atone_publish`. The row is a message, which is delivered after the commit.
    /// * `atone.barrier`, for `atone_barrier`. The coordinator may call a service's handler more than once, always with the same
    ///   *token*. The handler stores that token together with its work. If no row is added, the work has been done already.
    async fn insert(&mut self, table: &'static str, sql: &str) -> Result<bool, ControlError<End>> {
        if let Err(why) = &self.link.settings.fit {
            return Err(ClientError::misuse(format!("{why} cannot use {table}")).into());
        }
        // The insert has its own Sync, which would commit the earlier statements of an implicit transaction.
        if !self.link.block.is_explicit() {
            let why = "cannot publish after a write in an implicit transaction; send BEGIN first";
            self.check_unwritten().await.map_err(|error| match error {
                ControlError::Refused(_) => ClientError::misuse(why).into(),
                ControlError::End(_) => error,
            })?;
        }

        // Run the client's messages that are still queued, since they come before the insert.
        send(self.link, self.txn).await.map_err(ControlError::End)?;

        // `skips()` means that a message of this batch has failed, so the client's messages are skipped until its Sync.
        if self.link.skips() {
            return Err(ClientError::misuse("an earlier statement has failed").into());
        }
        if self.link.block.is_explicit() {
            // Make a global commit wait for this local transaction. `true` says that it is about to write.
            self.txn.announce_branch(&mut self.link.client, true);
        }

        let ran = self.link.query_with_sync(sql).await.map_err(|error| ControlError::End(error.into()))?;
        if let Some(FirstError { message: error, .. }) = &ran.error {
            return Err(failed_insert(table, Fault::read(error.body())).into());
        }

        // Without an xid, the insert counts as an unchecked local write, after which the transaction cannot join. An *admission*
        // lets a write to an application's table skip the check for global locks, so this insert needs none. Its Sync has been
        // answered, so no earlier ReadyForQuery is outstanding.
        if self.link.block.is_explicit() && self.txn.binding.joined().is_none() {
            let admission = None;
            let earlier_readies = 0;
            self.txn.unchecked.sent(admission, earlier_readies);
        }

        // The insert returns a row if it has added one.
        Ok(ran.kept.first().is_some_and(|rows| !rows.is_empty()))
    }

    /// Rolls the open local transaction back. `ended(false)` says that no new block is chained to it.
    async fn discard_writes(&mut self) -> Result<(), End> {
        abandon(self.link, self.txn).await?;
        self.link.block.ended(false);
        Ok(())
    }
}
