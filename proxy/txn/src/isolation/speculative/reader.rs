//! A logged read, and what its examination needs from a protocol's session.

use super::table_uses::TableUses;
use crate::isolation::matching::{Evaluator, Restricted};
use atone_protocol::{
    CallError, Xid,
    client::ReadEnd,
    view::{Moment, Window},
};
use atone_undo_log::{
    condition::Equality,
    table::{Datum, Row},
};
use std::sync::Arc;

/// A statement with its values, as a protocol keeps it for a later examination.
pub trait ReadStatement: Send + Sync {
    /// The names of its tables, in lower case and without their schemas.
    fn table_names(&self) -> &[String];

    /// The statement's text without literals.
    fn shown(&self) -> String;
}

/// A session that can evaluate the conditions of its earlier statements.
pub trait Reader: Send {
    type Statement: ReadStatement;
    /// What ends the running statement or the session.
    type Stop;

    /// The tables of a statement. They are [opaque](TableUses::opaque) if the proxy cannot read its conditions.
    fn uses(
        &mut self,
        statement: &Self::Statement,
    ) -> impl Future<Output = Result<Arc<TableUses>, Self::Stop>> + Send;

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

/// Which of a statement's tables count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Coverage {
    /// The tables on whose columns the statement has a condition. A report over a whole table would otherwise depend on every transaction.
    RestrictedTables,
    /// All of them, because the application has asked for protection.
    AllTables,
}

/// Why a read could not be examined.
pub enum Unexamined<Stop> {
    Stop(Stop),
    /// No leader has confirmed the view.
    NoLeader(CallError),
}

/// The snapshot of a transaction.
#[derive(Clone)]
pub(super) struct Snapshot {
    /// A moment before the first statement that may have taken it.
    pub since: Moment,
    pub first_read_end: ReadEnd,
}

/// A read that may have seen undecided rows.
pub(super) struct Read<S> {
    pub statement: S,
    /// The read's global transaction, whose own changes it may see.
    pub xid: Option<Xid>,
    pub since: Moment,
    pub end: ReadEnd,
    /// Set if it may have used its transaction's snapshot.
    pub snapshot: Option<Snapshot>,
    pub coverage: Coverage,
    pub is_autocommit: bool,
}

impl<S> Read<S> {
    /// When its snapshot was taken.
    pub fn window(&self, rule: SnapshotRule) -> Window {
        match (&self.snapshot, rule) {
            (None, _) | (_, SnapshotRule::PerStatement) => {
                Window { since: self.since, until: self.end.moment() }
            }
            (Some(snapshot), SnapshotRule::OfFirstRead) => Window {
                since: snapshot.since,
                until: snapshot.first_read_end.moment().min(self.end.moment()),
            },
            (Some(snapshot), SnapshotRule::Unknown) => {
                Window { since: snapshot.since, until: self.end.moment() }
            }
        }
    }
}

/// Evaluates the conditions of one statement.
pub(super) struct StatementEvaluator<'a, R: Reader> {
    pub reader: &'a mut R,
    pub statement: &'a R::Statement,
}

impl<R: Reader> Evaluator for StatementEvaluator<'_, R> {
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
