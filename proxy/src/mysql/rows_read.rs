//! The rows that a statement reads at `read_committed`, and the wait for their writers.

use super::{
    Command, Connection, End, Settings,
    capture::plan::{NoPlan, Planner},
    service_reads::ImageReads,
    statement::read_kind::SETTING,
};
use crate::{
    backend::Reach,
    isolation::{
        lock_check::{CheckError, ReadCheck},
        read_set::{ReadSet, Writers},
    },
    txn::ClientError,
    wire::mysql::command,
};
use atone_protocol::{CallError, Refusal, TxStatus, UndoMark, Xid};
use atone_undo_log::mysql::{
    analyze::{TableName, names_in},
    capture::conditions,
};
use std::time::Duration;

/// A read set whose conditions the service account may evaluate.
#[derive(Clone)]
pub struct RowsRead {
    rows: ReadSet,
    images: Option<ImageReads>,
}

impl RowsRead {
    /// Any row of these tables.
    pub fn whole(reach: Reach) -> Self {
        Self { rows: ReadSet::whole(reach), images: None }
    }

    /// What a statement reads besides the rows that it writes. `None` if it may use a view or a stored function.
    pub async fn of(
        conn: &mut Connection,
        settings: &Settings,
        text: &[u8],
        command: &Command,
    ) -> Result<Option<Self>, End> {
        let attributes = conn.server.has_attributes();
        let params = match command.code() {
            command::QUERY => Some(Vec::new()),
            _ if !conn.reads_as_prepared(&command.payload, settings) => None,
            _ => conn.statements.params(&command.payload, attributes),
        };
        let is_plain = settings.unreadable.is_none()
            && names_in(text, settings.mode).is_some_and(|names| names.called.is_empty());
        let (Ok(sql), Some(params), true) = (std::str::from_utf8(text), params, is_plain) else {
            return Ok(None);
        };
        let literals: Vec<_> = params.iter().map(|param| param.literal(&settings.charset)).collect();
        let Some(conditions) = conditions(sql, settings.mode, &literals) else { return Ok(None) };
        let mut uses = Vec::new();
        for place in conditions.uses().filter(|place| place.is_only_read()) {
            let mut path = place.path();
            let name = TableName { name: path.pop().unwrap_or_default(), schema: path.pop() };
            match Planner::new(&conn.frontend.mysql, settings).keyed(&name).await {
                Ok((entry, _)) if !entry.is_view() => uses.push((place, entry)),
                Err(NoPlan::NoTable(_)) if place.may_be_common_table() => {}
                Ok(_) | Err(_) => return Ok(None),
            }
        }
        let (mut rows, mut images) = (ReadSet::of(uses), ImageReads::new(conn, settings));
        for table in rows.filtered() {
            if !images.admit(conn, settings, table).await? {
                table.by.filter = None;
            }
        }
        Ok(Some(Self { rows, images: Some(images) }))
    }

    pub fn reach(&self) -> &Reach {
        self.rows.reach()
    }

    /// Waits until the writers of these rows are decided. `Some`: one was undone after the mark `since`, and the next read
    /// needs this mark. With `holds_rows` it does not wait for an undo.
    pub async fn await_writers(
        &self,
        conn: &mut Connection,
        (xid, since): (Option<Xid>, Option<UndoMark>),
        holds_rows: bool,
        wait: Duration,
    ) -> Result<Result<Option<UndoMark>, CallError>, End> {
        let Ok(writers) = match self.images.clone() {
            Some(mut images) => {
                Box::pin(self.rows.writers(&conn.resource.undecided, (xid, since), &mut images)).await
            }
            None => Ok(Writers::ANY),
        };
        let check = ReadCheck { reach: self.reach(), since, holds_rows, writers };
        match conn.resource.lock_check(xid, conn.server.id, &mut conn.client).read(check, wait).await {
            Ok(undone) => Ok(Ok(undone)),
            Err(CheckError::Call(error) | CheckError::Unskippable(error)) => Ok(Err(*error)),
            Err(CheckError::ClientGone) => Err(End::Done),
        }
    }
}

/// What the running write reads. If it autocommits, that is checked before its commit.
pub enum Sources {
    Unchecked(Box<RowsRead>, Option<UndoMark>),
    /// The check has failed, because a writer of those rows was rolled back.
    Undone,
}

/// Waits for the writers of the rows that the next write will read, and notes the mark for the check after it.
pub async fn renew_sources(conn: &mut Connection, xid: Option<Xid>) -> Result<Result<(), CallError>, End> {
    let Some(Sources::Unchecked(rows, _)) = conn.sources.take() else { return Ok(Ok(())) };
    let (mut since, mut waited) = (conn.resource.marks.known(), Ok(()));
    // A check that reports an earlier undo has not waited for anybody.
    for _ in 0..2 {
        match rows.await_writers(conn, (xid, since), false, conn.lock_wait()).await? {
            Ok(Some(mark)) => since = Some(mark),
            other => {
                waited = other.map(drop);
                break;
            }
        }
    }
    conn.sources = Some(Sources::Unchecked(rows, conn.resource.marks.known()));
    Ok(waited)
}

/// Checks what the running write has read. After the inner `Err` it must be rolled back.
pub async fn check_sources(conn: &mut Connection, xid: Option<Xid>) -> Result<Result<(), ClientError>, End> {
    let Some(Sources::Unchecked(rows, since)) = conn.sources.take() else { return Ok(Ok(())) };
    let (sources, checked) = match Box::pin(rows.await_writers(conn, (xid, since), true, conn.lock_wait()))
        .await?
    {
        // The write may yet run again.
        Ok(None) => (Some(Sources::Unchecked(rows, since)), Ok(())),
        Ok(Some(_)) => (Some(Sources::Undone), Err(ClientError::undone(SETTING, conn.state.autocommits()))),
        Err(error) => {
            (is_being_undone(&error).then_some(Sources::Undone), Err(ClientError::read(SETTING, xid, &error)))
        }
    };
    conn.sources = sources;
    Ok(checked)
}

/// Whether the conflict is with a transaction that is rolling back.
pub fn is_being_undone(error: &CallError) -> bool {
    use CallError::Refused;
    matches!(error, Refused(Refusal::Conflict { holder_status: TxStatus::RollingBack, deadlock, .. }) if deadlock.is_empty())
}
