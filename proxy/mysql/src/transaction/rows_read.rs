//! The rows that a statement reads at `read_committed`, and the wait for their writers.
//!
//! A result counts only once every global transaction that has written those rows is decided. A moment from before the
//! read, shows whether one of them was rolled back in the meantime.

use crate::{
    link::{End, Link},
    plan::{NoPlan, Scope, Values},
    service_reads::ImageReads,
    settings::{SETTING, Settings},
    statement::Statement,
};
use atone_protocol::{CallError, Refusal, TxStatus, Xid, view::Moment};
use atone_proxy_backend::Reach;
use atone_proxy_txn::{
    ClientError,
    isolation::{
        lock_check::CheckError,
        matching::Unevaluated,
        table_uses::TableUses,
        writer_wait::{Finding, MissError, RowLocks},
    },
    server_wait::Stopped,
};
use atone_undo_log::mysql::{analyze::TableName, capture::Fragments};
use std::time::Duration;

/// The tables of a read, whose conditions the service account may evaluate.
#[derive(Clone)]
pub(crate) struct RowsRead {
    rows: TableUses,
    reach: Reach,
    images: Option<ImageReads>,
}

impl RowsRead {
    /// Any row of these tables.
    pub(crate) fn whole(reach: Reach) -> Self {
        Self { rows: TableUses::whole(&reach), reach, images: None }
    }

    /// What a statement reads besides the rows that it writes. `None` if it may use a view or a stored function.
    pub(crate) async fn of(
        link: &mut Link,
        settings: &Settings,
        statement: &Statement,
    ) -> Result<Option<Self>, End> {
        let command = &statement.command;
        let sql = link.sql_under(&statement.sql, settings);
        let params = if link.reads_as(command, settings) { link.params_of(command) } else { None };
        if settings.unreadable.is_some() || !sql.plan.calls_no_stored_function(link.mysql.is_mariadb()) {
            return Ok(None);
        }
        // Without its values or conditions, the caller waits for the writers of any row.
        let Some(Ok(values)) = params.map(|params| Values::of(&sql, params, 0..0, settings)) else {
            return Ok(None);
        };
        let Some(conditions) = sql.plan.conditions(&values) else { return Ok(None) };
        let mut uses = Vec::new();
        for place in conditions.uses().filter(|place| place.is_only_read()) {
            let mut path = place.path();
            let name = TableName { name: path.pop().unwrap_or_default(), schema: path.pop() };
            match link.frontend.planner(settings, Scope::Global).entry(&name).await {
                Ok(entry) if !entry.is_view() => uses.push((place, entry)),
                Err(NoPlan::NoTable(_)) if place.may_be_common_table() => {}
                // The caller then checks all rows of the tables that the statement can reach.
                Ok(_) | Err(_) => return Ok(None),
            }
        }
        let reach = Reach::only(uses.iter().map(|(_, entry)| entry.name.clone()).collect());
        let mut rows = TableUses::read(uses);
        let mut images = ImageReads::new(link, settings);
        for table in Vec::from_iter(rows.restricted_mut().filter(|table| table.by.filter.is_some())) {
            for text in table.by.texts_mut() {
                *text = Fragments::of(std::mem::take(text), settings.mode).fill(values.literals());
            }
            if !images.admit(link, settings, table).await? {
                table.by.filter = None;
            }
        }
        Ok(Some(Self { rows, reach, images: Some(images) }))
    }

    pub(crate) fn reach(&self) -> &Reach {
        &self.reach
    }

    /// Waits until the writers of these rows are decided, and reports whether one was undone after the mark `since`.
    /// A session that `holds_rows` does not wait for an undo, which may need its row locks.
    pub(crate) async fn await_writers(
        &self,
        link: &mut Link,
        xid: Option<Xid>,
        since: Moment,
        holds_rows: bool,
        wait: Duration,
    ) -> Result<ReadVerdict, End> {
        let undecided = &link.resource.undecided;
        let locks = RowLocks::held_if(holds_rows);
        let Ok(finding) = match self.images.clone() {
            Some(mut images) => {
                Box::pin(Finding::of_read(undecided, &self.rows, &mut images, xid, since, locks)).await
            }
            None => {
                Box::pin(Finding::of_read(undecided, &self.rows, &mut Unevaluated, xid, since, locks)).await
            }
        };
        match link.lock_check(xid).await_writers(finding, wait).await {
            Ok(()) => Ok(ReadVerdict::Stands),
            Err(MissError::Undone) => Ok(ReadVerdict::Undone(link.resource.undecided.mark())),
            Err(MissError::Lock(CheckError::Stopped(Stopped::Disconnected))) => Err(End::Done),
            Err(MissError::Lock(error)) => Ok(ReadVerdict::Failed(error)),
        }
    }
}

/// The outcome of the wait for the writers of the rows that a statement has read.
#[must_use]
pub(crate) enum ReadVerdict {
    /// No writer was undone, so the result may be sent.
    Stands,
    /// A writer was undone. The check of the statement's next run needs this mark.
    Undone(Moment),
    /// The wait has failed, for example with a timeout.
    Failed(CheckError),
}

/// Whether the conflict is with a transaction that is rolling back.
pub(crate) fn is_being_undone(error: &CheckError) -> bool {
    let CheckError::Call(error) = error else { return false };
    matches!(&**error, CallError::Refused(Refusal::Conflict { holder_status: TxStatus::RollingBack, deadlock, .. }) if deadlock.is_empty())
}

/// The client's error for a failed check of the rows that a statement has read.
pub(crate) fn read_failure(xid: Option<Xid>, error: &CheckError) -> ClientError {
    match error {
        CheckError::Call(error) | CheckError::Unskippable(error) => ClientError::read(SETTING, xid, error),
        CheckError::Stopped(stopped) => ClientError::stopped(stopped),
    }
}

/// A read to check.
pub(crate) struct Reading {
    pub xid: Option<Xid>,
    pub rows: RowsRead,
    /// The read locks rows.
    pub locks: bool,
    pub nowait: bool,
    /// The read calls functions, which may write.
    pub calls: bool,
    /// The statement is a write, whose own rows do not count.
    pub writes: bool,
    /// The read may be repeated.
    pub repeats: bool,
}

impl Reading {
    /// A plain read of these rows.
    pub(crate) fn new(xid: Option<Xid>, rows: RowsRead, calls: bool, repeats: bool) -> Self {
        Self { xid, rows, locks: false, nowait: false, calls, writes: false, repeats }
    }

    /// How long its check waits.
    pub(crate) fn lock_wait(&self, link: &Link) -> Duration {
        if self.nowait { Duration::ZERO } else { link.lock_wait() }
    }

    pub(crate) fn failure(&self, error: &CheckError) -> ClientError {
        if self.locks { ClientError::lock_check(None, error) } else { read_failure(self.xid, error) }
    }
}

/// Waits for the writers of the rows that this read has returned.
pub(crate) async fn check_read(
    link: &mut Link,
    reading: &Reading,
    since: Moment,
    holds_rows: bool,
) -> Result<ReadVerdict, End> {
    let wait = reading.lock_wait(link);
    reading.rows.await_writers(link, reading.xid, since, holds_rows, wait).await
}

/// What the running write reads. If it autocommits, that is checked before its commit.
pub(crate) enum Sources {
    Unchecked(Box<RowsRead>, Moment),
    /// The check has failed, because a writer of the rows that were read was rolled back.
    Undone,
}
