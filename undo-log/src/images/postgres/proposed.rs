//! The rows that a write is about to store, as a subquery.
//!
//! The proxy can compute only some lock keys from a statement's text: those that consist of integers, strings and UUIDs. For an index
//! on `lower(email)`, a partial index or a key with a date, it has the server compute them from the proposed rows.
//!
//! The *proposed rows* are the values of an INSERT, or the matching rows of an UPDATE with its assignments applied. A `Fragment`
//! is a piece of the statement's template, which each *run* of the statement fills with its own values.
//!
//! For `INSERT INTO users (email) VALUES ('A@x')`, the subquery is roughly `(SELECT s.c0::text AS email FROM (VALUES ('A@x')) s
//! (c0)) v`. The *key query* selects the key columns and the index expressions from `v`, before the write runs. The values are
//! thus evaluated twice, once by this query and once by the write, so a value is used only if that is harmless and gives the same
//! result. A column is *known* if the subquery has the value that the write will store. Any other column is NULL there, and
//! yields no key.
//!
//! The argument `given` has the literals and parameters of one run. A `Derived` is a key on expressions or generated columns, or
//! a partial index. A *record* is a row in PostgreSQL's binary format. A column's number is its index in `Table::columns`.

use super::{
    folds::Folds,
    index_values::{IndexValues, is_index_value, sent},
    layout::Layout,
};
use atone_sql::postgres::{
    Filled, Fragment, Values,
    constants::{built_in_value, first_uses, is_constant},
    quote, token_list,
};
use atone_sql::{
    outline::{Insert, InsertedRows, Outline},
    table::{ColumnDefault, ColumnKind, Derived, GivenKeys, Locked, Table},
    token::{Cursor, LISTED},
};
use std::collections::{BTreeMap, BTreeSet};

/// All that the catalog says about the keys of one table.
#[derive(Clone, Copy)]
pub struct TableKeys<'a> {
    /// The table.
    pub table: &'a Table,
    /// Its binary row format.
    pub layout: &'a Layout,
    /// The expressions and predicates of its unique indexes.
    pub index_values: &'a IndexValues,
    /// The default of each of [`Table::columns`]. A [`ColumnDefault::Literal`] is a constant, perhaps with a cast.
    pub defaults: &'a [Option<ColumnDefault>],
    /// The names of those of [`Table::derived`] whose lock keys have every part of the index, and no hash in place of one. Two
    /// rows share such a key only if the index takes their values for equal.
    pub exact_indexes: &'a [String],
}

/// The values that a write gives to the columns of its rows.
#[derive(Debug, PartialEq, Eq)]
pub struct ProposedRows {
    /// The names of those columns. Empty for an INSERT without a column list.
    pub(super) columns: Vec<String>,
    pub(super) source: Source,
}

/// Where the values come from.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Source {
    /// The rows of `VALUES`. A value is `None` if only the write itself may evaluate it.
    Values(Vec<Vec<Option<Fragment>>>),
    /// The arguments of `SELECT * FROM unnest(…)`, one array for each column. `None` has the same meaning as in `Values`.
    Arrays(Vec<Option<Fragment>>),
    /// A query that yields the rows, and that may run twice. For an UPDATE, it selects the new values of the matching rows.
    Query(Fragment),
}

/// Which of an INSERT's values are copied into the subquery.
#[derive(Clone, Copy)]
pub(super) enum Evaluated {
    /// Only literals and parameters, perhaps with casts. The query for the rows that an upsert conflicts with uses this.
    Constants,
    /// Also calls of some built-in functions. Such a query may fail where the INSERT does not. The key query accepts that,
    /// because its failure only means that those keys are not reserved in advance.
    BuiltIns,
}

/// The proposed rows of one run.
pub(super) struct Relation {
    /// An item for a FROM clause. Its alias is `v`, and its columns have the names and types of the table's.
    pub sql: String,
    /// The columns whose values are the ones that the write will store. The other ones are NULL.
    pub known: BTreeSet<usize>,
}

impl TableKeys<'_> {
    /// The unique indexes that have an expression, a predicate or a generated column.
    pub(super) fn derived(&self) -> impl Iterator<Item = &Derived> {
        // A unique index is locked whenever its row is (`WithRow`). The other `Derived` keys belong to foreign keys.
        self.table.derived.iter().filter(|index| index.locked == Locked::WithRow)
    }

    /// The stored columns that the expressions and predicates use.
    pub(super) fn inputs(&self) -> impl Iterator<Item = usize> {
        self.index_values.input_names().filter_map(|name| self.column_named(name))
    }

    /// The stored columns from which all lock keys of a row follow.
    pub(super) fn columns(&self) -> BTreeSet<usize> {
        // For a table without a key, `key_columns` would give all columns.
        let stored = if self.table.is_keyless() { Vec::new() } else { self.layout.key_columns(self.table) };
        let unique = self.table.keys().flat_map(|key| &key.parts).map(|part| part.column);
        let derived = self.derived().flat_map(Derived::names).filter_map(|name| self.column_named(name));
        stored.into_iter().chain(unique).chain(derived).chain(self.inputs()).collect()
    }

    /// The stored column with exactly this name.
    pub(super) fn column_named(&self, name: &str) -> Option<usize> {
        self.table.columns.iter().position(|column| column.name == name)
    }

    /// A column's type, for a cast.
    pub(super) fn type_of(&self, column: usize) -> &str {
        match &self.table.columns[column].kind {
            // Without its length, a cast to this type would keep one bit.
            ColumnKind::Postgres(kind) if kind == "pg_catalog.bit" => "pg_catalog.varbit",
            ColumnKind::Postgres(kind) => kind,
            _ => "pg_catalog.bytea",
        }
    }

    /// A NULL of a column's type. A cast would fail for a domain with NOT NULL.
    fn null(&self, column: usize) -> String {
        let Table { schema, name, columns, .. } = self.table;
        format!("(NULL::{}.{}).{}", quote(schema), quote(name), quote(&columns[column].name))
    }
}

/// The rows of an INSERT, if they are VALUES or `SELECT * FROM unnest(…)`.
pub(super) fn listed_rows(outline: &Outline<'_>, insert: &Insert, evaluated: Evaluated) -> Option<Source> {
    // With OVERRIDING USER VALUE, the server ignores some of the values.
    if insert.overriding.as_ref().is_some_and(|clause| !outline.part(clause).is(1, "SYSTEM")) {
        return None;
    }
    match &insert.rows {
        InsertedRows::Values(rows) => {
            constant_rows(outline, outline.part(rows), evaluated).map(Source::Values)
        }
        InsertedRows::Query(query) => {
            let query = outline.part(query);
            if !(query.is(0, "SELECT") && query.is_punct(1, b'*') && query.is_phrase(2, "FROM UNNEST")) {
                return None;
            }

            // Skip the four tokens of `SELECT * FROM unnest`. Its arguments then look like one row of `VALUES`.
            let [arrays] = constant_rows(outline, query.skip(4), evaluated)?.try_into().ok()?;
            Some(Source::Arrays(arrays))
        }
        InsertedRows::Assigned(_) | InsertedRows::Defaults => None,
    }
}

/// The rows of a list. A value is `None` if the subquery must not evaluate it. The whole result is `None` if the list cannot be
/// read, or is too long.
fn constant_rows(
    outline: &Outline<'_>,
    rows: Cursor<'_>,
    evaluated: Evaluated,
) -> Option<Vec<Vec<Option<Fragment>>>> {
    let sql = std::str::from_utf8(rows.sql()).ok()?;

    // The first use of a parameter decides its type, and so how the client encodes it. A query that has only a later use might
    // read the value as another type, so such a value is left out.
    let first_uses = first_uses(outline);
    let is_first = |at: usize| first_uses.get(outline.cursor().spelling(at)).is_none_or(|first| *first == at);

    // The lexer abridges a list with more than `LISTED` elements, so a longer value or list of rows may be incomplete.
    let constant = |value: Cursor<'_>| {
        if value.len() >= LISTED || !value.span().all(is_first) {
            return None;
        }
        match evaluated {
            _ if is_constant(value) => Fragment::of(sql, value.tokens()),
            Evaluated::Constants => None,
            Evaluated::BuiltIns => built_in_value(value),
        }
    };
    let rows = rows.items();
    if rows.len() > LISTED {
        return None;
    }
    rows.into_iter().map(|row| Some(row.tuple()?.into_iter().map(constant).collect())).collect()
}

/// Tells from its text in the catalog whether a column's default is a constant, which the subquery may use.
pub fn column_default(sql: String) -> ColumnDefault {
    let is_constant = token_list(&sql, true).is_ok_and(|list| is_constant(list.cursor()));
    // A session may read a backslash in another way.
    if is_constant && !sql.contains('\\') {
        ColumnDefault::Literal(sql)
    } else {
        ColumnDefault::Expression(sql)
    }
}

/// The query for the keys of the proposed rows of one run.
pub struct KeyQuery {
    /// Its only column is a record in hexadecimal.
    pub query: Filled,
    /// The columns whose values in its records are the ones that the write will store.
    known: BTreeSet<usize>,
}

impl KeyQuery {
    /// The keys in one of its records. A key is left out unless all columns from which it follows are known.
    ///
    /// `folds` has the key values that the server has computed, such as lower-cased `citext`. `GivenKeys::own` are the keys in
    /// the written table itself, as opposed to those that the row references.
    pub fn decode(&self, keys: &TableKeys<'_>, record: &[u8], folds: &Folds) -> Option<GivenKeys> {
        let TableKeys { table, layout, index_values, .. } = *keys;
        let mut given = layout.decode_proposed(table, index_values, record, folds)?;
        let is_known =
            |name: &str| keys.column_named(name).is_some_and(|column| self.known.contains(&column));

        // The values of the index expressions count only if the query has evaluated them, and all their inputs are known.
        let has_expressions = index_values.for_all() && index_values.input_names().all(is_known);

        // Keep the keys whose parts are all known. A part of a `Derived` is either an index expression (`is_index_value`) or a
        // column.
        given.own.retain(|value| match keys.derived().find(|index| index.name == value.index) {
            Some(index) => {
                index.names().all(|name| if is_index_value(name) { has_expressions } else { is_known(name) })
            }
            None => {
                let mut parts = table.keys().filter(|key| key.name == value.index).flat_map(|key| &key.parts);
                parts.all(|part| self.known.contains(&part.column))
            }
        });
        Some(given)
    }
}

impl ProposedRows {
    /// Whether a query computes them, so that the statement's text shows none of their keys.
    pub fn are_selected(&self) -> bool {
        !matches!(self.source, Source::Values(_))
    }

    /// The query for their keys. `None` if the statement gives no usable value for any column of a key.
    pub fn key_query(&self, keys: &TableKeys<'_>, given: Values<'_>) -> Option<KeyQuery> {
        let mut params = Vec::new();
        let mut columns = keys.columns();
        // `v` must have each column that `key_parts` selects below. For a table without a key, those are all of its columns.
        columns.extend(keys.layout.key_columns(keys.table));
        let Relation { sql: rows, known } = self.relation(keys, &columns, given, &mut params)?;

        // The index expressions are included only if every role may evaluate them (`for_all`). `sent` encodes the parts as a
        // record.
        let expressions = Some(keys.index_values).filter(|values| values.for_all());
        let parts = keys.layout.key_parts(keys.table, expressions);
        let sql = format!("SELECT {} FROM {rows}", sent("v", Some(&parts)));
        Some(KeyQuery { query: Filled { sql, params }, known })
    }

    /// The proposed rows as a subquery with these `columns`, which are indexes into the table's. For each parameter that it uses,
    /// `params` gets that parameter's index among the client's. `None` if the statement gives a usable value for none of the
    /// columns.
    pub(super) fn relation(
        &self,
        keys: &TableKeys<'_>,
        columns: &BTreeSet<usize>,
        given: Values<'_>,
        params: &mut Vec<usize>,
    ) -> Option<Relation> {
        // Find the columns to which every row gives a usable value. A *place* is a position in the statement's column list.
        let names = if self.columns.is_empty() { &keys.table.insert_order } else { &self.columns };
        let place_of = |column: usize| names.iter().position(|name| *name == keys.table.columns[column].name);

        // A value is also unusable if the statement has used one of its parameters earlier, for the reason that `constant_rows`
        // gives.
        let has_value = |row: &[Option<Fragment>], place: usize| {
            row.get(place).and_then(Option::as_ref).is_some_and(|value| !value.repeats_parameter(given))
        };
        let is_usable = |place: usize| match &self.source {
            Source::Values(rows) => rows.iter().all(|row| has_value(row, place)),
            Source::Arrays(arrays) => has_value(arrays, place),
            Source::Query(_) => true,
        };
        let mut places = BTreeMap::new();
        for &column in columns {
            if let Some(place) = place_of(column)
                && is_usable(place)
            {
                places.insert(place, column);
            }
        }
        let source = self.source_of(keys, &places, given, params)?;

        // Give each column its name, and fill in the defaults.
        let mut known = BTreeSet::new();
        let mut list = Vec::new();
        for column in columns.iter().copied() {
            let value = match (place_of(column), keys.defaults.get(column)) {
                // The statement gives a usable value.
                (Some(place), _) if places.contains_key(&place) => Some(format!("s.c{place}")),
                // The statement omits the column, so it gets its constant default, or NULL if it has no default.
                (None, Some(Some(ColumnDefault::Literal(default)))) => Some(format!("({default})")),
                (None, Some(None)) => Some("NULL".to_owned()),
                // The value is unknown: it is not usable, or the default is an expression such as `nextval(…)` or was not read.
                (Some(_), _) | (None, Some(Some(ColumnDefault::Expression(_))) | None) => None,
            };
            let value = match value {
                Some(value) => {
                    known.insert(column);
                    format!("{value}::{}", keys.type_of(column))
                }
                None => keys.null(column),
            };
            let name = &keys.table.columns[column].name;
            let collation = keys.index_values.collation_of(name).map(|name| format!(" COLLATE {name}"));
            list.push(format!("{value}{} AS {}", collation.unwrap_or_default(), quote(name)));
        }
        Some(Relation { sql: format!("(SELECT {} FROM {source}) v", list.join(", ")), known })
    }

    /// An item for a FROM clause with the alias `s`. `places` maps positions in the statement's rows to columns, and the value at
    /// position 2 is named `c2`. `None` if there is no such position.
    fn source_of(
        &self,
        keys: &TableKeys<'_>,
        places: &BTreeMap<usize, usize>,
        given: Values<'_>,
        params: &mut Vec<usize>,
    ) -> Option<String> {
        let last_place = *places.keys().next_back()?;

        // One row as a list of casts. Each value is wrapped in a call of `function`, or only in parentheses if that is empty.
        let mut values_of = |row: &[Option<Fragment>], function: &str| {
            let values = places.iter().map(|(place, column)| {
                let value = row.get(*place)?.as_ref()?.fill(given, params)?;
                Some(format!("{function}({value})::{}", keys.type_of(*column)))
            });
            Some(values.collect::<Option<Vec<_>>>()?.join(", "))
        };
        let query = match &self.source {
            Source::Values(rows) => {
                let rows = rows.iter().map(|row| values_of(row, "")).collect::<Option<Vec<_>>>()?;
                format!("VALUES ({})", rows.join("), ("))
            }
            Source::Arrays(arrays) => format!("SELECT {}", values_of(arrays, "pg_catalog.unnest")?),
            Source::Query(query) => query.fill(given, params)?,
        };
        let selected_places: Vec<usize> = match &self.source {
            Source::Values(_) | Source::Arrays(_) => places.keys().copied().collect(),
            // A query's select list is kept whole, so every position up to the last that is needed gets a name.
            Source::Query(_) => (0..=last_place).collect(),
        };
        let names = Vec::from_iter(selected_places.iter().map(|place| format!("c{place}")));
        Some(format!("({query}) s ({})", names.join(", ")))
    }
}
