//! What control operations and tags need from a protocol's session, and how they fail.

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

    fn binding(&mut self) -> &mut Binding;

    /// The account that the client authenticated as.
    fn account(&mut self) -> impl Future<Output = Result<String, Self::End>> + Send;

    /// Whether the open local transaction has captured writes.
    fn has_written(&self) -> bool;

    /// Whether the next statement belongs to the same local transaction as this one.
    fn in_local_transaction(&self) -> bool;

    /// Checks that the open local transaction, if any, has not written outside a global transaction.
    fn check_unwritten(&mut self) -> impl Future<Output = Result<(), ControlError<Self::End>>> + Send;

    /// Checks that the session may enter a global transaction now.
    fn prepare_to_enter(&mut self) -> impl Future<Output = Result<(), ControlError<Self::End>>> + Send;

    /// Runs an INSERT into one of the proxy's tables, in the session's local transaction. Returns whether it added a row.
    fn insert(
        &mut self,
        table: &'static str,
        sql: &str,
    ) -> impl Future<Output = Result<bool, ControlError<Self::End>>> + Send;

    /// Rolls back the open local transaction.
    fn discard_writes(&mut self) -> impl Future<Output = Result<(), Self::End>> + Send;
}
