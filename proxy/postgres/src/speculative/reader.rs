//! Evaluates the conditions of a session's logged statements, by side queries in that session.

use crate::{
    link::{Link, Stop},
    reserve::table_named,
    round_trip::{InSession, Place, side_query},
    statement::{Execution, equated_value},
    transaction::{Transaction, may_be_plain},
};
use atone_proxy_base::wire::postgres::text_at;
use atone_proxy_txn::isolation::{
    matching::{Evaluator, Restricted},
    speculative::{Reader, SnapshotRule, TableUses},
};
use atone_undo_log::{
    condition::{Conditions, Equality},
    table::{Datum, Row},
};
use std::sync::Arc;

const LEVEL: &str = "SELECT pg_catalog.current_setting('transaction_isolation')";

/// A session, for the examination of its reads.
pub struct SessionReader<'a> {
    link: &'a mut Link,
    txn: &'a mut Transaction,
    place: Place,
    /// The examination may have sent a query.
    pub has_queried: bool,
}

impl<'a> SessionReader<'a> {
    pub fn new(link: &'a mut Link, txn: &'a mut Transaction, place: Place) -> Self {
        Self { link, txn, place, has_queried: false }
    }

    /// The isolation level of the open transaction, or else that of the next.
    pub async fn level(&mut self) -> Result<Option<String>, Stop> {
        self.has_queried = true;
        let rows = Box::pin(side_query(self.link, self.txn, self.place, LEVEL, &[], 1)).await?;
        Ok(rows.first().and_then(|row| text_at(row, 0)).map(str::to_owned))
    }
}

impl Reader for SessionReader<'_> {
    type Statement = Execution;
    type Stop = Stop;

    async fn uses(&mut self, execution: &Execution) -> Result<Arc<TableUses>, Stop> {
        let plan = &execution.statement.plan;
        let places = plan.conditions().into_iter().flat_map(Conditions::uses);
        let names = Vec::from_iter(places.map(|place| place.text()));
        if !execution.statement.is_utf8() || !names.iter().all(|name| may_be_plain(self.link, name)) {
            return Ok(TableUses::opaque());
        }
        let mut entries = Vec::new();
        for name in names {
            self.has_queried |= self.txn.targets.guess(name).is_none();
            entries.push(table_named(self.link, self.txn, name).await?);
        }
        Ok(plan.table_uses(entries))
    }

    fn image_value(&self, execution: &Execution, table: &Restricted, equality: &Equality) -> Option<Datum> {
        equated_value(table, equality, execution)
    }

    async fn choose(
        &mut self,
        execution: &Execution,
        table: &Restricted,
        images: &[Row],
    ) -> Result<Option<Vec<usize>>, Stop> {
        self.has_queried = true;
        let mut session = InSession { link: self.link, txn: self.txn, execution, place: self.place };
        Box::pin(session.choose(table, images)).await
    }

    async fn snapshot_rule(&mut self) -> Result<SnapshotRule, Stop> {
        if self.place != Place::Block {
            return Ok(SnapshotRule::Unknown);
        }
        Ok(match self.level().await?.as_deref() {
            Some("read committed" | "read uncommitted") => SnapshotRule::PerStatement,
            Some(_) => SnapshotRule::OfFirstRead,
            None => SnapshotRule::Unknown,
        })
    }
}
