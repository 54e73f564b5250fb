//! Matches the declared counters with the catalog.

use crate::backend::Entry;
use crate::config::{Counter, Direction, WriteRules};
use atone_undo_log::{
    counter::Assignment,
    mysql::sql::identifier,
    table::{ColumnKind, Table},
};
use std::sync::Arc;

const MYSQL_TYPES: [&str; 6] = ["tinyint", "smallint", "mediumint", "int", "bigint", "decimal"];
const POSTGRES_TYPES: [&str; 4] = ["int2", "int4", "int8", "numeric"];

/// The declarations of one database.
#[derive(Debug, Clone, Default)]
pub struct DeclaredCounters(Arc<[Counter]>);

/// The usable declarations of one table, with the catalog's spelling of names.
#[derive(Debug, Default)]
pub struct CounterColumns {
    pub counters: Vec<(String, Direction)>,
    pub ignored: Vec<String>,
}

impl DeclaredCounters {
    pub fn new(counters: Vec<Counter>) -> Self {
        Self(counters.into())
    }

    /// Whether `schema.table` has any.
    pub fn covers(&self, table: &str) -> bool {
        self.0.iter().any(|counter| WriteRules::names(&counter.table, table))
    }

    /// `None` if the table has none that it can use.
    pub fn of(&self, entry: &Entry) -> Option<CounterColumns> {
        let declared = self.0.iter().filter(|counter| WriteRules::names(&counter.table, &entry.name));
        declared.filter_map(|counter| CounterColumns::resolve(counter, entry).ok()).reduce(|mut all, more| {
            all.counters.extend(more.counters);
            all.ignored.extend(more.ignored);
            all
        })
    }

    /// Whether an UPDATE with this SET list takes counter locks.
    pub fn is_counter_update(
        &self,
        entry: &Entry,
        assignments: impl FnOnce() -> Option<Vec<Assignment>>,
    ) -> bool {
        let (Some(columns), Ok(table)) = (self.of(entry), &entry.table) else { return false };
        let is_ignored =
            |one: &Assignment| spelled(table, &one.column).is_ok_and(|name| columns.ignored.contains(&name));
        let adds = |one: &Assignment| {
            let (Ok(name), Some(change)) = (spelled(table, &one.column), one.direction) else { return false };
            columns.counters.iter().any(|(counter, shared)| *counter == name && shared.covers(change))
        };
        assignments()
            .is_some_and(|all| all.iter().any(adds) && all.iter().all(|one| adds(one) || is_ignored(one)))
    }
}

impl CounterColumns {
    /// An error says why the column cannot be a counter.
    pub fn resolve(counter: &Counter, entry: &Entry) -> Result<Self, String> {
        let table = entry.table.as_ref().map_err(Clone::clone)?;
        if entry.postgres.fires || !entry.triggers.is_empty() {
            return Err("the table has triggers".into());
        }
        if table.is_keyless() {
            return Err("the table has no primary key".into());
        }
        let name = spelled(table, &counter.column)?;
        let mut ignored: Vec<String> =
            counter.ignore_columns.iter().map(|name| spelled(table, name)).collect::<Result<_, _>>()?;
        let timestamps = table.columns.iter().filter(|column| {
            column.kind.is_temporal() && definition(entry, &column.name).contains(" ON UPDATE ")
        });
        ignored.extend(timestamps.map(|column| column.name.clone()));
        // On PostgreSQL it is not known which columns an expression reads.
        if entry.postgres.layout.is_some()
            && table.derived.iter().flat_map(|index| index.names()).any(|part| table.column(part).is_none())
        {
            return Err("the table has a unique index with an expression or a condition".into());
        }
        let is_key = |name: &&String| {
            table.is_in_a_key(name)
                || table.derived.iter().flat_map(|index| index.names()).any(|part| part == *name)
        };
        if let Some(name) = [&name].into_iter().chain(&ignored).find(is_key) {
            return Err(format!("{name} is part of a primary, unique or foreign key"));
        }
        // An undo moves the counter alone, whatever has happened to the other column since.
        if entry.related_by_check.contains(&name) {
            return Err(format!("a CHECK constraint relates {name} to another column"));
        }
        let is_exact = match table.column(&name).map(|at| &table.columns[at].kind) {
            Some(ColumnKind::Postgres(kind)) => kind
                .strip_prefix("pg_catalog.")
                .is_some_and(|kind| POSTGRES_TYPES.contains(&kind.trim_matches('"'))),
            _ => {
                let definition = definition(entry, &name);
                MYSQL_TYPES.iter().any(|kind| definition.starts_with(kind))
                    && !definition.contains(" zerofill")
            }
        };
        if !is_exact {
            return Err(format!("{name} is not a plain integer or decimal column"));
        }
        Ok(Self { counters: vec![(name, counter.shared)], ignored })
    }
}

fn spelled(table: &Table, name: &str) -> Result<String, String> {
    let at = table.column(name).ok_or_else(|| format!("the table has no stored column {name}"))?;
    Ok(table.columns[at].name.clone())
}

/// MySQL: a column's type and options in SHOW CREATE TABLE.
fn definition<'e>(entry: &'e Entry, column: &str) -> &'e str {
    let start = format!("  {} ", identifier(column));
    entry
        .mysql
        .created
        .lines()
        .find_map(|line| line.strip_prefix(&start)?.split(" COMMENT ").next())
        .unwrap_or_default()
}
