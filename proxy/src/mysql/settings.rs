//! What of the session's settings decides how its statements are read, asked from the server when it may have
//! changed.

use super::{
    isolation::read_kind::WAIT,
    server::{QueryResult, STOPPED, ServerConnection},
};
use crate::isolation::lock_wait;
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

/// So often they are asked again.
const MAX_ATTEMPTS: usize = 50;

/// A quote or backslash may be the second byte of a character in these.
const UNREADABLE: [&str; 5] = ["big5", "cp932", "gbk", "sjis", "gb18030"];

impl Settings {
    /// How many the answer to [`QUERY`] has.
    pub const COLUMNS: usize = 10;

    /// All that decides how statements are read and what they do, as the server tells it.
    pub fn fingerprint(&self) -> Vec<u8> {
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
    pub async fn read(server: &mut ServerConnection) -> io::Result<Self> {
        Self::parse(query(server, &[QUERY]).await?.remove(0))
    }

    /// Asks the server, and in the same message which one it is; that is empty when it is of another kind than `identity`
    /// is for.
    pub async fn read_first(server: &mut ServerConnection, identity: &str) -> io::Result<(Self, Arc<str>)> {
        let mut results = query(server, &[QUERY, identity]).await?;
        let server_identity = match results.pop() {
            Some(QueryResult::Rows(rows)) => rows.into_iter().flatten().next().flatten().unwrap_or_default(),
            _ => Vec::new(),
        };
        let settings = Self::parse(results.remove(0))?;
        Ok((settings, String::from_utf8_lossy(&server_identity).as_ref().into()))
    }

    /// The answer to [`QUERY`].
    pub fn parse(result: QueryResult) -> io::Result<Self> {
        let malformed =
            || io::Error::new(io::ErrorKind::InvalidData, "the server does not tell its settings");
        let QueryResult::Rows(rows) = result else { return Err(malformed()) };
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

/// A client's KILL QUERY may hit these questions, which have nothing to do with what it means.
async fn query(server: &mut ServerConnection, queries: &[&str]) -> io::Result<Vec<QueryResult>> {
    let stopped =
        |result: &QueryResult| matches!(result, QueryResult::Error(error) if STOPPED.contains(&error.code));
    let mut results = server.query(queries).await?;
    for _ in 0..MAX_ATTEMPTS {
        if !results.iter().any(stopped) {
            break;
        }
        results = server.query(queries).await?;
    }
    Ok(results)
}

/// Settings under which our own queries would not mean what they say.
fn unreadable(modes: &str, charsets: [&str; 2], results: &str, select_limit: &str) -> Option<Unsupported> {
    let wide = |c: &str| ["ucs2", "utf16", "utf32"].iter().any(|w| c.starts_with(w));
    let statement_text = charsets.into_iter().find(|c| UNREADABLE.contains(c) || wide(c));
    if let Some(charset) = statement_text.or(wide(results).then_some(results)) {
        return Some(Unsupported::new(format!("a session whose character set is {charset} (use utf8mb4)")));
    }
    if let Some(mode) = modes.split(',').find(|m| matches!(*m, "ORACLE" | "EMPTY_STRING_IS_NULL")) {
        return Some(Unsupported::new(format!("a session whose sql_mode has {mode}")));
    }
    let limited = select_limit.parse::<u64>().is_ok_and(|limit| limit < u64::from(u32::MAX));
    limited.then(|| Unsupported::new("a session with sql_select_limit"))
}

/// Typical settings with this `sql_mode`.
#[cfg(test)]
pub fn sample(sql_mode: &str) -> Settings {
    let values = [sql_mode, "utf8mb4", "utf8mb4", "1", "67108864", "18446744073709551615", "app@%", "shop"];
    let row = values.into_iter().map(|value| Some(value.as_bytes().to_vec())).chain([None, None]).collect();
    Settings::parse(QueryResult::Rows(vec![row])).unwrap()
}
