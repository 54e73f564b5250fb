//! Puts the first write of a global transaction into the hot-row queue.

use super::plan::Plan;
use crate::mysql::{End, Session};

impl Session {
    /// Waits for admission, if this is the first statement of its local transaction.
    pub async fn take_turn(&mut self, plan: &Plan) -> Result<(), End> {
        let begins = self.branch.is_none() && (self.state.autocommits() || self.transaction_start.begins());
        if plan.image.is_none() || !begins {
            return Ok(());
        }
        // The image query contains the condition with its parameter values.
        let statement_text = (&plan.entry.name, &plan.image);
        let there = self.binding.take_turn(statement_text, self.client.gone()).await;
        if there { Ok(()) } else { Err(End::Done) }
    }
}
