//! [`Plan`]: all that follows from a statement's template and the session's settings.
//!
//! A plan never changes, but most of its parts are computed on first use. A read that is only relayed thus never pays for the
//! analysis of a locking read, and a statement without a template pays only for what its route needs.
//!
//! The *template* is the statement without comments, and with a `?` in place of each value. The methods come in groups, by their
//! cost: byte scans of the text, analyses of its tokens that are kept, and analyses of rare statements that are not. Most
//! analyses start from the `Outline`, which has the tokens and the statement's structure.
//!
//! A text has no template if it cannot be lexed, has several statements or a version comment, or is very large. Neither has a SET
//! or DDL with a string, which may be a password. Its plan is then built from the whole text.

use super::{
    classify::{self, Facts, Inspection, Kind, Mentions, Parts, Role, Words},
    table_plans::TablePlans,
    values::NOT_UTF8,
};
use crate::settings::Settings;
use atone_proxy_branch::HasShape;
use atone_proxy_database::ID_TABLES;
use atone_proxy_io::{
    activity::shown_statement,
    memory::Charge,
    plan_cache::PlanMetrics,
    wire::{
        mysql::scan::{Effect, may_be_multi_statement, starts_with},
        text::{mentions, mentions_atone},
    },
};
use atone_sql::stored_code::Code;
use atone_sql::{
    Unsupported, carrier,
    condition::Conditions,
    counter::{SetItem, set_items},
    mysql::{
        analyze::{
            KnownFunctions, Locks, Names, TableName, Write, loaded_table, may_commit, names_in, objects_of,
            sole_target_of, split, tables_read, variables_in, without_column_lists,
        },
        sql::{SqlMode, is_unconditional, outline, stream},
    },
    outline::Outline,
    shape::Shape,
    token::{Kind as TokenKind, LexError, Token},
};
use atone_undo_log::images::mysql::conditions_of;
use atone_undo_log::images::mysql::with_numbered_markers;
use bytes::Bytes;
use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock},
};

/// The functions and keywords whose effect a rollback does not take back.
///
/// It is a list for `Cursor::is`, which matches any one of these words.
pub(crate) const LASTING: &str =
    "nextval setval get_lock release_lock release_all_locks outfile dumpfile load temporary";

/// The text that a plan is built from.
pub(super) enum PlanText {
    Template(Bytes),
    /// The statement has no template. `end` is the end of its last token. `is_guessed`: the lexer's mode may be wrong.
    Whole {
        text: Bytes,
        end: usize,
        is_guessed: bool,
    },
}

/// What holds for every statement with one template, under one set of settings.
pub(crate) struct Plan {
    text: PlanText,
    /// The text's charge to the memory budget. It is needed because a prepared statement keeps its text for as long as its
    /// session likes.
    _memory: Charge,
    /// The length of the text without the semicolon or comment after its last token.
    body_length: usize,
    /// The settings that the lexer needs, such as ANSI_QUOTES. They are the defaults if the session's are not known.
    mode: SqlMode,
    /// All settings that the plan depends on, as one string. `None`: the session's settings were not known.
    context: Option<Arc<str>>,
    /// The results of the byte scans.
    words: Words,
    lazy: LazyParts,
    metrics: Arc<PlanMetrics>,
    /// The parts that also depend on the catalog.
    pub(super) tables: TablePlans,
}

/// The parts that are computed on first use. Each is explained at the method of [`Plan`] that has its name.
#[derive(Default)]
struct LazyParts {
    sql: OnceLock<Option<Box<str>>>,
    outline: OnceLock<Box<Result<Outline<'static>, LexError>>>,
    facts: OnceLock<Facts>,
    role: OnceLock<Role>,
    mentions: OnceLock<Option<Mentions>>,
    names: OnceLock<Option<Names>>,
    objects: OnceLock<Option<Names>>,
    vocabulary: OnceLock<Option<BTreeSet<String>>>,
    sole_target: OnceLock<Option<TableName>>,
    tables_read: OnceLock<Option<Vec<TableName>>>,
    shape: OnceLock<Arc<Shape>>,
    shown: OnceLock<String>,
    write: OnceLock<Result<Arc<Write>, Unsupported>>,
    set_list: OnceLock<Option<Vec<SetItem>>>,
    locks: OnceLock<Box<Locks>>,
    is_surely_free: OnceLock<bool>,
    has_skip_locked: OnceLock<bool>,
    has_lasting_effect: OnceLock<bool>,
    reads_nothing: OnceLock<bool>,
    reads_more: OnceLock<bool>,
    has_sources: OnceLock<bool>,
    conditions: OnceLock<Option<Conditions>>,
    code: OnceLock<Box<Code>>,
    may_use_sequence_table: OnceLock<bool>,
}

/// The plan gives operators the text of a running statement.
impl atone_proxy_io::activity::RunningStatement for Plan {
    fn text_for_operators(&self) -> String {
        self.shown().to_owned()
    }
}

impl Plan {
    pub(super) fn new(text: PlanText, settings: Option<&Settings>, metrics: Arc<PlanMetrics>) -> Self {
        let (words, body_length) = match &text {
            PlanText::Template(template) => (Words::of(template), length_without_terminator(template)),
            PlanText::Whole { text, end, .. } => (Words::of(text), *end),
        };
        let (PlanText::Template(whole) | PlanText::Whole { text: whole, .. }) = &text;
        Self {
            _memory: Charge::forced(whole.len()),
            text,
            body_length,
            mode: settings.map_or_else(SqlMode::default, |settings| settings.mode),
            context: settings.map(|settings| settings.plan_context().clone()),
            words,
            lazy: LazyParts::default(),
            metrics,
            tables: TablePlans::default(),
        }
    }

    /// The template, or the whole text of a statement that has none.
    pub(crate) fn text(&self) -> &[u8] {
        match &self.text {
            PlanText::Template(text) | PlanText::Whole { text, .. } => text,
        }
    }

    pub(super) fn template(&self) -> Option<&[u8]> {
        matches!(self.text, PlanText::Template(_)).then(|| self.text())
    }

    /// The text up to its last token. The offsets in an analysis refer to this.
    pub(crate) fn body(&self) -> &[u8] {
        &self.text()[..self.body_length]
    }

    /// The body as a string, from which the proxy builds its own queries. It fails if the body is not UTF-8.
    pub(crate) fn sql(&self) -> Result<&str, Unsupported> {
        let checked = || std::str::from_utf8(self.body()).ok();
        let sql = match self.text {
            PlanText::Template(_) => self.lazy.sql.get_or_init(|| checked().map(Box::from)).as_deref(),
            // A whole text may be too large to copy, so it is validated each time.
            PlanText::Whole { .. } => checked(),
        };
        sql.ok_or_else(|| Unsupported::new(NOT_UTF8))
    }

    /// Whether the text was lexed under a mode that may not be the session's.
    fn is_mode_guessed(&self) -> bool {
        matches!(self.text, PlanText::Whole { is_guessed: true, .. })
    }

    pub(crate) fn mode(&self) -> SqlMode {
        self.mode
    }

    /// The `Settings::plan_context` under which the plan was built. `None` if the settings were not known.
    pub(super) fn context(&self) -> Option<&Arc<str>> {
        self.context.as_ref()
    }
}

/// What its words show, without the lexer. A test named `may_…` has false positives, but no false negatives.
impl Plan {
    /// Whether its first word is one of these.
    pub(crate) fn starts_with(&self, words: &[&str]) -> bool {
        starts_with(self.text(), words)
    }

    /// Whether these bytes occur anywhere in its text, in any case.
    pub(crate) fn says(&self, word: &[u8]) -> bool {
        mentions(self.text(), word)
    }

    /// Whether the statement starts like a read, which writes only through what it calls.
    pub(crate) fn is_read(&self) -> bool {
        self.words.is_read
    }

    /// Whether the statement starts with INSERT, UPDATE, DELETE or REPLACE.
    pub(crate) fn is_write(&self) -> bool {
        self.words.is_write
    }

    /// Whether the text has a semicolon before its end.
    pub(crate) fn may_be_multi_statement(&self) -> bool {
        self.words.may_be_multi_statement
    }

    /// Whether the statement may have a locking clause.
    pub(crate) fn may_lock(&self) -> bool {
        self.words.may_lock
    }

    /// Whether the statement may call a function.
    pub(crate) fn may_call(&self) -> bool {
        self.words.may_call
    }

    /// Whether the statement may use ROW_COUNT() or FOUND_ROWS().
    pub(crate) fn may_read_counts(&self) -> bool {
        self.words.may_read_counts
    }

    /// Whether the statement may ask for nothing but the warnings or counts of the statement before it.
    pub(crate) fn may_ask_diagnostics(&self) -> bool {
        self.words.may_ask_diagnostics
    }

    /// Whether the statement may call a function whose result or effect a rollback does not take back.
    pub(crate) fn may_be_stateful(&self) -> bool {
        self.words.may_be_stateful
    }

    /// Whether the statement may have LIMIT or SKIP LOCKED, by which a worker claims a job from a table.
    pub(crate) fn may_claim(&self) -> bool {
        self.words.may_claim
    }

    /// Whether the statement has the word FROM, and is no SHOW.
    pub(crate) fn may_read_table(&self) -> bool {
        self.words.may_read_table
    }

    /// Whether the statement may set `@atone_isolation`.
    pub(crate) fn may_name_isolation(&self) -> bool {
        self.names_atone() && self.says(b"atone_isolation")
    }

    /// The statement's text if it may change the session's state, as SET, BEGIN and SAVEPOINT do. It is empty for a single query,
    /// write, COMMIT or ROLLBACK, so that the code which tracks that state need not scan those.
    pub(crate) fn session_text(&self) -> &[u8] {
        if self.words.may_concern_session { self.text() } else { b"" }
    }

    /// What the statement may do to the session's settings.
    pub(crate) fn effect(&self) -> Effect {
        self.words.effect
    }

    /// How closely it must be inspected outside a global transaction: not at all, only for the functions that it calls, or in
    /// full. `is_open` says that the session has writes, savepoints or table locks.
    pub(crate) fn inspection(&self, is_open: bool) -> Inspection {
        self.words.inspection[usize::from(is_open)]
    }

    /// Whether the statement preserves FOUND_ROWS() when it succeeds.
    pub(crate) fn keeps_found_rows(&self, is_mariadb: bool) -> bool {
        self.words.keeps_found[usize::from(is_mariadb)]
    }
}

/// What its tokens show. Each of these is computed once.
impl Plan {
    /// Its structure, from which most of what follows is computed.
    pub(crate) fn outline(&self) -> Result<&Outline<'static>, &LexError> {
        let read = || {
            let (PlanText::Template(text) | PlanText::Whole { text, .. }) = &self.text;
            Box::new(outline(text.clone(), self.mode).inspect(|outline| self.metrics.note_outline(outline)))
        };
        (**self.lazy.outline.get_or_init(read)).as_ref()
    }

    /// What kind of statement it is, to a global transaction, to a local one and to `read_committed`.
    pub(crate) fn facts(&self) -> &Facts {
        self.lazy.facts.get_or_init(|| Facts::of_outline(self.outline(), self.mode))
    }

    /// Whether the statement reads, writes, or begins or ends a transaction. That decides what a tag does to its local
    /// transaction.
    pub(crate) fn role(&self) -> Role {
        *self.lazy.role.get_or_init(|| classify::role_of(self.text(), self.mode))
    }

    /// How the statement addresses the proxy itself, such as by a call of `atone_begin()` or by naming the schema `atone`. `None`
    /// if `atone` occurs nowhere outside its comments.
    pub(crate) fn mentions(&self) -> Option<&Mentions> {
        let find = || {
            let names_atone =
                mentions_atone(self.text()) && carrier::in_mysql(self.text(), self.mode).names_atone;
            if !names_atone {
                return None;
            }
            let outline = self.outline().ok().filter(|_| !self.is_mode_guessed());
            Some(Mentions::of(self.text(), self.mode, outline))
        };
        self.lazy.mentions.get_or_init(find).as_ref()
    }

    /// Whether `atone` occurs outside the statement's comments.
    pub(crate) fn names_atone(&self) -> bool {
        self.mentions().is_some()
    }

    /// All words and quoted names in the statement, including its keywords. `called` has those that may be calls of stored
    /// functions. `None` if one cannot be read.
    pub(crate) fn names(&self) -> Option<&Names> {
        let read = || {
            let names = names_in(self.text(), self.mode)?;
            if names.called.is_empty() {
                return Some(names);
            }
            // Only the outline can tell a call from a name with a column list.
            Some(match self.outline() {
                Ok(outline) => without_column_lists(outline, names),
                Err(_) => names,
            })
        };
        self.lazy.names.get_or_init(read).as_ref()
    }

    /// The statement's names that may be tables, views or routines.
    pub(crate) fn objects(&self) -> Option<&Names> {
        let narrow = || {
            let names = self.names()?.clone();
            Some(match self.outline() {
                Ok(outline) => objects_of(outline, names),
                Err(_) => names,
            })
        };
        self.lazy.objects.get_or_init(narrow).as_ref()
    }

    /// The statement's keywords and names in lower case, and its user variables.
    pub(crate) fn vocabulary(&self) -> Option<&BTreeSet<String>> {
        let collect =
            || Some(self.names()?.all.iter().cloned().chain(variables_in(self.text(), self.mode)).collect());
        self.lazy.vocabulary.get_or_init(collect).as_ref()
    }

    /// Whether the statement is one read that certainly calls no stored function by name.
    pub(crate) fn is_plain_read(&self) -> bool {
        self.facts().kind == Kind::Read && self.calls_only_built_ins()
    }

    /// Like [`Self::is_plain_read`], for one kind of server.
    pub(crate) fn is_plain_read_on(&self, is_mariadb: bool) -> bool {
        self.facts().kind == Kind::Read && self.calls_no_stored_function(is_mariadb)
    }

    /// Whether all functions that the statement calls are built into every supported server.
    pub(crate) fn calls_only_built_ins(&self) -> bool {
        self.names().is_some_and(|names| names.called.is_empty())
    }

    /// Like [`Self::calls_only_built_ins`], for one kind of server. MySQL has `UUID_TO_BIN` built in, and on MariaDB it would be a
    /// stored function.
    pub(crate) fn calls_no_stored_function(&self, is_mariadb: bool) -> bool {
        if self.calls_only_built_ins() {
            return true;
        }

        // These functions are built into this kind of server, although `names` lists them as `called`.
        let native = if is_mariadb { &["sleep"][..] } else { &["sleep", "uuid_to_bin"] };
        if !self.names().is_some_and(|names| names.called.iter().all(|name| native.contains(&name.as_str())))
        {
            return false;
        }
        // With quotes or a schema, those names may mean stored functions too. `tokens.is` holds only for an unquoted word that
        // follows no dot.
        let Ok(outline) = self.outline() else { return false };
        let tokens = outline.cursor();
        let is_plain = |at: usize| {
            tokens.lower_name(at).is_none_or(|name| !native.contains(&name.as_str()) || tokens.is(at, &name))
        };
        tokens.indexes().all(is_plain)
    }

    /// The table of a write that names only one target.
    pub(crate) fn sole_target(&self) -> Option<&TableName> {
        self.lazy.sole_target.get_or_init(|| sole_target_of(self.outline().ok()?)).as_ref()
    }

    /// The tables and views that its result's columns may come from. `None` if they are not all known.
    pub(crate) fn tables_read(&self) -> Option<&[TableName]> {
        let find = || {
            if !self.calls_only_built_ins() || !(self.is_write() || self.starts_with(&["SELECT"])) {
                return None;
            }
            let mut tables = tables_read(self.outline().ok()?)?;
            tables.extend(self.sole_target().cloned());
            Some(tables)
        };
        self.lazy.tables_read.get_or_init(find).as_deref()
    }

    /// The statement's text as operators see it.
    pub(crate) fn shown(&self) -> &str {
        self.lazy.shown.get_or_init(|| shown_statement(self.text(), stream(self.text(), self.mode)))
    }

    /// The analysis of an INSERT, UPDATE or DELETE, or the reason why it cannot be captured.
    pub(crate) fn write(&self) -> Result<&Arc<Write>, Unsupported> {
        let analyze = || {
            self.sql()?;
            let outline = self.outline().map_err(|error| Unsupported::new(error.to_string()))?;
            Write::of(outline, self.mode).map(Arc::new)
        };
        self.lazy.write.get_or_init(analyze).as_ref().map_err(Clone::clone)
    }

    /// Whether the statement is a write that reads other rows, so that its capture depends on the isolation level.
    pub(crate) fn needs_isolation_level(&self) -> bool {
        self.write().is_ok_and(|write| write.has_query || write.join.is_some())
    }

    /// The SET list of an UPDATE, which says whether it only adds to columns.
    pub(super) fn set_list(&self) -> Option<&[SetItem]> {
        self.lazy.set_list.get_or_init(|| set_items(self.outline().ok()?)).as_deref()
    }

    /// The analysis of its locking clause.
    pub(crate) fn locks(&self) -> &Locks {
        self.lazy.locks.get_or_init(|| Box::new(self.locks_with(KnownFunctions::default())))
    }

    /// Like [`Self::locks`], on a server that has these further functions built in.
    pub(super) fn locks_with(&self, known: KnownFunctions<'_>) -> Locks {
        self.outline().map_or(Locks::Unclear, |outline| Locks::of(outline, known))
    }

    /// Whether the lexer shows that the statement locks nothing. This rules out false positives of [`Self::may_lock`].
    pub(crate) fn is_surely_free(&self) -> bool {
        *self.lazy.is_surely_free.get_or_init(|| classify::surely_free(self.text()))
    }

    pub(crate) fn has_skip_locked(&self) -> bool {
        *self
            .lazy
            .has_skip_locked
            .get_or_init(|| self.says(b"SKIP") && self.outline().is_ok_and(classify::has_skip_locked))
    }

    /// Whether a read without stored code changes its session or a sequence, so that a second run would do that again.
    pub(crate) fn has_lasting_effect(&self) -> bool {
        *self.lazy.has_lasting_effect.get_or_init(|| {
            let Ok(outline) = self.outline() else { return true };
            let all = outline.cursor();
            all.has_phrase("NEXT VALUE") || all.indexes().any(|at| all.is_call(at) && all.is(at, LASTING))
        })
    }

    /// Whether the statement definitely reads no table.
    pub(crate) fn reads_nothing(&self) -> bool {
        *self.lazy.reads_nothing.get_or_init(|| classify::reads_nothing(self.text()))
    }

    /// Whether a locking read also returns rows of tables that it does not lock.
    pub(crate) fn reads_more(&self) -> bool {
        *self
            .lazy
            .reads_more
            .get_or_init(|| self.outline().ok().is_none_or(Outline::may_read_unlocked_tables))
    }

    /// Whether the statement is a write that has *sources*: other rows that it reads, as the SELECT of an INSERT does.
    pub(crate) fn has_sources(&self) -> bool {
        *self.lazy.has_sources.get_or_init(|| {
            // Cheap tests rule most statements out. Only the rest have their conditions analysed. If that fails, the words
            // decide.
            let may_query = || self.says(b"SELECT") || self.says(b"TABLE");
            let may_write_from_query = match self.role() {
                Role::Neutral | Role::Begin | Role::Commit | Role::Rollback | Role::Read => false,
                // An INSERT, REPLACE or LOAD has sources only if it has a query. That spares a bulk insert, which has no
                // template, another pass of the lexer.
                Role::Write | Role::Excluded => {
                    may_query() || !self.starts_with(&["INSERT", "REPLACE", "LOAD"])
                }
                // A multi-statement may have such a write among its parts.
                Role::Other => {
                    self.may_be_multi_statement() && !self.defines_routine() && self.may_read_table()
                }
            };
            let only_prepares = self.starts_with(&["PREPARE"]) && !self.may_be_multi_statement();
            if !may_write_from_query || only_prepares {
                return false;
            }
            match self.conditions() {
                Some(conditions) => conditions.has_sources(),
                None => may_query() || self.says(b"JOIN"),
            }
        })
    }

    /// Whether the text may have a LOAD DATA, for which the server may ask the client for a file.
    pub(crate) fn loads_local_file(&self) -> bool {
        // A LOAD may also stand in a version comment, or behind `SET STATEMENT`. In any other single statement the words are names.
        let may_contain_load =
            self.may_be_multi_statement() || !(self.is_write() || self.starts_with(&["CALL"]));
        may_contain_load && self.says(b"LOAD") && self.says(b"INFILE")
    }

    /// Whether the statement may assign columns of existing rows.
    pub(crate) fn may_assign(&self) -> bool {
        self.role() == Role::Write && (self.says(b"UPDATE") || self.says(b"REPLACE"))
    }

    /// Whether the statement may read or write a table that hands out blocks of ids. Hibernate's have any name, but always the
    /// column `next_val`. `ID_TABLES` has those that are known by their names.
    pub(crate) fn may_use_sequence_table(&self) -> bool {
        let names_id_table = || ID_TABLES.iter().any(|table| self.says(table.name.as_bytes()));
        *self.lazy.may_use_sequence_table.get_or_init(|| self.says(b"next_val") || names_id_table())
    }

    /// Whether the text has double-byte characters outside its values. Their bytes may look like other UTF-8 characters.
    pub(crate) fn has_garbled_names(&self) -> bool {
        self.mode.double_byte.is_some() && !self.body().is_ascii()
    }

    /// The conditions by which it chooses the rows of each table, with numbered markers in place of its values.
    pub(crate) fn conditions(&self) -> Option<&Conditions> {
        self.lazy.conditions.get_or_init(|| conditions_of(self.outline().ok()?)).as_ref()
    }

    /// The statement as a piece of code: the conditions by which it searches for rows, its calls and its writes. Numbered markers
    /// stand for its values.
    pub(crate) fn code(&self) -> &Code {
        let numbered = || with_numbered_markers(self.outline().ok()?);
        self.lazy.code.get_or_init(|| {
            Box::new(numbered().map_or_else(Code::unreadable, |outline| Code::of_statement(&outline)))
        })
    }
}

/// Questions about rare statements, such as multi-statements and DDL. Those seldom have a template, so the answers are not kept.
impl Plan {
    /// The statements of a multi-statement. `None` unless the server definitely splits it at the same places.
    pub(super) fn parts(&self) -> Option<Parts> {
        classify::parts(self.text(), self.mode)
    }

    /// Whether the text is one statement, and has no version comment such as `/*!80000 … */` that only some servers would run.
    pub(crate) fn is_one_statement(&self) -> bool {
        if self.template().is_some() {
            return true;
        }
        let has_one_part = split(self.text(), self.mode).is_ok_and(|parts| parts.len() == 1);
        has_one_part && is_unconditional(self.text(), self.mode)
    }

    /// Whether the text is one statement, followed at most by comments and then a semicolon.
    pub(crate) fn ends_plainly(&self) -> bool {
        classify::ends_plainly(self.text(), self.mode)
    }

    /// Whether the text defines a routine, whose body may contain semicolons.
    pub(crate) fn defines_routine(&self) -> bool {
        classify::defines_routine(self.text(), self.mode)
    }

    /// Whether more statements follow a routine's definition.
    pub(crate) fn has_more_statements(&self) -> bool {
        classify::has_more_statements(self.text(), self.mode)
    }

    /// Whether the text is a multi-statement of plain reads.
    pub(crate) fn only_reads(&self) -> bool {
        self.may_be_multi_statement() && classify::only_reads(self.text(), self.mode)
    }

    /// Whether a multi-statement can run whole, because no part of it writes or ends a transaction, except through what it calls.
    /// `has_writes` says that the local transaction has writes or savepoints.
    pub(crate) fn needs_no_split(&self, has_writes: bool, tables_locked: bool) -> bool {
        classify::needs_no_split(self.text(), self.mode, has_writes, tables_locked)
    }

    /// Whether the text evaluates the queries and calls in it. DDL does so only to fill a table.
    pub(crate) fn computes(&self) -> bool {
        classify::computes(self.text(), self.mode)
    }

    /// Whether its text shows a statement that commits, by itself or implicitly.
    pub(crate) fn may_commit(&self) -> bool {
        may_commit(self.text(), self.mode) == Some(true)
    }

    /// The table of a LOAD DATA or LOAD XML.
    pub(crate) fn loaded_table(&self) -> Option<TableName> {
        loaded_table(self.outline().ok()?.cursor())
    }

    /// Whether the text may be or contain the SQL command PREPARE.
    pub(crate) fn may_prepare(&self) -> bool {
        !classify::prepares_nothing(self.session_text(), self.mode)
    }

    /// The name in a PREPARE, and the statement if that is one string literal.
    pub(crate) fn prepares(&self) -> Option<(String, Option<Vec<u8>>)> {
        classify::prepares(self.text(), self.mode)
    }

    /// The name in an EXECUTE.
    pub(crate) fn executes(&self) -> Option<String> {
        let text = self.session_text();
        if !starts_with(text, &["EXECUTE"]) || may_be_multi_statement(text.trim_ascii_end()) {
            return None;
        }
        classify::executes(text, self.mode)
    }
}

/// The *shape* is the statement without its values, under which operators see it.
impl HasShape for Plan {
    fn shape(&self) -> &Arc<Shape> {
        self.lazy.shape.get_or_init(|| {
            let text = self.text();
            // Under a guessed mode, a string with a backslash may end elsewhere. What follows it may be the contents of the next
            // string, which operators must not see.
            let is_guessed = self.is_mode_guessed();
            let is_doubtful =
                |token: &Token| token.kind == TokenKind::String && token.text(text).contains(&b'\\');

            // So the tokens are taken up to and including the first such string.
            let mut has_ended = false;
            let certain = stream(text, self.mode).take_while(|token| {
                let is_before_end = !has_ended;
                has_ended = is_guessed && token.as_ref().is_ok_and(is_doubtful);
                is_before_end
            });
            Arc::new(Shape::of(text, certain))
        })
    }
}

/// The length of a template without its final semicolons. A template ends in ` /**/` if comments follow those, and that is left
/// out too.
fn length_without_terminator(template: &[u8]) -> usize {
    let statement = template.strip_suffix(b" /**/").unwrap_or(template);
    statement.iter().rposition(|byte| *byte != b';' && !byte.is_ascii_whitespace()).map_or(0, |last| last + 1)
}
