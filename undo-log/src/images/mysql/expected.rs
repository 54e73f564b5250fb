//! The rows that a write or locking read is expected to lock, before it runs. This is a prediction: it may miss rows.
//!
//! The proxy reserves the global locks of those rows first, so that the statement does not wait while it holds row locks. A
//! statement *gives* a key if its text has a value for each of the key's columns, as in `WHERE id = 7`. For other rows, a query
//! reads the keys.
//!
//! The analysis is made once for a statement's template. A *run* is one execution, whose values fill the template's *markers*.
//!
//! A *numbered marker*, such as `?0`, says which value it stands for, so a part of the statement can be copied into another
//! query. A `RestrictedQuery` is such a query, checked and rewritten so that the service account may run it
//! (`super::restricted`).
//!
//! For one run, the caller takes these steps:
//!
//! 1. `given` returns the rows whose key values the run spells out.
//! 2. `keys` turns each into lock keys. For a string it needs the collation weight from the server, which `image_query` asks for.
//! 3. Unless `is_complete` is true, `query` reads the keys of the rows that match. If there is no query, those rows are not
//!    reserved, and only the checks after the statement find their global locks.
//!
//! An *image* is a value or row in the exact form in which the proxy captures it. `image_of` gives the SQL expressions for the
//! image of a row. `splice` copies a part of the statement, with numbered markers in place of its `?`.
//!
//! A table has four kinds of keys: its row `key`, its other `uniques`, those that foreign keys of other tables reference
//! (`referenced`), and its own foreign keys (`parents`). `canonical` turns a key's values into the bytes of a lock key. Both
//! sides of a foreign key use the encoding `Compared::AcrossForeignKey`, so that they get the same bytes even if one is CHAR and
//! the other VARCHAR.

use super::column::MySqlColumn;
use super::{
    Literal, LockingRead,
    constant::{image_of_constant, is_conversion},
    fragments::{Fragments, numbered_markers},
    key::canonical,
    query::image_of,
    query_parts::{ALL_ROWS, name_of, splice, splice_at},
    restricted::{RestrictedQuery, restricted_literal},
};
use crate::images::Compared;
use atone_sql::{
    mysql::{
        analyze::{Locking, Value, ValueKind, Verb, Write, pinned},
        sql::{SqlMode, identifier, outline},
    },
    table::{Builtins, ColumnKind, Datum, GivenKeys, Intent, Key, Row, Table},
};
use std::borrow::Cow;

/// Where a statement has the values of its keys, and how to read the keys that it does not give. This holds for all of its runs.
///
/// Every `Table` argument must be reduced to its key columns (`Table::keys_only`). The analysis stores column indexes, so each
/// method must get the same definition as `of_write` or `of_read`.
#[derive(Debug, PartialEq, Eq)]
pub struct ExpectedRows {
    /// Whether the statement inserts, updates, deletes or only share-locks the rows. A read with FOR UPDATE counts as an update.
    pub intent: Intent,
    /// The values that it gives for rows of its only table.
    given: Vec<GivenColumns>,
    /// See `Self::selected`.
    selected: Option<GivenColumns>,
    /// Whether it is an INSERT that lists its rows, or one whose SELECT gives no whole key. See `Self::is_complete`.
    needs_no_query: bool,
    /// See `Self::query`.
    query: Option<RestrictedQuery>,
    mode: SqlMode,
}

/// Where a statement has its values for the key columns of one row.
#[derive(Debug, PartialEq, Eq)]
struct GivenColumns {
    /// Each with the index of its column.
    operands: Vec<(usize, Operand)>,
    role: Role,
}

/// Why a statement has values for the columns of a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    /// It stores them, by an INSERT or a SET list.
    Stored,
    /// Its WHERE clause says that the row has them.
    Matched,
}

/// Where the value for one column comes from.
#[derive(Debug, PartialEq, Eq)]
enum Operand {
    /// The run's value with this index.
    Value(usize),
    /// SQL that is the same in every run.
    Constant(String),
    /// An expression such as `UNHEX(?)`, which the proxy evaluates itself.
    Conversion(Fragments),
}

/// The text of a statement.
struct Text<'a> {
    sql: &'a str,
    mode: SqlMode,
    /// The offsets of its markers.
    places: &'a [usize],
    /// The numbered marker for each of those places.
    markers: &'a [Literal],
}

/// The literals that one run gives for some columns of a row.
pub struct GivenRow<'a> {
    /// The SQL of the value for each column of the table, or `None` if the run gives none.
    values: Vec<Option<Cow<'a, str>>>,
    role: Role,
}

impl ExpectedRows {
    /// Analyses a write. In a join, each table comes with the text that qualifies its columns. A single table has `None` there.
    /// At most `max_rows` rows of an INSERT are looked at.
    pub fn of_write(
        sql: &str,
        mode: SqlMode,
        write: &Write,
        tables: &[(&Table, Option<&str>)],
        max_rows: usize,
    ) -> Self {
        let markers = numbered_markers(write.params.len());

        // An `INSERT … SELECT` lists no values. Without a column list, an INSERT fills the columns of `insert_order`.
        if let ([(table, None)], Some(source)) = (tables, write.rows.query.clone()) {
            let names = write.rows.columns.as_ref().unwrap_or(&table.insert_order);
            return Self::of_selected(table, names, &splice(sql, source, write, &markers), mode);
        }

        // Find the values that it gives: in its new rows, its assignments and its condition. `write.pinned` has the columns that
        // WHERE equates with one value.
        let text = Text { sql, mode, places: &write.params, markers: &markers };
        let mut given = Vec::new();
        if let [(table, None)] = *tables {
            let names = write.rows.columns.as_ref().unwrap_or(&table.insert_order);
            for row in write.rows.iter(sql.as_bytes(), mode).take(max_rows) {
                given.extend(GivenColumns::of(table, &text, names.iter().zip(row.iter()), Role::Stored));
            }
            given.extend(GivenColumns::of(
                table,
                &text,
                write.assigned.iter().zip(&write.values),
                Role::Stored,
            ));
            let equated = write.pinned.iter().map(|(name, value)| (name, value));
            given.extend(GivenColumns::of(table, &text, equated, Role::Matched));
        }

        // Build the query for the keys of the rows that match, from the write's tables (`target`) and its WHERE, ORDER BY and
        // LIMIT (`tail`). A write with a WITH clause gets none. `builtins` are the functions that the server has built in.
        let mut query = None;
        if write.verb != Verb::Insert && write.with.is_none() {
            let keys = tables.iter().flat_map(|(table, reference)| {
                let qualifier = reference.map(|reference| format!("{reference}.")).unwrap_or_default();
                image_of(table, &|column| format!("{qualifier}{}", identifier(&table.columns[column].name)))
            });
            let keys = keys.collect::<Vec<_>>().join(", ");
            let from = splice(sql, write.target.clone(), write, &markers);
            let tail = write.tail.clone().map(|tail| splice(sql, tail, write, &markers)).unwrap_or_default();
            let builtins = tables.first().map(|(table, _)| table.builtins).unwrap_or_default();
            query = RestrictedQuery::of(&format!("SELECT {keys} FROM {from} {tail}"), mode, builtins);
        }
        let intent = match write.verb {
            Verb::Insert => Intent::Insert,
            Verb::Update => Intent::Update,
            Verb::Delete => Intent::Delete,
        };
        Self { intent, given, selected: None, needs_no_query: write.verb == Verb::Insert, query, mode }
    }

    /// Analyses an `INSERT … SELECT`. `names` are the inserted columns, and `source` is the query.
    fn of_selected(table: &Table, names: &[String], source: &str, mode: SqlMode) -> Self {
        // The value for each inserted column is the query's column at the same position, such as `s.c0`.
        let operand =
            |(at, name): (usize, &String)| Some((table.column(name)?, Operand::Constant(format!("s.c{at}"))));
        let columns = GivenColumns {
            operands: names.iter().enumerate().filter_map(operand).collect(),
            role: Role::Stored,
        };
        let row = columns.spelled(table, &[]);
        let has_key = std::iter::once(&table.key).chain(&table.uniques).any(|key| row.has(key));
        // The query's columns may have any names. An empty first operand of a union names them `c0`, `c1` and so on.
        let aliases: Vec<String> = (0..names.len()).map(|at| format!("NULL AS c{at}")).collect();
        let rows = format!("((SELECT {} LIMIT 0) UNION ALL ({source})) s", aliases.join(", "));
        let query = images_of_values(table, &rows, |column| row.values[column].as_deref().map(str::to_owned));
        Self {
            intent: Intent::Insert,
            given: Vec::new(),
            selected: has_key.then_some(columns),
            needs_no_query: !has_key,
            query: RestrictedQuery::of(&query, mode, table.builtins),
            mode,
        }
    }

    /// Analyses a locking read, whose `params` must be numbered markers.
    pub fn of_read(read: &LockingRead<'_>, mode: SqlMode) -> Self {
        let locking = read.locking;
        let mut given = Vec::new();

        // Only a read of one table (`single`), which is not inside a larger read (`nested`), gives keys in its WHERE clause.
        if let [table] = &read.tables[..]
            && locking.single
            && locking.nested.is_none()
            && let Ok(outline) = outline(read.sql, mode)
            && let Ok(Some(block)) = outline.main_block()
        {
            let text = Text { sql: read.sql, mode, places: &locking.params, markers: read.params };
            let values = pinned(&outline, block);
            let equated = values.iter().map(|(name, value)| (name, value));
            given.extend(GivenColumns::of(table, &text, equated, Role::Matched));
        }
        // The query for its keys must not lock, so give it an empty locking clause. `&[]` excludes no rows from it.
        let unlocked = Locking { clause: locking.clause.start..locking.clause.start, ..locking.clone() };
        let keys = LockingRead { locking: &unlocked, tables: read.tables.clone(), ..*read }.keys(&[]);
        let query = match (keys, read.tables.first()) {
            (Some(keys), Some(table)) if locking.nested.is_none() => {
                // A key query without a LIMIT of its own ends with `ALL_ROWS`, a LIMIT that overrides `sql_select_limit`. It is
                // removed here, because the service account caps the result with that setting.
                RestrictedQuery::of(keys.trim_end().trim_end_matches(ALL_ROWS), mode, table.builtins)
            }
            _ => None,
        };
        let intent = if locking.exclusive { Intent::Update } else { Intent::Share };
        Self { intent, given, selected: None, needs_no_query: false, query, mode }
    }

    /// The values that a run with these `literals` gives for rows of the only table.
    pub fn given<'a>(&'a self, table: &Table, literals: &'a [Literal]) -> Vec<GivenRow<'a>> {
        self.given.iter().map(|columns| columns.row(table, literals)).collect()
    }

    /// For an `INSERT … SELECT` that selects a whole key: a row that shows which columns it selects. Its values are only the
    /// names of the query's columns. [`Self::query`] returns the real image for each new row.
    pub fn selected(&self, table: &Table) -> Option<GivenRow<'_>> {
        self.selected.as_ref().map(|columns| columns.spelled(table, &[]))
    }

    /// Whether the caller reserves only the `given` rows, and skips [`Self::query`]. It does not promise that those are all rows.
    ///
    /// | statement | result |
    /// |---|---|
    /// | Its WHERE clause gives the whole row key. | True. It can match no other row. |
    /// | An INSERT that lists its rows | True, even if some keys are generated or its rows exceed `max_rows`. |
    /// | An `INSERT … SELECT` that selects no whole key | True, although `given` is empty. Its rows cannot be named yet. |
    /// | Any other | False, even if it has no query, as an UPDATE with a WITH clause has none. |
    pub fn is_complete(&self, table: &Table, given: &[GivenRow<'_>]) -> bool {
        self.needs_no_query || given.iter().any(|row| row.role == Role::Matched && row.has(&table.key))
    }

    /// The query for the keys of the rows that match, table after table. It locks nothing and calls no stored function by
    /// name. `None` if the condition cannot be written so.
    pub fn query(&self) -> Option<&RestrictedQuery> {
        self.query.as_ref()
    }

    /// The query by which the server computes the image of a given row. It reads no row. `None` if the proxy can convert all of
    /// its values itself.
    pub fn image_query(&self, table: &Table, row: &GivenRow<'_>) -> Option<String> {
        let needs_no_server =
            |column: usize| row.values[column].is_none() || row.image(table, column).is_some();
        if (0..row.values.len()).all(needs_no_server) {
            return None;
        }

        // The service account runs the query, so a client's literal is checked and written anew. The query puts no character set,
        // such as `_latin1`, before that literal.
        let is_introduced = false;
        Some(images_of_values(table, "(SELECT 1) one", |column| match row.image(table, column) {
            Some(image) => table.columns[column].kind.literal(&image),
            None => Some(
                restricted_literal(row.values[column].as_deref()?, is_introduced, self.mode)?.into_owned(),
            ),
        }))
    }

    /// The lock keys of a given row. `image` is the result of [`Self::image_query`]. Without it, the result has only the keys
    /// whose values the proxy can convert.
    pub fn keys(&self, table: &Table, given: &GivenRow<'_>, image: Option<Vec<Option<Datum>>>) -> GivenKeys {
        let width = table.columns.len();
        let mut values = image
            .filter(|image| image.len() >= width)
            .unwrap_or_else(|| (0..width).map(|column| given.image(table, column)).collect());

        // The image is followed by the collation weights of its strings. `canonical` consumes the weights of one key. So it is
        // called for every key of the table in order, even for one that the row does not give.
        let weights = values.split_off(width);
        let mut weights = weights.iter();
        let row = Row(values);

        // Collect the keys in the row's own table.
        let mut own = Vec::new();
        for key in std::iter::once(&table.key).chain(&table.uniques) {
            let value = canonical(table, key, &row, &mut weights, Compared::WithinTable);
            if given.has(key) {
                own.extend(value);
            }
        }
        for key in &table.referenced {
            let value = canonical(table, key, &row, &mut weights, Compared::AcrossForeignKey);
            // A DELETE makes the referenced value disappear, so it will need that lock too. An UPDATE does so only if it assigns
            // those columns, which this prediction does not cover.
            if self.intent == Intent::Delete && given.has(key) {
                own.extend(value);
            }
        }

        // Only new values can begin to reference a parent. Its key is built in two encodings from the same weights, because two
        // different global locks matter:
        //
        // * `parents` has it as the value of a foreign key. That conflicts with an undecided insert or delete of the referenced
        //   value.
        // * `parent_rows` has it as the parent's own row key. That conflicts with an undecided update of the parent's other
        //   columns. InnoDB share-locks the parent row until the local commit, which would hold up the undo of that update.
        let parent_keys = |usage: Compared| {
            let mut keys = Vec::new();
            if given.role == Role::Stored {
                let mut weights = weights.clone();
                for parent in &table.parents {
                    if let Some(value) = canonical(table, &parent.key, &row, &mut weights, usage)
                        && given.has(&parent.key)
                    {
                        keys.push((parent.table.clone(), value));
                    }
                }
            }
            keys
        };
        GivenKeys {
            // A condition that gives a unique key can match no other row.
            names_rows: given.role == Role::Matched && !own.is_empty(),
            own,
            parents: parent_keys(Compared::AcrossForeignKey),
            parent_rows: parent_keys(Compared::WithinTable),
        }
    }
}

/// For an UPDATE or DELETE of one table: the query for all columns of the rows that it would match now. The proxy uses it to find
/// the rows that a cascade would reach.
pub fn matching_rows(sql: &str, mode: SqlMode, write: &Write, builtins: Builtins) -> Option<RestrictedQuery> {
    if write.verb == Verb::Insert || write.join.is_some() || write.with.is_some() {
        return None;
    }
    let markers = numbered_markers(write.params.len());
    let from = splice(sql, write.target.clone(), write, &markers);
    let tail = write.tail.clone().map(|tail| splice(sql, tail, write, &markers)).unwrap_or_default();
    RestrictedQuery::of(&format!("SELECT * FROM {from} {tail}"), mode, builtins)
}

/// The query for the images of the rows of a query, which has at least the table's columns.
pub fn images_of_query(table: &Table, rows: &str) -> String {
    let image = image_of(table, &|column| identifier(&table.columns[column].name));
    format!("SELECT {} FROM ({rows}) c", image.join(", "))
}

/// The query for the images of rows with these values, one for each row of `from`. `value` gives the SQL for the column with an
/// index, or `None` for NULL.
fn images_of_values(table: &Table, from: &str, value: impl Fn(usize) -> Option<String>) -> String {
    // `IF(FALSE, t.column, value)` always yields the value, but with the column's type and collation.
    let spelled = |column: usize| {
        let name = identifier(&table.columns[column].name);
        format!("IF(FALSE, t.{name}, {})", value(column).as_deref().unwrap_or("NULL"))
    };
    // If the table itself were joined, MariaDB would leave all its partitions marked as pruned, and a later UPDATE of
    // any session could find no rows.
    let columns: Vec<String> = table.columns.iter().map(|column| identifier(&column.name)).collect();
    format!(
        "SELECT {} FROM {from} LEFT JOIN (SELECT {} FROM {} LIMIT 0) t ON FALSE",
        image_of(table, &spelled).join(", "),
        columns.join(", "),
        name_of(table)
    )
}

impl GivenColumns {
    /// Collects the literals, parameters and simple conversions among these pairs of a column's name and its value. `None` unless
    /// they cover every column of some key.
    fn of<'v>(
        table: &Table,
        text: &Text<'_>,
        named: impl Iterator<Item = (&'v String, &'v Value)>,
        role: Role,
    ) -> Option<Self> {
        let Text { sql, mode, places, markers } = *text;
        let mut operands: Vec<(usize, Operand)> = Vec::new();
        for (column, value) in named.filter_map(|(name, value)| Some((table.column(name)?, value))) {
            // The last value for a column counts.
            operands.retain(|(earlier, _)| *earlier != column);
            match value.kind {
                ValueKind::Param(index) => operands.push((column, Operand::Value(index))),
                ValueKind::Number | ValueKind::Text => {
                    operands.push((column, Operand::Constant(sql[value.span.clone()].to_owned())));
                }
                ValueKind::Expression if is_conversion(&sql[value.span.clone()], mode) => {
                    let expression = splice_at(sql, value.span.clone(), places, markers);
                    operands.push((column, Operand::Conversion(Fragments::of(expression, mode))));
                }
                ValueKind::Null | ValueKind::Default | ValueKind::Expression => {}
            }
        }
        let is_given = |column: usize| operands.iter().any(|(given, _)| *given == column);
        let completes_key = keys_of(table, role).any(|key| has_all_parts(key, is_given));
        completes_key.then_some(Self { operands, role })
    }

    /// The row with the SQL of all its operands, for a run with these `literals`.
    fn spelled<'a>(&'a self, table: &Table, literals: &'a [Literal]) -> GivenRow<'a> {
        let mut row = GivenRow { values: vec![None; table.columns.len()], role: self.role };
        for (column, operand) in &self.operands {
            row.values[*column] = match operand {
                Operand::Value(index) => literals.get(*index).map(|literal| literal.as_str().into()),
                Operand::Constant(sql) => Some(sql.into()),
                Operand::Conversion(expression) => {
                    let kind = &table.columns[*column].kind;
                    let image = exact_image(table, *column, &expression.fill(literals));
                    image.and_then(|image| kind.literal(&image)).map(Cow::Owned)
                }
            };
        }
        row
    }

    /// Like `spelled`, but with only those of a run's values that complete a key.
    fn row<'a>(&'a self, table: &Table, literals: &'a [Literal]) -> GivenRow<'a> {
        let mut row = self.spelled(table, literals);
        for (column, value) in row.values.iter_mut().enumerate() {
            value.take_if(|text| self.gives_no_key(table, column, text));
        }
        // Dropping a column that completes no key leaves the complete keys as they are.
        for column in 0..row.values.len() {
            let uses_column = |key: &&Key| key.parts.iter().any(|part| part.column == column);
            if row.values[column].is_some()
                && !keys_of(table, self.role).filter(uses_column).any(|key| row.has(key))
            {
                row.values[column] = None;
            }
        }
        row
    }

    /// Whether this literal leaves the column's value open, so that no key follows from it.
    fn gives_no_key(&self, table: &Table, column: usize, literal: &str) -> bool {
        match self.role {
            _ if literal == "NULL" => true,
            // An AUTO_INCREMENT column replaces 0 by its next number.
            Role::Stored => table.auto_increment == Some(column) && literal.trim_matches('\'') == "0",
            // A condition such as `code = 1` on a string may match several values. The query for the keys finds those rows.
            Role::Matched => !names_one_value(table, column, literal),
        }
    }
}

/// The keys that are reserved for a row. Its parents count only if it gets new values.
fn keys_of(table: &Table, role: Role) -> impl Iterator<Item = &Key> {
    let parents = table.parents.iter().filter(move |_| role == Role::Stored).map(|parent| &parent.key);
    std::iter::once(&table.key).chain(&table.uniques).chain(parents)
}

fn has_all_parts(key: &Key, is_given: impl Fn(usize) -> bool) -> bool {
    !key.parts.is_empty() && key.parts.iter().all(|part| is_given(part.column))
}

impl GivenRow<'_> {
    /// Whether it has a value for each column of the key.
    fn has(&self, key: &Key) -> bool {
        has_all_parts(key, |column| self.values[column].is_some())
    }

    /// The image of its value for a column, if it has one that the proxy can convert.
    fn image(&self, table: &Table, column: usize) -> Option<Datum> {
        exact_image(table, column, self.values[column].as_deref()?)
    }
}

/// The image of a constant, if the proxy can make a lock key from it alone. `None` for a string, whose key needs the server's
/// collation weight.
fn exact_image(table: &Table, column: usize, sql: &str) -> Option<Datum> {
    if matches!(table.columns[column].kind, ColumnKind::Char(_) | ColumnKind::Text(_)) {
        return None;
    }
    image_of_constant(table, column, sql)
}

/// Whether `column = literal` compares as the column's index does, and the key of that value can be computed.
fn names_one_value(table: &Table, column: usize, literal: &str) -> bool {
    // A text column that is compared with a number or a binary string does not compare by its collation.
    let is_string = literal.starts_with(['\'', '"', '_']);
    match table.columns[column].kind {
        ColumnKind::Char(_) | ColumnKind::Text(_) => is_string && !literal.starts_with("_binary"),
        ColumnKind::Binary if is_string => true,
        _ => exact_image(table, column, literal).is_some(),
    }
}
