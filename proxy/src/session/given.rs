//! Running a read whose rows are locked: on these rows where it might find others, and what tells that it has found others.

use super::{
    Command, End, ServerError, Session,
    echo::whole_answer,
    locking::{NotTaken, Read, Taken},
    relay,
};
use crate::{
    backend::Entry,
    wire::{command, packet, reply::Expect, scan::mentions},
};
use atone_undo_log::{
    analyze::Locking,
    capture::{self, Captured},
};
use std::{collections::BTreeSet, sync::Arc};

impl Session {
    /// Did it return other rows than were locked? Where their number does not tell, they are asked for once more: others may have
    /// come while we waited, at READ COMMITTED. Err: the server says no, and may have undone the local transaction.
    pub(super) async fn found_others(
        &mut self,
        read: &Read<'_>,
        relayed: &relay::Relayed,
        taken: &Taken,
    ) -> Result<Result<bool, ServerError>, End> {
        if read.locking.plain && relayed.rows != taken.count {
            return Ok(Ok(true));
        }
        // Of more rows than are kept the whole table was asked about.
        if read.locking.plain && !read.outer() || taken.count == u64::MAX {
            return Ok(Ok(false));
        }
        let known: BTreeSet<_> = taken.rows.iter().map(|(entry, row)| (&entry.name, &row.key)).collect();
        let now = self.take(read, false).await?;
        self.backside.found = Some(relayed.rows.cast_signed());
        Ok(match now {
            Ok(now) => {
                let new = |(entry, row): &(Arc<Entry>, Captured)| !known.contains(&(&entry.name, &row.key));
                Ok(now.whole != taken.whole || now.rows.iter().any(new))
            }
            Err(NotTaken::Server(error)) => Err(error),
            Err(NotTaken::Refused(_) | NotTaken::Unreadable(_)) => Ok(true),
        })
    }

    /// Runs the read itself, on the rows that were locked where it might find others.
    pub(super) async fn give(
        &mut self,
        read: &Read<'_>,
        taken: &Taken,
        alone: bool,
    ) -> Result<(relay::Relayed, crate::net::Packet), End> {
        let mut command = read.command.clone();
        let limited = read.locking.limit.is_some() || read.locking.skips;
        let table = read.tables.as_ref().ok().and_then(|tables| tables.first());
        if let (true, true, Some((_, table))) = (limited, read.locking.single, table) {
            let rows: Vec<Captured> = taken.rows.iter().map(|(_, row)| row.clone()).collect();
            let sql = std::str::from_utf8(&read.sql).unwrap_or_default();
            let sql = capture::read_of_captured_rows(table, sql, &read.locking, &read.literals, &rows);
            if let Some(sql) = sql.filter(|_| taken.whole.is_empty()) {
                if read.prepared {
                    return self.give_prepared(&sql, &command, alone).await;
                }
                let head = &command.payload[..command.payload.len() - read.text.len()];
                let payload = [head, sql.as_bytes()].concat();
                command = Command { frames: packet::frames(&payload, 0).0.into(), payload: payload.into() };
            }
        }
        relay::relay_but_end(&mut self.client, &mut self.backside, &command, alone).await
    }

    /// Runs this in place of a prepared statement, whose rows come in binary form.
    async fn give_prepared(
        &mut self,
        sql: &str,
        command: &Command,
        alone: bool,
    ) -> Result<(relay::Relayed, crate::net::Packet), End> {
        let prepare = [&[command::STMT_PREPARE], sql.as_bytes()].concat();
        self.backside.packets.write(&packet::frames(&prepare, 0).0).await?;
        let answer = whole_answer(&mut self.backside, Expect::Prepared).await?;
        let prepared = answer.get(packet::HEADER..).filter(|answer| answer.first() == Some(&0));
        let Some(number) = prepared.and_then(|answer| answer.get(1..5)) else {
            // The client's own meets the same mistake.
            return relay::relay_but_end(&mut self.client, &mut self.backside, command, alone).await;
        };
        let payload = [&[command::STMT_EXECUTE], number, &[0, 1, 0, 0, 0]].concat();
        let close = [&[command::STMT_CLOSE], number].concat();
        let frames = [packet::frames(&payload, 0).0, packet::frames(&close, 0).0].concat();
        let (command, executed) =
            (Command { frames: frames.into(), payload: payload.into() }, self.backside.executed);
        let given = relay::relay_but_end(&mut self.client, &mut self.backside, &command, alone).await;
        self.backside.executed = executed;
        given
    }
}

impl Read<'_> {
    /// May it join a row to none?
    fn outer(&self) -> bool {
        let from = self.sql.get(self.locking.from.clone()).unwrap_or_default();
        let says = |word: &[u8]| mentions(from, word);
        !self.locking.single && (says(b"LEFT") || says(b"RIGHT"))
    }
}

/// The number behind LIMIT, if there is only one.
pub(super) fn most_of(sql: &[u8], locking: &Locking, literals: &[String]) -> Option<u64> {
    let limit = locking.limit.as_ref()?;
    let number = std::str::from_utf8(sql.get(limit.clone())?.get(b"LIMIT".len()..)?).ok()?.trim();
    let param = || literals.get(locking.params.iter().position(|at| limit.contains(at))?).map(String::as_str);
    let number = if number == "?" { param()? } else { number };
    number.trim().parse().ok()
}
