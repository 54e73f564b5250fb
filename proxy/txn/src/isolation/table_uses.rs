//! [`TableUses`]: the one description of the rows that a statement uses, from which every check makes its question.
//!
//! A plan builds it from the statement's outline and the catalog entries of its tables. What is not known of a table stands for any
//! of its rows.

use super::{
    examine::{Part, PartKeys},
    matching::Restricted,
};
use atone_protocol::view::ANY_TABLE;
use atone_proxy_backend::{Entry, Reach};
use atone_proxy_io::wire::postgres::result_rows::ResultColumn;
use atone_undo_log::{
    condition::{Conditions, Load, Naming, Restriction, ReturnedColumn, TableUse},
    table::Table,
};
use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock, Mutex, OnceLock, PoisonError};

/// For each of [`Conditions::uses_with_upserts`], its catalog entry. `None` for a view, a common table expression or a temporary table.
pub type Entries = Vec<Option<Arc<Entry>>>;

/// What a statement does with a table's rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// It reads them without a lock.
    Read,
    /// It writes or locks them, so none may be hidden from it.
    Locked,
    /// It may store values in them that its client has read earlier.
    Saved,
}

/// One use of one table.
#[derive(Debug, Clone)]
pub struct UsedTable {
    pub(crate) role: Role,
    /// The conditions may have markers in place of the statement's values.
    pub rows: Restricted,
    /// The columns whose changes matter: those that are read, that choose the locked rows, or that are saved. `None` stands for all.
    pub(crate) columns: Option<Arc<[String]>>,
    /// The rows that are loaded. Empty if a read only searches the table, or if that does not matter.
    pub(crate) loads: Vec<LoadedRows>,
}

/// Some rows that a statement loads, and what identifies them. See [`Load`].
#[derive(Debug, Clone)]
pub(crate) struct LoadedRows {
    pub rows: Restricted,
    pub naming: Naming,
    pub returned: Vec<ReturnedColumn>,
}

/// The tables of one statement.
#[derive(Debug, Clone, Default)]
pub struct TableUses {
    pub(crate) tables: Vec<UsedTable>,
    /// The tables of which only the name in lock keys is known. It may be [`ANY_TABLE`].
    pub(crate) unresolved: Vec<String>,
    /// The entries that the places of the loads refer to.
    pub(crate) entries: Entries,
    /// The statement could not be read, and its tables are those that its words may name.
    pub(crate) is_by_words: bool,
    /// The statement has a limit, so that other rows may take the place of those that it would lock now.
    pub(crate) has_limit: bool,
    /// PostgreSQL: the description of the result, once a session has had to ask for it.
    pub description: OnceLock<Vec<ResultColumn>>,
}

impl UsedTable {
    pub(crate) fn new(role: Role, entry: &Arc<Entry>, by: Restriction, columns: Option<Vec<String>>) -> Self {
        Self {
            role,
            rows: Restricted { entry: entry.clone(), by },
            columns: columns.map(Arc::from),
            loads: Vec::new(),
        }
    }

    pub(crate) fn with_loads(mut self, loads: Vec<Load>) -> Self {
        let loaded = |Load { restriction, naming, returned }| LoadedRows {
            rows: Restricted { entry: self.rows.entry.clone(), by: restriction },
            naming,
            returned,
        };
        self.loads = loads.into_iter().map(loaded).collect();
        self
    }

    /// The parts of a question for these of its rows: that of the table, and one for each table that inherits from it.
    pub(crate) fn parts<'u>(
        &'u self,
        rows: &'u Restricted,
        keys: PartKeys<'u>,
    ) -> impl Iterator<Item = Part<'u>> {
        let own = move || Part::matching(rows, self.columns.as_deref());
        let heirs = rows.entry.heirs().iter().map(move |table| Part { table, ..own() });
        std::iter::once(Part { keys, ..own() }).chain(heirs)
    }
}

impl TableUses {
    /// What a statement reads and saves, for an examination at any later time.
    pub fn of(conditions: &Conditions, entries: Entries) -> Self {
        let definitions = Vec::from_iter(entries.iter().map(|entry| entry.as_ref()?.definition()));
        let mut loads = conditions.loads(&definitions).into_iter();
        let mut tables = Vec::new();
        for (place, entry) in conditions.uses_with_upserts().zip(&entries) {
            let loads = loads.next().unwrap_or_default();
            // A table that cannot be captured has no undecided rows.
            let Some((entry, Ok(table))) = entry.as_ref().map(|entry| (entry, &entry.table)) else {
                continue;
            };
            let used = |role, columns| UsedTable::new(role, entry, place.lasting_restriction(table), columns);
            let saved = place.saved_columns(table);
            tables.extend((!saved.is_empty()).then(|| used(Role::Saved, Some(saved))));
            tables.extend(
                place.is_plain_read().then(|| used(Role::Read, place.used_columns(table)).with_loads(loads)),
            );
        }
        Self { tables, entries, ..Self::default() }
    }

    /// For a statement that reads nothing but these tables, and is checked as soon as it has run.
    pub fn read<'a>(uses: impl IntoIterator<Item = (TableUse<'a>, Arc<Entry>)>) -> Self {
        let used = |(place, entry): (TableUse<'_>, Arc<Entry>)| {
            let by = entry.table.as_ref().map(|table| place.restriction(table)).unwrap_or_default();
            // An after image would compete with its own row for a place within the limit.
            UsedTable::new(Role::Read, &entry, Restriction { first: None, ..by }, None)
        };
        Self { tables: uses.into_iter().map(used).collect(), ..Self::default() }
    }

    /// Any row of these tables.
    pub fn whole(reach: &Reach) -> Self {
        let mut all = Self::default();
        all.add_whole(reach);
        all
    }

    pub fn add_whole(&mut self, reach: &Reach) {
        match reach {
            Reach::Tables(tables) => self.unresolved.extend(tables.written.iter().cloned()),
            Reach::Everything => self.unresolved.extend_from_slice(any_table()),
        }
    }

    /// For a statement that writes or locks rows of the tables `locked`. `is_use_of` tells which of them a name means. Without
    /// `conditions`, any of their rows may match.
    pub fn locked<'e>(
        conditions: Option<&Conditions>,
        locked: impl Iterator<Item = &'e Arc<Entry>>,
        is_use_of: impl Fn(&[String], &Table) -> bool,
    ) -> Self {
        let mut all = Self { has_limit: conditions.is_some_and(Conditions::has_limit), ..Self::default() };
        // A hidden row is locked, so it would be skipped anyway.
        let locked = locked.filter(|_| !conditions.is_some_and(Conditions::skips_locked));
        for (entry, table) in locked.filter_map(|entry| Some((entry, entry.table.as_ref().ok()?))) {
            let uses =
                conditions.into_iter().flat_map(Conditions::uses).filter(|one| is_use_of(&one.path(), table));
            let mut restrictions = uses.map(|one| one.restriction(table));
            for by in
                restrictions.next().or_else(|| Some(Restriction::default())).into_iter().chain(restrictions)
            {
                all.add_locked(entry, |_| by);
            }
        }
        all
    }

    /// Adds a table whose rows the statement writes or locks.
    pub fn add_locked(&mut self, entry: &Arc<Entry>, restriction: impl FnOnce(&Table) -> Restriction) {
        if let Ok(mut by) = entry.table.as_ref().map(restriction) {
            // Each run on MySQL copies the restriction, and shares this list.
            let columns = by.depends_on.take();
            self.tables.push(UsedTable::new(Role::Locked, entry, by, columns));
        }
    }

    /// Whether the statement uses no table.
    pub fn is_empty(&self) -> bool {
        self.tables.is_empty() && self.unresolved.is_empty()
    }

    pub fn has_limit(&self) -> bool {
        self.has_limit
    }

    /// What the statement says of each use of a table.
    pub fn restricted(&self) -> impl Iterator<Item = &Restricted> {
        self.tables.iter().map(|table| &table.rows)
    }

    pub fn restricted_mut(&mut self) -> impl Iterator<Item = &mut Restricted> {
        self.tables.iter_mut().map(|table| &mut table.rows)
    }

    pub(crate) fn with_role(&self, role: Role) -> impl Iterator<Item = &UsedTable> {
        self.tables.iter().filter(move |table| table.role == role)
    }

    /// The parts of a question for the tables that are only known by name.
    pub(crate) fn unresolved_parts(&self) -> impl Iterator<Item = Part<'_>> {
        self.unresolved.iter().map(|table| Part::whole(table))
    }

    /// The parts of a question for the rows with this role that meet their conditions. `keys` narrows those of each table.
    pub(crate) fn parts<'u>(
        &'u self,
        role: Role,
        keys: impl Fn(&Restricted) -> PartKeys<'u>,
    ) -> Vec<Part<'u>> {
        let known = self.with_role(role).flat_map(|table| table.parts(&table.rows, keys(&table.rows)));
        known.chain(self.unresolved_parts()).collect()
    }
}

/// The possible table names of a statement whose conditions the proxy cannot read: its words and quoted names, in lower case.
pub fn possible_table_names(text: &[u8]) -> Vec<String> {
    let text = String::from_utf8_lossy(text).to_lowercase();
    let ends_word = |c: char| c.is_ascii() && !c.is_ascii_alphanumeric() && c != '_' && c != '$';
    let names = BTreeSet::from_iter(text.split(ends_word).chain(text.split(['`', '"'])));
    names.into_iter().filter(|name| *name != ANY_TABLE).map(str::to_owned).collect()
}

/// The table names of a statement that may read any table.
pub fn any_table() -> &'static [String] {
    static ANY: LazyLock<[String; 1]> = LazyLock::new(|| [ANY_TABLE.to_owned()]);
    &*ANY
}

/// The latest [`TableUses::of`] a plan. `K` is whatever else its conditions depend on.
pub struct UsesCache<K>(Mutex<Option<(K, Arc<TableUses>)>>);

impl<K> Default for UsesCache<K> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<K: PartialEq> UsesCache<K> {
    /// The uses for these entries. The catalog makes a new entry whenever it reads a definition again, so DDL needs no message here.
    pub fn get_or_build(&self, key: K, conditions: &Conditions, entries: Entries) -> Arc<TableUses> {
        let latest = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let address = |entry: &Option<Arc<Entry>>| entry.as_ref().map(Arc::as_ptr);
        if let Some((known, uses)) = &*latest()
            && *known == key
            && uses.entries.iter().map(address).eq(entries.iter().map(address))
        {
            return uses.clone();
        }
        let uses = Arc::new(TableUses::of(conditions, entries));
        *latest() = Some((key, uses.clone()));
        uses
    }
}
