//! Key values that only the server can compute: folded citext, and the values of index expressions.
//!
//! To *fold* a `citext` value is to put it in lower case as the server does, so that equal values get the same lock key.

use super::binary::{Value, record};
use std::{collections::BTreeMap, sync::Arc};

/// The server-computed values for a set of rows.
#[derive(Debug, Clone, Default)]
pub struct Folds {
    /// The folded form of each value of [`super::Form::Folded`].
    folded: BTreeMap<Vec<u8>, Vec<u8>>,
    /// For each row in binary form: the names of its unique indexes' expressions, and their values as one binary record. See
    /// [`super::IndexValues`].
    indexed: BTreeMap<Vec<u8>, (IndexNames, Vec<u8>)>,
}

/// The names of such a record's fields.
pub type IndexNames = Arc<[String]>;

impl Folds {
    /// Stores a value's folded form.
    pub fn insert(&mut self, value: Vec<u8>, folded: Vec<u8>) {
        self.folded.insert(value, folded);
    }

    /// A value's folded form.
    pub fn get(&self, value: &[u8]) -> Option<&[u8]> {
        self.folded.get(value).map(Vec::as_slice)
    }

    /// The number of folded values.
    pub fn len(&self) -> usize {
        self.folded.len()
    }

    /// Whether there are no folded values.
    pub fn is_empty(&self) -> bool {
        self.folded.is_empty()
    }

    /// Stores the values of a row's index expressions. `held` is a binary record whose fields have these `names`.
    pub fn insert_row(&mut self, row: &[u8], names: &IndexNames, held: Vec<u8>) {
        self.indexed.insert(row.to_vec(), (names.clone(), held));
    }

    /// The values of this row's index expressions, by name. It is empty if none were stored.
    pub(super) fn of_row(&self, row: &[u8]) -> Others<'_> {
        let Some((names, held)) = self.indexed.get(row) else { return Others::new() };
        names.iter().map(String::as_str).zip(record(held).unwrap_or_default()).collect()
    }
}

/// Key values that images omit, by name: generated columns and index expressions.
pub(super) type Others<'r> = BTreeMap<&'r str, Value<'r>>;
