//! What a write reads at `read_committed`: the source of `INSERT … SELECT`, joined tables and subqueries.
//!
//! The write first waits for the undecided changes to those rows, while it has no row locks. Branches may commit until it
//! has taken its snapshot, so the rows are checked again after it, as those of a read are.

use super::{
    read_committed::{Reads, has_snapshot_per_statement, settings_query},
    rows_read::RowsRead,
    tables_read::{TOUCHED, Touched},
};
use crate::{
    error,
    link::{Link, Stop},
    reserve::{renew_snapshot, reserve, table_named},
    round_trip::{Place, side_query},
    statement::{Execution, ISOLATION},
    transaction::Transaction,
};
use atone_protocol::view::Moment;
use atone_proxy_io::{config::Isolation, wire::postgres::text_at};
use atone_proxy_txn::{ClientError, isolation::table_uses::TableUses};
use atone_undo_log::postgres::{Class, Counted};

/// A write whose sources must be checked once it has run.
pub(crate) struct Sources {
    /// The moment before its snapshot.
    since: Moment,
}

/// Waits for the writers of the rows that a write will read. `None`: there is nothing to check.
pub(crate) async fn await_sources(
    link: &mut Link,
    txn: &mut Transaction,
    reads: &Reads,
    execution: &Execution,
) -> Result<Option<Sources>, Stop> {
    let is_write = matches!(execution.statement.class(), Class::Write(_) | Class::Counted(Counted::Plain));
    if !reads.is_enabled() || !is_write || !link.can_run() || execution.statement.gives_rows() {
        return Ok(None);
    }
    let conditions = execution.statement.plan.conditions();
    let places: Vec<_> =
        conditions.iter().flat_map(|all| all.uses()).filter(|place| place.is_only_read()).collect();
    if conditions.is_some() && places.is_empty() {
        return Ok(None);
    }
    let place = Place::before_statement(link);
    let settings = side_query(link, txn, place, settings_query(link), &[], 1).await?;
    let setting = |at| text_at(settings.first()?, at);
    txn.reads.isolation_read(link.resource.rules.isolation, setting(0))?;
    if txn.reads.isolation() != Isolation::ReadCommitted {
        return Ok(None);
    }
    link.settings.lock_wait_read(setting(1))?;
    // A later wait for its own rows would leave the mark older than the undos in that time.
    Box::pin(reserve(link, txn, &Execution { limit: 0, ..execution.clone() })).await?;
    let mut uses = Vec::new();
    for one in places {
        uses.extend(table_named(link, txn, one.text()).await?.map(|entry| (one, entry)));
    }
    let rows = TableUses::read(uses);
    let execution = (place != Place::Implicit).then_some(execution);
    let mut check =
        RowsRead { rows: &rows, execution, place, since: link.resource.undecided.mark(), holds_rows: false };
    // A check that reports an earlier undo has not waited for anybody.
    for _ in 0..2 {
        if rows.is_empty() {
            break;
        }
        let Some(mark) = check.await_writers(link, txn).await? else { break };
        check.since = mark;
    }
    let since = link.resource.undecided.mark();
    let is_fresh = setting(2).is_some_and(has_snapshot_per_statement) || renew_snapshot(link, txn).await?;
    Ok(Some(Sources { since: reads.mark_of_snapshot(since, is_fresh) }))
}

impl Sources {
    /// Fails the local transaction unless all that the write has read is decided. The write has run.
    pub(crate) async fn check(
        self,
        link: &mut Link,
        txn: &mut Transaction,
        execution: &Execution,
    ) -> Result<(), Stop> {
        let place = Place::after_statement(link);
        let touched = side_query(link, txn, place, TOUCHED, &[], 0).await?;
        link.proceed()?;
        let touched = Touched::read(&touched)
            .ok_or_else(|| error::unchecked_read("a write whose table locks cannot be read"))?;
        let rows = touched.table_uses(link, Some(&execution.statement)).await;
        let check =
            RowsRead { rows: &rows, execution: Some(execution), place, since: self.since, holds_rows: true };
        match !rows.is_empty() && check.await_writers(link, txn).await?.is_some() {
            true => Err(ClientError::undone(ISOLATION, false).into()),
            false => Ok(()),
        }
    }
}
