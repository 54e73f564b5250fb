//! Puts the first write of a global transaction into the hot-row queue.

use crate::{
    net::Packets,
    postgres::{End, Transaction},
    wire::postgres::Bind,
};
use atone_undo_log::postgres::{Verb, Write};

/// Waits for admission, if the local transaction has not written yet.
pub async fn take_turn(
    client: &mut Packets,
    txn: &mut Transaction,
    write: &Write,
    text: &str,
    bind: &Bind,
) -> Result<(), End> {
    let begins = txn.writes.branch.is_none() && txn.writes.running.is_empty() && !txn.writes.counters.known();
    if write.verb == Verb::Insert || !begins {
        return Ok(());
    }
    let behind = &text[write.table.end..write.end];
    let condition = behind.to_ascii_lowercase().find("where").map_or("", |at| &behind[at..]);
    let param = |after: &str| {
        let digits = after.split(|c: char| !c.is_ascii_digit()).next()?;
        bind.values.get(digits.parse::<usize>().ok()?.checked_sub(1)?).cloned().flatten()
    };
    let values: Vec<Option<Vec<u8>>> = condition.split('$').skip(1).map(param).collect();
    let rows = (&text[write.table.clone()], condition, values);
    let there = txn.binding.take_turn(rows, client.gone()).await;
    if there { Ok(()) } else { Err(End::Done) }
}
