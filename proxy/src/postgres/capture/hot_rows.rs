//! Puts the first write of a global transaction into the hot-row queue.

use crate::{
    postgres::{End, Session},
    wire::postgres::Bind,
};
use atone_undo_log::postgres::{Verb, Write};

impl Session {
    /// Waits for admission, if the local transaction has not written yet.
    pub async fn take_turn(&mut self, write: &Write, text: &str, bind: &Bind) -> Result<(), End> {
        let begins =
            self.writes.branch.is_none() && self.writes.running.is_empty() && !self.writes.counters.known();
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
        let there = self.binding.take_turn(rows, self.client.gone()).await;
        if there { Ok(()) } else { Err(End::Done) }
    }
}
