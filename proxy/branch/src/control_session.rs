//! What control operations and tags need from a protocol's session, and how they fail.
//!
//! A *control operation* is a call such as `atone_begin()` or `atone_commit('XID')`, which the proxy answers itself
//! (`crate::control`). A *tag* is an xid in a statement's comment. The code for both is shared, and the sessions of MySQL and
//! PostgreSQL each implement `ControlSession` for it.

use crate::{Binding, ClientError};

/// Why a control operation failed.
pub enum ControlError<End> {
    /// The client gets this error, and the session continues.
    Refused(ClientError),
    /// The session ends.
    End(End),
}

impl<End> From<ClientError> for ControlError<End> {
    fn from(error: ClientError) -> Self {
        Self::Refused(error)
    }
}

/// What control operations need from a protocol's session.
pub trait ControlSession {
    /// Why a session ends.
    type End;

    /// The session's tie to its global transaction, if it has one.
    fn binding(&mut self) -> &mut Binding;

    /// The account that the client authenticated as.
    fn account(&mut self) -> impl Future<Output = Result<String, Self::End>> + Send;

    /// Whether the open local transaction has captured writes.
    fn has_written(&self) -> bool;

    /// Whether the next statement belongs to the same local transaction as this one.
    fn in_local_transaction(&self) -> bool;

    /// Checks that the open local transaction, if any, has not written outside a global transaction.
    fn check_unwritten(&mut self) -> impl Future<Output = Result<(), ControlError<Self::End>>> + Send;

    /// Checks that the session may enter a global transaction now. That includes `check_unwritten`. On MySQL it also lets the
    /// session's account insert undo records.
    fn prepare_to_enter(&mut self) -> impl Future<Output = Result<(), ControlError<Self::End>>> + Send;

    /// Runs `sql`, which is an INSERT into the proxy's own `table`, such as the *outbox* of messages to deliver, or the
    /// *barrier*, in which a service records the calls that it has handled so as to skip repeated ones. It runs in the session's
    /// local transaction. Returns whether it added a row.
    fn insert(
        &mut self,
        table: &'static str,
        sql: &str,
    ) -> impl Future<Output = Result<bool, ControlError<Self::End>>> + Send;

    /// Rolls back the open local transaction. A session does so before it rolls back its own global transaction, because its row
    /// locks would block the undo.
    fn discard_writes(&mut self) -> impl Future<Output = Result<(), Self::End>> + Send;
}
