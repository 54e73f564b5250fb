//! Table definitions, keys and row images, for both dialects.
//!
//! A `Table` says what the proxy must know to capture, lock and restore a table's rows. A `Row` is one image, and `Captured` adds
//! the values that get global locks. Three kinds of values are locked:
//!
//! * the *row key*, which identifies the row;
//! * the values of the other unique keys, so that nobody takes a value which an undo must put back;
//! * the values on both sides of a foreign key, so that an undo cannot violate it.
//!
//! A value is locked in its *canonical* form (`Canonical`): bytes that are equal exactly when the database considers the values
//! equal. A *stored* column is one that is not generated. A column's number is its index in `Table::columns`.

mod column;
mod conflicts;
mod conversion;
mod datum;
mod derived;
mod expected;
mod key_builder;
mod whole_row;

pub use column::ColumnKind;
pub use conversion::Conversion;
pub use datum::Datum;
pub use derived::{ANY_VALUE, Derived, DerivedPart, Locked};
pub use expected::{GivenKeys, Intent};
pub use key_builder::KeyBytes;

use compact_str::CompactString;
use std::{collections::BTreeSet, sync::Arc};

/// A table whose rows can be captured. Generated columns are omitted, because they follow from the others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Table {
    /// The schema, as the catalog spells it.
    pub schema: String,
    /// The table, as the catalog spells it.
    pub name: String,
    /// The stored columns, in the table's order.
    pub columns: Vec<Column>,
    /// The key that identifies a row: the primary key, a NOT NULL unique key, or else [`Key::whole_row`].
    pub key: Key,
    /// The other unique keys: their values are locked as well.
    pub uniques: Vec<Key>,
    /// Keys of any kind that involve more than stored columns, such as a unique index on an expression or on a generated column.
    /// Such a key `links` if it is one side of a foreign key, and it `follows` the columns whose assignment may change it.
    pub derived: Vec<Derived>,
    /// Keys that foreign keys reference. A value is locked only when it appears or disappears, so a row can
    /// be updated while others reference it.
    pub referenced: Vec<Key>,
    /// Its foreign keys. A referenced value gets a shared lock when a row starts or stops referencing it.
    pub parents: Vec<Parent>,
    /// The AUTO_INCREMENT column, or the GENERATED ALWAYS identity column.
    pub auto_increment: Option<usize>,
    /// The visible columns' names, generated ones too, in the order of INSERT without a column list.
    pub insert_order: Vec<String>,
    /// Each column's default, if it has one. The list may be empty.
    pub defaults: Vec<Option<ColumnDefault>>,
    /// Each column's storage conversion. Empty means none.
    pub storage: Vec<Storage>,
    /// PostgreSQL: statements use ONLY, because other tables may inherit from it. False for a partitioned
    /// table.
    pub only: bool,
    /// MySQL: the functions that its server has built in.
    pub builtins: Builtins,
}

/// Which functions a server has built in, of those that only some have. On another server, such a name means a stored function.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Builtins {
    /// Only the functions that all servers have.
    #[default]
    Common,
    /// MariaDB has `MD5` and `SHA1`.
    MariaDb,
    /// MySQL 8 also has `UUID_TO_BIN` and `BIN_TO_UUID`.
    MySql8,
    /// MySQL 9.6 has moved `MD5` and `SHA1` into a component.
    MySql96,
}

impl Builtins {
    /// The names of the functions, separated by spaces.
    pub fn names(self) -> &'static str {
        match self {
            Self::Common => "",
            Self::MariaDb => "MD5 SHA SHA1",
            Self::MySql8 => "MD5 SHA SHA1 BIN_TO_UUID UUID_TO_BIN",
            Self::MySql96 => "BIN_TO_UUID UUID_TO_BIN",
        }
    }
}

/// One write to many rows of a table. A table without a key may have identical rows, and each of those is listed.
pub enum Many<'a> {
    /// The rows to insert.
    Insert(Vec<&'a Row>),
    /// The rows to delete.
    Delete(Vec<&'a Row>),
    /// The rows as they must become, and the columns that change in any of them. No key changes.
    Update(Vec<&'a Row>, Vec<usize>),
}

/// A stored column.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Column {
    /// As the catalog spells it.
    pub name: String,
    /// How it is read and written.
    pub kind: ColumnKind,
}

/// A column's default, as SQL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ColumnDefault {
    /// A literal that is equal to the value which the column stores for it, so that a lookup by it finds the row.
    Literal(String),
    /// Anything else. The server must evaluate it.
    Expression(String),
}

/// How a column converts a value when storing it, where that affects lookups.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Storage {
    /// No conversion beyond its kind.
    #[default]
    Plain,
    /// BINARY(n): padded with zero bytes.
    Filled(u32),
    /// YEAR: `'0'` is stored as 2000, 0 as 0000.
    Year,
    /// ZEROFILL: read with leading zeros.
    Padded,
    /// DECIMAL(m, n): read with exactly n decimal places.
    Scaled(u8, u8),
    /// A temporal type and its fractional digits. TIMESTAMP is a DATETIME in the session's time zone.
    Moment(Moment, u8),
}

/// The parts of a temporal type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Moment {
    /// DATE.
    Day,
    /// TIME.
    Time,
    /// DATETIME and TIMESTAMP.
    Both,
}

/// A unique key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Key {
    /// Its name; `PRIMARY` for the primary key.
    pub name: String,
    /// Its columns.
    pub parts: Vec<KeyPart>,
}

/// A foreign key of a table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Parent {
    /// The referenced table, as lock keys name it.
    pub table: Arc<str>,
    /// This table's referencing columns. The key has the name of the parent's referenced key, so that both sides lock the same
    /// value.
    pub key: Key,
}

/// A column of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyPart {
    /// Index into [`Table::columns`].
    pub column: usize,
    /// The prefix length, in characters (bytes for binary columns).
    pub prefix: Option<u32>,
}

/// An image of one row: a value per column of [`Table::columns`], in its exact form.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Row(pub Vec<Option<Datum>>);

/// A row as it was read, with its lock keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Captured {
    /// Its image.
    pub row: Row,
    /// Its canonical row key, equal exactly when the database considers the keys equal.
    pub key: Canonical,
    /// The values of the other unique keys, those without NULL.
    pub uniques: Vec<Canonical>,
    /// Its foreign key values, those without NULL.
    pub references: References,
}

/// A row's part in foreign keys.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct References {
    /// Its values that other rows may reference.
    pub referenced: Vec<Canonical>,
    /// The values that it references, each with its table.
    pub parents: Vec<(Arc<str>, Canonical)>,
}

/// The key that locks the existence of a referenced value, for either side of a foreign key. Each of `columns` is a column's name
/// in the referenced table, with the number of the matching column in the table that gets the key. They are sorted by that name,
/// so that both sides of a foreign key agree. With `same_case`, the names are compared without regard to case, and are put in
/// lower case.
pub fn referenced_key(mut columns: Vec<(String, usize)>, same_case: bool) -> Key {
    if same_case {
        columns.iter_mut().for_each(|(name, _)| *name = name.to_lowercase());
    }
    columns.sort();
    let names: Vec<&str> = columns.iter().map(|(name, _)| name.as_str()).collect();
    let name = format!("exists ({})", names.join(", "));
    let parts = columns.iter().map(|(_, column)| KeyPart { column: *column, prefix: None }).collect();
    Key { name, parts }
}

impl Row {
    /// A row of this table in which each column is NULL.
    pub fn of_nulls(table: &Table) -> Self {
        Self(table.columns.iter().map(|_| None).collect())
    }

    /// The total size of its values, in bytes.
    #[inline]
    pub fn size(&self) -> usize {
        self.0.iter().flatten().map(|value| value.len()).sum()
    }
}

impl Table {
    /// The stored column with this name. An exact match wins, because PostgreSQL's names are case-sensitive
    /// and MySQL's are not.
    pub fn column(&self, name: &str) -> Option<usize> {
        let exact = self.columns.iter().position(|c| c.name == name);
        let is_same_in_any_case = |other: &str| match name.is_ascii() && other.is_ascii() {
            true => name.eq_ignore_ascii_case(other),
            false => name.to_lowercase() == other.to_lowercase(),
        };
        exact.or_else(|| self.columns.iter().position(|c| is_same_in_any_case(&c.name)))
    }

    /// A column's storage conversion.
    pub fn storage(&self, column: usize) -> Storage {
        self.storage.get(column).copied().unwrap_or_default()
    }

    /// `schema.table`, for messages and lock keys.
    pub fn full_name(&self) -> String {
        format!("{}.{}", self.schema, self.name)
    }

    /// The values of the key's columns of a row.
    pub fn key_values<'r>(&self, row: &'r Row) -> Vec<&'r [u8]> {
        self.key.parts.iter().map(|p| row.0[p.column].as_deref().unwrap_or_default()).collect()
    }

    /// Like [`Self::key_values`], as copies.
    pub fn key_of(&self, row: &Row) -> Vec<Datum> {
        self.key.parts.iter().map(|part| row.0[part.column].clone().unwrap_or_default()).collect()
    }

    /// The table reduced to the columns of its keys, foreign keys included. A table without a row key keeps all columns, since
    /// the whole row is its key.
    pub fn keys_only(&self) -> Self {
        let used: BTreeSet<usize> = match self.is_keyless() {
            true => (0..self.columns.len()).collect(),
            false => self.keys().flat_map(|k| &k.parts).map(|p| p.column).collect(),
        };
        self.project(&Vec::from_iter(used))
    }

    /// The table with only these columns, in this order. They must include its row key. Other keys are dropped with their columns.
    pub fn project(&self, used: &[usize]) -> Self {
        let place = |column: usize| used.iter().position(|c| *c == column);
        let key = |key: &Key| {
            let part = |p: &KeyPart| Some(KeyPart { column: place(p.column)?, prefix: p.prefix });
            Some(Key { name: key.name.clone(), parts: key.parts.iter().map(part).collect::<Option<_>>()? })
        };
        Self {
            schema: self.schema.clone(),
            name: self.name.clone(),
            columns: used.iter().map(|c| self.columns[*c].clone()).collect(),
            key: key(&self.key).unwrap_or_else(Key::whole_row),
            uniques: self.uniques.iter().filter_map(key).collect(),
            derived: self.derived.clone(),
            referenced: self.referenced.iter().filter_map(key).collect(),
            parents: self
                .parents
                .iter()
                .filter_map(|p| Some(Parent { table: p.table.clone(), key: key(&p.key)? }))
                .collect(),
            auto_increment: self.auto_increment.and_then(place),
            insert_order: self.insert_order.clone(),
            defaults: used.iter().map(|c| self.defaults.get(*c).cloned().flatten()).collect(),
            storage: used.iter().map(|c| self.storage(*c)).collect(),
            only: self.only,
            builtins: self.builtins,
        }
    }

    /// Whether a key of any kind uses this column.
    pub fn is_in_a_key(&self, column: &str) -> bool {
        let at = self.column(column);
        let names = [column.to_owned()];
        self.keys().flat_map(|key| &key.parts).any(|part| Some(part.column) == at)
            || self.derived.iter().any(|key| key.follows(&names))
    }

    /// Whether a row has the same lock keys in both definitions.
    pub fn has_the_keys_of(&self, other: &Self) -> bool {
        // `insert_order` names all columns, so it is left out of the comparison.
        let [ours, theirs] =
            [self, other].map(|table| Self { insert_order: Vec::new(), ..table.keys_only() });
        ours == theirs
    }

    /// Whether the row key is its only unique key, and it is on neither side of a foreign key.
    pub fn has_only_its_key(&self) -> bool {
        self.has_no_other_unique() && !self.refers_or_is_referred_to()
    }

    /// Whether it has neither a unique key besides the row key nor a `derived` key.
    pub fn has_no_other_unique(&self) -> bool {
        self.uniques.is_empty() && self.derived.is_empty()
    }

    /// Whether it is on either side of a foreign key.
    pub fn refers_or_is_referred_to(&self) -> bool {
        !self.referenced.is_empty() || !self.parents.is_empty() || self.derived.iter().any(Derived::links)
    }

    /// Whether assigning these columns may change a foreign key value. Temporal columns may update
    /// automatically.
    pub fn assigns_references(&self, assigned: &[String]) -> bool {
        self.links().any(|key| self.assigns(key, assigned))
            || self.derived.iter().any(|key| key.links() && key.follows(assigned))
    }

    /// Whether assigning these columns may change another unique key.
    pub fn assigns_unique(&self, assigned: &[String]) -> bool {
        self.uniques.iter().any(|key| self.assigns(key, assigned))
            || self.derived.iter().any(|index| index.follows(assigned))
    }

    /// Whether assigning these columns may change a key. A temporal column may update automatically.
    fn assigns(&self, key: &Key, assigned: &[String]) -> bool {
        key.parts.iter().any(|part| {
            let column = &self.columns[part.column];
            let temporal = matches!(column.kind, ColumnKind::Temporal | ColumnKind::Timestamp);
            temporal || assigned.iter().any(|a| a.to_lowercase() == column.name.to_lowercase())
        })
    }

    /// The keys on both sides of its foreign keys.
    fn links(&self) -> impl Iterator<Item = &Key> {
        self.referenced.iter().chain(self.parents.iter().map(|parent| &parent.key))
    }

    /// The row key, unless the whole row serves as one, and the other unique keys.
    pub fn unique_keys(&self) -> impl Iterator<Item = &Key> {
        Some(&self.key).filter(|_| !self.is_keyless()).into_iter().chain(&self.uniques)
    }

    /// All keys: the row key, other unique keys, referenced keys and foreign keys.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        std::iter::once(&self.key).chain(&self.uniques).chain(self.links())
    }
}

/// A key's value in canonical form.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Canonical {
    /// The key's name.
    pub index: CompactString,
    /// Per column a kind byte, a length and the bytes by which the database compares.
    pub bytes: Datum,
    /// Formatted for display.
    pub shown: CompactString,
}
