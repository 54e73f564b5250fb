//! The statements in a routine that choose rows to write or lock.
//!
//! Their conditions use variables, so they cannot be evaluated. It is enough to know which columns they depend on.

use super::{Restriction, Words};
use crate::{table::Table, token::Token};
use std::{collections::BTreeSet, ops::Range};

/// An UPDATE, DELETE, MERGE or locking read without SKIP LOCKED.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Search {
    /// The tables that it writes or joins, as written.
    pub tables: Vec<String>,
    /// The names in its conditions and its order, in lower case.
    names: BTreeSet<String>,
}

impl Search {
    /// The searches in a routine's body.
    pub(crate) fn all(sql: &str, tokens: &[Token]) -> Vec<Self> {
        let words = Words { sql: sql.as_bytes(), tokens };
        let ends = (0..tokens.len()).filter(|at| words.is_punct(*at, b';')).chain([tokens.len()]);
        let mut start = 0;
        ends.filter_map(|end| Self::of(sql, words, std::mem::replace(&mut start, end + 1)..end)).collect()
    }

    fn of(sql: &str, words: Words<'_>, statement: Range<usize>) -> Option<Self> {
        let follows = |at: usize, any| at > 0 && words.is(at - 1, any);
        let searches = |at| {
            words.is(at, "UPDATE DELETE") && (!follows(at, "KEY DO") || at > 1 && follows(at - 1, "NO"))
                || words.is(at, "SHARE") && follows(at, "FOR IN")
        };
        let skips = |at| words.is(at, "LOCKED") && follows(at, "SKIP");
        if !statement.clone().any(searches) || statement.clone().any(skips) {
            return None;
        }
        let (mut search, mut chooses) = (Self { tables: Vec::new(), names: BTreeSet::new() }, false);
        for at in statement.filter(|at| words.is_name(*at)) {
            if words.is(at, "SET SELECT RETURNING") {
                chooses = false;
            } else if words.is(at, "UPDATE FROM USING WHERE ORDER") {
                chooses = true;
            } else if follows(at, "UPDATE FROM JOIN USING ONLY IGNORE")
                && !follows(at - 1, "FOR KEY DISTINCT")
                || follows(at, "INTO") && follows(at - 1, "MERGE")
            {
                search
                    .tables
                    .push(sql[words.tokens[at].start..words.tokens[words.end_of_name(at)].end].to_owned());
            } else if chooses {
                search.names.insert(unquoted(&sql[words.tokens[at].span()]));
            }
        }
        Some(search)
    }

    /// Whether it uses a table of this name, in any schema.
    pub fn uses(&self, name: &str) -> bool {
        self.tables.iter().any(|table| table.rsplit('.').next().map(unquoted) == Some(name.to_lowercase()))
    }

    /// What it says of the rows of one of its tables.
    pub fn restriction(&self, table: &Table) -> Restriction {
        let is_named = |name: &&String| self.names.contains(&name.to_lowercase());
        let columns: Vec<_> =
            table.columns.iter().map(|column| &column.name).filter(is_named).cloned().collect();
        // A generated column may follow from any other.
        let is_known = table.insert_order.iter().filter(is_named).all(|name| columns.contains(name));
        Restriction { depends_on: is_known.then_some(columns), ..Restriction::default() }
    }
}

fn unquoted(name: &str) -> String {
    name.trim().trim_matches(['`', '"']).to_lowercase()
}
