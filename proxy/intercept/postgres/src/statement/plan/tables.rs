//! The part of a plan that depends on the definitions of its tables.
//!
//! What a name means depends on the session, so a plan keeps these parts for a few sets of tables. Each set is identified by its
//! catalog entries. The catalog makes a new entry whenever it reads a definition again, so after DDL the old parts are never found.
//!
//! The parts `key_sources`, `key_query`, `proposed_rows` and `matching_rows` come from `Plan::expected_rows`, which is what the
//! text of a write or locking read says of the rows that it will lock. The session uses them to find those rows before the
//! statement runs, so that it can wait for their global locks. They are `None` for any other statement. A table's `layout`
//! describes its rows in binary form, and is `None` if they cannot be captured.

use super::{Plan, Plans};
use atone_proxy_database::Entry;
use atone_proxy_isolation::table_uses::TableUses;
use atone_sql::{
    condition::Conditions,
    postgres::{Class, Fragment, Rewrite, Verb, Write},
    table::Table,
};
use atone_undo_log::images::postgres::{Columns, KeyParts, KeySources, ProposedRows};
use std::sync::{Arc, OnceLock, PoisonError};

/// For how many sets of tables a plan keeps its parts. With a schema for each tenant there may be many more, and a part is then
/// made again when it is needed.
const KEPT: usize = 4;

/// The estimated memory for one column of a catalog entry. After DDL, a plan may be all that keeps the old entry.
const BYTES_PER_COLUMN: u64 = 256;

/// For each of a statement's tables, its catalog entry if it is known.
type Entries = [Option<Arc<Entry>>];

/// A plan, applied to the tables that its names mean in one session.
pub(crate) struct TablePlan<'p> {
    plan: &'p Plan,
    parts: Arc<Parts>,
}

/// Each part is made on first use. The methods of [`TablePlan`] explain them.
#[derive(Default)]
pub(super) struct Parts {
    entries: Vec<Option<Arc<Entry>>>,
    key_sources: OnceLock<Option<KeySources>>,
    key_query: OnceLock<Option<Fragment>>,
    proposed_rows: OnceLock<Option<Arc<ProposedRows>>>,
    matching_rows: OnceLock<Option<Fragment>>,
    locked_rows: OnceLock<TableUses>,
    read_rows: OnceLock<Arc<TableUses>>,
    returns_all_changes: OnceLock<bool>,
    /// Indexed by [`Columns::old_rows`].
    key_rewrites: [OnceLock<Option<Arc<Rewrite>>>; 2],
}

impl Plans {
    /// Applies a plan to the catalog `entries` of its tables, which are in the order of [`Plan::tables`]. For a plain read, there
    /// is instead one entry for each use of a table in the plan's conditions.
    pub(crate) fn on_tables<'p>(&self, plan: &'p Plan, entries: &Entries) -> TablePlan<'p> {
        let address = |entry: &Option<Arc<Entry>>| entry.as_ref().map(Arc::as_ptr);
        let is_for_them =
            |parts: &&Arc<Parts>| parts.entries.iter().map(address).eq(entries.iter().map(address));

        let mut kept = plan.table_parts.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(parts) = kept.iter().find(is_for_them) {
            return TablePlan { plan, parts: parts.clone() };
        }
        let parts = Arc::new(Parts { entries: entries.to_vec(), ..Parts::default() });
        kept.truncate(KEPT - 1);
        kept.insert(0, parts.clone());

        // The plan has grown, which counts against the size of the cache.
        let tables = kept.iter().flat_map(|parts| parts.entries.iter().flatten());
        let columns: usize =
            tables.filter_map(|entry| entry.table.as_ref().ok()).map(|table| table.columns.len()).sum();
        let template = plan.is_template.then_some(plan.sql.as_bytes());
        self.cache.tables_planned(&plan.strings, template, columns as u64 * BYTES_PER_COLUMN);
        TablePlan { plan, parts }
    }
}

impl TablePlan<'_> {
    pub(crate) fn entries(&self) -> &Entries {
        &self.parts.entries
    }

    /// The entry, if the statement has one table and that is known.
    pub(crate) fn only_entry(&self) -> Option<&Arc<Entry>> {
        if let [entry] = self.entries() { entry.as_ref() } else { None }
    }

    /// Which of the statement's values form the keys of its only table. For `WHERE id = $2`, the second value is the primary key.
    pub(crate) fn key_sources(&self) -> Option<&KeySources> {
        let make = || {
            let entry = self.only_entry()?;
            let table = entry.table.as_ref().ok()?;
            Some(self.plan.expected_rows()?.key_sources(table, entry.as_postgres().layout.as_ref()?))
        };
        self.parts.key_sources.get_or_init(make).as_ref()
    }

    /// The query for the keys of the rows that the statement would match now. It takes no locks. A `Fragment` is SQL with markers
    /// for the statement's values.
    pub(crate) fn key_query(&self) -> Option<&Fragment> {
        let make = || {
            // Each item says what the query returns for a table. Nothing is reserved in an unknown table, so it gets no values
            // (`KeyParts::default()`). `None` would ask for the whole row.
            let keys = self.entries().iter().map(|entry| match entry {
                Some(entry) => Some(key_parts(entry, KeysOf::ReadRows)),
                None => Some(KeyParts::default()),
            });
            self.plan.expected_rows()?.query(&self.plan.sql, &Vec::from_iter(keys))
        };
        self.parts.key_query.get_or_init(make).as_ref()
    }

    /// The rows that a write will store, as a subquery. From it the server computes the unique keys that the proxy cannot, such
    /// as `lower(email)`, so that they can be reserved before the write. `None` if that is not needed or not possible.
    pub(crate) fn proposed_rows(&self) -> Option<&Arc<ProposedRows>> {
        let make = || {
            let keys = self.only_entry()?.table_keys()?;
            self.plan.expected_rows()?.proposed_rows(&self.plan.sql, &keys).map(Arc::new)
        };
        self.parts.proposed_rows.get_or_init(make).as_ref()
    }

    /// For an UPDATE or DELETE: the query for all columns of the rows that it would match now.
    pub(crate) fn matching_rows(&self) -> Option<&Fragment> {
        self.parts
            .matching_rows
            .get_or_init(|| self.plan.expected_rows()?.matching_rows(&self.plan.sql))
            .as_ref()
    }

    /// The rows that a write or locking read will lock, described by the conditions with which it chooses them in these tables.
    pub(crate) fn locked_rows(&self) -> &TableUses {
        self.parts.locked_rows.get_or_init(|| {
            let is_use_of = |path: &[String], table: &Table| path.last() == Some(&table.name);
            TableUses::locked(self.plan.conditions(), self.entries().iter().flatten(), is_use_of)
        })
    }

    /// The rows of these tables that a plain read uses. A name without an entry is that of a common table expression.
    pub(crate) fn read_rows(&self) -> &Arc<TableUses> {
        self.parts.read_rows.get_or_init(|| {
            let places = self.plan.conditions().into_iter().flat_map(Conditions::uses);
            let uses = places.zip(self.entries()).filter_map(|(place, entry)| Some((place, entry.clone()?)));
            Arc::new(TableUses::read(uses))
        })
    }

    /// Whether the statement is a write whose RETURNING shows every change that it makes to its table, and that can change no other.
    pub(crate) fn returns_all_changes(&self) -> bool {
        *self.parts.returns_all_changes.get_or_init(|| match (&self.plan.class, self.only_entry()) {
            (Class::Write(write), Some(entry)) => returns_all_changes(write, entry),
            _ => false,
        })
    }

    /// The statement with added result columns, like [`Plan::rewrite`]. But for the known tables, those columns have only the
    /// keys and not the whole rows. A statement outside a global transaction needs no more. `old_rows` says that the server can
    /// return the old version of a row, as release 18 can.
    pub(crate) fn key_rewrite(&self, old_rows: bool) -> Option<&Arc<Rewrite>> {
        let make = || {
            let rows = if matches!(self.plan.class, Class::Write(_)) {
                KeysOf::WrittenRows
            } else {
                KeysOf::ReadRows
            };
            let keys =
                self.entries().iter().map(|entry| entry.as_deref().map(|entry| key_parts(entry, rows)));
            self.plan.make_rewrite(Columns { old_rows, stamp: false }, &Vec::from_iter(keys))
        };
        self.parts.key_rewrites[usize::from(old_rows)].get_or_init(make).as_ref()
    }
}

/// The rows whose keys a statement returns.
#[derive(Clone, Copy)]
enum KeysOf {
    /// Rows that are only read or locked, so that none of their unique values changes.
    ReadRows,
    /// The rows of a write's RETURNING. Their new unique values must be checked for global locks, including those of
    /// expressions such as `lower(email)`.
    WrittenRows,
}

/// The expressions that return a table's keys. There are none if the table cannot be captured.
fn key_parts(entry: &Entry, rows: KeysOf) -> KeyParts<'_> {
    let (Ok(table), Some(layout)) = (&entry.table, &entry.as_postgres().layout) else {
        return KeyParts::default();
    };
    let index_values = match rows {
        KeysOf::ReadRows => None,
        KeysOf::WrittenRows => Some(&entry.as_postgres().index_values),
    };
    layout.key_parts(table, index_values)
}

/// Whether RETURNING shows all that this write changes: its table has no triggers or cascades, no key changes, and each name in
/// its text is a column of the table rather than, say, a function.
fn returns_all_changes(write: &Write, entry: &Entry) -> bool {
    // `contained` is set if the write reaches only its own table, provided that these names are columns of it.
    let (Ok(table), Some(names)) = (entry.restorable(), &write.contained) else { return false };
    // The row that a write replaces is found by its key, so the key must stay. In a table without a key, the whole row is the
    // key, so any UPDATE or assignment changes it. `auto_increment` is a column that is GENERATED ALWAYS AS IDENTITY. It must
    // stay too, because no UPDATE could write its old value back.
    let may_move_rows = if table.is_keyless() {
        write.verb == Verb::Update || !write.assigned.is_empty()
    } else {
        let mut keys = table.key.parts.iter().map(|part| part.column).chain(table.auto_increment);
        keys.any(|column| write.assigned.contains(&table.columns[column].name))
    };

    // `self_contained`: the table has no triggers, cascades or user functions.
    entry.as_postgres().self_contained
        && !may_move_rows
        && names.iter().all(|name| table.insert_order.contains(name))
}
