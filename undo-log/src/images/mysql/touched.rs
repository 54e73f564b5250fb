//! Queries that show whether a local transaction has touched the rows of an undo record, or rows that depend on them.
//!
//! A local transaction must not commit such a change, because the undo would overwrite it or fail. The proxy uses these queries
//! where it could not capture the transaction's own rows.
//!
//! `History` and `key_values` tell which rows to look at. `rows_with`, `lockable` and `ownership_tests` build the queries.
//! `excluding` is for a write with SKIP LOCKED, and keeps it away from those rows in the first place.
//!
//! An undo record lists its `tables`, each as a `Shape` with the columns of that time, and its `rows`, each as a `RowEntry` with
//! its key and after image. The record's `changes` have the before image of each step. A `Captured` is a row image with its lock
//! keys. A value is *damaged* if its bytes are not valid for its column's type.

use super::column::MySqlColumn;
use super::{
    Literal,
    probe::has_values,
    query::{ROWS_PER_QUERY, SHARED, condition, select_list},
    query_parts::{condition_by, literals, name_of, splice},
};
use crate::record::{RowEntry, Shape, UndoRecord};
use atone_sql::{
    mysql::{
        analyze::{Locks, Write, locks},
        sql::{SqlMode, identifier, outline},
    },
    table::{Captured, ColumnKind, Datum, Key, Row, Table},
};

/// The states through which a branch has taken one row.
pub struct History<'r> {
    /// Its table, as it was then.
    pub shape: &'r Shape,
    /// Its key and last state.
    pub entry: &'r RowEntry,
    /// Its images, from the first before image to the after image. `None`: the row did not exist at that point.
    pub states: Vec<Option<&'r Row>>,
}

impl<'r> History<'r> {
    /// The history of each row of a record. `None` if the record has an index that is out of range.
    pub fn all(record: &'r UndoRecord) -> Option<Vec<Self>> {
        let empty = |entry: &'r RowEntry| {
            Some(Self { shape: record.tables.get(entry.table as usize)?, entry, states: Vec::new() })
        };
        let mut all: Vec<Self> = record.rows.iter().map(empty).collect::<Option<_>>()?;
        for change in &record.changes {
            all.get_mut(change.row as usize)?.states.push(change.before.as_ref());
            // An UPDATE of the key continues under another entry, whose key was free until then.
            if let Some(to) = change.moved_to {
                all.get_mut(to as usize)?.states.push(None);
            }
        }
        all.iter_mut().for_each(|row| row.states.push(row.entry.after.as_ref()));
        Some(all)
    }

    /// The literals of each value that has appeared in these columns or disappeared from them. For a row whose `code` went from 1
    /// to 2, that is `[[1], [2]]`. A value with a NULL does not count. None if the images lack a column.
    pub fn changed_values(&self, columns: &[&str]) -> Option<Vec<Vec<String>>> {
        let places = self.places(columns)?;
        let value = |row: &Row| -> Option<Vec<String>> {
            places
                .iter()
                .map(|at| self.shape.columns[*at].kind.literal(row.0.get(*at)?.as_deref()?))
                .collect()
        };
        let mut values: Vec<_> = self.states.iter().map(|state| value((*state)?)).collect();
        // If all states have the same value, nothing has appeared or disappeared.
        values.dedup();
        Some(if values.len() > 1 { values.into_iter().flatten().collect() } else { Vec::new() })
    }

    /// Whether the row once had a value in these columns that it no longer has, so that the undo may need that value back. It is
    /// also true if the images lack one of the columns.
    pub fn frees(&self, columns: &[&str]) -> bool {
        let Some(places) = self.places(columns) else { return true };
        let mut images = self.states.iter().flatten();
        let Some(last) = &self.entry.after else { return images.next().is_some() };
        images.any(|image| places.iter().any(|at| image.0.get(*at) != last.0.get(*at)))
    }

    /// The index of each of these columns in the images. `None` if one is missing.
    fn places(&self, columns: &[&str]) -> Option<Vec<usize>> {
        let place = |name: &&str| {
            self.shape.columns.iter().position(|c| c.name.to_lowercase() == name.to_lowercase())
        };
        columns.iter().map(place).collect()
    }
}

/// Recovers the values of a row key from the two forms that a lock has: its `canonical` bytes, and its text for display
/// (`shown`). `None` if those do not preserve the values.
pub fn key_values(table: &Table, mut canonical: &[u8], shown: &str) -> Option<Vec<Datum>> {
    let parts = &table.key.parts;
    let shown: Vec<&str> = if parts.len() == 1 { vec![shown] } else { shown.split(", ").collect() };
    let mut values = Vec::new();
    for (at, part) in parts.iter().enumerate() {
        // A part is a byte for its kind, a length of four bytes, and its value.
        let ([_, length @ ..], rest) = canonical.split_first_chunk::<5>()?;
        let (value, rest) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)?;
        canonical = rest;
        values.push(match table.columns[part.column].kind {
            _ if part.prefix.is_some() => return None,
            // The canonical form of a string has only its collation weights, so take the text from the display form. That fails
            // if the text was cut off, has a `, ` that splits it, or is not UTF-8.
            ColumnKind::Char(_) | ColumnKind::Text(_) => {
                if shown.len() != parts.len() {
                    return None;
                }
                let text = shown[at].strip_prefix('\'')?.strip_suffix('\'')?;
                if text.contains(char::REPLACEMENT_CHARACTER) {
                    return None;
                }
                text.into()
            }
            _ => value.into(),
        });
    }
    canonical.is_empty().then_some(values)
}

/// Rewrites a write that has a subquery with SKIP LOCKED, so that the subquery also skips the rows with these keys. Returns
/// `None` unless the subquery reads just this table.
///
/// `write` is the statement's analysis, `params` has the literals that replace its parameters, and `schema` is the session's
/// default schema.
pub fn excluding(
    sql: &str,
    mode: SqlMode,
    write: &Write,
    params: &[Literal],
    schema: Option<&str>,
    table: &Table,
    keys: &[Vec<Datum>],
) -> Option<String> {
    // Find the subquery, and check that it reads only this table.
    let outline = outline(sql, mode).ok()?;
    let claim = outline.blocks().ok()?.iter().find(|block| block.skips_locked())?;
    let subquery = outline.bytes(&claim.span);
    let Locks::Of(read) = locks(&sql.as_bytes()[subquery.clone()], mode) else { return None };
    let [locked] = read.tables.as_slice() else { return None };
    let is_table =
        locked.name.name == table.name && locked.name.schema.as_deref().or(schema) == Some(&table.schema);
    if !read.skips || !read.single || !is_table {
        return None;
    }

    // Add the exclusion to its WHERE.
    let literal = |key: &Vec<Datum>| literals(table, key);
    let qualifier = format!("{}.", &sql[subquery.clone()][locked.reference.clone()]);
    let rows =
        condition_by(table, &table.key, &qualifier, &keys.iter().map(literal).collect::<Option<Vec<_>>>()?);
    let part = |range| splice(sql, range, write, params);

    // Find the subquery's condition, or the empty place where its WHERE would be. Its offsets count from the subquery's start.
    let condition = read.filter.clone().unwrap_or(read.condition..read.condition);
    let start = subquery.start + condition.start;
    let end = subquery.start + condition.end;

    // The newline ends any `-- comment` in the condition, which would otherwise swallow the parenthesis.
    let lead_in = match read.filter {
        Some(_) => format!("({}\n) AND", part(start..end)),
        None => "WHERE".to_owned(),
    };

    // The exclusion uses IS NOT TRUE. With NOT IN the server might choose another index, and lock every row that it scans.
    Some(format!("{} {lead_in} ({rows}) IS NOT TRUE {}", part(0..start), part(end..sql.len())))
}

/// The queries that read the rows which have one of these values in these columns.
pub fn rows_with(table: &Table, columns: &[&str], values: &[Vec<String>]) -> Vec<String> {
    let list = select_list(table);
    let name = name_of(table);
    let query = |values| format!("SELECT {list} FROM {name} WHERE {}", has_values(columns, values));
    values.chunks(ROWS_PER_QUERY).map(query).collect()
}

/// Queries that select those of some rows which can be locked without a wait.
pub struct LockAttempt<'r> {
    /// They lock with SKIP LOCKED.
    pub queries: Vec<String>,
    /// The rows that the queries try. A tried row that no query returns is locked by another transaction, or has gone.
    pub tried: Vec<&'r Captured>,
}

/// The queries that lock these `rows` through this key, by which the service account finds the rows that others have locked. They
/// force the key's index, because an INSERT locks a duplicate only in the index where it has found it. A row with a NULL in the
/// key is not tried.
pub fn lockable<'r>(table: &Table, key: &Key, rows: &'r [Captured], exclusive: bool) -> LockAttempt<'r> {
    let value = |row: &Captured| -> Option<Vec<String>> {
        let literal = |at: usize| table.columns[at].kind.literal(row.row.0[at].as_deref()?);
        key.parts.iter().map(|part| literal(part.column)).collect()
    };
    let (tried, values): (Vec<_>, Vec<_>) = rows.iter().filter_map(|row| Some((row, value(row)?))).unzip();
    let list = select_list(table);
    let name = name_of(table);
    let index = identifier(&key.name);
    let lock = if exclusive { "FOR UPDATE" } else { SHARED };
    let query = |values| {
        let rows = condition_by(table, key, "", values);
        format!("SELECT {list} FROM {name} FORCE INDEX ({index}) WHERE {rows} {lock} SKIP LOCKED")
    };
    LockAttempt { queries: values.chunks(ROWS_PER_QUERY).map(query).collect(), tried }
}

/// Queries by which a client's session tells its own row locks from those of others. There is one for each key. It asks for a
/// shared lock without waiting, and so fails at once if another transaction has that row locked exclusively. If it succeeds, the
/// caller counts the row as the session's own. A last query clears their errors, which MariaDB would keep. None if a key is
/// damaged.
pub fn ownership_tests(table: &Table, keys: &[Vec<Datum>]) -> Option<Vec<String>> {
    // On MariaDB, a failed test could roll back the client's whole transaction, in two ways:
    //
    // * With `innodb_snapshot_isolation`, if the row has changed since the snapshot. That setting is switched off for the query.
    // * With `innodb_rollback_on_timeout`, if the row is locked. The condition is then false, so the query locks no row and
    //   succeeds. The caller treats the row as the session's own, and checks it for a global lock.
    const NO_SNAPSHOT: &str = "/*M!110402 SET STATEMENT innodb_snapshot_isolation = OFF FOR */";
    const NO_ROLLBACK: &str = "/*M! NOT @@innodb_rollback_on_timeout AND */";
    let from = format!("SELECT 1 FROM {} FORCE INDEX ({})", name_of(table), identifier(&table.key.name));
    let test = |key: &Vec<Datum>| {
        let row = condition(table, &[literals(table, key)?]);
        Some(format!("{NO_SNAPSHOT} {from} WHERE {NO_ROLLBACK} {row} LIMIT 1 {SHARED} NOWAIT"))
    };
    keys.iter().map(test).chain([Some(format!("{from} LIMIT 0"))]).collect()
}
