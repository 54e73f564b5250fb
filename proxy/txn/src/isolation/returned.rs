//! The keys of the rows that a read has returned from one table.
//!
//! The server's description of a result names the table and column of each value, also through joins and subqueries. Each dialect
//! turns the values of key columns into the bytes that a row image has. A returned value is the stored one, so no collation matters.

use atone_proxy_backend::Entry;
use atone_undo_log::{
    record::Shape,
    table::{Datum, Row},
};
use std::{collections::HashSet, sync::Arc};

/// A result with more combinations of key columns than this is not compared with images. Only self-joins have several.
const MAX_COMBINATIONS: usize = 64;

/// What a reply has of one table's row key.
pub enum Returned {
    /// The key columns of each result set.
    Results(Vec<Vec<KeyColumn>>),
    /// The proxy does not have the description.
    Unknown,
}

/// A column of a result that comes from a table's row key.
pub struct KeyColumn {
    /// The index into the table's columns.
    pub column: usize,
    /// Its value in each row, as an image has it. `None` if the rows are not all known, or the type cannot be converted.
    pub values: Option<Vec<Option<Datum>>>,
}

/// Whether a changed row was among the returned ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Presence {
    Returned,
    NotReturned,
    /// The row was not returned, but the read may have named its key. It counts if the change has kept it out of the result.
    PerhapsMissed,
    /// Only the read's condition can rule the row out.
    Unknown,
}

/// The returned values of some of a key's columns.
struct KeyValues {
    columns: Vec<usize>,
    rows: HashSet<Vec<Option<Datum>>>,
}

/// The keys of the rows that a read has loaded from one table.
pub(crate) struct ReturnedKeys {
    entry: Arc<Entry>,
    key_length: usize,
    sets: Vec<KeyValues>,
    /// The answer for a row that is in no set.
    otherwise: Presence,
}

impl ReturnedKeys {
    /// `fixed` are the columns that the read's condition fixes. `None` if no result has all other columns of the key.
    pub(crate) fn of(entry: &Arc<Entry>, fixed: &[usize], results: &[Vec<KeyColumn>]) -> Option<Self> {
        let table = entry.table.as_ref().ok().filter(|table| !table.is_keyless())?;
        let key = Vec::from_iter(table.key.parts.iter().map(|part| part.column));
        let has_key = |result: &&Vec<KeyColumn>| {
            key.iter().all(|column| fixed.contains(column) || result.iter().any(|one| one.column == *column))
        };
        let sets = Vec::from_iter(results.iter().filter(has_key).map(|result| KeyValues::of(&key, result)));
        (!sets.is_empty()).then(|| Self {
            entry: entry.clone(),
            key_length: key.len(),
            sets,
            otherwise: Presence::NotReturned,
        })
    }

    /// Whether a whole key is known to be in the result.
    pub(crate) fn has_row(&self) -> bool {
        self.sets.iter().any(|set| {
            set.columns.len() == self.key_length && set.rows.iter().any(|key| key.iter().all(Option::is_some))
        })
    }

    /// The read has named keys that the result may lack.
    pub(crate) fn with_missed_rows(self) -> Self {
        Self { otherwise: Presence::PerhapsMissed, ..self }
    }

    /// Whether the row with this after image was returned.
    pub(crate) fn presence(&self, shape: &Shape, after: Option<&Row>) -> Presence {
        let (Some(after), Ok(table)) = (after, &self.entry.table) else { return self.otherwise };
        let mut presence = self.otherwise;
        for set in &self.sets {
            match shape.project(after, table, &set.columns) {
                Some(key) if !set.rows.contains(&key.0) => {}
                Some(_) if set.columns.len() == self.key_length => return Presence::Returned,
                Some(_) | None => presence = Presence::Unknown,
            }
        }
        presence
    }
}

impl KeyValues {
    fn of(key: &[usize], result: &[KeyColumn]) -> Self {
        // In a self-join the description does not say which columns belong together, so every combination counts.
        let mut columns = Vec::new();
        let mut combinations = vec![Vec::new()];
        for column in key {
            let sources: Option<Vec<_>> =
                result.iter().filter(|one| one.column == *column).map(|one| one.values.as_ref()).collect();
            if let Some(sources) =
                sources.filter(|all| (1..=MAX_COMBINATIONS).contains(&(all.len() * combinations.len())))
            {
                columns.push(*column);
                combinations = combinations
                    .iter()
                    .flat_map(|start| sources.iter().map(|next| [&start[..], &[*next]].concat()))
                    .collect();
            }
        }

        // Without any column, the one empty key matches every row.
        let mut rows = HashSet::new();
        for sources in combinations {
            let count = sources.iter().map(|values| values.len()).min().unwrap_or(1);
            rows.extend(
                (0..count).map(|row| Vec::from_iter(sources.iter().map(|values| values[row].clone()))),
            );
        }
        Self { columns, rows }
    }
}
