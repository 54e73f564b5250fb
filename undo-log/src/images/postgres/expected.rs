//! The rows that a write or locking read is expected to lock, before it runs. This is a prediction: it may miss rows.
//!
//! The proxy reserves the global locks of those rows first, so that the statement does not wait while it holds row locks. A
//! statement *gives* a key if its text has a constant for each of the key's columns, as in `WHERE id = 7`. For other rows, a
//! query reads the keys.
//!
//! The analysis is made once for a statement's template. A *run* is one execution, whose values fill the template's *markers*.
//!
//! There are three ways to the keys:
//!
//! * `key_sources` notes which constants make which keys, and `KeySources::given_keys` computes those for a run, without the
//!   server.
//! * `query` reads the keys of the rows that the condition matches.
//! * `proposed_rows` has the server compute the unique values that a write will store, such as those of an index on
//!   `lower(email)`.
//!
//! A `Fragment` is a query with markers that each run fills in. `TableKeys` has what the catalog says about a table's keys, and
//! `Layout` is its binary row format. An `Outline` is a parsed statement, a `Block` is one query or write within it, and a
//! `Cursor` is a range of its tokens. A table's `insert_order` has the columns that an INSERT without a column list fills.
//!
//! The *row key* identifies a table's rows, and is usually its primary key. A *derived key* is one on generated columns or
//! expressions. It is unrelated to SQL's *derived table*, a subquery in FROM, which `Locking::derived` describes.

use super::extra_columns::{Columns, rewrite_locking_read};
use super::{
    folds::Folds,
    index_values::{KeyParts, sent},
    layout::Layout,
    proposed::{Evaluated, ProposedRows, Source, TableKeys, listed_rows},
};
use crate::images::Compared;
use atone_sql::postgres::{
    Class, Fragment, Locking, MarkerValue, Verb, Write,
    constants::is_constant,
    functions::may_run_twice,
    outline,
    pinned::own_comparisons,
    quote, tokens,
    unlocked::{as_select, is_repeatable, with_typed_values, without_waits},
};
use atone_sql::{
    outline::{Block, Insert, InsertedRows, Outline},
    table::{ColumnDefault, ColumnKind, Datum, Derived, GivenKeys, Intent, Key, KeyPart, Row, Table},
    token::{Cursor, Kind, parameter_index},
};
use std::{borrow::Cow, collections::BTreeMap, sync::Arc};

/// The most values of one key that are computed from a WHERE clause. `a IN (1, 2) AND b IN (3, 4, 5)` has six.
const MAX_COMBINATIONS: usize = 1000;

/// The words of the casts that keep an integer, a string or a UUID as it is.
const PLAIN_CASTS: &str =
    "smallint int integer bigint int2 int4 int8 numeric uuid text varchar varying bpchar";

/// A longer string is not read as a key.
const MAX_STRING: usize = 1024;

/// A value that is not NULL, as the client sent it.
pub struct Argument<'a> {
    /// The OID of its declared type, or 0.
    pub kind: u32,
    /// It is in binary format.
    pub binary: bool,
    /// Its bytes.
    pub value: Cow<'a, [u8]>,
}

impl<'a> Argument<'a> {
    /// The value of a number or plain string. `None` for any other operand.
    pub fn of_literal(operand: MarkerValue<'a>) -> Option<Self> {
        let value = match operand {
            MarkerValue::Number(written) => Cow::Borrowed(written.as_bytes()),
            MarkerValue::String(written) if written.len() > MAX_STRING || written.contains('\\') => {
                return None;
            }
            MarkerValue::String(written) => match written.strip_prefix('\'')?.strip_suffix('\'')? {
                inner if inner.contains('\'') => Cow::Owned(inner.replace("''", "'").into_bytes()),
                inner => Cow::Borrowed(inner.as_bytes()),
            },
            MarkerValue::Null | MarkerValue::Parameter(_) => return None,
        };
        Some(Self { kind: 0, binary: false, value })
    }
}

/// Gives the value for a marker, by its index.
pub(super) type Arguments<'f, 'a> = &'f dyn Fn(usize) -> Option<Argument<'a>>;

/// A value in a statement's template.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Constant {
    /// The content of a literal that the template has kept.
    Literal(Vec<u8>),
    /// The marker with this index, for which each run has its own value.
    Marker(usize),
}

/// Which of a statement's values make which keys of one table.
#[derive(Debug, PartialEq, Eq)]
pub struct KeySources {
    intent: Intent,
    /// The keys whose values the WHERE clause lists, as in `id IN (1, 2)`.
    matched: Vec<MatchedKey>,
    /// For each inserted row, or for the SET list: the index of each key column to which it gives a constant, with that constant.
    assigned: Vec<Vec<(usize, Constant)>>,
}

/// A unique key for each of whose columns the WHERE clause lists values.
#[derive(Debug, PartialEq, Eq)]
struct MatchedKey {
    /// Its position in [`Table::unique_keys`].
    key: usize,
    /// The values that the clause allows for each of its parts.
    alternatives: Vec<Vec<Constant>>,
}

/// What the text of a statement says of its rows.
#[derive(Debug, PartialEq, Eq)]
pub struct ExpectedRows {
    /// What happens to the rows.
    pub intent: Intent,
    /// By column name: the values that the WHERE clause allows, with `=` or `IN`.
    conditions: BTreeMap<String, Vec<Constant>>,
    /// The columns of `values`. Empty for an INSERT without a column list.
    columns: Vec<String>,
    /// The inserted rows, in which a value that is no constant is `None`. An UPDATE has one row, with the constants that it
    /// assigns.
    values: Vec<Vec<Option<Constant>>>,
    /// The analysis of the statement, which is a write or a locking read.
    class: Class,
    outline: Arc<Outline<'static>>,
    /// The value of `standard_conforming_strings`.
    standard: bool,
}

impl ExpectedRows {
    /// Like [`Self::of_outline`], for a text.
    pub fn of(sql: &str, standard: bool, class: &Class) -> Option<Self> {
        Self::of_outline(Arc::new(outline(sql.to_owned(), standard).ok()?), standard, class)
    }

    /// Analyses a write or locking read. `outline` is its parsed template, and `standard` is `standard_conforming_strings`.
    /// Returns `None` for a statement that waits for no rows, or whose tables are unknown.
    ///
    /// The `sql` that the other methods take must be the outline's text.
    pub fn of_outline(outline: Arc<Outline<'static>>, standard: bool, class: &Class) -> Option<Self> {
        let intent = match class {
            Class::Write(write) => match write.verb {
                Verb::Insert => Intent::Insert,
                Verb::Update => Intent::Update,
                Verb::Delete => Intent::Delete,
            },
            // SKIP LOCKED waits for no row.
            Class::Locking(Some(locking)) if locking.skips => return None,
            Class::Locking(Some(locking)) if locking.exclusive => Intent::Update,
            Class::Locking(Some(_)) => Intent::Share,
            _ => return None,
        };
        let block = outline.main_block().ok()??;
        let StoredValues { columns, values } = match &block.insert {
            Some(insert) => inserted(&outline, insert).unwrap_or_default(),
            None => assigned(&outline, block),
        };

        let conditions = listed_constants(&outline, block, class);
        Some(Self { intent, conditions, columns, values, class: class.clone(), outline, standard })
    }

    /// Whether it is a locking read with NOWAIT.
    pub fn is_nowait(&self) -> bool {
        matches!(&self.class, Class::Locking(Some(locking)) if !locking.waits)
    }

    /// Whether it is a locking read.
    pub fn is_read(&self) -> bool {
        matches!(self.class, Class::Locking(_))
    }

    /// The rows that a write will store, as SQL from which the server computes their unique keys. `None` if the proxy can compute
    /// those keys itself, or if the SQL would repeat something that must not run twice.
    pub fn proposed_rows(&self, sql: &str, keys: &TableKeys<'_>) -> Option<ProposedRows> {
        let Class::Write(write) = &self.class else { return None };
        let block = self.outline.main_block().ok()??;
        match (&block.insert, write.verb) {
            (Some(insert), _) => self.inserted_rows(block, insert, keys),
            (None, Verb::Update) => self.updated_rows(block, sql, write, keys),
            (None, Verb::Insert | Verb::Delete) => None,
        }
    }

    /// Does the work of `proposed_rows` for an INSERT. The rows are its VALUES list, or the result of its query.
    fn inserted_rows(&self, block: &Block, insert: &Insert, keys: &TableKeys<'_>) -> Option<ProposedRows> {
        let table = keys.table;
        let names = if self.columns.is_empty() { &table.insert_order } else { &self.columns };
        let is_written = |column: usize| names.contains(&table.columns[column].name);
        if !self.needs_server(keys, is_written) {
            return None;
        }

        // Give up if the INSERT has a column list whose names could not be read, as with a field such as `(address.city)`.
        if insert.columns.is_some() && self.columns.is_empty() {
            return None;
        }

        // Use the VALUES list if it can be copied, with built-in functions at most.
        if let Some(source) = listed_rows(&self.outline, insert, Evaluated::BuiltIns) {
            return Some(ProposedRows { columns: self.columns.clone(), source });
        }

        // Otherwise a query computes the rows. It runs once more than the client has asked for, so it must neither lock rows, nor
        // call a function with effects or varying results.
        let InsertedRows::Query(query) = &insert.rows else { return None };
        let with = self.outline.cursor().before(block.span.start);
        if ![with, self.outline.part(query)].into_iter().all(may_run_twice)
            || self.outline.locking_clauses() > 0
        {
            return None;
        }

        // The query becomes a subquery, in which a bare value would be text. So each such value gets a cast to its column's
        // type.
        let type_at = |place: usize| Some(keys.type_of(keys.column_named(names.get(place)?)?));
        let source = with_typed_values(&self.outline, query, type_at)?;
        let query = format!("{} SELECT * FROM ({source}) s", with.text());
        Some(ProposedRows { columns: self.columns.clone(), source: Source::Query(self.fragment(&query)?) })
    }

    /// `Self::proposed_rows` for an UPDATE: a query for the key columns of the matching rows, with its assignments applied.
    fn updated_rows(
        &self,
        block: &Block,
        sql: &str,
        write: &Write,
        keys: &TableKeys<'_>,
    ) -> Option<ProposedRows> {
        let table = keys.table;
        let is_written = |column: usize| write.assigned.contains(&table.columns[column].name);
        if !self.needs_server(keys, is_written) {
            return None;
        }

        // Select the new value of each key column. A column that is not assigned keeps its own. Give up if one is assigned in
        // part or in a list, or gets DEFAULT or a value that cannot be evaluated twice.
        let mut columns = Vec::new();
        let mut values = Vec::new();
        for column in keys.columns() {
            let name = &table.columns[column].name;
            columns.push(name.clone());
            if !is_written(column) {
                values.push(format!("{}.{}", &sql[write.reference.clone()], quote(name)));
                continue;
            }
            let assigns_it = |target: Cursor<'_>| target.len() == 1 && target.name(0).as_ref() == Some(name);
            let assignment =
                block.assignments.iter().find(|one| assigns_it(self.outline.part(&one.target)))?;
            let value = self.outline.part(&assignment.value);
            if value.is(0, "DEFAULT") || !may_run_twice(value) {
                return None;
            }
            values.push(format!("({})::{}", value.text(), keys.type_of(column)));
        }
        Some(ProposedRows { columns, source: Source::Query(self.select(&values.join(", "))?) })
    }

    /// The index within each row of `values` that holds the table's `column`. `None` if the rows do not have it.
    fn place_of(&self, table: &Table, column: usize) -> Option<usize> {
        let names = if self.columns.is_empty() { &table.insert_order } else { &self.columns };
        names.iter().position(|name| *name == table.columns[column].name)
    }

    /// Whether a write to these columns may give a row a unique value that [`KeySources`] cannot compute.
    fn needs_server(&self, keys: &TableKeys<'_>, is_written: impl Fn(usize) -> bool) -> bool {
        let table = keys.table;
        // The proxy can compute a column's value itself if every row has a constant for it, of a type that it can encode.
        let is_given = |column: usize| {
            let place = self.place_of(table, column);
            let has_constant =
                |row: &Vec<Option<Constant>>| place.and_then(|at| row.get(at)).is_some_and(Option::is_some);
            !self.values.is_empty()
                && self.values.iter().all(has_constant)
                && Constant::has_binary_form(&table.columns[column].kind)
        };
        // A key on stored columns needs the server if the write sets one of its columns, and not all of them are given.
        let key_needs_server = |key: &Key| {
            let columns = || key.parts.iter().map(|part| part.column);
            // A key is exempt if one of its columns gets a default such as `nextval(…)`, since that value is new.
            let has_generated = self.intent == Intent::Insert
                && columns().any(|column| {
                    !is_written(column)
                        && matches!(keys.defaults.get(column), Some(Some(ColumnDefault::Expression(_))))
                });
            !has_generated && columns().any(&is_written) && !columns().all(is_given)
        };
        // A derived key needs the server whenever the write sets one of its stored columns, or a column that one of its
        // expressions uses (`inputs`).
        let derived = keys.derived().flat_map(Derived::names).filter_map(|name| keys.column_named(name));
        table.unique_keys().any(key_needs_server) || derived.chain(keys.inputs()).any(&is_written)
    }

    /// For an UPDATE or DELETE: the query for all columns of the rows that it would match now.
    pub fn matching_rows(&self, sql: &str) -> Option<Fragment> {
        let Class::Write(write @ Write { verb: Verb::Update | Verb::Delete, .. }) = &self.class else {
            return None;
        };
        self.select(&format!("{}.*", &sql[write.reference.clone()]))
    }

    /// Turns an UPDATE or DELETE into a query with this select list and the same condition. The query waits for no row lock.
    fn select(&self, list: &str) -> Option<Fragment> {
        self.unlocked(&as_select(&self.outline, list)?)
    }

    /// Removes the locking clauses that could wait or fail from `select`, a query that has the statement's condition. Those with
    /// SKIP LOCKED stay, because they choose the rows. `None` if the condition cannot be evaluated twice.
    fn unlocked(&self, select: &str) -> Option<Fragment> {
        if !is_repeatable(&self.outline) {
            return None;
        }
        self.fragment(&without_waits(&outline(select, self.standard).ok()?)?)
    }

    fn fragment(&self, query: &str) -> Option<Fragment> {
        Fragment::of(query, &tokens(query.as_bytes(), self.standard).ok()?)
    }

    /// Works out which of its values make which keys of this table.
    pub fn key_sources(&self, table: &Table, layout: &Layout) -> KeySources {
        // Find the unique keys for each of whose columns the WHERE clause lists values.
        let mut matched = Vec::new();
        for (position, key) in table.unique_keys().enumerate() {
            let allowed = |part: &KeyPart| self.conditions.get(&table.columns[part.column].name).cloned();
            let Some(alternatives) = key.parts.iter().map(allowed).collect::<Option<Vec<_>>>() else {
                continue;
            };
            let combinations =
                alternatives.iter().fold(1_usize, |all, values| all.saturating_mul(values.len()));
            if !key.parts.is_empty() && combinations <= MAX_COMBINATIONS {
                matched.push(MatchedKey { key: position, alternatives });
            }
        }

        // In each inserted row or in the SET list, find the constants that go to key columns.
        let place = |column: usize| Some((column, self.place_of(table, column)?));
        let places = Vec::from_iter(layout.key_columns(table).into_iter().filter_map(place));
        let constants = |values: &Vec<Option<Constant>>| -> Vec<_> {
            places.iter().filter_map(|(column, at)| Some((*column, values.get(*at)?.clone()?))).collect()
        };
        let assigned = self.values.iter().map(constants).filter(|row| !row.is_empty()).collect();
        KeySources { intent: self.intent, matched, assigned }
    }

    /// The query for the rows that match, which waits for no row lock. It ends with the columns that the proxy adds to a locking
    /// read ([`Locking::rewrite`]). For each table, `keys` has the key parts to return, or `None` for the whole row. Returns
    /// `None` if the condition cannot be evaluated twice.
    pub fn query(&self, sql: &str, keys: &[Option<KeyParts<'_>>]) -> Option<Fragment> {
        match &self.class {
            Class::Locking(Some(locking)) => self.unlocked(
                &rewrite_locking_read(locking, sql, Columns::default(), keys).apply_to_template(sql),
            ),
            // The result ends like that of a rewritten write, whose last two columns are the row and its old version. `sent`
            // gives the SQL for the row, or its key parts, as a binary record in hexadecimal. A query has no old version, so
            // that column is `''`.
            Class::Write(write) => {
                self.select(&format!("{}, ''", sent(&sql[write.reference.clone()], keys.first()?.as_ref())))
            }
            _ => None,
        }
    }
}

impl KeySources {
    /// The keys that one run of the statement gives, as far as they consist of integers, strings and UUIDs.
    ///
    /// The `bool`, `complete`, says that no query for further keys is needed: the statement is an INSERT, or its WHERE clause
    /// gives the row key. `GivenKeys::names_rows` is set if that clause gives any unique key. So `WHERE email = 'a'` on a unique
    /// column sets only `names_rows`: no other row can match, but a query must still read the row's primary key.
    pub fn given_keys(
        &self,
        table: &Table,
        layout: &Layout,
        arguments: Arguments<'_, '_>,
    ) -> (GivenKeys, bool) {
        // `canonical` gives a key's value as lock keys have it, if `row` has all its columns. `Folds` would have the values that
        // only the server can compute, such as those of `citext`, and is empty here.
        let canonical = |key: &Key, row: &Row, usage: Compared| {
            if key.parts.is_empty() || key.parts.iter().any(|part| row.0[part.column].is_none()) {
                return None;
            }
            layout.canonical(table, key, row, &Folds::default(), usage)
        };
        let mut given = GivenKeys::default();
        let mut complete = self.intent == Intent::Insert;

        // Add the keys of the rows that the statement finds. `given.own` has the keys of its own table.
        for matched in &self.matched {
            let Some(key) = table.unique_keys().nth(matched.key) else { continue };
            for row in matched.rows(table, key, arguments).unwrap_or_default() {
                let Some(value) = canonical(key, &row, Compared::WithinTable) else { continue };
                given.own.push(value);
                complete |= std::ptr::eq(key, &table.key);
                given.names_rows = true;

                // A DELETE also makes the values disappear that foreign keys may reference.
                if self.intent == Intent::Delete {
                    given.own.extend(
                        table
                            .referenced
                            .iter()
                            .filter_map(|key| canonical(key, &row, Compared::AcrossForeignKey)),
                    );
                }
            }
        }

        // The keys that it gives to rows, and those of the parents that they will reference.
        for constants in &self.assigned {
            let mut row = Row::of_nulls(table);
            for (column, constant) in constants {
                row.0[*column] = constant.binary(&table.columns[*column].kind, arguments);
            }
            given
                .own
                .extend(table.unique_keys().filter_map(|key| canonical(key, &row, Compared::WithinTable)));
            for parent in &table.parents {
                if let Some(value) = canonical(&parent.key, &row, Compared::AcrossForeignKey) {
                    given.parents.push((parent.table.clone(), value));
                }
            }
        }
        (given, complete)
    }
}

impl MatchedKey {
    /// All values of the key that the WHERE clause allows, each in a row of its own.
    fn rows(&self, table: &Table, key: &Key, arguments: Arguments<'_, '_>) -> Option<Vec<Row>> {
        let combinations: usize = self.alternatives.iter().map(Vec::len).product();
        let mut rows = Vec::with_capacity(combinations);
        // Each number stands for one combination. With 2 values for `a` and 3 for `b`, the number 5 picks `a[5 % 2]` and `b[5 / 2
        // % 3]`.
        for mut combination in 0..combinations {
            let mut row = Row::of_nulls(table);
            for (part, values) in key.parts.iter().zip(&self.alternatives) {
                let value = &values[combination % values.len()];
                row.0[part.column] = Some(value.binary(&table.columns[part.column].kind, arguments)?);
                combination /= values.len();
            }
            rows.push(row);
        }
        Some(rows)
    }
}

impl Constant {
    /// Whether [`Self::binary`] knows this type.
    fn has_binary_form(kind: &ColumnKind) -> bool {
        let ColumnKind::Postgres(name) = kind else { return false };
        matches!(
            name.strip_prefix("pg_catalog."),
            Some("int2" | "int4" | "int8" | "uuid" | "text" | "varchar" | "bpchar")
        )
    }

    /// The value in the binary format of a column's type.
    fn binary(&self, kind: &ColumnKind, arguments: Arguments<'_, '_>) -> Option<Datum> {
        let ColumnKind::Postgres(name) = kind else { return None };
        let argument = match self {
            Self::Literal(text) => Argument { kind: 0, binary: false, value: Cow::Borrowed(text) },
            Self::Marker(at) => arguments(*at)?,
        };
        argument.into_binary(name.strip_prefix("pg_catalog.")?)
    }
}

impl Argument<'_> {
    /// The value in the binary format of the built-in type with this name.
    pub(super) fn into_binary(self, name: &str) -> Option<Datum> {
        let Self { kind, binary, value } = self;
        let text = || std::str::from_utf8(&value).ok().map(str::trim);
        let integer = || match (binary, kind, value.len()) {
            (false, ..) => text()?.parse().ok(),
            // The OIDs are those of `int2`, `int4` and `int8`. With 0 the type is not declared, and the length decides.
            (true, 0 | 21, 2) | (true, 0 | 23, 4) | (true, 0 | 20, 8) => Some(
                value[1..]
                    .iter()
                    .fold(i64::from(value[0].cast_signed()), |sum, byte| sum << 8 | i64::from(*byte)),
            ),
            (true, ..) => None,
        };
        Some(match name {
            "int2" => i16::try_from(integer()?).ok()?.to_be_bytes().into(),
            "int4" => i32::try_from(integer()?).ok()?.to_be_bytes().into(),
            "int8" => integer()?.to_be_bytes().into(),
            // Unless it has the 16 bytes of the binary format, a UUID is text.
            "uuid" if !binary || value.len() != 16 => {
                u128::from_str_radix(&text()?.replace('-', ""), 16).ok()?.to_be_bytes().into()
            }
            "uuid" | "text" | "varchar" | "bpchar" => value.as_ref().into(),
            _ => return None,
        })
    }
}

/// What an INSERT or UPDATE stores.
#[derive(Default)]
struct StoredValues {
    /// The names of the columns.
    columns: Vec<String>,
    /// For each row, the value of each column. A value that is no constant is `None`.
    values: Vec<Vec<Option<Constant>>>,
}

/// The constants that the WHERE clause lists, with `=` or `IN`, for the columns of the written table or the only locked one.
fn listed_constants(outline: &Outline<'_>, block: &Block, class: &Class) -> BTreeMap<String, Vec<Constant>> {
    let mut conditions = BTreeMap::new();

    // Find the table's alias or name in the text, such as `o` in `UPDATE orders o`. There is none for a read that locks rows
    // inside a subquery in FROM.
    let name_bytes = match class {
        Class::Write(write) => &write.reference,
        Class::Locking(Some(Locking { tables, derived: None, .. })) if tables.len() == 1 => {
            let (_, reference) = &tables[0];
            reference
        }
        _ => return conditions,
    };
    let mut name_tokens = block.sources.iter().filter_map(|source| source.reference());
    let Some(name_token) = name_tokens.find(|token| outline.cursor().one(*token).bytes() == *name_bytes)
    else {
        return conditions;
    };

    // `own_comparisons` gives those of columns that may be the table's: `o.id = 7` and `id = 7`, but not `other.id = 7`.
    for (column, comparison) in own_comparisons(outline, block, name_token) {
        let Some(values) = outline.listed_values(comparison) else { continue };
        if let Some(constants) = values.into_iter().map(constant).collect::<Option<Vec<_>>>() {
            conditions.insert(column, constants);
        }
    }

    // With a limit, the statement may lock only a few of the listed rows, so a list of several values is dropped.
    conditions.retain(|_, values| values.len() == 1 || !outline.cursor().has("LIMIT FETCH"));
    conditions
}

/// Reads an expression that is a number, a plain string or a parameter, perhaps in parentheses and with a cast, such as
/// `(-7)::int8`. `None` for any other.
fn constant(value: Cursor<'_>) -> Option<Constant> {
    let signed = value.skip(value.indexes().find(|at| !value.is_punct(*at, b'('))?);
    let sign = if signed.is_punct(0, b'-') { "-" } else { "" };
    let unsigned = signed.skip(sign.len());
    // Behind the value, only closing parentheses and `PLAIN_CASTS` may follow. A cast to another type may change the value.
    let keeps_value = |at: usize| {
        unsigned.is_any_punct(at, b":)")
            || unsigned.is_phrase(at, "CHARACTER VARYING")
            || unsigned.name(at).is_some_and(|name| PLAIN_CASTS.split(' ').any(|plain| plain == name))
    };
    if !(1..unsigned.len()).all(keeps_value) || !is_constant(value) {
        return None;
    }
    let text = unsigned.one(0).text();
    match unsigned.kind(0)? {
        Kind::Number => Some(Constant::Literal(format!("{sign}{text}").into_bytes())),
        _ if !sign.is_empty() => None,
        Kind::Param => parameter_index(text.as_bytes()).map(Constant::Marker),
        Kind::String => {
            Some(Constant::Literal(Argument::of_literal(MarkerValue::String(text))?.value.into_owned()))
        }
        Kind::Word | Kind::Quoted | Kind::Variable | Kind::Punct => None,
    }
}

/// The columns of an INSERT, and the constants in each of its listed rows.
fn inserted(outline: &Outline<'_>, insert: &Insert) -> Option<StoredValues> {
    let rows = outline.inserted_values(insert).unwrap_or_default();
    let constants = rows.into_iter().map(|row| row.into_iter().map(constant).collect());
    Some(StoredValues { columns: outline.inserted_columns(insert)?, values: constants.collect() })
}

/// The columns to which an UPDATE assigns constants, as one row.
fn assigned(outline: &Outline<'_>, block: &Block) -> StoredValues {
    let mut columns = Vec::new();
    let mut row = Vec::new();
    for assignment in &block.assignments {
        if assignment.target.len() == 1
            && let Some(column) = outline.cursor().name(assignment.target.start)
            && let Some(value) = constant(outline.part(&assignment.value))
        {
            columns.push(column);
            row.push(Some(value));
        }
    }
    let values = if columns.is_empty() { Vec::new() } else { vec![row] };
    StoredValues { columns, values }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atone_sql::{
        postgres::{Values, classify},
        template::Lexed,
    };

    #[test]
    fn the_query_has_the_statements_condition_and_waits_for_no_row() {
        for (sql, expected) in [
            ("UPDATE t SET v = f($1) WHERE s = $2 RETURNING v;", Some("t WHERE s = $1")),
            (
                "UPDATE ONLY t x SET v = a IS DISTINCT FROM b FROM u WHERE x.a = u.a",
                Some("ONLY t x , u WHERE x.a = u.a"),
            ),
            ("DELETE FROM t USING u WHERE t.a = u.a", Some("t , u WHERE t.a = u.a")),
            ("DELETE FROM t", Some("t")),
            ("SELECT v FROM t ORDER BY v FOR UPDATE OF t LIMIT 1", Some("t ORDER BY v LIMIT 1")),
            (
                "DELETE FROM t WHERE a = (SELECT a FROM t FOR UPDATE SKIP LOCKED)",
                Some("t WHERE a = (SELECT a FROM t FOR UPDATE SKIP LOCKED)"),
            ),
            ("DELETE FROM t WHERE a = nextval('s')", None),
            ("DELETE FROM t WHERE f(a)", None),
            ("DELETE FROM t WHERE CURRENT OF c", None),
        ] {
            let query =
                ExpectedRows::of(sql, true, &classify(sql.as_bytes(), true)).unwrap().query(sql, &[None]);
            let values = Values { text: sql, lexed: &Lexed::default() };
            let from = query.and_then(|query| query.filled(values)).map(|query| {
                query
                    .sql
                    .split_whitespace()
                    .skip_while(|word| *word != "FROM")
                    .skip(1)
                    .collect::<Vec<_>>()
                    .join(" ")
            });
            assert_eq!(from.as_deref(), expected, "{sql}");
        }
    }
}
