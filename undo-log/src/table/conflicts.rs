//! Whether the rows that an INSERT conflicts with can be found from the values that it gives to unique keys.

use super::{ANY_VALUE, Key, Locked, Table};

impl Key {
    /// Why a table's rows cannot be found by this key, if they cannot.
    pub fn unsearchable(&self) -> Option<String> {
        let prefix = self.parts.iter().any(|part| part.prefix.is_some());
        prefix.then(|| format!("its unique index {} covers only a prefix of a column", self.name))
    }
}

impl Table {
    /// Why the rows that REPLACE or ON DUPLICATE KEY UPDATE conflict with cannot be found, if they cannot.
    pub fn conflicts_unknown(&self) -> Option<String> {
        let derived =
            self.derived.iter().find(|key| key.locked == Locked::WithRow || key.name.ends_with(ANY_VALUE));
        let why = match derived {
            Some(key) => format!("its unique index {} is on a generated column or an expression", key.name),
            None if self.is_keyless() && !self.uniques.is_empty() => {
                "it has a unique index but no primary key".into()
            }
            None => self.uniques.iter().chain([&self.key]).find_map(Key::unsearchable)?,
        };
        Some(format!(
            "{why}, so the rows that an upsert would change cannot be found (use UPDATE, then INSERT)"
        ))
    }
}
