//! [`TableUses`]: the description of the rows that a statement uses. Every check for undecided changes starts from it.
//!
//! A plan builds it from the statement's outline and from the catalog's `Entry` for each of its tables. What is not known of a
//! table stands for any of its rows.
//!
//! The *outline* is what the SQL parser has found in the statement: its tables and their conditions. A check asks which undecided
//! rows the statement has met, and that *question* has one `Part` for each use of a table (`examine`). A part's `PartKeys` can
//! narrow it to some of the table's lock keys. A table's *heirs* are the PostgreSQL tables that inherit from it.
//!
//! A table is known to one of three degrees. A `UsedTable` has its definition, and a `Restricted` with the
//! statement's condition on it. An *unresolved* table has only its full name. Of *namesakes* only the bare name is
//! known, so every table with that name counts.
//!
//! A *search* is a use of a table in which the statement chooses rows to write or lock. In
//! `UPDATE orders SET … WHERE customer IN (SELECT id FROM customers WHERE vip)`, both tables are searched: `orders` is *locked*,
//! and `customers` is *consulted*. An undecided change *hides* a row if the row met the condition only before that change.

use super::{
    examine::{Part, PartKeys},
    restricted::Restricted,
};
use atone_protocol::LockKey;
use atone_proxy_coordinator_client::view::ANY_TABLE;
use atone_proxy_coordinator_client::view::{Changes, KeyTest};
use atone_proxy_database::{Entry, Reach};
use atone_sql::stored_code::RowUse;
use atone_sql::{
    condition::{Conditions, Restriction, TableUse},
    table::Table,
};
use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};

/// What a statement does with a table's rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// It reads them without a lock.
    Read,
    /// It writes or locks them, so none may be hidden from it.
    Locked,
    /// It chooses other rows to write or lock by them.
    Consulted,
    /// It may store values in them that its client has read earlier.
    Saved,
}

/// One use of one table.
#[derive(Debug, Clone)]
pub struct UsedTable {
    pub(crate) role: Role,
    pub rows: Restricted,
    /// The columns whose changes matter: those that are read, that choose the locked rows, or that are saved. `None` stands for all.
    pub(crate) columns: Option<Arc<[String]>>,
    /// For a read at `read_committed`: which use of a table in the statement's text this is ([`TableUse::position`]).
    pub(crate) position: Option<usize>,
}

/// The tables of one statement.
#[derive(Debug, Clone, Default)]
pub struct TableUses {
    pub tables: Vec<UsedTable>,
    /// The tables of which only the name is known, as `schema.table`. The name [`ANY_TABLE`] stands for all tables.
    pub unresolved: Vec<String>,
    /// The tables in which it chooses rows, and of which not even the schema is known.
    pub namesakes: Vec<Namesakes>,
    /// The statement has a LIMIT. If one of the rows that it would lock now is undone, another row may take its place.
    pub has_limit: bool,
}

/// The tables with one name, usually in any schema. Any of their rows may matter.
#[derive(Debug, Clone)]
pub struct Namesakes {
    /// In lower case. `None` stands for all tables.
    pub name: Option<String>,
    /// In lower case, if it is known.
    pub schema: Option<String>,
    /// A table that is left out because more is known of it, as lock keys name it.
    pub except: Option<String>,
    pub row_use: RowUse,
}

impl Namesakes {
    /// All tables of the database.
    pub fn all(row_use: RowUse) -> Self {
        Self { name: None, schema: None, except: None, row_use }
    }
}

impl KeyTest for Namesakes {
    fn may_be(&self, key: &LockKey) -> bool {
        let has_name = |name: &String| {
            let table = key.table().to_lowercase();
            let schema = table.strip_suffix(name).and_then(|rest| rest.strip_suffix('.'));
            schema.is_some_and(|schema| self.schema.as_ref().is_none_or(|known| known == schema))
        };
        self.name.as_ref().is_none_or(has_name) && self.except.as_deref() != Some(key.table())
    }
}

impl UsedTable {
    pub fn new(role: Role, rows: Restricted, columns: Option<Arc<[String]>>) -> Self {
        Self { role, rows, columns, position: None }
    }

    /// The parts of a question for these of its rows: that of the table, and one for each table that inherits from it. `keys`
    /// narrows only the first, because an heir's rows are locked under its own name.
    pub fn parts<'u>(&'u self, rows: &'u Restricted, keys: PartKeys<'u>) -> impl Iterator<Item = Part<'u>> {
        let row_use = if self.role == Role::Locked { RowUse::Locked } else { RowUse::Consulted };
        let own = move || Part { row_use, ..Part::matching(rows, self.columns.as_deref()) };
        let heirs = rows.entry.heirs().iter().map(move |table| Part { table, ..own() });
        std::iter::once(Part { keys, ..own() }).chain(heirs)
    }
}

impl TableUses {
    /// The rows and columns to which a write may give values that its client has read earlier.
    pub fn saved<'a>(uses: impl IntoIterator<Item = (TableUse<'a>, Arc<Entry>)>) -> Self {
        let saved = |(place, entry): (TableUse<'_>, Arc<Entry>)| {
            // A table that cannot be captured has no undecided rows.
            let table = entry.table.as_ref().ok()?;
            let columns = Some(place.saved_columns(table)).filter(|columns| !columns.is_empty())?;

            // `predicate` is the statement's usual condition on the table, except for an upsert. There it describes the existing
            // rows that the new values may conflict with.
            let restriction = Restriction { predicate: place.predicate(table), ..place.restriction() };
            Some(UsedTable::new(Role::Saved, Restricted::new(&entry, restriction), Some(columns.into())))
        };
        Self { tables: uses.into_iter().filter_map(saved).collect(), ..Self::default() }
    }

    /// The description of a read that uses only these tables, and is checked as soon as it has run. Each item is one use of a
    /// table in its text, with that table's catalog entry.
    pub fn read<'a>(uses: impl IntoIterator<Item = (TableUse<'a>, Arc<Entry>)>) -> Self {
        let used = |(place, entry): (TableUse<'_>, Arc<Entry>)| {
            // Collect the columns that it reads, and those by which row-level security chooses rows. `None` stands for all. In a
            // partition or a table with partitions (`may_share_rows`) all count, because the partition bounds may depend on any
            // column.
            let table = entry.table.as_ref().ok().filter(|_| !entry.may_share_rows());
            let columns = table
                .and_then(|table| place.read_columns(table, &entry.generated_columns()))
                .and_then(|read| entry.with_policy_columns(read));
            let rows = Restricted::new(&entry, place.restriction());
            UsedTable {
                position: Some(place.position()),
                ..UsedTable::new(Role::Read, rows, columns.map(Arc::from))
            }
        };
        Self { tables: uses.into_iter().map(used).collect(), ..Self::default() }
    }

    /// Describes a statement that may use any row of the tables in `reach`. For a read, the field `written` has the tables that
    /// it may read.
    pub fn whole(reach: &Reach) -> Self {
        let unresolved = match reach {
            Reach::Tables(tables) => tables.written.iter().cloned().collect(),
            Reach::Everything => any_table().to_vec(),
        };
        Self { unresolved, ..Self::default() }
    }

    /// Describes a statement that writes or locks rows of the tables `locked`. `is_use_of` tells whether a name in the statement,
    /// given as its dotted parts, means one of those tables. Without `conditions`, any of their rows may match.
    pub fn locked<'e>(
        conditions: Option<&Conditions>,
        locked: impl Iterator<Item = &'e Arc<Entry>>,
        is_use_of: impl Fn(&[String], &Table) -> bool,
    ) -> Self {
        let mut all = Self { has_limit: conditions.is_some_and(Conditions::has_limit), ..Self::default() };

        // With SKIP LOCKED there is nothing to check. If the undecided change were an ordinary open transaction, it would hold
        // the hidden row's lock, so the statement would skip that row anyway.
        let locked = locked.filter(|_| !conditions.is_some_and(Conditions::skips_locked));
        for (entry, table) in locked.filter_map(|entry| Some((entry, entry.table.as_ref().ok()?))) {
            let uses =
                conditions.into_iter().flat_map(Conditions::uses).filter(|one| is_use_of(&one.path(), table));

            // Each use of the table is one search. If the conditions have none, any row of the table may match.
            let mut restrictions = uses.map(|one| one.restriction());
            for by in
                restrictions.next().or_else(|| Some(Restriction::default())).into_iter().chain(restrictions)
            {
                all.add_search(Restricted::new(entry, by), RowUse::Locked);
            }
        }
        all
    }

    /// Adds a table in which the statement chooses rows to write or lock.
    pub fn add_search(&mut self, rows: Restricted, row_use: RowUse) {
        let role = if row_use == RowUse::Locked { Role::Locked } else { Role::Consulted };
        let columns = rows.depends_on.clone();
        self.tables.push(UsedTable::new(role, rows, columns));
    }

    /// The changes that may affect the statement's choice of rows. In a locked table, only a change that hides a row matters
    /// (`Hiding`), because the statement locks the rows that match. In a consulted table, a row that matches only after its
    /// change counts too. That needs `Storable`, which is all changes except additions to declared counters. A statement that
    /// reads a counter expects it to move anyway.
    pub(crate) fn searched_changes(&self) -> Changes {
        let consults = self.with_role(Role::Consulted).next().is_some()
            || self.namesakes.iter().any(|all| all.row_use == RowUse::Consulted);
        if consults { Changes::Storable } else { Changes::Hiding }
    }

    /// The parts of a question for the tables in which it chooses rows.
    pub(crate) fn searched_parts(&self) -> Vec<Part<'_>> {
        let searched = self.with_role(Role::Locked).chain(self.with_role(Role::Consulted));
        let known = searched.flat_map(|table| table.parts(&table.rows, PartKeys::All));
        known.chain(self.namesake_parts()).collect()
    }

    fn namesake_parts(&self) -> impl Iterator<Item = Part<'_>> {
        self.namesakes.iter().map(|all| Part {
            keys: PartKeys::Matching(all),
            row_use: all.row_use,
            ..Part::whole(ANY_TABLE)
        })
    }

    /// Makes all its uses of tables count as plain reads.
    pub fn into_reads(mut self) -> Self {
        self.tables.iter_mut().for_each(|table| table.role = Role::Read);
        self
    }

    /// Whether each of its tables is one that the statement's own text names, so that the text can be rewritten to read before
    /// images.
    pub fn are_all_named(&self) -> bool {
        self.unresolved.is_empty()
            && self.namesakes.is_empty()
            && self.tables.iter().all(|table| table.position.is_some())
    }

    /// Whether the statement uses no table.
    pub fn is_empty(&self) -> bool {
        self.tables.is_empty() && self.unresolved.is_empty() && self.namesakes.is_empty()
    }

    pub fn has_limit(&self) -> bool {
        self.has_limit
    }

    /// What the statement says of each use of a table.
    pub fn restricted(&self) -> impl Iterator<Item = &Restricted> {
        self.tables.iter().map(|table| &table.rows)
    }

    pub fn with_role(&self, role: Role) -> impl Iterator<Item = &UsedTable> {
        self.tables.iter().filter(move |table| table.role == role)
    }

    /// The parts of a question for the tables that are only known by name.
    pub fn unresolved_parts(&self) -> impl Iterator<Item = Part<'_>> {
        self.unresolved.iter().map(|table| Part::whole(table))
    }

    /// The parts of a question for the rows with this role that meet their conditions. `keys` narrows those of each table.
    pub fn parts<'u>(&'u self, role: Role, keys: impl Fn(&Restricted) -> PartKeys<'u>) -> Vec<Part<'u>> {
        let known = self.with_role(role).flat_map(|table| table.parts(&table.rows, keys(&table.rows)));
        known.chain(self.unresolved_parts()).chain(self.namesake_parts()).collect()
    }
}

/// The possible table names of a statement whose conditions the proxy cannot read: its words and quoted names, in lower case. The
/// splitting also yields empty strings, which are dropped because `ANY_TABLE` is the empty name.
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
