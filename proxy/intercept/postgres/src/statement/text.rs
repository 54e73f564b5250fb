//! One statement as the client has sent it: its text, its tag, its values and its plan.
//!
//! A *tag* is the comment that carries an xid. The end of an xid is a *secret*, which the proxy overwrites so that it stays out
//! of the server's logs. The *plan* is the analysis that all statements with the same template share (`super::plan`). A
//! *template* is the text with a *marker*, such as `$1`, in place of each literal. The *values* are what this statement has at
//! those markers.
//!
//! A *control statement* is a call of an `atone` function, or a SET of the xid. *Hidden* side effects are writes or row locks
//! that come from a view or function, and that the text does not show. The *body* is the text without the comments around it.
//!
//! A statement's `Class` is its effect on transactions. `Locking(None)` is a locking read whose rows cannot be identified.
//! `Counted` may write rows that its text does not show, and only the *row counters*, the server's counts of changed rows for
//! each table, reveal them. `Counted::Plain` is mainly a MERGE, a write within WITH, or a read that calls a function which may
//! write. `Unsupported` is anything that cannot be undone, such as DDL.

use super::plan::{Plan, Plans, Strings, names_followed_setting};
use atone_protocol::activity::truncate;
use atone_proxy_io::wire::{
    postgres::Bind,
    text::{may_carry_xid, mentions},
};
use atone_sql::{
    carrier::{self, Carried},
    lossy_text,
    postgres::{Class, Counted, Hidden, MarkerValue, Multibyte, Values, control_with_values, stream},
    secret::{self, masked},
    template::{Dialect, Lexed, ValueKind},
};
use std::{
    borrow::Cow,
    fmt::Write as _,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

/// The session's settings that decide how a text is lexed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Syntax {
    /// What is known of `standard_conforming_strings`, which decides whether a backslash in a string is an escape.
    pub strings: Strings,
    /// The server has last reported `standard_conforming_strings` as on. If `strings` is unknown, tags are found by this.
    pub reported_standard: bool,
    /// The client encoding, if its multibyte characters may contain ASCII bytes.
    pub wide: Option<Multibyte>,
}

impl Syntax {
    /// Whether the lexer takes a backslash for an ordinary character.
    pub(super) fn is_standard(self) -> bool {
        match self.strings {
            Strings::Standard => true,
            Strings::Escaped => false,
            Strings::Unknown => self.reported_standard,
        }
    }

    /// The text as the lexer needs it. In an encoding such as SJIS, the second byte of a character may look like a backslash, so
    /// such bytes get their high bit set. The length stays the same.
    pub(super) fn legible(self, raw: &[u8]) -> Cow<'_, [u8]> {
        self.wide.map_or(Cow::Borrowed(raw), |wide| Cow::Owned(wide.masked(raw)))
    }

    /// The tags in a text that is not read as a statement yet.
    pub(crate) fn tags_in(self, raw: &[u8]) -> Carried {
        let text = self.legible(raw);
        carrier::tags_of(&text, &self.lex(&text))
    }

    fn lex(self, text: &[u8]) -> Lexed {
        Lexed::of(text, stream(text, self.is_standard()), Dialect::POSTGRES)
    }
}

/// The text with these secrets masked.
fn without_secrets(text: &Arc<str>, secrets: &[Range<usize>]) -> Arc<str> {
    if secrets.is_empty() {
        return text.clone();
    }
    lossy_text(&masked(text.as_bytes(), secrets)).into()
}

/// A prepared statement, or one statement of a simple Query.
pub(crate) struct Statement {
    /// The statement's text, with the [secrets](secret) of its tags masked. If the original is not UTF-8, this is good only for the analysis.
    pub text: Arc<str>,
    /// The original bytes, if they are not UTF-8.
    raw: Option<Vec<u8>>,
    /// The parameter types that the client declared.
    pub types: Vec<u32>,
    pub plan: Arc<Plan>,
    /// Where its values and comments are.
    lexed: Lexed,
    /// The xids in its comments, and its assignments to `atone.xid`.
    carried: Carried,
    /// For a control statement: the plan's class, with this statement's arguments.
    control: Option<Box<Class>>,
    /// A view or function makes it write. This depends on the catalog and on the session, and is set before each execution.
    hides_write: AtomicBool,
    /// A view or function makes the statement lock rows. This too is set before each execution.
    hides_lock: AtomicBool,
}

impl Statement {
    /// Reads a text in the client's encoding. This is the one pass of the lexer over it.
    pub(crate) fn read(raw: &[u8], types: Vec<u32>, syntax: Syntax, plans: &Plans) -> Self {
        let legible = syntax.legible(raw);
        let text: Arc<str> = lossy_text(&legible).into();
        let lexed = syntax.lex(text.as_bytes());

        let is_converted = text.as_bytes() != raw;
        let statement = Self::from_lexed(text, lexed, syntax.strings, plans);

        if !is_converted {
            return Self { types, ..statement };
        }

        // The server must get the client's own bytes. Their secrets are at other offsets than those of `text`, so masking them
        // takes a further pass of the lexer.
        let lexed = syntax.lex(&legible);
        let mut secrets = secret::in_comments(&legible, &lexed, &carrier::tags_of(&legible, &lexed).tags);
        if !statement.carried.settings.is_empty() {
            secrets.extend(secret::in_settings(&legible, statement.plan.standard_strings()));
        }
        Self { raw: Some(masked(raw, &secrets)), types, ..statement }
    }

    /// Finds the plan of a text in UTF-8 that has been lexed.
    pub(super) fn from_lexed(text: Arc<str>, mut lexed: Lexed, strings: Strings, plans: &Plans) -> Self {
        if analysis_needs_values(&text, &lexed, strings) {
            lexed = lexed.without_template();
        }

        // The tags are in the comments. From here on, the text has no secret of theirs.
        let mut carried = carrier::tags_of(text.as_bytes(), &lexed);
        let mut sent = without_secrets(&text, &secret::in_comments(text.as_bytes(), &lexed, &carried.tags));
        let mut plan = plans.plan_of(&sent, &lexed, strings);
        let values = Values { text: &text, lexed: &lexed };

        // The proxy executes a control statement itself, so it needs the arguments.
        let mut control = None;
        if let Class::Control(in_template) = &plan.class
            && !lexed.values.is_empty()
        {
            // If a literal is not a plain argument, analyse the statement's own text instead. That analysis says what is wrong.
            let Some(call) = control_with_values(in_template, values, plan.standard_strings()) else {
                return Self::from_lexed(text, lexed.without_template(), strings, plans);
            };
            control = Some(Box::new(Class::Control(call)));
        }

        // Add what the text carries outside its comments: whether it names `atone`, and its assignments to `atone.xid`. The plan
        // knows where such an assignment has its value, whose secret is masked too.
        carried.names_atone |= plan.names_atone;
        carried.settings.extend(plan.xid_settings.iter().filter_map(|setting| setting.with_values(values)));
        if !carried.settings.is_empty() {
            sent = without_secrets(&sent, &secret::in_settings(sent.as_bytes(), plan.standard_strings()));
            if lexed.template.is_none() {
                // Without a template, the plan holds the statement's own text. So make it again from the text without the
                // secrets.
                plan = plans.plan_of(&sent, &lexed, strings);
            }
        }

        Self {
            text: sent,
            raw: None,
            types: Vec::new(),
            plan,
            lexed,
            carried,
            control,
            hides_write: AtomicBool::new(false),
            hides_lock: AtomicBool::new(false),
        }
    }

    /// The bytes to send to the server.
    pub(crate) fn sent(&self) -> &[u8] {
        self.raw.as_deref().unwrap_or(self.text.as_bytes())
    }

    /// Whether the statement is UTF-8, so that it can be rewritten.
    pub(crate) fn is_utf8(&self) -> bool {
        self.raw.is_none()
    }

    /// The statement's values for the markers in its plan.
    pub(crate) fn values(&self) -> Values<'_> {
        Values { text: &self.text, lexed: &self.lexed }
    }

    /// The statement's text without the comments before and after it.
    pub(crate) fn body(&self) -> &str {
        &self.text[self.lexed.body.clone()]
    }

    /// Whether a comment before it has a hint for the planner.
    pub(crate) fn has_leading_hint(&self) -> bool {
        mentions(self.text[..self.lexed.body.start].as_bytes(), b"/*+")
    }

    /// Whether the statement may have a string literal. The server evaluates some, such as `'now'`, when it parses the statement.
    pub(crate) fn may_have_string(&self) -> bool {
        let body = self.body().as_bytes();

        // A quote starts a string, and so does a `$` unless a digit follows.
        let is_parameter = |at: usize| body[at] == b'$' && body.get(at + 1).is_some_and(u8::is_ascii_digit);
        !memchr::memchr2_iter(b'\'', b'$', body).all(is_parameter)
    }

    /// Whether the proxy may keep one prepared statement for all statements with this body. The body must have parameters, which
    /// make it likely to come again. It must have no string, because `'now'` would keep the time of the first Parse. A planner
    /// hint before the body rules reuse out too, since statements with the same body may have different hints.
    pub(crate) fn has_reusable_body(&self) -> bool {
        const MAX_LENGTH: usize = 4 << 10;
        self.parameter_count() > 0
            && self.body().len() <= MAX_LENGTH
            && !self.may_have_string()
            && !self.has_leading_hint()
    }

    /// Whether the client has declared a built-in type for each parameter, so that no DDL can change them.
    pub(crate) fn has_fixed_types(&self) -> bool {
        /// The server infers this type too.
        const UNKNOWN: u32 = 705;
        const BUILT_IN: std::ops::Range<u32> = 1..16_384;
        self.types.len() == self.parameter_count()
            && self.types.iter().all(|oid| BUILT_IN.contains(oid) && *oid != UNKNOWN)
    }

    /// The xid tags and settings in its text.
    pub(crate) fn carried(&self) -> &Carried {
        &self.carried
    }

    /// The W3C trace context in its comments.
    pub(crate) fn traceparent(&self) -> Option<&[u8]> {
        let text = self.text.as_bytes();
        self.lexed.comments.iter().find_map(|comment| carrier::traceparent(&text[comment.source.clone()]))
    }

    /// Whether the statement has a tag, and [`Self::without_tag`] would leave none behind. A tag inside the body cannot be
    /// removed.
    pub(crate) fn has_removable_tag(&self) -> bool {
        let body = &self.lexed.body;

        // The comments before the body cannot be blanked if one of them is a planner hint.
        let has_tag_beside_hint =
            self.has_leading_hint() && may_carry_xid(self.text[..body.start].as_bytes());
        let is_well_formed = self.lexed.error.is_none() && !body.is_empty() && self.is_utf8();
        !self.carried.tags.is_empty()
            && is_well_formed
            && !has_tag_beside_hint
            && !may_carry_xid(self.body().as_bytes())
    }

    /// The same statement without the comments at its end. Spaces replace a tag before it, so that error positions stay.
    pub(crate) fn without_tag(&self) -> Self {
        let leading = &self.text[..self.lexed.body.start];
        let mut text =
            if may_carry_xid(leading.as_bytes()) { " ".repeat(leading.len()) } else { leading.to_owned() };
        text.push_str(self.body());
        let mut lexed = self.lexed.clone();
        lexed.comments.retain(|comment| comment.source.end <= self.lexed.body.end);
        Self {
            text: text.into(),
            raw: None,
            types: self.types.clone(),
            plan: self.plan.clone(),
            lexed,
            carried: Carried::default(),
            control: self.control.clone(),
            hides_write: AtomicBool::new(false),
            hides_lock: AtomicBool::new(false),
        }
    }

    /// The statement's text for operators: without comments, and with `?` for each literal.
    ///
    /// The plan's text has a marker for every value, so each is turned back into what the client wrote. For example, the plan of
    /// `a = 5 AND b = $1` has `a = $1 AND b = $2`, and the result is `a = ? AND b = $1`.
    pub(crate) fn redacted(&self) -> String {
        let mut rest = self.plan.redacted();
        let mut text = String::with_capacity(rest.len());
        for (index, value) in self.lexed.values.iter().enumerate() {
            // The plan's text is cut off after some length.
            let Some((before, marker)) = rest.split_once('$') else { break };
            text.push_str(before);
            rest = marker.get(value.marker.len() - 1..).unwrap_or_default();
            match self.values().get(index) {
                Some(MarkerValue::Parameter(index)) => {
                    write!(text, "${}", index + 1).expect("a String takes any text")
                }
                Some(MarkerValue::Null) => text.push_str("NULL"),
                Some(MarkerValue::Number(_) | MarkerValue::String(_)) | None => text.push('?'),
            }
        }
        truncate(text + rest)
    }

    /// The number of values that a Bind must give.
    pub(crate) fn parameter_count(&self) -> usize {
        let number = |kind: ValueKind| if let ValueKind::Parameter(index) = kind { index + 1 } else { 0 };
        let highest = match self.lexed.template {
            Some(_) => self.lexed.values.iter().map(|value| number(value.kind)).max().unwrap_or(0),
            None => self.plan.highest_parameter(),
        };
        highest.max(self.types.len())
    }

    /// Whether a Bind is known to have the right numbers of values and result formats. Only then may the proxy bind another
    /// statement in its place, because the server's error for a wrong number describes the statement that was bound.
    pub(crate) fn has_counts_of(&self, bind: &Bind) -> bool {
        self.parameter_count() == bind.values.len()
            && (bind.results.len() <= 1 || self.plan.listed_columns() == Some(bind.results.len()))
    }

    /// Whether its first word is one of these.
    pub(crate) fn starts_with(&self, words: &[&str]) -> bool {
        self.plan.starts_with(words)
    }

    /// The names of the table that it writes or of those that it locks, as written.
    pub(crate) fn tables(&self) -> &[String] {
        &self.plan.tables
    }

    /// Whether the proxy must treat it as a possible write. That includes a statement that is only a comment, which may be the
    /// tag of an earlier statement.
    pub(crate) fn may_write(&self) -> bool {
        let is_only_comment = self.plan.class == Class::Empty && !self.lexed.comments.is_empty();
        self.plan.traits.may_write || is_only_comment
    }

    /// Whether the statement may change what the session's names mean.
    pub(crate) fn changes_names(&self) -> bool {
        self.plan.session.changes_names(self.text.as_bytes())
    }

    /// Whether the statement returns table rows and, by its text, only reads.
    pub(crate) fn gives_rows(&self) -> bool {
        match self.class() {
            // A WITH that contains a write has another class, so this one is a query.
            Class::Read if self.starts_with(&["WITH"]) => true,
            Class::Read | Class::Counted(Counted::Plain) | Class::Locking(_) | Class::Unsupported(_) => {
                self.plan.traits.returns_table_rows
            }
            // An EXECUTE counts, because the prepared statement that it runs may be a query.
            class => matches!(class, Class::Counted(Counted::Execute(_))),
        }
    }

    /// Whether the statement is a COMMIT or ROLLBACK of the whole transaction.
    pub(crate) fn ends_transaction(&self) -> bool {
        matches!(self.plan.class, Class::Commit { .. } | Class::Rollback { .. })
    }

    /// Whether the statement is PREPARE TRANSACTION, the only PREPARE that is classified as unsupported.
    pub(crate) fn prepares_transaction(&self) -> bool {
        matches!(self.plan.class, Class::Unsupported(_)) && self.starts_with(&["PREPARE"])
    }

    /// Whether the statement begins or ends a transaction block, or works only inside one, as SAVEPOINT does.
    pub(crate) fn controls_block(&self) -> bool {
        matches!(
            self.plan.class,
            Class::Begin | Class::Savepoint(_) | Class::RollbackTo(_) | Class::Release(_)
        ) || self.ends_transaction()
            || self.prepares_transaction()
    }

    /// Whether the server runs it completely before describing its rows, so that an error has no RowDescription.
    /// That holds for all but plain reads.
    pub(crate) fn runs_before_describing(&self) -> bool {
        // The empty word stands for a query in parentheses.
        let is_query = self.starts_with(&["SELECT", "VALUES", "TABLE", ""]);
        match self.class() {
            Class::Read | Class::Locking(_) => !is_query && !self.starts_with(&["WITH"]),
            // This class covers reads that call functions, and writes inside WITH.
            Class::Counted(Counted::Plain) if self.starts_with(&["WITH"]) => self.plan.traits.names_write,
            Class::Counted(Counted::Plain) => !is_query,
            _ => true,
        }
    }

    /// Whether the statement uses a view or function that writes or locks rows.
    pub(crate) fn has_hidden_effects(&self) -> bool {
        self.hides_write.load(Relaxed) || self.locks_in_routine()
    }

    /// Whether the statement uses a view or function that locks rows.
    pub(crate) fn locks_in_routine(&self) -> bool {
        self.hides_lock.load(Relaxed)
    }

    /// Records what the views and functions that it uses may do in its next execution.
    pub(crate) fn hides(&self, hidden: Hidden) {
        // These commands start no query of their own, whatever names they contain.
        let runs_query = || !self.starts_with(&["SHOW", "FETCH", "MOVE", "CLOSE"]);
        self.hides_write.store(hidden.writes && runs_query(), Relaxed);

        // The locks of an EXPLAIN are ignored, even with ANALYZE. It gives the client a plan, and none of the locked rows.
        self.hides_lock.store(hidden.locks && runs_query() && !self.starts_with(&["EXPLAIN"]), Relaxed);
    }

    /// Whether a write or locking read may call functions that write.
    pub(crate) fn calls(&self) -> bool {
        self.hides_write.load(Relaxed) || self.plan.traits.calls
    }

    /// Whether a write, CALL, DO or CREATE TABLE AS contains a read that locks other rows.
    pub(crate) fn locks_within(&self) -> bool {
        let writes = match self.plan.class {
            Class::Write(_) | Class::Counted(Counted::Plain | Counted::Procedure) => true,
            // For example, `CREATE TABLE … AS`.
            Class::Unsupported(_) => self.plan.traits.kind_may_write_rows,
            _ => false,
        };
        writes && (self.locks_in_routine() || self.plan.traits.locks_beside_write)
    }

    /// The statement's class, including the hidden side effects.
    #[inline]
    pub(crate) fn class(&self) -> &Class {
        static LOCKS: Class = Class::Locking(None);
        static WRITES: Class = Class::Counted(Counted::Plain);
        match self.control.as_deref().unwrap_or(&self.plan.class) {
            // The added `RETURNING` would not show the other rows that this write locks. As `Counted`, it is refused in a global
            // transaction. Outside one, the row counters find its writes, and its locks are checked by table (`super::route`).
            Class::Write(_) if self.locks_within() => &WRITES,
            // The rows that a view or function locks cannot be identified.
            Class::Read | Class::Locking(_) | Class::Counted(Counted::Plain) if self.locks_in_routine() => {
                &LOCKS
            }
            Class::Read if self.hides_write.load(Relaxed) => &WRITES,
            by_text => by_text,
        }
    }
}

/// Whether the plan of the text's template could be wrong for this text, so that the text must be analysed as it is.
fn analysis_needs_values(text: &str, lexed: &Lexed, strings: Strings) -> bool {
    // The server may find other strings than the lexer has.
    if strings == Strings::Unknown && text.contains('\\') {
        return true;
    }

    // A plan records changes of `standard_conforming_strings` and `client_encoding`. The template would hide a string that names
    // one.
    let mut literals = lexed.values.iter().filter(|value| value.kind == ValueKind::String);
    literals.any(|value| names_followed_setting(text[value.source.clone()].as_bytes()))
}

#[cfg(test)]
impl Statement {
    /// A statement under the default settings.
    pub(crate) fn of(text: &str) -> Self {
        let syntax = Syntax { strings: Strings::Standard, reported_standard: true, wide: None };
        Self::read(text.as_bytes(), Vec::new(), syntax, &Plans::new(Arc::default()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_secret_of_an_assigned_xid_is_masked_in_every_encoding() {
        const XID: &str = "01MBKTVZFNZZY5ABCDEFGHJKMN";
        const MASKED: &str = "01MBKTVZFNZZY5xxxxxxxxxxxx";
        let syntax = Syntax { strings: Strings::Standard, reported_standard: true, wide: None };
        let plans = Plans::new(Arc::default());
        let assignments = [
            "SET LOCAL atone.xid = 'XID'",
            "SELECT set_config('atone.xid', 'XID', true)",
            "SELECT 1 /*atone_xid='XID'*/",
        ];

        // A comment has "é" in UTF-8 or in LATIN1, and stands before or after the assignment.
        for comment in [&b"/* caf\xc3\xa9 */"[..], b"/* caf\xe9 */"] {
            for (assignment, (before, after)) in assignments
                .into_iter()
                .flat_map(|one| [(one, (comment, &b""[..])), (one, (&b""[..], comment))])
            {
                let text = |xid| [before, assignment.replace("XID", xid).as_bytes(), after].concat();
                let statement = Statement::read(&text(XID), Vec::new(), syntax, &plans);
                assert_eq!(
                    statement.sent().escape_ascii().to_string(),
                    text(MASKED).escape_ascii().to_string()
                );
            }
        }
    }

    #[test]
    fn reads_are_checked_and_writes_are_not() {
        for text in [
            "SELECT 1",
            "-- x\n(SELECT v FROM t)",
            "WITH a AS (SELECT 1) SELECT * FROM a",
            "WITH a AS (SELECT 1) (SELECT * FROM a)",
            "TABLE t",
            "VALUES (1)",
            "SELECT f(1) FROM t",
            "EXPLAIN ANALYZE SELECT * FROM t",
            "COPY (SELECT 1) TO STDOUT",
            "EXECUTE a",
            "FETCH ALL FROM c",
            "SELECT * FROM (SELECT 1) a FOR UPDATE",
        ] {
            assert!(Statement::of(text).gives_rows(), "{text}");
        }
        for text in [
            "UPDATE t SET v = 1 RETURNING v",
            "WITH a AS (DELETE FROM t RETURNING *) SELECT * FROM a",
            "EXPLAIN SELECT 1",
            "COPY t FROM STDIN",
            "SHOW atone.isolation",
            "DECLARE c CURSOR FOR SELECT 1",
            "CALL f()",
            "BEGIN",
            "CREATE TABLE t AS SELECT 1",
        ] {
            assert!(!Statement::of(text).gives_rows(), "{text}");
        }
    }
}
