//! Runs a locking read after its rows were locked and checked, and verifies that it returned no others.

use super::{
    locking_reads::{Read, opens_cursor},
    row_locks::{LockFailure, Taken, lock_rows},
};
use crate::{
    backend::Entry,
    mysql::{Command, Connection, End, prepared::prepare_once, relay},
    txn::ServerError,
};
use atone_undo_log::{mysql::capture::LockingRead, table::Captured};
use std::{collections::BTreeSet, sync::Arc};

/// How the read was run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Run {
    /// Unchanged. It finds the locked rows, and any inserted since.
    AsItCame,
    /// Restricted to the locked rows.
    OnItsRows,
    /// Unchanged, although it may have found any rows.
    Unverified,
}

/// Whether the read returned other rows than were locked. At READ COMMITTED, rows may have appeared
/// during the lock wait, so the keys are read again if the count is no proof. The inner `Err` may have
/// ended the transaction.
pub async fn found_others(
    conn: &mut Connection,
    read: &Read<'_>,
    relayed: &relay::Relayed,
    taken: &Taken,
    run: Run,
) -> Result<Result<bool, ServerError>, End> {
    // The replacement of a read opens no cursor, and clients then read its rows at once.
    let counted = read.locking.plain && (run == Run::OnItsRows || !opens_cursor(read.command));
    let restricted = run == Run::OnItsRows
        && read.locking.nested.as_ref().is_none_or(|nested| nested.tables == read.locking.tables.len());
    if run == Run::Unverified || counted && relayed.rows != taken.count {
        return Ok(Ok(true));
    }
    // With too many rows the whole table was checked.
    if restricted || counted && !read.locking.outer || taken.count == u64::MAX {
        return Ok(Ok(false));
    }
    let known: BTreeSet<_> = taken.rows.iter().map(|(entry, row)| (&entry.name, &row.key)).collect();
    let now = lock_rows(conn, read, false, &[]).await?;
    conn.server.found = Some(relayed.rows.cast_signed());
    Ok(match now {
        Ok(now) => {
            let new = |(entry, row): &(Arc<Entry>, Captured)| !known.contains(&(&entry.name, &row.key));
            Ok(now.whole != taken.whole || now.rows.iter().any(new))
        }
        Err(LockFailure::Server(error)) => Err(error),
        Err(LockFailure::Refused(_) | LockFailure::Unreadable(_)) => Ok(true),
    })
}

/// Runs the read, restricted to the locked rows if it might find others.
pub async fn send_locked_rows(
    conn: &mut Connection,
    read: &Read<'_>,
    taken: &Taken,
    autocommit: bool,
) -> Result<(relay::Relayed, crate::net::Packet, Run), End> {
    let mut command = read.command.clone();
    let mut run = if read.may_find_others(taken) { Run::Unverified } else { Run::AsItCame };
    let mut executed = None;
    if let Some(sql) = (run == Run::Unverified).then(|| read.on_rows(taken)).flatten() {
        if !read.prepared {
            let head = &command.payload[..command.payload.len() - read.text.len()];
            let payload = [head, sql.as_bytes()].concat();
            command = Command::new(payload);
            run = Run::OnItsRows;
        } else if let Some(ours) = prepare_once(&mut conn.server, &sql).await? {
            (command, run, executed) = (ours, Run::OnItsRows, Some(conn.server.executed));
        }
    }
    let given = relay::relay_but_end(&mut conn.client, &mut conn.server, &command, autocommit).await;
    if let Some(executed) = executed {
        conn.server.executed = executed;
    }
    given.map(|(relayed, end)| (relayed, end, run))
}

impl Read<'_> {
    /// Whether only the clock or a subquery makes its rows unstable. Restricting it could then list very many
    /// rows and change their order.
    pub fn only_drifts(&self) -> bool {
        let locking = &self.locking;
        locking.drifts && !locking.skips && locking.limit.is_none()
    }

    /// Whether it is an unordered join with LIMIT. The key query may have chosen other rows than the read
    /// would.
    pub fn is_left_to_the_server(&self, taken: &Taken) -> bool {
        let locking = &self.locking;
        !locking.single && !locking.skips && locking.order.is_none() && self.may_find_others(taken)
    }

    /// Whether the unchanged read may return the same number of rows, but different ones.
    fn may_find_others(&self, taken: &Taken) -> bool {
        let locking = &self.locking;
        let all_fit =
            !locking.single && locking.nested.is_none() && self.most().is_some_and(|most| taken.count < most);
        locking.skips || locking.drifts || locking.limit.is_some() && !all_fit
    }

    /// The LIMIT, if it is a single number.
    fn most(&self) -> Option<u64> {
        let limit = self.locking.limit.as_ref()?;
        let number = std::str::from_utf8(self.sql.get(limit.clone())?.get(b"LIMIT".len()..)?).ok()?.trim();
        let param = self.locking.params.iter().position(|at| limit.contains(at));
        let number = if number == "?" { self.literals.get(param?)? } else { number };
        number.trim().parse().ok()
    }

    /// The read restricted to the locked rows. `None`: not all of them are known.
    fn on_rows(&self, taken: &Taken) -> Option<String> {
        let row = |place: &Option<usize>| place.map(|at| &taken.rows[at].1);
        let found: Vec<_> = taken.matches.iter().map(|places| places.iter().map(row).collect()).collect();
        self.queries().filter(|_| taken.whole.is_empty())?.on_rows(&found)
    }

    /// The query for the read's keys, excluding the rows in `passed`.
    pub fn keys(&self, passed: &[(Arc<Entry>, Captured)]) -> Option<String> {
        let rows_of = |entry: &Entry| {
            passed.iter().filter(|(of, _)| of.name == entry.name).map(|(_, row)| row).collect()
        };
        let passed: Vec<_> = self.tables.iter().flatten().map(|(entry, _)| rows_of(entry)).collect();
        self.queries()?.keys(&passed)
    }

    fn queries(&self) -> Option<LockingRead<'_>> {
        let tables = self.tables.as_ref().ok()?.iter().map(|(_, table)| table).collect();
        let sql = std::str::from_utf8(&self.sql).ok()?;
        Some(LockingRead { sql, locking: &self.locking, params: &self.literals, tables })
    }
}
