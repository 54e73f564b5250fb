//! The keys of the rows that a read has returned from one table.
//!
//! The outline says where the result has each column of the key. A column that has the stored values is compared with the images
//! byte by byte, so no collation matters. In a larger value, such as JSON, the key is looked for among the words of its text.

use super::table_uses::{LoadedRows, TableUses};
use atone_proxy_backend::Entry;
use atone_undo_log::{
    condition::{Form, Place},
    record::Shape,
    table::{ColumnKind, Datum, Row},
};
use std::{collections::HashSet, sync::Arc};

/// A result with more combinations of key columns than this is not compared with images. Only self-joins have several.
const MAX_COMBINATIONS: usize = 64;

/// The values of one result column, row by row. Each is `None` for NULL.
pub type ColumnValues = Vec<Option<Datum>>;

/// One result of a statement, as its protocol has sent it.
pub trait ResultSet {
    /// The number of its columns.
    fn width(&self) -> usize;

    /// Whether the server describes the column at this position as that column of that table.
    fn is_from(&self, position: usize, entry: &Entry, column: usize) -> bool;

    /// The values at a position, as an image has them in a column of this kind. `None` if the rows are not all known, or if the
    /// type cannot be converted.
    fn stored_values(&self, position: usize, kind: &ColumnKind) -> Option<ColumnValues>;

    /// The same values as text, in a character set that includes ASCII.
    fn texts(&self, position: usize) -> Option<ColumnValues>;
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

/// What one result has of a key.
#[derive(Default)]
struct KeyValues {
    /// The columns whose stored values are known, and the combinations of those.
    columns: Vec<usize>,
    rows: HashSet<Vec<Option<Datum>>>,
    /// The columns that are known only as text, each with the words of that.
    words: Vec<(usize, HashSet<Vec<u8>>)>,
}

/// The keys of the rows that a read has loaded from one table.
pub struct ReturnedKeys {
    entry: Arc<Entry>,
    key_length: usize,
    sets: Vec<KeyValues>,
    /// The reply has further results, of which one may belong to another statement.
    is_one_of_several: bool,
    /// The answer for a row that is in no set.
    otherwise: Presence,
}

/// The runs of letters and digits in a text, in lower case and without leading zeros.
fn words_of(text: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let words = text.split(|byte| !byte.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    words.map(|word| word.iter().skip_while(|byte| **byte == b'0').map(u8::to_ascii_lowercase).collect())
}

/// A load whose keys are to be found in a reply.
#[derive(Clone, Copy)]
pub struct WantedKeys<'a> {
    pub(crate) uses: &'a TableUses,
    pub(crate) load: &'a LoadedRows,
}

impl WantedKeys<'_> {
    pub fn uses(&self) -> &TableUses {
        self.uses
    }

    /// Their values in these results. `None` if no result is the load's own, so that they rule no row out.
    pub fn among(self, results: &[impl ResultSet]) -> Option<ReturnedKeys> {
        let entry = &self.load.rows.entry;
        let sets = Vec::from_iter(results.iter().filter_map(|result| self.values_in(result)));
        (!sets.is_empty()).then_some(ReturnedKeys {
            entry: entry.clone(),
            key_length: entry.table.as_ref().ok()?.key.parts.len(),
            sets,
            is_one_of_several: results.len() > 1,
            otherwise: Presence::NotReturned,
        })
    }

    fn positions(&self, result: &impl ResultSet, place: Place) -> Vec<usize> {
        match place {
            Place::At { position, width } => Vec::from_iter((width == result.width()).then_some(position)),
            Place::Described { table, column } => {
                let is_from = |at: &usize| {
                    self.uses.entries[table].as_ref().is_some_and(|entry| result.is_from(*at, entry, column))
                };
                (0..result.width()).filter(is_from).collect()
            }
        }
    }

    /// `None` if the result lacks a column of the key.
    fn values_in(&self, result: &impl ResultSet) -> Option<KeyValues> {
        let table = self.load.rows.table()?;
        let mut found = KeyValues::default();
        let mut sources = Vec::new();
        let mut combinations = vec![Vec::new()];
        for returned in &self.load.returned {
            let mut places =
                returned.places.iter().map(|(form, place)| (*form, self.positions(result, *place)));
            let (form, positions) = places.find(|(_, positions)| !positions.is_empty())?;
            let kind = &table.columns[returned.column].kind;
            let stored =
                positions.iter().map(|at| result.stored_values(*at, kind).filter(|_| form == Form::Same));

            // In a self-join the description does not say which columns belong together, so every combination counts.
            if let Some(stored) = stored.collect::<Option<Vec<_>>>() {
                if stored.len() * combinations.len() <= MAX_COMBINATIONS {
                    let new = sources.len()..sources.len() + stored.len();
                    combinations = combinations
                        .iter()
                        .flat_map(|start| new.clone().map(|next| [&start[..], &[next]].concat()))
                        .collect();
                    sources.extend(stored);
                    found.columns.push(returned.column);
                }
            } else if let Some(texts) =
                positions.iter().map(|at| result.texts(*at)).collect::<Option<Vec<_>>>()
            {
                // Under a collation, a letter beyond ASCII may equal one within it.
                let texts = texts.iter().flatten().flatten();
                if form != Form::Equal || texts.clone().all(|text| text.is_ascii()) {
                    found.words.push((returned.column, texts.flat_map(|text| words_of(text)).collect()));
                }
            }
        }

        // Without any column, the one empty key matches every row.
        for combination in combinations {
            let count = combination.iter().map(|source| sources[*source].len()).min().unwrap_or(1);
            found.rows.extend(
                (0..count).map(|row| {
                    Vec::from_iter(combination.iter().map(|source| sources[*source][row].clone()))
                }),
            );
        }
        Some(found)
    }
}

impl ReturnedKeys {
    pub(crate) fn is_one_of_several(&self) -> bool {
        self.is_one_of_several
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
        let lacks_word = |(column, words): &(usize, HashSet<Vec<u8>>)| {
            let value = shape.place_of(table, *column).and_then(|at| after.0[at].as_ref());
            let text = value.and_then(|value| table.columns[*column].kind.text_of_key(value));
            text.is_some_and(|text| words_of(text.as_bytes()).any(|word| !words.contains(&word)))
        };
        let mut presence = self.otherwise;
        for set in self.sets.iter().filter(|set| !set.words.iter().any(lacks_word)) {
            match shape.project(after, table, &set.columns) {
                Some(key) if !set.rows.contains(&key.0) => {}
                Some(_) if set.columns.len() == self.key_length => return Presence::Returned,
                Some(_) | None => presence = Presence::Unknown,
            }
        }
        presence
    }
}
