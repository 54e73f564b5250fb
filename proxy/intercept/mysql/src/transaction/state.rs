//! [`Transaction`]: what a session's open local transaction has written, read and reserved, and the steps that keep this record
//! in line with the server when the transaction ends or fails.
//!
//! The session is *bound* while it is in a global transaction. Its writes are then row images in `branch`, and otherwise keys in
//! `writes`. A *mark* is a `Moment` in the order in which this proxy learns of branches and undos. It tells later checks which
//! undos came after a snapshot or a write.
//!
//! Several methods roll back. They differ in what follows:
//!
//! | method | scope | then |
//! |---|---|---|
//! | `abandon_writes` | local | The caller answers the client. |
//! | `fail_local` | local | The client gets the error. |
//! | `roll_back` | global | The caller answers the client. |
//! | `abort` | global | The client gets the error, and so do later statements of its transaction. |

use super::branch::Branch;
use super::{beginning::Beginning, rows_read::Sources, used_tables::UsedTables, write_set::WriteSet};
use crate::plan::Literals;
use crate::{
    error::{self, TOO_LARGE, UNDOES_ITSELF},
    link::{Command, End, Link, report_failure, send_between},
    plan::{Plan, Savepoint, Scope},
};
use atone_protocol::Xid;
use atone_proxy_branch::{Binding, ClientError, ServerError, resource::Resource};
use atone_proxy_config::Isolation;
use atone_proxy_coordinator_client::view::Moment;
use atone_proxy_io::wire::mysql::packet;
use atone_proxy_isolation::kept_snapshot::KeptSnapshot;
use atone_proxy_isolation::{ddl_queue::QueuedDdl, missed_rows::MissCheck, reservations::Reservations};
use std::sync::Arc;

/// The open local transaction of a session, and its part in a global one.
pub(crate) struct Transaction {
    /// The global transaction that the session is bound to, if any, and the session's reports to the coordinator.
    pub binding: Binding,
    /// In a global transaction: what it has written.
    pub branch: Option<Branch>,
    /// Outside one: what it has written.
    pub writes: WriteSet,
    /// What the transaction has done so far, as far as that matters for beginning it again as an XA transaction.
    pub beginning: Beginning,
    /// Its places in the queues for global locks.
    pub reservations: Reservations,
    /// The tables on which it may hold metadata locks.
    pub used: UsedTables,
    /// The session's `@atone_isolation` at its last statement.
    pub isolation: Isolation,
    /// The rows that the running write reads besides those that it writes, for their check at `read_committed`.
    pub sources: Option<Sources>,
    /// The check for rows that undecided changes have hidden from the running statement, with the values for its conditions.
    pub miss_check: Option<(MissCheck, Literals)>,
    /// The moment before the transaction's snapshot.
    pub snapshot_mark: Moment,
    /// What reads at `read_committed` know of that snapshot, such as the branches that they have hidden, and the rows that the
    /// transaction has changed since.
    pub snapshot: KeptSnapshot,
    /// The moment before the running write, for the check of a duplicate-key error.
    pub write_mark: Moment,
    /// Keeps global transactions out of the tables of the session's LOCK TABLES … WRITE. That statement waits in the same queue
    /// as DDL.
    pub table_lock: Option<Box<QueuedDdl>>,
}

impl Transaction {
    /// `id` is that of the server connection.
    pub(crate) fn new(resource: &Arc<Resource>, id: u64) -> Self {
        let binding = Binding::new(resource.clone(), id);
        let reservations = resource.reservations(id);
        Self {
            binding,
            branch: None,
            writes: WriteSet::default(),
            beginning: Beginning::default(),
            reservations,
            used: UsedTables::default(),
            isolation: resource.rules.isolation,
            sources: None,
            miss_check: None,
            snapshot_mark: Default::default(),
            snapshot: KeptSnapshot::default(),
            write_mark: Default::default(),
            table_lock: None,
        }
    }

    pub(crate) fn xid(&self) -> Option<Xid> {
        self.binding.xid()
    }

    pub(crate) fn scope(&self) -> Scope {
        if self.binding.is_bound() { Scope::Global } else { Scope::Local }
    }

    /// Whether a rollback would lose writes or savepoints.
    pub(crate) fn has_written(&self) -> bool {
        self.branch.is_some() || !self.writes.is_clear()
    }

    /// The number of changes in `branch` and entries in `writes`. A caller compares it before and after a statement, to see
    /// whether that has written.
    pub(crate) fn recorded(&self) -> usize {
        self.branch.as_ref().map_or(0, |branch| branch.changes.len()) + self.writes.entries().len()
    }

    /// Takes the branch out for a write, or makes a new one.
    pub(crate) fn take_branch(&mut self) -> Branch {
        self.branch.take().unwrap_or_else(|| Branch::new(atone_proxy_io::ids::branch()))
    }

    /// Relays a command, and returns whether it has succeeded.
    pub(crate) async fn relay(&mut self, link: &mut Link, command: &Command) -> Result<bool, End> {
        self.relay_reading_settings(link, command, false).await
    }

    /// Like [`Self::relay`]. With `reads_settings`, the settings are queried in the same round trip.
    pub(crate) async fn relay_reading_settings(
        &mut self,
        link: &mut Link,
        command: &Command,
        reads_settings: bool,
    ) -> Result<bool, End> {
        match reads_settings {
            // The empty lists mean that no other query goes before or behind the command.
            true => drop(send_between(link, &[], true, command, &[]).await?),
            false => link.server.send(command).await?,
        }
        let relayed = link.relay_reply(command).await?;
        if let Some(code) = relayed.outcome.error {
            self.check_after_error(link, code).await?;
        }
        if !self.binding.is_bound() && link.settings.may_change_tables() {
            // The command may have been DDL. Clear the cached table definitions, so that other sessions see the change at once.
            link.mysql.catalog.forget();
        }
        Ok(!relayed.failed())
    }

    /// Relays the client's ROLLBACK.
    pub(crate) async fn relay_rollback(&mut self, link: &mut Link, command: &Command) -> Result<(), End> {
        if self.binding.is_bound() {
            // The local transaction stops being an open branch, for which a global commit would wait.
            self.binding.open_branch.roll_back(&mut link.client);
        }
        // A killed ROLLBACK may leave the transaction open.
        if self.relay(link, command).await? {
            self.branch = None;
            self.writes.clear();
        }
        Ok(())
    }

    /// Relays a statement about a savepoint, and applies it to the recorded writes if it succeeds.
    pub(crate) async fn relay_savepoint(
        &mut self,
        link: &mut Link,
        command: &Command,
        savepoint: Savepoint,
    ) -> Result<(), End> {
        let succeeded = self.relay(link, command).await?;
        if matches!(savepoint, Savepoint::RollbackTo(_)) {
            // The rows that `snapshot` lists as changed by this transaction may have their old versions again.
            self.snapshot.partly_rolled_back();
        }
        if self.scope() == Scope::Local && matches!(savepoint, Savepoint::RollbackTo(_)) {
            // InnoDB keeps most row locks at a ROLLBACK TO, but frees those of the inserts that it takes back. So the
            // reservations are given up. The rows that stay written are still checked at the commit.
            self.reservations.release();
        }
        match (savepoint, self.scope(), &mut self.branch) {
            // A savepoint of unknown name may have replaced any other. That occurs only outside a global transaction.
            (Savepoint::SetUnknown, ..) => self.writes.forget_savepoints(),
            _ if !succeeded => {}
            (Savepoint::Set(name), Scope::Local, _) => self.writes.savepoint(name),
            (Savepoint::RollbackTo(name), Scope::Local, _) => self.writes.rollback_to(&name),
            (Savepoint::Release(name), Scope::Local, _) => self.writes.release(&name),
            (Savepoint::Set(name), Scope::Global, Some(branch)) => branch.savepoint(name),
            (Savepoint::RollbackTo(name), Scope::Global, Some(branch)) => branch.rollback_to(&name),
            (Savepoint::Release(name), Scope::Global, Some(branch)) => branch.release(&name),
            (_, Scope::Global, None) => {}
        }
        Ok(())
    }

    /// Outside a global transaction: drops the writes if this error has ended their transaction.
    pub(crate) async fn forget_if_ended(&mut self, link: &mut Link, code: u16) -> Result<(), End> {
        if !link.is_open_after(code).await? {
            self.writes.clear();
        }
        Ok(())
    }

    /// Outside a global transaction: rolls back. A client's XA transaction rejects ROLLBACK, so its writes are kept for
    /// another check at its end.
    pub(crate) async fn abandon_writes(&mut self, link: &mut Link) -> Result<(), End> {
        link.roll_back().await?;
        if !link.state.in_transaction() {
            self.writes.clear();
        }
        Ok(())
    }

    /// Outside a global transaction: rolls back, and sends the error.
    pub(crate) async fn fail_local(&mut self, link: &mut Link, failure: &ClientError) -> Result<(), End> {
        self.abandon_writes(link).await?;
        link.fail(failure).await
    }

    /// Finds out whether an error rolled back the whole local transaction.
    ///
    /// A deadlock, a full lock table, or a lock wait with `innodb_rollback_on_timeout` does. The next write
    /// would then autocommit unprotected. ERR packets carry no status flags, but a ping returns them and
    /// preserves the diagnostics.
    pub(crate) async fn check_after_error(&mut self, link: &mut Link, code: u16) -> Result<(), End> {
        // Outside a global transaction, the error is only noted, and the ping is left for later. Inside one, it is settled here.
        if !self.binding.is_bound() {
            link.state.statement_failed(code);
            return Ok(());
        }
        link.state.error_handled();
        let open = link.state.in_transaction();

        // Without autocommit the first statement opens a transaction, which its error does not show.
        let may_be_open = open || !link.state.autocommit();
        if let Some(failure) = link.server.interrupts.deadlock_handled().filter(|_| may_be_open) {
            // The proxy's deadlock monitor has killed the statement, which has undone only that. The client expects a deadlock to
            // roll back everything, as the server's own do.
            self.roll_back(link).await?;
            link.state.transaction_aborted(failure);
        } else if open && !link.is_open_after(code).await? {
            self.branch = None;
            link.state
                .transaction_aborted(error::rolled_back(&format!("by the database, after error {code}")));
        }
        Ok(())
    }

    /// Reports the server's error for one of the proxy's queries as that of the client's statement. `autocommit` says that this
    /// statement is a transaction of its own.
    pub(crate) async fn report_server_error(
        &mut self,
        link: &mut Link,
        error: ServerError,
        autocommit: bool,
    ) -> Result<(), End> {
        // An autocommit write runs in a transaction of the proxy, which must end. `TOO_LARGE` says that the proxy's query has
        // exceeded `max_allowed_packet`. The server has then closed the connection, and `report_failure` ends the session.
        if autocommit || error.code == TOO_LARGE {
            return report_failure(link, error, None, autocommit).await;
        }

        // An error such as a duplicate key rolls back only the statement. Any other may have ended the transaction.
        if !UNDOES_ITSELF.contains(&error.code) {
            self.check_after_error(link, error.code).await?;
        }
        link.send_reply(&error.payload).await
    }

    /// Rolls the local transaction back without a request from the client.
    pub(crate) async fn roll_back(&mut self, link: &mut Link) -> Result<(), End> {
        self.branch = None;
        self.binding.open_branch.roll_back(&mut link.client);
        link.roll_back().await
    }

    /// Rolls back and sends the error. Unless it was an `autocommit` statement, later ones get that error too.
    pub(crate) async fn abort(
        &mut self,
        link: &mut Link,
        failure: ClientError,
        autocommit: bool,
    ) -> Result<(), End> {
        self.roll_back(link).await?;
        if !autocommit {
            link.state.transaction_aborted(failure.clone());
        }
        link.fail(&failure).await
    }

    /// Tells the coordinator before a write that the local transaction is an *open branch*: it writes under the xid, and has not
    /// committed. A global commit waits for it. In autocommit that is not needed, because the client gets the write's reply only
    /// after the branch is registered.
    pub(crate) fn open_branch(&mut self, link: &mut Link) {
        if let Some(xid) = self.binding.xid().filter(|_| !link.state.autocommits()) {
            // If the branch cannot be opened, the client gets an error. The closure encodes that as the reply to this statement.
            let sequence = link.state.reply_sequence();
            self.binding
                .open_branch
                .open(xid, &mut link.client, move |error| packet::frames(&error::payload(error), sequence).0);
        }
    }

    /// Records a write or locking read of a global transaction, so that operators see it among the branch's statements.
    pub(crate) fn show_statement(&self, plan: &Plan) {
        if let Some(xid) = self.binding.xid() {
            // `true` marks the write as global. `is_new` is false if the branch has had a statement of the same form, with
            // whatever values. It is then counted without its text.
            let is_new = self.binding.write_log.note_write(true);
            self.binding.activity().note_statement(xid, is_new.then(|| plan.shown()));
        }
    }
}
