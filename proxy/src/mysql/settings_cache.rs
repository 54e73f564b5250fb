//! What the settings presumably are before the server has said it: behind a SET or USE, and of a session that has just signed in.
//!
//! A write outside global transactions is planned by them, and has them confirmed in the message that runs it: so asking costs no
//! round trip. Pools say the same in each session, and what it led to the last time is remembered. Nothing else trusts it.

use super::{
    Answer, Command, End, Session, Settings,
    server::{FOUND_ROWS, with_found},
    settings::QUERY,
};
use crate::wire::mysql::command;
use atone_undo_log::mysql::sql::hex;
use quick_cache::sync::Cache;
use std::sync::Arc;

/// More than this is not remembered.
const LONGEST: usize = 1 << 10;
/// So much is remembered; then all is forgotten, and what is busy is soon back.
const CAPACITY: usize = 1_000;

/// The settings as the server compares them with what was presumed.
const TOLD: &str = "CAST(CONCAT_WS('|', @@sql_mode, @@character_set_client, @@character_set_connection, \
    IFNULL(@@character_set_results, ''), @@auto_increment_increment, @@max_allowed_packet, @@sql_select_limit, CURRENT_USER(), IFNULL(DATABASE(), '')) AS BINARY)";

/// What sessions found, by what was so before and what was said since.
pub struct Outcomes(Cache<(Vec<u8>, Vec<u8>), Arc<Settings>>);

impl Default for Outcomes {
    fn default() -> Self {
        Self(Cache::new(CAPACITY))
    }
}

/// What is known since the settings are not.
#[derive(Default)]
pub struct Since {
    /// What they were.
    before: Option<Arc<Settings>>,
    /// What was said that may have changed them. None: that is not known.
    said: Option<Vec<u8>>,
}

impl Since {
    /// A session that signed in like this.
    pub fn signed_in(answer: Vec<u8>) -> Self {
        Self { before: None, said: Some(answer) }
    }

    /// They were these.
    pub fn known(before: Arc<Settings>) -> Self {
        Self { before: Some(before), said: Some(Vec::new()) }
    }

    /// This was said. None: something that is not known.
    pub fn say(&mut self, text: Option<&[u8]>) {
        self.said = joined(self.said.take(), text);
    }

    fn key(&self) -> Option<(Vec<u8>, Vec<u8>)> {
        Some((self.before.as_ref().map(|before| before.told()).unwrap_or_default(), self.said.clone()?))
    }

    pub fn presumed(&self, outcomes: &Outcomes) -> Option<Arc<Settings>> {
        let found = self.key().and_then(|key| outcomes.0.get(&key));
        found.or_else(|| self.before.clone())
    }

    /// They are known again: whoever comes here next presumes them.
    pub fn end(&mut self, now: &Arc<Settings>, outcomes: &Outcomes) {
        let right = self.presumed(outcomes).is_some_and(|presumed| presumed.told() == now.told());
        if let Some(key) = self.key().filter(|_| !right) {
            outcomes.0.insert(key, now.clone());
        }
        *self = Self::default();
    }
}

/// What was said, and more. None: it is not known, or too much.
pub fn joined(said: Option<Vec<u8>>, more: Option<&[u8]>) -> Option<Vec<u8>> {
    let (mut said, more) = (said?, more?);
    said.extend(more);
    said.push(0);
    (said.len() <= LONGEST).then_some(said)
}

impl Session {
    /// The settings as they presumably are. None: they are known, or must be asked for first.
    pub fn presumed(&self) -> Option<Arc<Settings>> {
        if self.state.tracked || self.state.tables_locked {
            return None;
        }
        self.settings.presumed(&self.frontend.outcomes)
    }

    /// Asks for them, and on which server this is if that is not known. With `presumed` it fails unless they are so.
    pub fn question(&self, presumed: Option<&Settings>) -> String {
        let mut question = QUERY.to_owned();
        if self.backside.identity.is_none() {
            question += &format!(", ({})", self.resource.backend.identity());
        }
        if let Some(presumed) = presumed {
            question += &format!(", {} + ({TOLD} <> {})", i64::MAX, hex(&presumed.told()));
        }
        question
    }

    /// The answer to [`Self::question`]. Of an error nothing is learnt.
    pub fn hear_settings(&mut self, answer: Answer) {
        if let (None, Answer::Rows(rows)) = (&self.backside.identity, &answer) {
            let server = rows.first().and_then(|row| row.get(Settings::COLUMNS)).cloned().flatten();
            self.backside.identity = server.map(|server| String::from_utf8_lossy(&server).as_ref().into());
        }
        if let Ok(settings) = Settings::understand(answer) {
            self.settings.confirm(settings, &self.frontend.outcomes);
        }
    }

    /// Sends a command, and in the same message `before` it what is to be said or asked first, the settings too if it `asks`. The
    /// answers to `before`.
    pub async fn send_behind(
        &mut self,
        before: &[&str],
        asks: bool,
        command: &Command,
    ) -> Result<Vec<Answer>, End> {
        self.send_between(before, asks, command, &[]).await
    }

    /// The same, with questions `behind` it whose answers are still to be read.
    pub async fn send_between(
        &mut self,
        before: &[&str],
        asks: bool,
        command: &Command,
        behind: &[&str],
    ) -> Result<Vec<Answer>, End> {
        self.backside.restore_multi_statements(&command.payload).await?;
        let question = asks.then(|| self.question(None));
        let mut all: Vec<&str> = question.as_deref().into_iter().chain(before.iter().copied()).collect();
        let mut found = with_found(&mut all, self.backside.found);
        if found.is_none() && self.backside.found.is_none() && !behind.is_empty() {
            found = Some(all.len());
            all.push(FOUND_ROWS);
        }
        let mut frames = self.backside.frames_of(&all);
        frames.extend(&command.frames[..]);
        frames.extend(self.backside.frames_of(behind));
        self.backside.executed |= command.code() == command::STMT_EXECUTE;
        self.backside.packets.write(&frames).await?;
        let mut answers = self.backside.answers(all.len()).await?;
        if let Some(at) = found {
            self.backside.note_found(answers.remove(at));
        }
        if asks {
            self.hear_settings(answers.remove(0));
        }
        Ok(answers)
    }
}

#[cfg(test)]
mod tests {
    use super::{Outcomes, Since};
    use crate::mysql::settings::sample;
    use std::sync::Arc;

    #[test]
    fn the_same_words_are_presumed_to_do_the_same() {
        let (outcomes, plain, ansi) =
            (Outcomes::default(), Arc::new(sample("")), Arc::new(sample("ANSI_QUOTES")));
        let behind = |since: Since, said: Option<&str>| {
            let mut since = since;
            since.say(said.map(str::as_bytes));
            let presumed = since.presumed(&outcomes).map(|presumed| presumed.sql_mode.clone());
            (since, presumed)
        };
        let set = Some("SET sql_mode = 'ANSI_QUOTES'");
        let (mut since, presumed) = behind(Since::known(plain.clone()), set);
        assert_eq!(presumed.as_deref(), Some(""));
        since.end(&ansi, &outcomes);
        assert_eq!(behind(Since::known(plain.clone()), set).1.as_deref(), Some("ANSI_QUOTES"));
        // Other words, and what nobody has heard.
        assert_eq!(behind(Since::known(plain.clone()), Some("SET @a = 1")).1.as_deref(), Some(""));
        assert_eq!(behind(Since::known(plain), None).1.as_deref(), Some(""));
        // Of a new session nothing is presumed before one like it was there.
        let new = || Since::signed_in(b"app".to_vec());
        assert!(new().presumed(&outcomes).is_none());
        new().end(&ansi, &outcomes);
        assert!(new().presumed(&outcomes).is_some());
        assert!(Since::signed_in(b"other".to_vec()).presumed(&outcomes).is_none());
    }
}
