//! What is asked in the message that runs a statement, behind it: what it leaves for the client to ask about, and the keys that it
//! gave to rows.

use super::{by_key::keeps_links, write_set::described};
use crate::mysql::{
    QueryResult, Session,
    capture::{auto_increment, computed_keys::resolved_keys, plan::Plan},
    diagnostics::{Diagnostics, DiagnosticsReplies},
};
use atone_undo_log::{
    mysql::{analyze::Verb, capture},
    table::Table,
};
use std::io;

/// What was asked in the message that ran a statement, behind it.
pub struct Trailing {
    /// What it left, until that is taken.
    pub reply: Option<DiagnosticsReplies>,
    /// The other answers.
    pub results: Vec<QueryResult>,
}

impl Session {
    /// What is sent behind a statement.
    pub fn trailing_queries(&self, more: &[String]) -> Vec<u8> {
        let mut all = Diagnostics::queries(&self.server);
        all.extend(self.server.frames_of(more));
        all
    }

    /// The answers to it.
    pub async fn trailing_results(&mut self, more: usize) -> io::Result<Trailing> {
        let reply = Some(Diagnostics::results(&mut self.server).await?);
        let mut results = Vec::with_capacity(more);
        for _ in 0..more {
            results.push(self.server.single_result().await?);
        }
        Ok(Trailing { reply, results })
    }
}

/// The queries for keys as a statement leaves them, where they must be read and it is known before which rows have them. They lock
/// nothing: should the statement fail, these are rows of others. `step` is the distance of generated keys.
pub fn look(plan: &Plan, step: u64) -> Option<Vec<String>> {
    let table = described(&plan.entry)?;
    let keys = match (plan.write.verb, &plan.named) {
        (Verb::Insert, _) if plan.asked.is_empty() => {
            let keys =
                resolved_keys(plan, table, Vec::new()).ok().filter(|keys| !auto_increment::mixes(keys))?;
            let number = |at: u64| format!("LAST_INSERT_ID() + {}", step.saturating_mul(at));
            (!keys_are_numeric(table, &keys)).then_some(())?;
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
fn keys_are_numeric(table: &Table, keys: &[auto_increment::Key]) -> bool {
    let digits = |key: &auto_increment::Key| -> Vec<String> {
        key.iter().map(|part| part.clone().unwrap_or_else(|| "1".to_owned())).collect()
    };
    table.has_only_its_key() && keys.iter().all(|key| capture::key_of_numbers(table, &digits(key)).is_some())
}
