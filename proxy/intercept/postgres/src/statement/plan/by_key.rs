//! Whether a statement names one row by a unique key. Its best plan then does not depend on its values.
//!
//! A tag makes a statement's text new in each global transaction, so the server would plan it each time. For a statement by key,
//! the proxy instead runs a *stand-in*: a copy without the tag that stays prepared (`crate::stand_in`).

use atone_proxy_database::Postgres;
use atone_proxy_io::tasks;
use atone_sql::{
    condition::Conditions,
    outline::{Outline, Verb},
};
use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

/// How long the catalog's answer is used. An outdated one can only cost time.
const TTL: Duration = Duration::from_secs(60);

/// The columns that a statement on one table equates with values, such as `id` in `WHERE id = $1`.
pub(super) struct EquatedColumns {
    table: String,
    columns: Vec<String>,
    /// When the catalog was last asked.
    asked_at: Mutex<Option<Instant>>,
    /// Its answer: the columns include a unique key. `table` has no schema, so that must hold for each table of this name.
    have_key: AtomicBool,
}

impl EquatedColumns {
    /// `None` unless the statement uses one table, and equates at least one column with a single value.
    pub(crate) fn of(conditions: &Conditions) -> Option<Arc<Self>> {
        let [place] = Vec::from_iter(conditions.uses())[..] else { return None };
        let equated = place.constants().into_iter().filter(|one| one.values.len() == 1);
        let columns = Vec::from_iter(equated.map(|one| one.column));
        if columns.is_empty() {
            return None;
        }
        let table = place.path().pop()?;
        Some(Arc::new(Self { table, columns, asked_at: Mutex::default(), have_key: false.into() }))
    }

    /// Whether they are known to include a unique key. The catalog is read in the background, so that no read waits for it.
    pub(crate) fn have_key(self: &Arc<Self>, backend: &Arc<Postgres>) -> bool {
        let mut asked_at = self.asked_at.lock().unwrap_or_else(PoisonError::into_inner);
        if asked_at.is_none_or(|at| at.elapsed() > TTL) {
            *asked_at = Some(Instant::now());
            tasks::spawn("key lookup", self.clone().load(backend.clone()));
        }
        self.have_key.load(Relaxed)
    }

    async fn load(self: Arc<Self>, backend: Arc<Postgres>) {
        match backend.has_key_among(&self.table, &self.columns).await {
            Ok(found) => self.have_key.store(found, Relaxed),
            // The server goes on planning the statement as before.
            Err(error) => tracing::debug!(table = self.table, %error, "cannot look up a table's keys"),
        }
    }
}

/// The number of result columns of a single SELECT whose list has only names: 2 for `SELECT a, t.b FROM t`. `None` for any other
/// statement, such as `SELECT * FROM t`.
///
/// A read's stand-in wraps each result column in a record, so that DDL cannot change its result types. For that it needs their
/// number. It also has another text than the client's statement, which a call such as `current_query()` would reveal.
pub(super) fn listed_columns(outline: &Outline<'_>) -> Option<usize> {
    let [query] = outline.blocks().ok()? else { return None };
    let is_name = |result: &std::ops::Range<usize>| {
        let result = outline.part(result);
        !result.is_empty() && result.indexes().all(|at| result.is_name(at) || result.is_punct(at, b'.'))
    };
    let is_plain =
        query.verb == Verb::Select && outline.statement()?.span == query.span && !query.sources.is_empty();
    (is_plain && !query.results.is_empty() && query.results.iter().all(is_name))
        .then_some(query.results.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lists_of_names_are_counted() {
        for (text, count) in [
            ("SELECT a FROM t WHERE id = $1", Some(1)),
            ("select t.a AS \"x, y\", t.\"from\" b FROM t FOR UPDATE", Some(2)),
            ("SELECT t.* FROM t", None),
            ("SELECT FROM t", None),
            ("SELECT a IS DISTINCT FROM b, c FROM t", Some(2)),
            ("SELECT current_query(), a FROM t", None),
            ("SELECT a FROM t UNION VALUES (1)", None),
        ] {
            assert_eq!(listed_columns(&atone_sql::postgres::outline(text, true).unwrap()), count, "{text}");
        }
    }
}
