//! Finds the undecided rows that meet a statement's condition. The database evaluates it on their images.
//!
//! Most conditions equate a column with a constant. The proxy tests that itself, so the database sees only the few images that pass.

use super::locks::lock_key;
use atone_protocol::LockKey;
use atone_proxy_backend::Entry;
use atone_undo_log::{
    condition::{Equality, Restriction},
    record::Shape,
    table::{Datum, Row, Table},
};
use std::sync::Arc;

/// The most images in one query.
const IMAGES_PER_QUERY: usize = 500;
/// The most images that are evaluated for one table. Further ones count as matches.
const MAX_IMAGES: usize = 10_000;

/// A table, and a statement's conditions on it.
#[derive(Debug, Clone)]
pub struct Restricted {
    pub entry: Arc<Entry>,
    pub by: Restriction,
}

/// The dialect's way to evaluate a condition.
pub trait Evaluator {
    /// What ends the statement or the session.
    type Stop;

    /// The equality's constant as an image would have it, for `ColumnKind::equals`. `None` if only the server can compare it.
    fn image_value(&self, table: &Restricted, equality: &Equality) -> Option<Datum>;

    /// The indexes of the images that the restriction chooses. `None` if it cannot be evaluated.
    fn choose(
        &mut self,
        table: &Restricted,
        images: &[Row],
    ) -> impl Future<Output = Result<Option<Vec<usize>>, Self::Stop>> + Send;
}

/// The evaluator for a question that needs none. Every condition counts as true.
pub struct Unevaluated;

impl Evaluator for Unevaluated {
    type Stop = std::convert::Infallible;

    fn image_value(&self, _: &Restricted, _: &Equality) -> Option<Datum> {
        None
    }

    async fn choose(&mut self, _: &Restricted, _: &[Row]) -> Result<Option<Vec<usize>>, Self::Stop> {
        Ok(None)
    }
}

/// Whether the statement would choose an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Match {
    No,
    /// Some of its condition could not be evaluated.
    Perhaps,
    Yes,
}

/// Whether an image has these values in the columns that a condition fixes.
fn compare(table: &Table, fixed: &[(usize, Datum)], shape: &Shape, image: &Row) -> Match {
    let mut found = Match::Yes;
    for (column, value) in fixed {
        // The image may be older than its column's definition.
        let is_equal = shape.place_of(table, *column).and_then(|at| match &image.0[at] {
            Some(stored) => table.columns[*column].kind.equals(stored, value),
            None => Some(false),
        });
        match is_equal {
            Some(true) => {}
            Some(false) => return Match::No,
            None => found = Match::Perhaps,
        }
    }
    found
}

impl Restricted {
    pub fn table(&self) -> Option<&Table> {
        self.entry.table.as_ref().ok()
    }

    /// The columns whose value the condition fixes, each with that value as an image has it.
    fn fixed_values(&self, evaluator: &impl Evaluator) -> Vec<(usize, Datum)> {
        // Without its filter, the session may not evaluate any of it.
        let equalities = self.by.equalities.iter().filter(|_| self.by.filter.is_some());
        equalities.filter_map(|one| Some((one.column, evaluator.image_value(self, one)?))).collect()
    }

    /// The lock key of the only row that can match, if the condition fixes the whole row key.
    pub(crate) fn only_row(&self, evaluator: &impl Evaluator) -> Option<LockKey> {
        let table = self.table().filter(|table| !table.is_keyless())?;
        let mut row = Row(vec![None; table.columns.len()]);
        for (column, value) in self.fixed_values(evaluator) {
            row.0[column] = Some(value);
        }
        if table.key.parts.iter().any(|part| row.0[part.column].is_none()) {
            return None;
        }
        let key = self.entry.key_of(table, &row)?;
        Some(lock_key(&self.entry.name, &key))
    }

    /// Whether each of these images may meet the condition. If that only equates columns with values, the server is not asked.
    pub async fn may_match<E: Evaluator>(
        &self,
        evaluator: &mut E,
        images: &[(&Shape, &Row)],
    ) -> Result<Vec<bool>, E::Stop> {
        if let Some(table) = self.table().filter(|_| self.by.has_only_equalities && !images.is_empty()) {
            let fixed = self.fixed_values(evaluator);
            if fixed.len() == self.by.equalities.len() {
                let certain =
                    images.iter().map(|(shape, image)| match compare(table, &fixed, shape, image) {
                        Match::No => Some(false),
                        Match::Perhaps => None,
                        Match::Yes => Some(true),
                    });
                if let Some(all) = certain.collect() {
                    return Ok(all);
                }
            }
        }
        Ok(self.matches(evaluator, images).await?.into_iter().map(|found| found != Match::No).collect())
    }

    /// Judges each of these images of the table.
    pub async fn matches<E: Evaluator>(
        &self,
        evaluator: &mut E,
        images: &[(&Shape, &Row)],
    ) -> Result<Vec<Match>, E::Stop> {
        let chosen = if self.by.is_exact { Match::Yes } else { Match::Perhaps };
        let Some(table) = self.table().filter(|_| self.by.filter.is_some() || self.by.first.is_some()) else {
            return Ok(vec![chosen; images.len()]);
        };
        if images.is_empty() {
            return Ok(Vec::new());
        }

        // Rule out the images that have another value in a column that the condition fixes.
        let fixed = self.fixed_values(evaluator);
        let mut matches = Vec::from_iter(images.iter().map(|(shape, image)| {
            if compare(table, &fixed, shape, image) == Match::No { Match::No } else { Match::Perhaps }
        }));

        // The server judges the others.
        let projected =
            images.iter().enumerate().filter(|(at, _)| matches[*at] != Match::No).take(MAX_IMAGES);
        let (places, rows): (Vec<_>, Vec<_>) = projected
            .filter_map(|(at, (shape, image))| Some((at, shape.project(image, table, &self.by.columns)?)))
            .unzip();
        for (places, rows) in places.chunks(IMAGES_PER_QUERY).zip(rows.chunks(IMAGES_PER_QUERY)) {
            let Some(found) = evaluator.choose(self, rows).await? else { break };
            places.iter().for_each(|at| matches[*at] = Match::No);
            found.iter().filter_map(|at| places.get(*at)).for_each(|at| matches[*at] = chosen);
        }
        Ok(matches)
    }
}
