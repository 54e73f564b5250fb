//! What a statement reads of each table, and which columns it saves. This is worked out once for each plan.

use crate::isolation::matching::Restricted;
use atone_protocol::view::ANY_TABLE;
use atone_proxy_backend::Entry;
use atone_proxy_io::wire::postgres::result_rows::ResultColumn;
use atone_undo_log::{
    condition::{Conditions, Naming, Restriction, TableUse},
    counter::SetItem,
};
use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock, Mutex, OnceLock, PoisonError};

/// For each use of a table in a statement, its catalog entry. `None` for a view, a common table expression or a temporary table.
type Entries = Vec<Option<Arc<Entry>>>;

/// Some rows and columns of one table.
#[derive(Debug)]
pub(super) struct TablePart {
    /// The conditions have markers in place of the statement's values.
    pub rows: Restricted,
    /// `None` stands for all.
    pub columns: Option<Vec<String>>,
    /// How the condition names rows. `None` if there is a condition that the proxy cannot read.
    pub naming: Option<Naming>,
    /// The columns that the condition fixes.
    pub fixed: Vec<usize>,
}

/// The tables of one statement.
#[derive(Debug)]
pub enum TableUses {
    Known(Box<KnownUses>),
    /// The proxy cannot read the statement's conditions or names. The statement may then use any row of the tables that it names.
    Opaque,
}

/// The tables of a statement whose conditions the proxy can read.
#[derive(Debug, Default)]
pub struct KnownUses {
    /// What the statement reads besides the rows that it writes.
    pub(super) read: Vec<TablePart>,
    /// For an UPDATE: its rows, and the columns that it sets to a literal or parameter.
    pub(super) saved: Vec<TablePart>,
    /// The tables that a name in the statement may mean, and of which nothing else is known.
    pub(super) unresolved: Vec<String>,
    /// PostgreSQL: the description of the result, once a session has had to ask for it.
    pub description: OnceLock<Vec<ResultColumn>>,
}

impl TablePart {
    /// Whether the statement has a condition on a column of this table, or may have.
    pub(crate) fn is_restricted(&self) -> bool {
        self.naming.is_none() || self.rows.by.filter.is_some() && !self.rows.by.columns.is_empty()
    }

    /// Any row and column of a table.
    pub(crate) fn whole(entry: Arc<Entry>, naming: Option<Naming>) -> Self {
        Self {
            rows: Restricted { entry, by: Restriction::default() },
            columns: None,
            naming,
            fixed: Vec::new(),
        }
    }

    fn of(place: TableUse<'_>, entry: &Arc<Entry>, columns: Option<Vec<String>>) -> Option<Self> {
        let table = entry.table.as_ref().ok()?;
        // An after image would compete with its own row for a place within a limit.
        let by = Restriction { first: None, ..place.restriction(table) };
        Some(Self {
            rows: Restricted { entry: entry.clone(), by },
            columns,
            naming: Some(place.naming(table)),
            fixed: place.fixed_columns(table),
        })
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

impl TableUses {
    /// The uses of a statement whose conditions the proxy cannot read.
    pub fn opaque() -> Arc<Self> {
        Arc::new(Self::Opaque)
    }

    fn new(conditions: &Conditions, entries: &Entries, set_list: Option<&[SetItem]>) -> Self {
        let mut uses = KnownUses::default();
        for (place, entry) in conditions.uses().zip(entries) {
            let Some(entry) = entry else { continue };
            let Ok(table) = &entry.table else { continue };
            if place.is_target() {
                let names = set_list.unwrap_or_default().iter().filter_map(SetItem::column_set_to_constant);
                let columns = Vec::from_iter(
                    names.filter_map(|name| Some(table.columns[table.column(name)?].name.clone())),
                );
                if !columns.is_empty() {
                    uses.saved.extend(TablePart::of(place, entry, Some(columns)));
                }
            } else if !(place.skips_locked() || conditions.is_query() && place.is_locked()) {
                uses.read.extend(TablePart::of(place, entry, place.used_columns(table)));
            }
        }
        Self::Known(Box::new(uses))
    }
}

/// The latest [`TableUses`] of a plan. `K` is whatever else its conditions depend on.
pub struct UsesCache<K>(Mutex<Option<Cached<K>>>);

struct Cached<K> {
    key: K,
    entries: Entries,
    uses: Arc<TableUses>,
}

impl<K> Default for UsesCache<K> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<K: PartialEq> UsesCache<K> {
    /// The uses for these entries. The catalog makes a new entry whenever it reads a definition again, so DDL needs no message here.
    pub fn get_or_build(
        &self,
        key: K,
        conditions: &Conditions,
        entries: Entries,
        set_list: Option<&[SetItem]>,
    ) -> Arc<TableUses> {
        let latest = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let address = |entry: &Option<Arc<Entry>>| entry.as_ref().map(Arc::as_ptr);
        if let Some(cached) = &*latest()
            && cached.key == key
            && cached.entries.iter().map(address).eq(entries.iter().map(address))
        {
            return cached.uses.clone();
        }
        let uses = Arc::new(TableUses::new(conditions, &entries, set_list));
        *latest() = Some(Cached { key, entries, uses: uses.clone() });
        uses
    }
}
