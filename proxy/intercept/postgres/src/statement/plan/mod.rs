//! The plan of a statement: all that the proxy can work out without knowing its values.
//!
//! A plan is built from a [template](atone_sql::template), and serves every statement that has this template, in every session of
//! the database. It keeps none of a run's values. What it says holds under these conditions:
//!
//! | It depends on | How that is kept right |
//! |---|---|
//! | The tokens of the template | They are its key in [`Plans`]. |
//! | `standard_conforming_strings` | It is part of that key. |
//! | The views and functions of the database | [`Effects`] belong to one snapshot of the catalog, and are made again for the next. |
//! | The definitions of its tables | A [`TablePlan`] belongs to the catalog entries that it was made from. |
//! | A value | The plan has the index of its marker, and each run looks the value up. If the analysis must see the value itself, the statement does without a template. |
//!
//! The parts that only some sessions need, such as the conditions for `read_committed`, are made when the first one asks. Three
//! fields are mutable state that all those sessions share. `effects` and `table_parts` cache what follows from the catalog, and
//! `has_reloaded_functions` records that the plan has had its one reload of the catalog's functions.
//!
//! A *template* is a statement's text with a *marker*, such as `$1`, in place of each literal. An *outline* is the statement's
//! parsed structure (`atone_sql::outline`). Its *class* is its kind: a read, a write, a locking read, a BEGIN and so on.

mod by_key;
mod definition;
mod effects;
mod fences;
mod reads;
mod session;
mod tables;
mod traits;

use super::first_word::first_word;
use atone_protocol::activity::MAX_TEXT;
use atone_proxy_branch::HasShape;
use atone_proxy_database::Postgres;
use atone_proxy_io::{
    memory::Charge,
    plan_cache::{PlanCache, PlanMetrics},
    wire::text::{mentions, mentions_atone},
};
use atone_proxy_isolation::table_uses::possible_table_names;
use atone_sql::{
    Unsupported,
    carrier::{self, Setting},
    condition::Conditions,
    counter::{SetItem, set_items},
    outline::Outline,
    postgres::{
        Class, Comparisons, Rewrite, Verb, classify_either_way, code_without, outline, skipped_tables, stream,
    },
    redact::redact,
    shape::Shape,
    template::Lexed,
    token::{Kind, LONGEST_POSTGRES_NAME},
};
use atone_undo_log::images::postgres::{
    Columns, ExpectedRows, KeyParts, SkippingInsert, skipping_inserts_of,
};
use atone_undo_log::images::postgres::{rewrite_locking_read, rewrite_write};
use by_key::EquatedColumns;
pub(crate) use definition::Definition;
pub(crate) use effects::{Effects, FoundSearches};
pub(crate) use fences::Need;
use reads::{Cursor, cursor_of};
use session::SessionChanges;
pub(crate) use session::{ENCODING, ISOLATION, LOCK_WAIT, Prepares, STRINGS, names_followed_setting};
use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, OnceLock},
};
pub(crate) use tables::TablePlan;
use traits::Traits;
pub(crate) use traits::{BlockRole, has_inner_semicolon};

/// `Plan::words` looks at only this many names and keywords of a statement.
const MAX_WORDS: usize = 256;

/// The value of `standard_conforming_strings`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Strings {
    /// `on`: a backslash is an ordinary character.
    Standard,
    /// `off`: a backslash escapes the next character.
    Escaped,
    /// The setting may be either.
    Unknown,
}

/// The plans that the sessions of one database share.
pub struct Plans {
    cache: Arc<PlanCache<Strings, Plan>>,
    metrics: Arc<PlanMetrics>,
}

impl Plans {
    pub fn new(metrics: Arc<PlanMetrics>) -> Self {
        Self { cache: PlanCache::new(metrics.clone()), metrics }
    }

    /// The plan for a text that has been lexed. If the text has no template, it gets a plan that no other statement shares.
    pub(super) fn plan_of(&self, text: &Arc<str>, lexed: &Lexed, strings: Strings) -> Arc<Plan> {
        let template = lexed.template.as_deref();
        self.cache.get_or_build(&strings, template, || {
            let sql =
                template.map_or_else(|| text.clone(), |template| String::from_utf8_lossy(template).into());
            let plan = Plan::new(sql, template.is_some(), strings);
            if let Some(outline) = &plan.outline {
                self.metrics.note_outline(outline);
            }
            plan
        })
    }
}

/// What the proxy knows of a statement from its template alone.
pub(crate) struct Plan {
    /// The template, or the text of a statement that has none. All offsets in the plan refer to it.
    sql: Arc<str>,
    /// Counts the text against the memory budget, since a prepared statement keeps it for as long as its session likes.
    _memory: Charge,
    /// `sql` is a template, so other statements share this plan.
    is_template: bool,
    strings: Strings,
    /// Its structure, from which most of the plan follows. `None` if the text cannot be lexed.
    outline: Option<Arc<Outline<'static>>>,
    /// The statement's first word. It is empty if something else comes first.
    first_word: String,
    /// The statement's class by its text alone. Views and functions may add to that.
    pub(crate) class: Class,
    /// The names of the table that it writes or of those that it locks, as written.
    pub tables: Vec<String>,
    /// Further facts about its text, such as whether it is a plain read.
    pub(crate) traits: Traits,
    /// What it changes in its session.
    pub(crate) session: SessionChanges,
    /// What it does to the definitions of tables.
    pub(crate) definition: Definition,
    /// The cursor of a DECLARE or FETCH.
    pub(crate) cursor: Option<Cursor>,
    /// `atone` occurs outside its comments.
    pub(super) names_atone: bool,
    /// The statement's assignments that may be to `atone.xid`.
    pub(super) xid_settings: Vec<Setting>,
    on_demand: OnDemand,
    /// The statement's side effects under the latest catalog snapshot.
    effects: Mutex<Option<Arc<Effects>>>,
    /// The snapshot has been reloaded for it, because it calls a function that might be new.
    has_reloaded_functions: std::sync::atomic::AtomicBool,
    /// What follows from the definitions of the tables that its names have meant lately.
    table_parts: Mutex<Vec<Arc<tables::Parts>>>,
}

/// The parts of a plan that are made on first use. The methods of the same names explain them.
#[derive(Default)]
struct OnDemand {
    shape: OnceLock<Arc<Shape>>,
    redacted: OnceLock<String>,
    highest_parameter: OnceLock<usize>,
    expected_rows: OnceLock<Option<ExpectedRows>>,
    conditions: OnceLock<Option<Conditions>>,
    equated_columns: OnceLock<Option<Arc<EquatedColumns>>>,
    listed_columns: OnceLock<Option<usize>>,
    table_names: OnceLock<Vec<String>>,
    has_sources: OnceLock<bool>,
    has_only_plain_names: OnceLock<bool>,
    comparisons: OnceLock<Comparisons>,
    set_list: OnceLock<Option<Vec<SetItem>>>,
    skipping_inserts: OnceLock<Option<Vec<SkippingInsert>>>,
    skipped_tables: OnceLock<Vec<String>>,
    words: OnceLock<String>,
    code: OnceLock<String>,
    /// Indexed by [`Columns::old_rows`], and then by [`Columns::stamp`].
    rewrites: [[OnceLock<Option<Arc<Rewrite>>>; 2]; 2],
}

impl atone_proxy_io::activity::RunningStatement for Plan {
    fn text_for_operators(&self) -> String {
        self.redacted().to_owned()
    }
}

impl Plan {
    fn new(sql: Arc<str>, is_template: bool, strings: Strings) -> Self {
        let text = sql.as_bytes();
        let standard_strings = strings != Strings::Escaped;
        let outline = outline(Arc::<[u8]>::from(sql.clone()), standard_strings).map(Arc::new);
        let class = match &outline {
            // A backslash may or may not escape, so both readings count.
            _ if strings == Strings::Unknown && text.contains(&b'\\') => classify_either_way(text),
            Ok(outline) => Class::of(outline, standard_strings),
            Err(error) => Class::Unsupported(Unsupported::new(error.to_string())),
        };
        let outline = outline.ok();
        let tables = match &class {
            Class::Write(write) => vec![sql[write.table.clone()].to_owned()],
            Class::Locking(Some(locking)) => {
                locking.tables.iter().map(|(name, _)| sql[name.clone()].to_owned()).collect()
            }
            _ => Vec::new(),
        };

        // Only a text with one of these words can name `atone` or set `atone.xid`, so any other is not scanned for that.
        let may_carry = mentions_atone(text) || mentions(text, b"set_config");
        let carried =
            if may_carry { carrier::in_postgres(text, standard_strings) } else { Default::default() };
        Self {
            _memory: Charge::forced(text.len()),
            is_template,
            strings,
            first_word: String::from_utf8_lossy(first_word(text)).into_owned(),
            tables,
            traits: Traits::of(&sql, outline.as_deref(), &class, carried.names_atone),
            session: SessionChanges::of(text, carried.names_atone),
            definition: Definition::of(&sql, &class),
            cursor: outline.as_deref().and_then(cursor_of),
            names_atone: carried.names_atone,
            xid_settings: carried.settings,
            on_demand: OnDemand::default(),
            effects: Mutex::default(),
            has_reloaded_functions: false.into(),
            table_parts: Mutex::default(),
            class,
            outline,
            sql,
        }
    }

    /// Whether its text is lexed with `standard_conforming_strings` on.
    pub(crate) fn standard_strings(&self) -> bool {
        self.strings != Strings::Escaped
    }

    /// Whether its first word is one of these.
    pub(crate) fn starts_with(&self, words: &[&str]) -> bool {
        words.iter().any(|word| self.first_word.eq_ignore_ascii_case(word))
    }

    /// The beginning of its text, to be shown to operators. Any literal that is still in the template is replaced by `?`.
    pub(super) fn redacted(&self) -> &str {
        let text = self.sql.as_bytes();
        self.on_demand.redacted.get_or_init(|| redact(text, stream(text, self.standard_strings()), MAX_TEXT))
    }

    /// The highest `$n` in its text, or 0.
    pub(super) fn highest_parameter(&self) -> usize {
        *self.on_demand.highest_parameter.get_or_init(|| {
            let all = stream(self.sql.as_bytes(), self.standard_strings()).map_while(Result::ok);
            let parameters = all.filter(|token| token.kind == Kind::Param);
            parameters
                .filter_map(|token| self.sql[token.start + 1..token.end].parse().ok())
                .max()
                .unwrap_or(0)
        })
    }

    /// What its text says of the rows that it will lock. `None` if it waits for no rows, or its tables are not known.
    pub(crate) fn expected_rows(&self) -> Option<&ExpectedRows> {
        let make = || ExpectedRows::of_outline(self.outline.clone()?, self.standard_strings(), &self.class);
        self.on_demand.expected_rows.get_or_init(make).as_ref()
    }

    /// The conditions by which it chooses the rows of each table. `None` if they are not understood.
    pub(crate) fn conditions(&self) -> Option<&Conditions> {
        self.on_demand.conditions.get_or_init(|| Conditions::new(self.outline.clone()?)).as_ref()
    }

    /// Its structure. `None` if the text cannot be lexed.
    pub(crate) fn outline(&self) -> Option<&Outline<'static>> {
        self.outline.as_deref()
    }

    /// Whether the statement writes or locks one table, and has no name with a schema and no overlong name. Only then may the
    /// proxy keep a repeated Parse of it from the server (`link::withheld_parse`). The server checks the right to use a name's
    /// schema, and sends a notice for a name that it truncates, only when it parses a text.
    pub(crate) fn has_only_plain_names(&self) -> bool {
        *self.on_demand.has_only_plain_names.get_or_init(|| {
            let reference = match &self.class {
                Class::Write(write) => Some(&write.reference),
                Class::Locking(Some(locking)) => locking.tables.first().map(|(_, reference)| reference),
                _ => None,
            };
            let Some(reference) = reference else { return false };
            let [table] = &self.tables[..] else { return false };
            let Some(outline) = self.outline() else { return false };
            let table_alias = self.sql[reference.clone()].as_bytes();
            let tokens = outline.cursor();

            // A qualified name is plain only if it starts with the table's alias or `EXCLUDED`. Any other may start with a
            // schema.
            let names_row = |at| tokens.spelling(at) == table_alias || tokens.is(at, "EXCLUDED");
            let may_be_schema = |at| tokens.is_punct(at + 1, b'.') && !names_row(at);
            let is_overlong = |at| tokens.spelling(at).len() > LONGEST_POSTGRES_NAME;
            !table.contains('.') && !tokens.indexes().any(|at| is_overlong(at) || may_be_schema(at))
        })
    }

    /// Whether the statement is known to name one row of its only table by a unique key.
    pub(crate) fn is_by_key(&self, backend: &Arc<Postgres>) -> bool {
        let columns = self.on_demand.equated_columns.get_or_init(|| EquatedColumns::of(self.conditions()?));
        columns.as_ref().is_some_and(|columns| columns.have_key(backend))
    }

    /// The number of result columns, if the statement is a SELECT that lists them by name.
    pub(crate) fn listed_columns(&self) -> Option<usize> {
        *self.on_demand.listed_columns.get_or_init(|| by_key::listed_columns(self.outline.as_ref()?))
    }

    /// The names of the tables that it reads, updates or deletes from, in lower case and without their schemas.
    pub(crate) fn table_names(&self) -> &[String] {
        self.on_demand.table_names.get_or_init(|| match self.conditions() {
            Some(conditions) => conditions.table_names(),
            None => possible_table_names(self.sql.as_bytes()),
        })
    }

    /// Whether the statement is a write that reads other rows than it writes, as `INSERT … SELECT` does.
    pub(crate) fn has_sources(&self) -> bool {
        let traits = &self.traits;
        *self.on_demand.has_sources.get_or_init(|| {
            if traits.is_plain_read || !traits.may_run_query {
                return false;
            }
            match self.conditions() {
                Some(conditions) => conditions.has_sources(),
                // Its query is not understood. It counts as a source, unless its rows go to the client.
                None => !traits.returns_table_rows,
            }
        })
    }

    /// The comparisons with constants in the WHERE clause of a write.
    pub(crate) fn comparisons(&self) -> &Comparisons {
        self.on_demand.comparisons.get_or_init(|| match (&self.class, &self.outline) {
            (Class::Write(_), Some(outline)) => Comparisons::of_outline(outline),
            _ => Comparisons::default(),
        })
    }

    /// The SET list of a plain UPDATE, which says whether it only adds to columns.
    pub(super) fn set_list(&self) -> Option<&[SetItem]> {
        let read = || {
            let is_update = matches!(&self.class, Class::Write(write) if write.verb == Verb::Update);
            if is_update { set_items(self.outline.as_ref()?) } else { None }
        };
        self.on_demand.set_list.get_or_init(read).as_deref()
    }

    /// The statement's inserts that may skip rows, by `ON CONFLICT`. `None` if it may have some that cannot be read.
    pub(crate) fn skipping_inserts(&self) -> Option<&[SkippingInsert]> {
        let find = || {
            if !mentions(self.sql.as_bytes(), b"CONFLICT") {
                return Some(Vec::new());
            }
            let outline = self.outline.as_ref()?;
            let all = outline.cursor();
            let has_clause = all.indexes().any(|at| all.is(at, "CONFLICT") && all.follows(at, "ON"));
            if has_clause { skipping_inserts_of(outline).ok() } else { Some(Vec::new()) }
        };
        self.on_demand.skipping_inserts.get_or_init(find).as_deref()
    }

    /// Whether one of its inserts may skip a row.
    pub(crate) fn may_skip_inserts(&self) -> bool {
        self.skipping_inserts().is_none_or(|inserts| !inserts.is_empty())
    }

    /// The tables that its text reads with SKIP LOCKED, as written.
    pub(crate) fn skipped_tables(&self) -> &[String] {
        self.on_demand.skipped_tables.get_or_init(|| {
            if !mentions(self.sql.as_bytes(), b"LOCKED") {
                return Vec::new();
            }
            skipped_tables(&self.sql, self.standard_strings())
        })
    }

    /// The statement's distinct names and keywords, separated by spaces. The catalog says which tables they lead to, so that
    /// those can be enlisted early. A table behind a word beyond `MAX_WORDS` is enlisted later, when the branch registers.
    pub(crate) fn words(&self) -> &str {
        self.on_demand.words.get_or_init(|| {
            let all = stream(self.sql.as_bytes(), self.standard_strings()).map_while(Result::ok);
            let words = all.filter(|token| matches!(token.kind, Kind::Word | Kind::Quoted)).take(MAX_WORDS);
            let distinct = BTreeSet::from_iter(words.map(|token| &self.sql[token.span()]));
            Vec::from_iter(distinct).join(" ")
        })
    }

    /// The statement's text without strings, comments and the name of the table that it writes. Callers search it for the other
    /// tables and the routines that it may use.
    pub(crate) fn code(&self) -> &str {
        self.on_demand.code.get_or_init(|| {
            let target = if let Class::Write(write) = &self.class { write.table.clone() } else { 0..0 };
            code_without(&self.sql, self.standard_strings(), target)
        })
    }

    /// The rewrite that adds columns to a write or locking read, so that it returns its whole rows. `None` for any other
    /// statement.
    ///
    /// `columns` says whether the added columns also have the old rows, and the stamp (`results::prediction`).
    pub(crate) fn rewrite(&self, columns: Columns) -> Option<&Arc<Rewrite>> {
        let made = &self.on_demand.rewrites[usize::from(columns.old_rows)][usize::from(columns.stamp)];
        made.get_or_init(|| self.make_rewrite(columns, &[])).as_ref()
    }

    /// Builds such a rewrite. For a table that has an entry in `keys`, the added columns have only those key values, and not its
    /// whole row.
    fn make_rewrite(&self, columns: Columns, keys: &[Option<KeyParts<'_>>]) -> Option<Arc<Rewrite>> {
        let rewrite = match &self.class {
            Class::Write(write) => {
                rewrite_write(write, &self.sql, columns, keys.first().and_then(Option::as_ref))
            }
            Class::Locking(Some(locking)) => rewrite_locking_read(locking, &self.sql, columns, keys),
            _ => return None,
        };
        Some(Arc::new(rewrite))
    }
}

/// The *shape* is the statement without its literals, parameters and comments. It identifies the statement in the reports of
/// coverage and of failed writes.
impl HasShape for Plan {
    fn shape(&self) -> &Arc<Shape> {
        let text = self.sql.as_bytes();
        self.on_demand.shape.get_or_init(|| Arc::new(Shape::of(text, stream(text, self.standard_strings()))))
    }
}
