//! What is asked in the message that runs a statement, behind it: what it leaves for the client to ask about, and the keys that it
//! gave to rows.

use super::{by_key::keeps_links, write_set::described};
use crate::mysql::{
    Answer, Session,
    capture::{auto_increment, computed_keys::told_keys, plan::Plan},
    diagnostics::{Echo, Told},
};
use atone_undo_log::{
    mysql::{analyze::Verb, capture},
    table::Table,
};
use std::io;

/// What was asked in the message that ran a statement, behind it.
pub struct Behind {
    /// What it left, until that is taken.
    pub told: Option<Told>,
    /// The other answers.
    pub answers: Vec<Answer>,
}

impl Session {
    /// What is sent behind a statement.
    pub fn questions_behind(&self, more: &[String]) -> Vec<u8> {
        let mut all = Echo::questions(&self.backside);
        all.extend(self.backside.frames_of(more));
        all
    }

    /// The answers to it.
    pub async fn answers_behind(&mut self, more: usize) -> io::Result<Behind> {
        let told = Some(Echo::answers(&mut self.backside).await?);
        let mut answers = Vec::with_capacity(more);
        for _ in 0..more {
            answers.push(self.backside.only_answer().await?);
        }
        Ok(Behind { told, answers })
    }
}

/// The queries for keys as a statement leaves them, where they must be read and it is known before which rows have them. They lock
/// nothing: should the statement fail, these are rows of others. `step` is the distance of generated keys.
pub fn look(plan: &Plan, step: u64) -> Option<Vec<String>> {
    let table = described(&plan.entry)?;
    let keys = match (plan.write.verb, &plan.named) {
        (Verb::Insert, _) if plan.asked.is_empty() => {
            let keys = told_keys(plan, table, Vec::new()).ok().filter(|keys| !auto_increment::mixes(keys))?;
            let number = |at: u64| format!("LAST_INSERT_ID() + {}", step.saturating_mul(at));
            (!told_by_numbers(table, &keys)).then_some(())?;
            auto_increment::numbered(keys, (0..).map(number))?
        }
        (Verb::Update, Some(key)) if plan.key_change.is_none() && !keeps_links(plan) => vec![key.clone()],
        (Verb::Insert | Verb::Update | Verb::Delete, _) => return None,
    };
    let queries = capture::image_of_inserts(table, &keys);
    // Behind a statement that has failed, each might wait for rows of others at SERIALIZABLE.
    (queries.len() == 1).then_some(())?;
    Some(queries.into_iter().map(|query| query.trim_end_matches(" FOR UPDATE").to_owned()).collect())
}

/// Are the keys known without reading them, unless the server warns?
fn told_by_numbers(table: &Table, keys: &[auto_increment::Key]) -> bool {
    let digits = |key: &auto_increment::Key| -> Vec<String> {
        key.iter().map(|part| part.clone().unwrap_or_else(|| "1".to_owned())).collect()
    };
    table.has_only_its_key() && keys.iter().all(|key| capture::key_of_numbers(table, &digits(key)).is_some())
}
