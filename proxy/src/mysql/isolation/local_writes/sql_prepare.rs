//! Follows the SQL commands PREPARE and EXECUTE, so that the proxy knows what an EXECUTE runs.

use super::kind;
use crate::{
    backend::Reach,
    mysql::{End, Session, Settings, multi_statement::may_be_multi_statement},
    wire::mysql::scan::first_word,
};
use bytes::Bytes;

/// The most statements that are remembered.
const PREPARED: usize = 1000;

impl Session {
    /// Records the statement if `text` is a PREPARE.
    pub async fn note_prepared(&mut self, text: &Bytes) -> Result<(), End> {
        let mode = self.settings.mode();
        if kind::prepares_nothing(text, mode) {
            return Ok(());
        }
        let mode = Box::pin(self.mode_of(text)).await?;
        let readable = self.settings.current.as_ref().is_none_or(|settings| settings.readable(text));
        match kind::prepares(text, mode).filter(|_| readable) {
            Some((name, Some(what))) if self.statements.by_name.len() < PREPARED => {
                self.statements.by_name.insert(name, (self.settings.epochs().context, what.into()));
            }
            Some((name, _)) => drop(self.statements.by_name.remove(&name)),
            None => self.statements.by_name.clear(),
        }
        Ok(())
    }

    /// Forgets all names before a statement that may call a procedure, which may redefine them. An EXECUTE
    /// can do so only if its reach is unbounded.
    pub fn invalidate_prepared(&mut self, text: &[u8], reach: &Reach) {
        if *reach == Reach::Everything || !first_word(text).eq_ignore_ascii_case(b"EXECUTE") {
            self.statements.by_name.clear();
        }
    }

    /// The text that an EXECUTE runs, if it was prepared under the current schema and `sql_mode`.
    pub fn executed(&self, text: &[u8]) -> Option<&Bytes> {
        let (then, text) = self.named_by(text).filter(|(_, text)| same_in_any_mode(text))?;
        // A statement keeps the schema and `sql_mode` that it was prepared under.
        self.settings.is_current(*then).then_some(text)
    }

    /// The text that an EXECUTE runs, and the default schema that it was prepared in.
    pub fn executed_in<'a>(
        &'a self,
        text: &[u8],
        now: &'a Settings,
    ) -> Option<(&'a Bytes, &'a Option<String>)> {
        if let Some(text) = self.executed(text) {
            return Some((text, &now.schema));
        }
        let (then, text) = self.named_by(text).filter(|(_, text)| same_in_any_mode(text))?;
        Some((text, &self.settings.context(*then)?.schema))
    }

    /// The context epoch and text of the statement that an EXECUTE names.
    pub fn named_by(&self, text: &[u8]) -> Option<&(u64, Bytes)> {
        if !first_word(text).eq_ignore_ascii_case(b"EXECUTE") || may_be_multi_statement(text.trim_ascii_end())
        {
            return None;
        }
        let mode = self.settings.mode();
        self.statements.by_name.get(&kind::executes(text, mode)?)
    }
}

/// Whether it has the same tokens under every `sql_mode`.
fn same_in_any_mode(text: &[u8]) -> bool {
    !text.iter().any(|b| matches!(b, b'\\' | b'"'))
}
