//! [`ReadSession`]: all that the [steps](super::steps) need from a protocol's session.

use super::log::ReadLog;
use crate::{
    Binding,
    isolation::{
        lock_check::LockCheck,
        matching::{Evaluator, Restricted},
        returned::{ReturnedKeys, WantedKeys},
        table_uses::TableUses,
    },
    resource::Resource,
};
use atone_protocol::{dependencies::NextStep, view::Moment};
use atone_proxy_backend::Entry;
use atone_proxy_io::net::Recorded;
use atone_undo_log::{
    condition::Equality,
    table::{Datum, Row},
};
use std::{sync::Arc, time::Duration};

/// A statement with its values, as a protocol keeps it for a later examination.
pub trait ReadStatement: Send + Sync + 'static {
    /// The names of its tables, in lower case and without their schemas.
    fn table_names(&self) -> &[String];

    /// The statement's text without literals.
    fn shown(&self) -> String;

    /// Whether this word may be in the text that the server has run, in any case.
    fn may_say(&self, word: &str) -> bool;

    /// Whether its tables are those that the server has named in the description of its results, as for a procedure.
    fn is_known_by_results(&self) -> bool {
        false
    }
}

/// A session that can evaluate the conditions of its earlier statements.
pub trait ReadSession: Send {
    type Statement: ReadStatement;
    /// What ends the running statement or the session.
    type Stop: Send;

    fn resource(&self) -> Arc<Resource>;

    fn log(&mut self) -> &mut ReadLog<Self::Statement>;

    fn binding(&self) -> &Binding;

    /// Lock checks for the session, in the global transaction that it has joined.
    fn lock_check(&mut self) -> LockCheck<'_>;

    /// The session's lock wait timeout, as far as it is known without a query.
    fn lock_wait(&self) -> Duration;

    /// How long the next statement may wait, and whether the session may hold row locks meanwhile. `None`: it must not wait.
    fn guard_wait(&mut self)
    -> impl Future<Output = Result<Option<(Duration, NextStep)>, Self::Stop>> + Send;

    /// Whether the server will run a statement. A wait for its rows tells the client something of them.
    fn access(
        &mut self,
        statement: &Self::Statement,
    ) -> impl Future<Output = Result<Access, Self::Stop>> + Send;

    /// Lets the transaction take its snapshot after a wait, if it has not read anything yet.
    fn renew_snapshot(&mut self) -> impl Future<Output = Result<(), Self::Stop>> + Send;

    /// The table that a name has meant when a statement ran.
    fn resolve(
        &mut self,
        statement: &Self::Statement,
        schema: Option<&str>,
        name: &str,
    ) -> impl Future<Output = Result<Resolved, Self::Stop>> + Send;

    /// The values that a statement's reply has of a table's row key. `None` if they cannot be told.
    fn returned(
        &mut self,
        statement: &Self::Statement,
        reply: Recorded<'_>,
        wanted: WantedKeys<'_>,
    ) -> impl Future<Output = Result<Option<ReturnedKeys>, Self::Stop>> + Send;

    /// Narrows a statement's [names](ReadStatement::table_names), if that needs the catalog. Returns whether they may have changed.
    fn narrow_names(&mut self, _statement: &Self::Statement) -> impl Future<Output = bool> + Send {
        std::future::ready(false)
    }

    /// The tables of a statement whose snapshot is from after `since`.
    /// `None` if the proxy cannot read its conditions or resolve a name.
    fn uses(
        &mut self,
        statement: &Self::Statement,
        reply: &[u8],
        since: Moment,
    ) -> impl Future<Output = Result<Option<Arc<TableUses>>, Self::Stop>> + Send;

    /// See [`Evaluator::image_value`]. It is called only after [`Self::uses`].
    fn image_value(
        &self,
        statement: &Self::Statement,
        table: &Restricted,
        equality: &Equality,
    ) -> Option<Datum>;

    /// See [`Evaluator::choose`].
    fn choose(
        &mut self,
        statement: &Self::Statement,
        table: &Restricted,
        images: &[Row],
    ) -> impl Future<Output = Result<Option<Vec<usize>>, Self::Stop>> + Send;

    /// Which snapshot the reads of the open transaction use.
    fn snapshot_rule(&mut self) -> impl Future<Output = Result<SnapshotRule, Self::Stop>> + Send;
}

/// Which snapshot the reads of a transaction use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SnapshotRule {
    /// Each takes its own, as at READ COMMITTED.
    PerStatement,
    /// All use one, which existed when the first read ended.
    OfFirstRead,
    /// The snapshot may have been taken at any time in the transaction.
    Unknown,
}

/// What a name in a statement means.
pub enum Resolved {
    Table(Arc<Entry>),
    /// A view, a common table expression or a temporary table.
    NoTable,
    /// The proxy cannot find out, so the name may mean a table in any schema.
    Unknown,
}

/// Whether the server will let a statement read its rows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Access {
    Granted,
    /// The account lacks a privilege, so no wait or error may depend on those rows.
    Denied,
    /// The session cannot ask now. The statement does not wait, and is examined afterwards.
    Unknown,
}

/// Evaluates the conditions of one statement.
pub(super) struct StatementEvaluator<'a, R: ReadSession> {
    pub reader: &'a mut R,
    pub statement: &'a R::Statement,
}

impl<R: ReadSession> Evaluator for StatementEvaluator<'_, R> {
    type Stop = R::Stop;

    fn image_value(&self, table: &Restricted, equality: &Equality) -> Option<Datum> {
        self.reader.image_value(self.statement, table, equality)
    }

    fn choose(
        &mut self,
        table: &Restricted,
        images: &[Row],
    ) -> impl Future<Output = Result<Option<Vec<usize>>, R::Stop>> + Send {
        self.reader.choose(self.statement, table, images)
    }
}
