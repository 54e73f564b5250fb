//! Lists the rows at which a local write may have met an undecided branch, table by table.
//!
//! A *local write* is one outside any global transaction. If the proxy cannot know its keys, it works the other way round. It
//! reads the undo records of the undecided branches, and lists the rows that their undo depends on. `local::touched` then checks
//! whether the session has touched one of those rows.
//!
//! | the branch has | rows to look at |
//! |---|---|
//! | written or locked a row | that row |
//! | freed a unique value | the rows with that value |
//! | created or removed a referenced value | its children |
//! | added or removed a reference | its parent |
//!
//! For example, a branch has changed a user's unique `email` from 'a' to 'b'. Its undo needs that row unchanged, and needs 'a' to
//! be free. So the rows to look at are that user's row, and any row whose `email` is 'a'. The lookup simply takes every value
//! that the row has had, so it includes 'b' too.
//!
//! A `History` is what an undo record says of one row: its table's definition at that time (`shape`), its key (`entry`), and its
//! images (`states`). The type `Entry` is a table's current definition in the proxy's catalog. If some rows of a branch cannot be
//! listed, the branch is *unclear*, and counts as touched.

use atone_protocol::{EXISTENCE, undecided::UndecidedBranch};
use atone_proxy_database::{Entry, MySql, Parent, Reference};
use atone_proxy_isolation::{
    locks::{Locks, lock_key},
    undecided::{Images, UndecidedRows},
};
use atone_sql::table::{Canonical, Datum, Key, Row, Table};
use atone_undo_log::{
    images::mysql::{
        Scope,
        touched::{History, key_values, rows_with},
    },
    record::UndoRecord,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The values of a row key.
pub(crate) type RowKey = Vec<Datum>;

/// The rows to look at in one table.
pub(crate) struct Lookup {
    pub entry: Arc<Entry>,
    /// The keys of the undecided rows themselves.
    pub rows: BTreeSet<RowKey>,
    /// All images of the undecided rows, if the table has no key. Such rows are looked up by their column values.
    copies: Vec<Row>,
    /// Maps a list of column names to the values to look for in those columns. Each value is one SQL literal for each column.
    values: BTreeMap<Vec<String>, BTreeSet<Vec<String>>>,
}

impl Lookup {
    /// The queries that find rows by `values` and `copies`. The caller looks up `rows` by key. `None` if a value is damaged.
    pub(crate) fn queries(&self, table: &Table) -> Option<Vec<String>> {
        let mut queries = Vec::new();
        for (columns, values) in &self.values {
            let columns: Vec<&str> = columns.iter().map(String::as_str).collect();
            queries.extend(rows_with(table, &columns, &Vec::from_iter(values.iter().cloned())));
        }
        if !self.copies.is_empty() {
            // The query restricts each usable column to the values that the images have in it. `|_| false` exempts no column.
            queries.push(Scope::around(table, &self.copies, |_| false)?.query(table));
        }
        Some(queries)
    }
}

/// The rows to look at, for all undecided branches.
#[derive(Default)]
pub(crate) struct Lookups {
    /// The lookups by `schema.table`.
    pub tables: BTreeMap<String, Lookup>,
    /// One key of each branch whose rows cannot all be looked up.
    pub unclear: Locks,
}

/// The table at the other end of a foreign key, as seen from an undecided row.
struct Neighbour<'k> {
    /// Its `schema.table`.
    table: String,
    /// The key's columns in the undecided row's table.
    own_columns: Vec<&'k str>,
    /// The key's columns in this table.
    its_columns: Vec<String>,
}

impl<'k> Neighbour<'k> {
    fn parent(key: &'k Parent) -> Self {
        let (schema, name) = &key.table;
        let (own_columns, its_columns) = key
            .columns
            .iter()
            .map(|(referencing, referenced)| (referencing.as_str(), referenced.clone()))
            .unzip();
        Self { table: format!("{schema}.{name}"), own_columns, its_columns }
    }

    fn child(key: &'k Reference) -> Self {
        let (schema, name) = &key.child;
        let (own_columns, its_columns) = key
            .columns
            .iter()
            .map(|(referencing, referenced)| (referenced.as_str(), referencing.clone()))
            .unzip();
        Self { table: format!("{schema}.{name}"), own_columns, its_columns }
    }
}

/// Whether the write may have reached a table.
pub(crate) type IsWritten<'a> = &'a (dyn Fn(&str) -> bool + Sync);

impl Lookups {
    /// Collects the rows to look at for these branches, in the tables for which `is_written` holds.
    pub(crate) async fn of(
        mysql: &MySql,
        undecided: &UndecidedRows,
        branches: &[UndecidedBranch],
        is_written: IsWritten<'_>,
    ) -> Self {
        let mut lookups = Self::default();
        for (branch, images) in branches.iter().zip(undecided.images(branches).await) {
            let is_listed = match images {
                // A branch without a record either still has its row locks, so that the session cannot have touched its rows, or
                // has finished and needs no undo. Either way, it adds no rows.
                Images::Absent | Images::NeverCommitted | Images::Undone(_) => true,
                Images::Known(record) => {
                    lookups.add_branch(mysql, branch, &record, is_written).await.is_some()
                }
                Images::Unreadable => false,
            };
            if !is_listed {
                lookups.add_unclear(branch);
            }
        }
        lookups
    }

    /// Notes a branch whose rows cannot all be looked up, by one of its exclusive (`keys`) or `shared` lock keys. A branch keeps
    /// all its keys until it ends, so waiting for one of them means waiting for the branch.
    pub(crate) fn add_unclear(&mut self, branch: &UndecidedBranch) {
        self.unclear.exclusive.extend(branch.keys.iter().chain(&branch.shared).next().cloned());
    }

    /// Adds the rows to look at for one branch. `None` if some of them cannot be looked up.
    async fn add_branch(
        &mut self,
        mysql: &MySql,
        branch: &UndecidedBranch,
        record: &UndoRecord,
        is_written: IsWritten<'_>,
    ) -> Option<()> {
        // With `has_more_keys`, the coordinator has left some of the branch's keys out, so the list would be incomplete.
        if branch.has_more_keys {
            return None;
        }

        // Add the rows of the undo record, and collect their lock keys in `with_image`.
        let mut with_image = BTreeSet::new();
        for row in History::all(record)? {
            // If the catalog fails, the caller treats the whole branch as touched.
            let entry = mysql.table(&row.shape.schema, &row.shape.name).await.ok()??;
            let table = entry.table.as_ref().ok()?;
            if is_written(&entry.name) {
                self.lookup(mysql, &entry.name).await?.add_row(table, &row)?;

                // Build the row's lock key, without the text for display (`shown`).
                let index = table.key.name.as_str().into();
                let bytes = row.entry.canonical.clone();
                with_image
                    .insert(lock_key(&entry.name, &Canonical { index, bytes, shown: Default::default() }));
            }

            self.add_neighbours(mysql, &entry, &row, is_written).await?;
        }

        // A row that was only locked has no image, so its key comes from the global lock. An existence lock names no row: it
        // protects a value that foreign keys reference. A key of another index than the row key is a unique value, and `add_row`
        // has added those that the undo needs back.
        for key in branch.keys.iter().chain(&branch.shared) {
            if is_written(key.table()) && !key.index().starts_with(EXISTENCE) && !with_image.contains(key) {
                let lookup = self.lookup(mysql, key.table()).await?;
                let table = lookup.entry.table.as_ref().ok()?;
                if key.index() == table.key.name {
                    lookup.rows.insert(key_values(table, key.value(), key.shown())?);
                }
            }
        }
        Some(())
    }

    /// Adds the parents and children whose link to an undecided row of the table `entry` has changed. `None` if they cannot be
    /// looked up.
    async fn add_neighbours(
        &mut self,
        mysql: &MySql,
        entry: &Entry,
        row: &History<'_>,
        is_written: IsWritten<'_>,
    ) -> Option<()> {
        // These are the foreign keys from and to the table. The entry lacks them if one is on a generated column, whose
        // values are not in the images. The branch is then unclear.
        let foreign_keys = entry.suppressible_foreign_keys.as_ref()?;
        let to_parents = foreign_keys.parents.iter().map(Neighbour::parent);
        let to_children = foreign_keys.children.iter().map(Neighbour::child);
        for Neighbour { table, own_columns, its_columns } in to_parents.chain(to_children) {
            if !is_written(&table) {
                continue;
            }
            let values = row.changed_values(&own_columns)?;
            if !values.is_empty() {
                self.lookup(mysql, &table).await?.values.entry(its_columns).or_default().extend(values);
            }
        }
        Some(())
    }

    /// The lookup of a table, which is added if it is new. `None` if the table's rows cannot be read.
    async fn lookup(&mut self, mysql: &MySql, table: &str) -> Option<&mut Lookup> {
        if !self.tables.contains_key(table) {
            let (schema, name) = table.split_once('.')?;
            let entry = mysql.table(schema, name).await.ok()?.filter(|entry| entry.table.is_ok())?;
            let lookup = Lookup { entry, rows: BTreeSet::new(), copies: Vec::new(), values: BTreeMap::new() };
            self.tables.insert(table.to_owned(), lookup);
        }
        self.tables.get_mut(table)
    }
}

impl Lookup {
    /// Adds an undecided row, and the unique values that it has freed. `None` if the table has changed since, or if the undo
    /// needs a value by which rows cannot be looked up: a prefix, or the value of an expression.
    fn add_row(&mut self, table: &Table, row: &History<'_>) -> Option<()> {
        // The recorded key is of no use if the table's key columns have changed since.
        let names =
            |key: &Key| Vec::from_iter(key.parts.iter().map(|part| &*table.columns[part.column].name));
        let recorded = row.shape.key.iter().map(|at| row.shape.columns.get(*at as usize).map(|c| &*c.name));
        if !recorded.eq(names(&table.key).into_iter().map(Some)) {
            return None;
        }
        if table.is_keyless() {
            if row.shape.columns != table.columns {
                return None;
            }
            self.copies.extend(row.states.iter().flatten().copied().cloned());
        } else {
            self.rows.insert(row.entry.key.clone());
        }

        // `frees` says that the row has lost a value of these columns, which the undo may need back. In an index on a prefix or
        // on an expression (`derived`), different column values can collide, so a lookup by that value would miss rows.
        let prefixes = table.uniques.iter().chain([&table.key]);
        let prefixes = prefixes.filter(|key| key.parts.iter().any(|part| part.prefix.is_some())).map(names);
        let expressions = table.derived.iter().map(|key| key.from.iter().map(String::as_str).collect());
        if prefixes.chain(expressions).any(|columns| row.frees(&columns)) {
            return None;
        }

        // In any other unique index, look for the rows with the old or the new value.
        for columns in table.uniques.iter().map(names).filter(|columns| row.frees(columns)) {
            let values = row.changed_values(&columns)?;
            self.values.entry(columns.into_iter().map(str::to_owned).collect()).or_default().extend(values);
        }
        Some(())
    }
}
