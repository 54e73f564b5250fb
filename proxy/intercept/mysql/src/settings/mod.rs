//! The session variables that decide how a statement is lexed and captured, such as `sql_mode` and the character sets.
//!
//! The proxy cannot follow every SET, so it queries them from the server. [`Settings`] is one such reading.
//!
//! To save that query, the proxy may *predict* the settings from what the same statements have led to in other sessions
//! (`cache`).
//!
//! Two strings sum the settings up. The *fingerprint* shows whether predicted settings are the real ones. The *plan context* has
//! fewer settings, and decides which sessions share their plans.

mod cache;

pub(crate) use cache::{ChangeLog, SettingsCache, joined};

use atone_proxy_isolation::lock_wait;
use atone_sql::table::Datum;
use atone_sql::{
    Unsupported,
    mysql::sql::{DoubleByte, SqlMode},
};
use std::{io, sync::Arc, time::Duration};

/// The user variable that says how long the session waits for a global lock.
pub(crate) const WAIT: &str = "@atone_lock_wait_ms";
/// The variable for the session's isolation from global transactions.
pub(crate) const SETTING: &str = "@atone_isolation";

/// The settings' values at the last query.
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    /// What the lexer must know of the settings: how quotes, backslashes and double-byte characters are read.
    pub(crate) mode: SqlMode,
    /// `sql_mode`, in upper case.
    pub(crate) sql_mode: String,
    /// The session's time zone. It is not part of the fingerprint, so predicted settings may have another.
    pub(crate) time_zone: Arc<str>,
    /// `sql_mode` has NO_AUTO_VALUE_ON_ZERO, so an AUTO_INCREMENT column stores 0 instead of generating a number.
    pub(crate) no_auto_value_on_zero: bool,
    pub(crate) foreign_key_checks: bool,
    /// `completion_type` is NO_CHAIN, so a plain COMMIT neither begins the next transaction nor closes the connection.
    pub(crate) commits_plainly: bool,
    /// `character_set_client`.
    pub(crate) charset: String,

    pub(crate) max_allowed_packet: usize,
    /// CURRENT_USER().
    pub account: String,
    /// The default schema, if the session has one.
    pub(crate) schema: Option<String>,
    /// `@atone_lock_wait_ms`, if it is set.
    pub lock_wait: Option<Duration>,
    /// Why the proxy cannot capture rows under these settings, such as `sql_mode = ORACLE`. `None` if it can.
    pub(crate) unreadable: Option<Unsupported>,
    /// Some settings make the server run stored code that the proxy would not find (`hidden_code!`). This has the names of those
    /// that the session has changed, with commas in between. It is usually empty.
    hidden_code: String,
    /// `sql_select_limit`.
    select_limit: String,
    /// `character_set_connection`.
    connection: String,
    /// `character_set_results`; empty for NULL.
    results: String,
    lowercase_schema: Option<String>,
    plan_context: Arc<str>,
}

/// What is known of the isolation level of a local transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IsolationLevel {
    /// READ COMMITTED or READ UNCOMMITTED: each statement has a fresh snapshot, and no gaps are locked.
    ReadCommitted,
    /// REPEATABLE READ or SERIALIZABLE: locking reads also keep new rows out.
    RepeatableRead,
    Unknown,
}

/// An SQL expression that lists the changed settings under which a statement may run stored code that the proxy would not find.
/// MariaDB 12.3 looks for routines in the schemas of `path`. With `enable_cascade_triggers`, a cascade of MySQL 9.7 fires the
/// child's triggers. The server runs the text of `/*M!120301 … */` or `/*!90700 … */` only from that release on, so older ones do
/// not fail on an unknown variable. `CONCAT_WS` skips NULLs, and the first NULL keeps the call valid without either text.
macro_rules! hidden_code {
    () => {
        "CONCAT_WS(',', NULL /*M!120301 , IF(@@path = 'CURRENT_SCHEMA', NULL, 'path') */ \
         /*!90700 , IF(@@enable_cascade_triggers, 'enable_cascade_triggers', NULL) */)"
    };
}
pub(crate) use hidden_code;

/// Returns the settings as binary strings, which `character_set_results` does not affect. `+ 0` makes sure that a boolean comes
/// as `0` or `1`, and not as `OFF` or `ON`.
pub(crate) const SETTINGS_QUERY: &str = concat!(
    "SELECT CAST(@@sql_mode AS BINARY), CAST(@@character_set_client AS BINARY), \
    CAST(@@character_set_connection AS BINARY), CAST(",
    hidden_code!(),
    " AS BINARY), CAST(@@max_allowed_packet AS BINARY), \
    CAST(@@sql_select_limit AS BINARY), CAST(CURRENT_USER() AS BINARY), CAST(DATABASE() AS BINARY), \
    CAST(@atone_lock_wait_ms AS BINARY), CAST(@@character_set_results AS BINARY), CAST(@@foreign_key_checks + 0 AS BINARY), \
    CAST(@@completion_type AS BINARY), CAST(@@time_zone AS BINARY)"
);

impl Settings {
    /// The number of columns of [`SETTINGS_QUERY`].
    pub(crate) const COLUMNS: usize = 13;

    /// The settings that decide how a write is captured, in one string. The server can compute the same string, and so confirm
    /// predicted settings.
    pub(crate) fn fingerprint(&self) -> Vec<u8> {
        let schema = self.schema.as_deref().unwrap_or_default();
        let modes = &self.sql_mode;
        let charset = &self.charset;
        let connection = &self.connection;
        let rest = format!(
            "{}|{}|{}|{}|{schema}",
            self.hidden_code, self.max_allowed_packet, self.select_limit, self.account
        );
        format!("{modes}|{charset}|{connection}|{}|{rest}", self.results).into_bytes()
    }

    /// The same settings with another value of `sql_select_limit`, for a statement that sets its own. They get another plan
    /// context, because plans depend on that limit.
    pub(crate) fn with_select_limit(&self, limit: &str) -> Self {
        let plan_context = format!("{}|{limit}", self.plan_context).into();
        Self { select_limit: limit.to_owned(), plan_context, ..self.clone() }
    }

    /// The most rows that a SELECT without LIMIT returns, if `sql_select_limit` restricts that.
    pub(crate) fn select_limit(&self) -> Option<u32> {
        self.select_limit.parse().ok().filter(|limit| *limit < u32::MAX)
    }

    /// The default schema in lower case, as the catalog's lists of routines spell it.
    pub(crate) fn lowercase_schema(&self) -> Option<&str> {
        self.lowercase_schema.as_deref()
    }

    /// All of the settings that a plan depends on, as one string. Sessions that have the same one share their plans.
    pub(crate) fn plan_context(&self) -> &Arc<str> {
        &self.plan_context
    }

    /// Whether the client sends UTF-8.
    pub(crate) fn is_utf8(&self) -> bool {
        self.charset.starts_with("utf8") || self.charset == "ascii"
    }

    /// Whether the server converts the client's strings to another character set, which changes their bytes.
    pub(crate) fn converts(&self) -> bool {
        // ASCII and three-byte UTF-8 keep their bytes in utf8mb4.
        let is_subset = self.is_utf8() && self.connection == "utf8mb4";
        self.connection != self.charset && !is_subset
    }

    /// Parses the row of [`SETTINGS_QUERY`].
    pub(crate) fn parse(row: &[Option<Datum>]) -> io::Result<Self> {
        let malformed = || io::Error::new(io::ErrorKind::InvalidData, "cannot read the session's settings");
        let text = |at: usize| row.get(at)?.as_ref().map(|v| String::from_utf8_lossy(v).into_owned());
        let known = |at: usize| text(at).ok_or_else(malformed);

        // The numbers are the positions of the columns in `SETTINGS_QUERY`.
        let modes = known(0)?.to_ascii_uppercase();
        let has = |mode: &str| modes.split(',').any(|m| m == mode);
        let charset = known(1)?;
        let connection = known(2)?;
        let results = text(9).unwrap_or_default();
        let mut unreadable = unreadable(&modes, [&charset, &connection], &results);
        let hidden_code = known(3)?;
        if !hidden_code.is_empty() {
            let what = format!("a session that has changed {hidden_code} (give that its default value)");
            unreadable = Some(Unsupported::new(what));
        }
        let lock_wait = lock_wait::read(WAIT, text(8).as_deref());
        if let Err(why) = &lock_wait {
            // The text becomes the subject of an error message, so the comma closes the advice at the end of `why`.
            unreadable = Some(Unsupported::new(format!("a session whose {why},")));
        }
        let schema = text(7);
        let select_limit = known(5)?;
        let plan_context = format!("{modes}|{charset}|{connection}|{select_limit}|{schema:?}").into();
        Ok(Self {
            lowercase_schema: schema.as_ref().map(|schema| schema.to_lowercase()),
            plan_context,
            time_zone: text(12).unwrap_or_default().into(),
            commits_plainly: text(11).as_deref() == Some("NO_CHAIN"),
            mode: SqlMode {
                ansi_quotes: has("ANSI_QUOTES"),
                no_backslash_escapes: has("NO_BACKSLASH_ESCAPES"),
                double_byte: DoubleByte::named(&charset),
            },
            no_auto_value_on_zero: has("NO_AUTO_VALUE_ON_ZERO"),
            foreign_key_checks: text(10).as_deref() != Some("0"),
            charset,
            sql_mode: modes.clone(),
            hidden_code,
            max_allowed_packet: known(4)?.parse().map_err(|_| malformed())?,
            account: known(6)?,
            schema,
            lock_wait: lock_wait.unwrap_or_default(),
            unreadable,
            select_limit,
            connection,
            results,
        })
    }
}

/// The reason why the proxy's own queries would give wrong results under these settings, if they would. `charsets` are those of
/// the client and of the connection.
fn unreadable(modes: &str, charsets: [&str; 2], results: &str) -> Option<Unsupported> {
    // A *wide* character set has several bytes for each ASCII character.
    let wide = |c: &str| ["ucs2", "utf16", "utf32"].iter().any(|w| c.starts_with(w));
    let of_statements = charsets.into_iter().find(|c| wide(c));
    if let Some(charset) = of_statements.or(wide(results).then_some(results)) {
        return Some(Unsupported::new(format!("a session whose character set is {charset} (use utf8mb4)")));
    }
    let mode = modes.split(',').find(|m| matches!(*m, "ORACLE" | "EMPTY_STRING_IS_NULL"))?;
    Some(Unsupported::new(format!("a session whose sql_mode has {mode}")))
}

/// Typical settings with this `sql_mode`.
#[cfg(test)]
pub(crate) fn sample(sql_mode: &str) -> Settings {
    let values = [sql_mode, "utf8mb4", "utf8mb4", "", "67108864", "18446744073709551615", "app@%", "shop"];
    let row: Vec<_> = values.into_iter().map(|value| Some(value.into())).chain([None, None]).collect();
    Settings::parse(&row).unwrap()
}

#[cfg(test)]
mod tests {
    use super::Settings;

    /// No test has a server with these variables, so this one starts from the query's row.
    #[test]
    fn settings_that_hide_stored_code_rule_out_capture() {
        for (changed, is_refused) in [("", false), ("path", true), ("enable_cascade_triggers", true)] {
            let row =
                ["", "utf8mb4", "utf8mb4", changed, "1024", "1", "app@%"].map(|value| Some(value.into()));
            let refusal = Settings::parse(&row).unwrap().unreadable.map(|what| what.to_string());
            assert_eq!(refusal.is_some_and(|what| what.contains(changed)), is_refused, "{changed}");
        }
    }
}
