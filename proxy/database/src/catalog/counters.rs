//! Matches the declared counters and version columns with the catalog.
//!
//! A *counter* is a column that several global transactions may add to at once. Its undo subtracts, and does not restore the old
//! value. *Ignored* columns may be set by the same UPDATE, and no undo restores them. A *version column* is one that the
//! application's optimistic locks compare, and an undo advances it. The declarations come from `proxy.toml`.
//!
//! An `Entry` is the catalog's description of a table. Its `table` is an error if the table's rows cannot be captured. A *stored*
//! column is one that is not generated.

use crate::Entry;
use atone_proxy_config::{Counter, Direction, VersionColumn, WriteRules};
use atone_sql::{
    counter::Assignment,
    mysql::sql::identifier,
    table::{Column, ColumnKind, Table},
};
use atone_undo_log::record::DeclaredColumns;
use std::{collections::BTreeSet, sync::Arc};

/// A set of column types. Each list has their names, separated by spaces.
struct Types {
    mysql: &'static str,
    postgres: &'static str,
}

const COUNTER_TYPES: Types =
    Types { mysql: "tinyint smallint mediumint int bigint decimal", postgres: "int2 int4 int8 numeric" };
const VERSION_TYPES: Types = Types {
    mysql: "tinyint smallint mediumint int bigint datetime timestamp",
    postgres: "int2 int4 int8 timestamp timestamptz",
};

/// The declarations of one database.
#[derive(Debug, Clone, Default)]
pub struct DeclaredCounters {
    counters: Arc<[Counter]>,
    version_columns: Arc<[VersionColumn]>,
}

/// The usable declarations of one table, with the catalog's spelling of names. Each counter has the `Direction` in which its
/// updates may share a row's lock, which its declaration calls `shared`. With `Decrease`, for example, `n = n - 1` shares the
/// lock, and `n = n + 1` takes it exclusively.
#[derive(Debug, Default)]
pub struct CounterColumns {
    pub counters: Vec<(String, Direction)>,
    pub ignored: Vec<String>,
    /// Those of the ignored columns that an undo advances.
    versions: Vec<String>,
}

impl DeclaredCounters {
    pub fn new(rules: WriteRules) -> Self {
        Self { counters: rules.counters.into(), version_columns: rules.version_columns.into() }
    }

    /// Whether no counter is declared. Version columns do not count.
    pub fn is_empty(&self) -> bool {
        self.counters.is_empty()
    }

    /// Whether a counter is declared for `schema.table`.
    pub fn covers(&self, table: &str) -> bool {
        self.counters.iter().any(|counter| WriteRules::names(&counter.table, table))
    }

    /// The counters of a table. `None` if it has none that it can use.
    pub fn of(&self, entry: &Entry) -> Option<CounterColumns> {
        let declared = self.counters.iter().filter(|counter| WriteRules::names(&counter.table, &entry.name));
        declared.filter_map(|counter| CounterColumns::resolve(counter, entry).ok()).reduce(|mut all, more| {
            all.counters.extend(more.counters);
            all.ignored.extend(more.ignored);
            all.versions.extend(more.versions);
            all
        })
    }

    /// The columns that an undo in this table must treat specially: counters, ignored columns and version columns.
    pub fn for_undo(&self, entry: &Entry) -> DeclaredColumns {
        let CounterColumns { counters, mut ignored, mut versions } = self.of(entry).unwrap_or_default();
        let declared =
            self.version_columns.iter().filter(|version| WriteRules::names(&version.table, &entry.name));
        // `atone check` reports a declaration that cannot be used.
        let row_versions =
            Vec::from_iter(declared.filter_map(|version| version_column(entry, &version.column).ok()));
        ignored.extend(row_versions.iter().cloned());
        versions.extend(row_versions.iter().cloned());
        // On MySQL, triggers may advance a column with every UPDATE, as with `SET NEW.changed = NOW()`. The undo of a later
        // branch fires them too, so such a column cannot be compared with an image.
        if let Ok(table) = &entry.table {
            ignored.extend(
                entry.columns_advanced_by_triggers().into_iter().map(|at| table.columns[at].name.clone()),
            );
        }
        DeclaredColumns {
            // `shared` has every column that another transaction may have changed since the branch. `row_versions` are advanced
            // by the undo of any update, and the other `versions` only by that of a counter update.
            shared: counters.into_iter().map(|(name, _)| name).chain(ignored.iter().cloned()).collect(),
            ignored,
            versions,
            row_versions,
        }
    }

    /// Whether an UPDATE with this SET list may share its rows' global locks. Each assignment must add to a counter in its
    /// declared direction, or set an ignored column. An UPDATE that sets only ignored columns counts too, as when an ORM only
    /// refreshes `updated_at`. `assignments` gives the SET list, and is called only for a table with counters.
    pub fn is_counter_update(
        &self,
        entry: &Entry,
        assignments: impl FnOnce() -> Option<Vec<Assignment>>,
    ) -> bool {
        let (Some(columns), Ok(table)) = (self.of(entry), &entry.table) else { return false };

        // `direction` is set for `c = c ± value`. Such a column may be the application's version column, as in `v = v + 1`. If
        // the undo left it alone, an optimistic lock would not notice that undo. So an addition to an ignored column is accepted
        // only for one of the `versions`, which the undo advances.
        let is_ignored = |one: &Assignment| {
            let allowed = if one.direction.is_some() { &columns.versions } else { &columns.ignored };
            catalog_spelling(table, &one.column).is_ok_and(|name| allowed.contains(&name))
        };
        let adds_to_counter = |one: &Assignment| {
            let (Ok(name), Some(change)) = (catalog_spelling(table, &one.column), one.direction) else {
                return false;
            };
            columns.counters.iter().any(|(counter, shared)| *counter == name && shared.covers(change))
        };
        let Some(assignments) = assignments() else { return false };
        assignments.iter().all(|one| adds_to_counter(one) || is_ignored(one))
    }
}

impl CounterColumns {
    /// Checks one declaration against the table, and returns its columns. An error says why the column cannot be a counter.
    /// `atone check` reports it, and the proxy treats the column as an ordinary one, whose updates take exclusive locks and whose
    /// undo restores the old value.
    pub fn resolve(counter: &Counter, entry: &Entry) -> Result<Self, String> {
        let table = entry.table.as_ref().map_err(Clone::clone)?;
        if entry.has_triggers() {
            return Err("the table has triggers".into());
        }
        if table.is_keyless() {
            return Err("the table has no primary key".into());
        }

        // Find the ignored columns. Timestamps with `ON UPDATE` count as versions without being declared.
        let name = catalog_spelling(table, &counter.column)?;
        let mut ignored: Vec<String> =
            counter.ignored().map(|name| catalog_spelling(table, name)).collect::<Result<_, _>>()?;
        let timestamps = automatic_columns(entry).into_iter();
        let mut versions = Vec::from_iter(timestamps.map(|at| table.columns[at].name.clone()));
        if let Some(name) = &counter.version_column {
            let name = catalog_spelling(table, name)?;
            if !has_type(entry, table, &name, &VERSION_TYPES) {
                return Err(format!("its version column {name} is neither an integer nor a timestamp"));
            }
            versions.push(name);
        }
        ignored.extend(versions.iter().cloned());

        // Neither the counter nor an ignored column may be part of a key. On PostgreSQL it is not known which columns an index
        // expression or condition reads, so any such unique index rules the table out. A part of a derived key that
        // is no stored column is such an expression.
        if !entry.knows_index_inputs() && derived_key_parts(table).any(|part| table.column(part).is_none()) {
            return Err("the table has a unique index with an expression or a condition".into());
        }
        if let Some(name) = [&name].into_iter().chain(&ignored).find(|name| is_in_any_key(table, name)) {
            return Err(format!("{name} is part of a primary, unique or foreign key"));
        }
        // An undo changes only the counter, whatever has happened to other columns since. So it could violate a CHECK that
        // relates the counter to one of them.
        if entry.related_by_check.contains(&name) {
            return Err(format!("a CHECK constraint relates {name} to another column"));
        }
        if !has_type(entry, table, &name, &COUNTER_TYPES) {
            return Err(format!("{name} is not a plain integer or decimal column"));
        }
        Ok(Self { counters: vec![(name, counter.shared)], ignored, versions })
    }
}

/// The catalog's spelling of a version column. An error says why the column cannot be one.
pub fn version_column(entry: &Entry, column: &str) -> Result<String, String> {
    let table = entry.table.as_ref().map_err(Clone::clone)?;
    if table.is_keyless() {
        return Err("the table has no primary key".into());
    }
    let name = catalog_spelling(table, column)?;
    if is_in_any_key(table, &name) {
        return Err(format!("{name} is part of a primary, unique or foreign key"));
    }
    if !has_type(entry, table, &name, &VERSION_TYPES) {
        return Err(format!("{name} is neither an integer nor a timestamp"));
    }
    Ok(name)
}

/// The names of the values in the table's *derived* keys, which are those on expressions and generated columns.
fn derived_key_parts(table: &Table) -> impl Iterator<Item = &str> {
    table.derived.iter().flat_map(|key| key.names())
}

/// Whether the column is part of a primary, unique or foreign key, including a derived one.
fn is_in_any_key(table: &Table, column: &str) -> bool {
    table.is_in_a_key(column) || derived_key_parts(table).any(|part| part == column)
}

/// The indexes of the columns with `ON UPDATE CURRENT_TIMESTAMP`.
pub fn automatic_columns(entry: &Entry) -> BTreeSet<usize> {
    let columns = entry.table.iter().flat_map(|table| table.columns.iter().enumerate());
    let is_automatic = |column: &Column| {
        column.kind.is_temporal() && definition(entry, &column.name).contains(" ON UPDATE ")
    };
    columns.filter(|(_, column)| is_automatic(column)).map(|(at, _)| at).collect()
}

/// The indexes of the columns that hold quantities: integers and decimals that are in no key. An operator's remedy `difference`
/// subtracts from them what a branch has added. Keys are left out because a difference of ids would mean nothing.
pub fn quantity_columns(entry: &Entry) -> BTreeSet<usize> {
    let Ok(table) = &entry.table else { return BTreeSet::new() };
    let is_quantity = |name: &str| has_type(entry, table, name, &COUNTER_TYPES) && !table.is_in_a_key(name);
    (0..table.columns.len()).filter(|at| is_quantity(&table.columns[*at].name)).collect()
}

/// Whether a column has one of the types that are listed for its dialect. A MySQL column with ZEROFILL never counts.
fn has_type(entry: &Entry, table: &Table, column: &str, Types { mysql, postgres }: &Types) -> bool {
    match table.column(column).map(|at| &table.columns[at].kind) {
        Some(ColumnKind::Postgres(kind)) => {
            let kind = kind.strip_prefix("pg_catalog.").unwrap_or_default().trim_matches('"');
            postgres.split(' ').any(|listed| listed == kind)
        }
        _ => {
            let definition = definition(entry, column);
            mysql.split(' ').any(|listed| definition.starts_with(listed)) && !definition.contains(" zerofill")
        }
    }
}

/// The name of a stored column as the catalog spells it.
fn catalog_spelling(table: &Table, name: &str) -> Result<String, String> {
    let at = table.column(name).ok_or_else(|| format!("the table has no stored column {name}"))?;
    Ok(table.columns[at].name.clone())
}

/// MySQL: a column's type and options in SHOW CREATE TABLE.
fn definition<'e>(entry: &'e Entry, column: &str) -> &'e str {
    let start = format!("  {} ", identifier(column));
    entry
        .create_statement()
        .lines()
        .find_map(|line| line.strip_prefix(&start)?.split(" COMMENT ").next())
        .unwrap_or_default()
}
