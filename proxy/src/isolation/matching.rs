//! Finds the undecided rows that meet a statement's condition. The database evaluates it on their images.

use crate::backend::Entry;
use atone_undo_log::{
    condition::Restriction,
    record::Shape,
    table::{Row, Table},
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

    /// The indexes of the images that the restriction chooses. `None` if it cannot be evaluated.
    fn choose(
        &mut self,
        table: &Restricted,
        images: &[Row],
    ) -> impl Future<Output = Result<Option<Vec<usize>>, Self::Stop>> + Send;
}

/// Whether the statement would choose an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Match {
    No,
    /// Some of its condition could not be evaluated.
    Perhaps,
    Yes,
}

impl Restricted {
    pub fn table(&self) -> Option<&Table> {
        self.entry.table.as_ref().ok()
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
        let mut matches = vec![Match::Perhaps; images.len()];
        let projected = images.iter().enumerate().take(MAX_IMAGES);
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
