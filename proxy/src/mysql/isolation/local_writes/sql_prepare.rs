//! What EXECUTE runs: the texts to which PREPARE has given names, as far as they were seen.

use super::kind;
use crate::{
    backend::Reach,
    mysql::{End, Session, Settings, multi_statement::may_be_multi_statement},
    wire::mysql::scan::first_word,
};
use bytes::Bytes;

/// So many are remembered.
const PREPARED: usize = 1000;

impl Session {
    /// What PREPARE gives a name to.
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

    /// A statement runs that may call procedures, and these may prepare others. Behind an EXECUTE only such do as reach everywhere.
    pub fn invalidate_prepared(&mut self, text: &[u8], reach: &Reach) {
        if *reach == Reach::Everything || !first_word(text).eq_ignore_ascii_case(b"EXECUTE") {
            self.statements.by_name.clear();
        }
    }

    /// The text that EXECUTE runs, if it was seen to be prepared as it would be now.
    pub fn executed(&self, text: &[u8]) -> Option<&Bytes> {
        let (then, text) = self.named_by(text).filter(|(_, text)| same_in_any_mode(text))?;
        // In another schema or sql_mode it means what it meant then.
        self.settings.is_current(*then).then_some(text)
    }

    /// The same wherever it was prepared, and the default schema in which it runs.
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

    /// When that was prepared, and its text.
    pub fn named_by(&self, text: &[u8]) -> Option<&(u64, Bytes)> {
        if !first_word(text).eq_ignore_ascii_case(b"EXECUTE") || may_be_multi_statement(text.trim_ascii_end())
        {
            return None;
        }
        let mode = self.settings.mode();
        self.statements.by_name.get(&kind::executes(text, mode)?)
    }
}

/// Is it cut into the same tokens whatever sql_mode says?
fn same_in_any_mode(text: &[u8]) -> bool {
    !text.iter().any(|b| matches!(b, b'\\' | b'"'))
}
