//! [`Sql`]: one statement's text with its values and its plan. [`Plans`] makes it, in one pass of the lexer.
//!
//! # SET STATEMENT
//!
//! MariaDB's drivers send a timeout or a row limit as `SET STATEMENT max_statement_time = 5 FOR …`. The template omits these
//! *options* as it omits a comment, so the plan and every check see only the statement itself. The server gets them with the client's
//! text, or before a statement that the proxy sends in its place. The proxy's own queries never have them.
//!
//! # When the settings are not known
//!
//! A SET may change `sql_mode` or the character set, and the proxy asks the server for them only when it must. Until then it
//! cannot be sure where a string with a backslash ends, or whether `"a"` is a string at all. A statement with such a token gets
//! no template, because a wrong one could hide a second statement inside a supposed value. A stage that has learnt the settings
//! calls [`Plans::under`], and gets the statement as those settings read it.
//!
//! # Terms
//!
//! The *template* is the statement without comments, and with a `?` in place of each value. It is the key of the plan cache. A
//! text without one, such as a multi-statement or a bulk insert, gets a plan of its own that is built from the whole text.

use super::{
    classify::Parts,
    options::{StatementOptions, lex, lock_wait_in, max_execution_time_in},
    statement_plan::{Plan, PlanText},
};
use crate::settings::Settings;
use atone_proxy_io::{
    plan_cache::{PlanCache, PlanMetrics},
    wire::mysql::scan::same_in_any_mode,
};
use atone_sql::{
    Unsupported,
    carrier::{self, Carried},
    control::Control,
    mysql::{
        analyze::control_with_values,
        sql::{SqlMode, in_utf8},
    },
    secret,
    template::{self, Lexed},
};
use bytes::Bytes;
use std::{ops::Range, sync::Arc, time::Duration};

/// The plans of one database.
pub(crate) struct Plans {
    /// Plans are cached by their template and their *context*: all settings that a plan depends on, as one string
    /// (`Settings::plan_context`). The context is `None` for a session whose settings are not known.
    cache: Arc<PlanCache<Option<Arc<str>>, Plan>>,
    /// What a command without SQL has.
    empty: Sql,
    metrics: Arc<PlanMetrics>,
}

/// A statement as one session reads it. A clone is cheap.
#[derive(Clone)]
pub(crate) struct Sql {
    lexed: Arc<LexedText>,
    pub(crate) plan: Arc<Plan>,
}

/// A text, and the result of the lexer's pass over it.
#[derive(Clone)]
struct LexedText {
    text: Bytes,
    lexed: Lexed,
    mode: LexerMode,
    options: Option<Box<StatementOptions>>,
}

/// Whether a text's tokens depend on the mode, which is the session's `sql_mode` and character set.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LexerMode {
    /// The text has the same tokens in every mode.
    Any,
    /// The statement's tokens depend on the mode, and it was read in this one.
    Known(SqlMode),
    /// The statement's tokens depend on the mode, which was not known.
    Guessed,
}

impl Plans {
    pub(crate) fn new(metrics: Arc<PlanMetrics>) -> Self {
        let lexed =
            LexedText { text: Bytes::new(), lexed: Lexed::default(), mode: LexerMode::Any, options: None };
        let plan = Plan::new(
            PlanText::Whole { text: Bytes::new(), end: 0, is_guessed: false },
            None,
            metrics.clone(),
        );
        let empty = Sql { lexed: Arc::new(lexed), plan: Arc::new(plan) };
        Self { cache: PlanCache::new(metrics.clone()), empty, metrics }
    }

    /// Stands in for the SQL of a command that has none.
    pub(crate) fn empty(&self) -> Sql {
        self.empty.clone()
    }

    /// Lexes a statement, and finds its plan. `settings` are the session's, if they are known.
    pub(crate) fn read(&self, text: Bytes, settings: Option<&Settings>) -> Sql {
        let mode = settings.map_or_else(SqlMode::default, |settings| settings.mode);
        let (lexed, options) = lex(&text, mode);
        let lexed = if !depends_on_mode(&text, &lexed) {
            LexedText { text, lexed, mode: LexerMode::Any, options }
        } else if settings.is_some() {
            LexedText { text, lexed, mode: LexerMode::Known(mode), options }
        } else {
            LexedText { text, lexed: lexed.without_template(), mode: LexerMode::Guessed, options }
        };
        self.find_plan(Arc::new(lexed), settings)
    }

    /// The same statement under these settings. Usually it was read under them already, and this costs one comparison.
    pub(crate) fn under(&self, sql: &Sql, settings: &Settings) -> Sql {
        if sql.is_under(settings) {
            sql.clone()
        } else if [LexerMode::Any, LexerMode::Known(settings.mode)].contains(&sql.lexed.mode) {
            self.find_plan(sql.lexed.clone(), Some(settings))
        } else {
            self.read(sql.lexed.text.clone(), Some(settings))
        }
    }

    /// Like [`Self::under`], for a stage that copies parts of the statement into its own queries, which are UTF-8. Strings with
    /// other bytes become hexadecimal literals, if that keeps their meaning. The server still gets the client's own text.
    pub(crate) fn in_utf8(&self, sql: &Sql, settings: &Settings) -> Sql {
        let text = sql.text();
        // If the server `converts` the client's strings to the connection's character set, their bytes change. A hexadecimal
        // literal would then mean something else.
        if !text.is_ascii()
            && std::str::from_utf8(text).is_err()
            && !settings.converts()
            && let Some(converted) = in_utf8(text, settings.mode, &settings.charset)
        {
            return self.read(converted.into(), Some(settings));
        }
        self.under(sql, settings)
    }

    /// Finds the plan of a lexed text in the cache, or builds it. A text without a template always gets a new one.
    fn find_plan(&self, lexed: Arc<LexedText>, settings: Option<&Settings>) -> Sql {
        let template = lexed.lexed.template.as_deref();
        let build = || {
            let text = match template {
                Some(template) => PlanText::Template(Bytes::copy_from_slice(template)),
                None => {
                    let start = lexed.start_of_plan();
                    let end =
                        if lexed.lexed.error.is_some() { lexed.text.len() } else { lexed.lexed.body.end };
                    PlanText::Whole {
                        text: lexed.text.slice(start..),
                        end: end - start,
                        is_guessed: lexed.mode == LexerMode::Guessed,
                    }
                }
            };
            Plan::new(text, settings, self.metrics.clone())
        };
        let context = settings.map(|settings| settings.plan_context().clone());
        let plan = self.cache.get_or_build(&context, template, build);
        Sql { lexed, plan }
    }

    /// Tells the cache that a plan takes more memory, because a part of it that depends on its tables' definitions has been
    /// built.
    pub(super) fn tables_planned(&self, plan: &Plan) {
        self.cache.tables_planned(&plan.context().cloned(), plan.template(), plan.tables.bytes());
    }

    /// Reads a statement as if it had no template, so that its plan is built from its own literals.
    #[cfg(test)]
    pub(super) fn read_without_template(&self, text: Bytes, settings: &Settings) -> Sql {
        let (lexed, options) = lex(&text, settings.mode);
        let lexed = LexedText {
            text,
            lexed: lexed.without_template(),
            mode: LexerMode::Known(settings.mode),
            options,
        };
        self.find_plan(Arc::new(lexed), Some(settings))
    }
}

impl LexedText {
    /// The offset in the text at which the plan's text begins. A plan without a template begins after any SET STATEMENT options.
    /// In all other cases this is 0.
    fn start_of_plan(&self) -> usize {
        if self.options.is_some() && self.lexed.template.is_none() { self.lexed.body.start } else { 0 }
    }
}

/// Whether `sql_mode` or the character set may change the tokens of a text.
fn depends_on_mode(text: &[u8], lexed: &Lexed) -> bool {
    let has_special_byte = |part: &[u8]| !part.is_ascii() || !same_in_any_mode(part);
    if lexed.error.is_some() {
        return has_special_byte(text);
    }
    // A comment ends at the same byte in every mode.
    let mut start = 0;
    for comment in &lexed.comments {
        if has_special_byte(&text[start..comment.source.start]) {
            return true;
        }
        start = comment.source.end;
    }
    has_special_byte(&text[start..])
}

impl Sql {
    /// The text that was read.
    pub(crate) fn text(&self) -> &Bytes {
        &self.lexed.text
    }

    /// The bytes of the text from its first token to its last, with any SET STATEMENT options, but without a semicolon at the
    /// end.
    pub(crate) fn body(&self) -> Range<usize> {
        let LexedText { lexed, options, .. } = &*self.lexed;
        options.as_ref().map_or(lexed.body.start, |options| options.start)..lexed.body.end
    }

    /// A statement that the proxy sends in place of this one, with this one's timeout and row limit.
    pub(crate) fn with_options(&self, replacement: String) -> String {
        match &self.lexed.options {
            Some(options) => format!("{} {replacement}", options.text),
            None => replacement,
        }
    }

    /// The value that its SET STATEMENT options give to `sql_select_limit`.
    pub(crate) fn select_limit(&self) -> Option<&str> {
        self.lexed.options.as_ref()?.select_limit.as_deref()
    }

    /// The limit in MariaDB's `FOR UPDATE WAIT n`, `FOR SHARE WAIT n` or `LOCK IN SHARE MODE WAIT n`.
    pub(crate) fn lock_wait(&self) -> Option<Duration> {
        if !self.plan.says(b"WAIT") {
            return None;
        }
        lock_wait_in(self.text(), self.plan.mode())
    }

    /// The milliseconds in MySQL's hint `MAX_EXECUTION_TIME(n)`.
    pub(crate) fn max_execution_time(&self) -> Option<u32> {
        max_execution_time_in(self.text())
    }

    /// Converts a byte range in the plan's text, which is usually the template, to the range in the statement's own text.
    pub(crate) fn source_of(&self, range: Range<usize>) -> Range<usize> {
        let start = self.lexed.start_of_plan();
        self.lexed.lexed.source_of(range.start + start..range.end + start)
    }

    /// Where the text has the value for each marker of its template. `None` if it has no template.
    pub(super) fn values(&self) -> Option<&[template::Value]> {
        let lexed = &self.lexed.lexed;
        lexed.template.as_ref().map(|_| &lexed.values[..])
    }

    /// Whether its plan has markers in place of its literals.
    pub(crate) fn has_template(&self) -> bool {
        self.values().is_some()
    }

    /// What the text carries for Atone: the xid tags in its comments, any W3C `traceparent` there, which is shown to operators,
    /// and whether it names `atone` outside its comments.
    pub(crate) fn carried(&self) -> Carried {
        let LexedText { text, lexed, .. } = &*self.lexed;
        let mut carried = carrier::tags_of(text, lexed);
        let trace = lexed
            .comments
            .iter()
            .rev()
            .find_map(|comment| carrier::traceparent(&text[comment.source.clone()]));
        carried.traceparent = trace.map(<[u8]>::to_vec);
        carried.names_atone |= self.plan.names_atone();
        carried
    }

    /// Its text with the secret part of each of these xids overwritten, because the server shows statements in its logs. `None`
    /// if its comments have no such secret.
    pub(crate) fn masked_text(&self, tags: &[String]) -> Option<Vec<u8>> {
        let LexedText { text, lexed, .. } = &*self.lexed;
        let secrets = secret::in_comments(text, lexed, tags);
        (!secrets.is_empty()).then(|| secret::masked(text, &secrets))
    }

    /// The same statement with a text that differs only within comments. `None` if its plan has the text, and not a template.
    pub(crate) fn with_other_comments(mut self, text: Bytes) -> Option<Self> {
        if !self.has_template() {
            return None;
        }
        Arc::make_mut(&mut self.lexed).text = text;
        Some(self)
    }

    /// Whether the statement was read under settings that give it the same plan as these.
    pub(crate) fn is_under(&self, settings: &Settings) -> bool {
        self.plan.context() == Some(settings.plan_context())
    }

    /// Whether its tokens may be others than the server's, because the session's settings were not known.
    pub(crate) fn is_guessed(&self) -> bool {
        self.lexed.mode == LexerMode::Guessed
    }

    /// Whether the lexer has accepted the whole text.
    pub(crate) fn is_lexed(&self) -> bool {
        self.lexed.lexed.error.is_none()
    }

    /// Whether the proxy's lexer agrees with the server's on this text. In a double-byte character set a non-ASCII name may hide
    /// a quote, so a text that is not ASCII must have been lexed to its end.
    pub(crate) fn is_readable(&self) -> bool {
        self.plan.mode().double_byte.is_none() || self.is_lexed() || self.text().is_ascii()
    }

    /// Fills this statement's literals into `control`, a call such as `atone_commit(?)` that was parsed from the template.
    pub(crate) fn call(&self, control: &Control) -> Result<Control, Unsupported> {
        control_with_values(control, self.text(), self.plan.mode(), self.values().unwrap_or_default())
    }

    /// The statements of the text, if it has several and the server definitely splits it at the same places.
    pub(crate) fn parts(&self) -> Option<Parts> {
        let mut parts = self.plan.parts()?;
        for range in &mut parts.ranges {
            *range = self.source_of(range.clone());
        }
        Some(parts)
    }
}
