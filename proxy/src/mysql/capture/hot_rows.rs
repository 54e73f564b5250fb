//! The first write of a global transaction waits for its turn where many want the same rows (`crowds.rs`).

use super::plan::Plan;
use crate::mysql::{End, Session};

impl Session {
    /// Of those who want the same rows few at once go on, if nothing was done in the local transaction yet.
    pub async fn take_turn(&mut self, plan: &Plan) -> Result<(), End> {
        let begins = self.branch.is_none() && (self.state.autocommits() || self.transaction_start.begins());
        if plan.image.is_none() || !begins {
            return Ok(());
        }
        // The query for its rows has its condition, with the values of parameters.
        let statement_text = (&plan.entry.name, &plan.image);
        let there = self.binding.take_turn(statement_text, self.client.gone()).await;
        if there { Ok(()) } else { Err(End::Done) }
    }
}
