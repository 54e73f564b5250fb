//! Whether the rows that an INSERT conflicts with can be found from the values that it gives to unique keys.
//!
//! To capture an upsert, the proxy reads those rows before the statement runs. A `Derived` is a key on generated columns or
//! expressions. It is a unique index if it is `Locked::WithRow`.

use super::{ANY_VALUE, Derived, Key, KeyPart, Locked, Table};

impl Table {
    /// The reason why the proxy cannot find the rows that a REPLACE or an ON DUPLICATE KEY UPDATE would conflict with. `None` if
    /// it can find them.
    pub fn conflicts_unknown(&self) -> Option<String> {
        // The statement's values do not show which row conflicts in such an index. Either the proxy cannot compare its values as
        // the server does, which the suffix `ANY_VALUE` of its name marks. Or they depend on a column that the server sets by
        // itself (`timed`), as with `ON UPDATE CURRENT_TIMESTAMP`.
        let is_unknown = |index: &&Derived| {
            index.name.ends_with(ANY_VALUE) || index.locked == Locked::WithRow && index.timed
        };
        let has_unique_index = !self.uniques.is_empty() || self.computed_uniques().next().is_some();
        let why = match self.derived.iter().find(is_unknown) {
            Some(index) => format!(
                "its unique index {} is multi-valued, or follows from an automatic timestamp",
                index.name
            ),
            // In a table without a key, the proxy looks only for rows that equal the new ones. A row that conflicts in one unique
            // index may differ in its other columns, and would be missed.
            None if self.is_keyless() && has_unique_index => {
                "it has a unique index but no primary key".into()
            }
            None => return None,
        };
        Some(format!(
            "{why}, so the rows that an upsert would change cannot be found (use UPDATE, then INSERT)"
        ))
    }

    /// Its unique indexes on generated columns or expressions. The parts of each key are the stored columns that decide its values.
    pub fn computed_uniques(&self) -> impl Iterator<Item = Key> {
        self.derived.iter().filter(|index| index.locked == Locked::WithRow).map(|index| {
            let inputs = index.from.iter().filter_map(|name| self.column(name));
            Key {
                name: index.name.as_str().into(),
                parts: inputs.map(|column| KeyPart { column, prefix: None }).collect(),
            }
        })
    }

    /// Whether it has no key of any kind, so that a new row depends on no other.
    pub fn takes_any_row(&self) -> bool {
        self.is_keyless()
            && self.uniques.is_empty()
            && self.derived.is_empty()
            && self.parents.is_empty()
            && self.referenced.is_empty()
            && self.auto_increment.is_none()
    }
}
