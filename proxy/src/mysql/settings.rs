//! What of the session's settings decides how its statements are read, asked from the server when it may have
//! changed.

use super::{
    End, Reading, Session,
    isolation::read_kind::WAIT,
    server::{Answer, Backside, STOPPED},
    settings_cache::{Since, joined},
};
use crate::{
    isolation::lock_wait,
    wire::{mysql::scan, text::mentions},
};
use atone_undo_log::{
    Unsupported,
    mysql::sql::{SqlMode, in_utf8},
};
use bytes::Bytes;
use std::{io, sync::Arc, time::Duration};

/// The settings, as of the last look.
#[derive(Debug, Clone)]
pub struct Settings {
    /// How text is read.
    pub mode: SqlMode,
    /// The whole of sql_mode.
    pub sql_mode: String,
    /// 0 in an auto-increment column is a 0.
    pub no_auto_value_on_zero: bool,
    /// The character set of the client's text.
    pub charset: String,
    /// The distance of generated keys.
    pub auto_increment_increment: u64,
    /// The largest query.
    pub max_allowed_packet: usize,
    /// Who the server says is signed in.
    pub account: String,
    /// The default schema.
    pub schema: Option<String>,
    /// How long it queues for global locks, if it says so.
    pub lock_wait: Option<Duration>,
    /// Why no statement of this session can be read surely, if so.
    pub unreadable: Option<Unsupported>,
    /// A query returns no more rows.
    select_limit: String,
    /// The character set of literals.
    connection: String,
    /// That of results; empty: each as it is stored.
    results: String,
}

/// The question that they answer, in bytes that are the same whatever character set the client wants its results in.
pub const QUERY: &str = "SELECT CAST(@@sql_mode AS BINARY), CAST(@@character_set_client AS BINARY), \
    CAST(@@character_set_connection AS BINARY), CAST(@@auto_increment_increment AS BINARY), CAST(@@max_allowed_packet AS BINARY), \
    CAST(@@sql_select_limit AS BINARY), CAST(CURRENT_USER() AS BINARY), CAST(DATABASE() AS BINARY), \
    CAST(@atone_lock_wait_ms AS BINARY), CAST(@@character_set_results AS BINARY)";

/// Changes of schema and sql_mode that are remembered.
const READINGS: usize = 64;
/// So often they are asked again.
const ATTEMPTS: usize = 50;

/// A quote or backslash may be the second byte of a character in these.
const UNREADABLE: [&str; 5] = ["big5", "cp932", "gbk", "sjis", "gb18030"];

impl Settings {
    /// How many the answer to [`QUERY`] has.
    pub const COLUMNS: usize = 10;

    /// All that decides how statements are read and what they do, as the server tells it.
    pub fn told(&self) -> Vec<u8> {
        let numbers = (self.auto_increment_increment, self.max_allowed_packet);
        let schema = self.schema.as_deref().unwrap_or_default();
        let (modes, charset, connection) = (&self.sql_mode, &self.charset, &self.connection);
        let rest = format!("{}|{}|{}|{}|{schema}", numbers.0, numbers.1, self.select_limit, self.account);
        format!("{modes}|{charset}|{connection}|{}|{rest}", self.results).into_bytes()
    }

    /// Is the client's text UTF-8?
    pub fn is_utf8(&self) -> bool {
        self.charset.starts_with("utf8") || self.charset == "ascii"
    }

    /// Does the server convert what the client says before it is compared with anything, so that bytes are other bytes?
    pub fn converts(&self) -> bool {
        !self.is_utf8() && self.connection != self.charset
    }

    /// Can this text be cut into tokens as the server does? Bytes beyond ASCII may hide a quote in some character sets.
    pub fn readable(&self, text: &[u8]) -> bool {
        text.is_ascii() || !UNREADABLE.contains(&self.charset.as_str())
    }

    /// The text in UTF-8, if it can be written so; for reading it, and for questions of ours. The client's own goes to the server as it is.
    pub fn in_utf8(&self, text: &Bytes) -> Bytes {
        // The server makes them strings of the connection's character set, and then of the column's.
        if std::str::from_utf8(text).is_ok() || self.converts() {
            return text.clone();
        }
        in_utf8(text, self.mode, &self.charset).map_or_else(|| text.clone(), Bytes::from)
    }

    /// Asks the server.
    pub async fn read(backside: &mut Backside) -> io::Result<Self> {
        Self::understand(ask(backside, &[QUERY]).await?.remove(0))
    }

    /// Asks the server, and in the same message which one it is; that is empty when it is of another kind than `identity`
    /// is for.
    pub async fn read_first(backside: &mut Backside, identity: &str) -> io::Result<(Self, Arc<str>)> {
        let mut answers = ask(backside, &[QUERY, identity]).await?;
        let server = match answers.pop() {
            Some(Answer::Rows(rows)) => rows.into_iter().flatten().next().flatten().unwrap_or_default(),
            _ => Vec::new(),
        };
        let settings = Self::understand(answers.remove(0))?;
        Ok((settings, String::from_utf8_lossy(&server).as_ref().into()))
    }

    /// The answer to [`QUERY`].
    pub fn understand(answer: Answer) -> io::Result<Self> {
        let malformed =
            || io::Error::new(io::ErrorKind::InvalidData, "the server does not tell its settings");
        let Answer::Rows(rows) = answer else { return Err(malformed()) };
        let row = rows.into_iter().next().ok_or_else(malformed)?;
        let text = |at: usize| row.get(at)?.as_ref().map(|v| String::from_utf8_lossy(v).into_owned());
        let known = |at: usize| text(at).ok_or_else(malformed);
        let modes = known(0)?.to_ascii_uppercase();
        let has = |mode: &str| modes.split(',').any(|m| m == mode);
        let (charset, connection) = (known(1)?, known(2)?);
        let results = text(9).unwrap_or_default();
        let mut unreadable = unreadable(&modes, [&charset, &connection], &results, &known(5)?);
        let lock_wait = lock_wait::read(WAIT, text(8).as_deref());
        if let Err(why) = &lock_wait {
            unreadable = Some(Unsupported::new(format!("a session whose {why},")));
        }
        Ok(Self {
            mode: SqlMode {
                ansi_quotes: has("ANSI_QUOTES"),
                no_backslash_escapes: has("NO_BACKSLASH_ESCAPES"),
            },
            no_auto_value_on_zero: has("NO_AUTO_VALUE_ON_ZERO"),
            charset,
            sql_mode: modes.clone(),
            auto_increment_increment: known(3)?.parse().map_err(|_| malformed())?,
            max_allowed_packet: known(4)?.parse().map_err(|_| malformed())?,
            account: known(6)?,
            schema: text(7),
            lock_wait: lock_wait.unwrap_or_default(),
            unreadable,
            select_limit: known(5)?,
            connection,
            results,
        })
    }
}

/// What a session knows of them.
impl Session {
    /// `said` is what may have it, if that is known.
    pub fn note_effect(&mut self, effect: scan::Effect, said: Option<&[u8]>) {
        let says = |word: &[u8]| said.is_none_or(|s| mentions(s, word));
        if effect != scan::Effect::None {
            // A schema may be called so, too.
            let sets = said.is_none_or(|said| scan::first_word(said).eq_ignore_ascii_case(b"SET"));
            let may_set = sets || effect == scan::Effect::Everything;
            self.coding += u64::from(may_set && (says(b"names") || says(b"char")));
            self.saying = joined(self.saying.take(), said);
        }
        self.unsettled = match (self.unsettled, effect) {
            (one, scan::Effect::None) | (scan::Effect::None, one) => one,
            (one, other) if one == other => one,
            _ => scan::Effect::Everything,
        };
        if matches!(effect, scan::Effect::TemporaryTables | scan::Effect::Everything) {
            self.real_tables.clear();
        }
    }

    /// What a statement may have changed of the settings is true for those behind it.
    pub fn take_effect(&mut self) {
        let effect = std::mem::replace(&mut self.unsettled, scan::Effect::None);
        if effect != scan::Effect::None {
            if let Some(known) = self.settings.take() {
                self.since = Since::known(known);
            }
            let said = self.saying.replace(Vec::new());
            self.since.say(said.as_deref());
        }
        if matches!(effect, scan::Effect::Reading | scan::Effect::Everything) {
            self.reading += 1;
        }
    }

    /// The settings, asked again if they may have changed.
    pub async fn settings(&mut self) -> Result<Arc<Settings>, End> {
        if let Some(known) = &self.settings {
            return Ok(known.clone());
        }
        let settings = match self.server {
            Some(_) => Settings::read(&mut self.backside).await?,
            None => {
                let identity = self.resource.backend.identity();
                let (settings, server) = Settings::read_first(&mut self.backside, identity).await?;
                self.server = Some(server);
                settings
            }
        };
        Ok(self.settled(settings))
    }

    pub fn settled(&mut self, settings: Settings) -> Arc<Settings> {
        self.lock_wait = settings.lock_wait;
        let settings = Arc::new(settings);
        self.settings = Some(settings.clone());
        self.since.end(&settings, &self.frontend.outcomes);
        self.readings.insert(self.reading, (settings.schema.clone(), settings.sql_mode.clone()));
        if self.readings.len() > READINGS {
            self.readings.pop_first();
        }
        settings
    }

    /// How long it queues for global locks.
    pub fn lock_wait(&self) -> Duration {
        self.lock_wait.unwrap_or(self.resource.lock_wait)
    }

    /// Does a prepared statement mean what it would mean if it were prepared now, under these settings?
    pub fn reads_as_prepared(&self, payload: &[u8], now: &Settings) -> bool {
        let text = self.statements.text(payload);
        let (then, coding) = self.statements.reading(payload).unzip();
        // Bytes beyond ASCII may be other characters now, and hide quotes.
        if coding != Some(self.coding) && text.is_none_or(|text| !text.is_ascii()) {
            return false;
        }
        let same = |(schema, mode): &Reading| (schema, mode) == (&now.schema, &now.sql_mode);
        then.is_some_and(|then| then == self.reading || self.readings.get(&then).is_some_and(same))
    }
}

/// A client's KILL QUERY may hit these questions, which have nothing to do with what it means.
async fn ask(backside: &mut Backside, queries: &[&str]) -> io::Result<Vec<Answer>> {
    let stopped = |answer: &Answer| matches!(answer, Answer::Error(error) if STOPPED.contains(&error.code));
    let mut answers = backside.ask(queries).await?;
    for _ in 0..ATTEMPTS {
        if !answers.iter().any(stopped) {
            break;
        }
        answers = backside.ask(queries).await?;
    }
    Ok(answers)
}

/// Settings under which our own queries would not mean what they say.
fn unreadable(modes: &str, charsets: [&str; 2], results: &str, select_limit: &str) -> Option<Unsupported> {
    let wide = |c: &str| ["ucs2", "utf16", "utf32"].iter().any(|w| c.starts_with(w));
    let said = charsets.into_iter().find(|c| UNREADABLE.contains(c) || wide(c));
    if let Some(charset) = said.or(wide(results).then_some(results)) {
        return Some(Unsupported::new(format!("a session whose character set is {charset} (use utf8mb4)")));
    }
    if let Some(mode) = modes.split(',').find(|m| matches!(*m, "ORACLE" | "EMPTY_STRING_IS_NULL")) {
        return Some(Unsupported::new(format!("a session whose sql_mode has {mode}")));
    }
    let limited = select_limit.parse::<u64>().is_ok_and(|limit| limit < u64::from(u32::MAX));
    limited.then(|| Unsupported::new("a session with sql_select_limit"))
}
