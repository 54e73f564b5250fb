//! Tables without a key. The whole row is the key, and equal rows are counted.
//!
//! A write to such a table removes some rows and adds others; an UPDATE does both. The undo record has one entry for
//! each copy that was added or removed.

use super::{Canonical, Captured, Key, KeyBytes, Row, Table};
use compact_str::CompactString;
use std::collections::HashMap;

impl Key {
    /// The row key of a table that has no usable one.
    pub fn whole_row() -> Self {
        Self { name: "whole row".into(), parts: Vec::new() }
    }
}

impl Table {
    /// Whether the whole row is its key.
    pub fn is_keyless(&self) -> bool {
        self.key.parts.is_empty()
    }
}

impl Canonical {
    /// The key of a row in such a table. Two are equal exactly when the images are.
    pub fn of_whole_row(row: &Row, shown: CompactString) -> Self {
        let mut bytes = KeyBytes::new();
        for value in &row.0 {
            match value {
                Some(value) => bytes.push_value(value),
                None => bytes.push_null(),
            }
        }
        Self::new(&Key::whole_row().name, &bytes, shown)
    }
}

impl Captured {
    /// The copies in `rows` that exceed the number of equal rows in `others`.
    ///
    /// If `rows` has three equal rows and `others` has one of them, two are returned.
    pub fn surplus(rows: &[Self], others: &[Self]) -> Vec<Self> {
        let mut counts: HashMap<&[u8], usize> = HashMap::new();
        others.iter().for_each(|row| *counts.entry(&row.key.bytes).or_default() += 1);
        let mut unmatched = |row: &&Self| match counts.get_mut(&*row.key.bytes) {
            Some(count @ 1..) => {
                *count -= 1;
                false
            }
            _ => true,
        };
        rows.iter().filter(&mut unmatched).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::References;

    fn row(values: [Option<&str>; 2]) -> Captured {
        let row = Row(values.map(|value| value.map(Into::into)).to_vec());
        let key = Canonical::of_whole_row(&row, "".into());
        Captured { row, key, uniques: Vec::new(), references: References::default() }
    }

    #[test]
    fn equal_rows_are_counted() {
        let [a, b, c] = [[Some("x"), None], [Some("x"), Some("")], [Some(""), Some("x")]].map(row);
        let (three, other) = ([a.clone(), a.clone(), b.clone()], [a.clone(), c.clone()]);
        assert_eq!(Captured::surplus(&three, &other), [a, b]);
        assert_eq!(Captured::surplus(&other, &three), [c]);
    }
}
