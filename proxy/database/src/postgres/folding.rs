//! Case folding of citext keys. Only the server knows its own rules, so it is queried. Results are cached for
//! the life of the connection pools.
//!
//! Two `citext` values that differ only in case are equal, so they must get the same global lock. Their lock key has the *folded*
//! form.
//!
//! `records` are rows in the server's binary record format. `Folds` holds what the server has computed for them, which the
//! decoder needs to build their lock keys.

use super::{BackendError, Entry, Postgres, pool::Session};
use atone_undo_log::images::postgres::{FOLD, Folds};
use std::collections::BTreeSet;
use tokio_postgres::types::Type;

impl Session {
    /// The folded values needed to decode these rows.
    pub(crate) async fn folds(&mut self, entry: &Entry, records: &[&[u8]]) -> Result<Folds, BackendError> {
        let mut folds = Folds::default();
        let (Ok(table), Some(layout)) = (&entry.table, &entry.as_postgres().layout) else { return Ok(folds) };
        let mut values: BTreeSet<&[u8]> = BTreeSet::new();
        values.extend(records.iter().flat_map(|record| layout.to_fold(table, record)));
        if values.is_empty() {
            return Ok(folds);
        }

        // `take` moves the cached values into `folds`, and leaves the others in `values`.
        let fold_cache = self.fold_cache();
        fold_cache.take(&mut values, &mut folds);
        // Ask the server for the values that were not cached. Invalid UTF-8 is left out, because it fails to decode later anyway.
        let texts: Vec<&str> = values.into_iter().filter_map(|v| std::str::from_utf8(v).ok()).collect();
        if texts.is_empty() {
            return Ok(folds);
        }
        let rows = self.query(FOLD, &[(&texts, Type::TEXT_ARRAY)]).await?;
        for (text, row) in texts.iter().zip(rows) {
            let folded: &str = self.finish(row.try_get(0))?;
            fold_cache.remember(text.as_bytes(), folded.as_bytes());
            folds.insert(text.as_bytes().to_vec(), folded.as_bytes().to_vec());
        }
        Ok(folds)
    }
}

impl Postgres {
    /// Like `Session::folds`, but it takes a connection of the service account itself, and only if a row has a value to fold. It
    /// runs no query for values that are cached.
    pub async fn folds(&self, entry: &Entry, records: &[&[u8]]) -> Result<Folds, BackendError> {
        let (Ok(table), Some(layout)) = (&entry.table, &entry.as_postgres().layout) else {
            return Ok(Folds::default());
        };
        if records.iter().all(|record| layout.to_fold(table, record).is_empty()) {
            return Ok(Folds::default());
        }
        let (mut session, _) = self.query_connection().await?;
        session.folds(entry, records).await
    }

    /// Like [`Self::folds`], plus the values that the expressions of the table's unique indexes give for each row. The rows must
    /// be complete.
    pub async fn folds_and_index_values(
        &self,
        entry: &Entry,
        records: &[&[u8]],
    ) -> Result<Folds, BackendError> {
        if entry.as_postgres().index_values.is_empty() {
            return self.folds(entry, records).await;
        }
        let (mut session, _) = self.query_connection().await?;
        let mut folds = session.folds(entry, records).await?;
        session.load_index_values(entry, &self.trusted_owners, records, &mut folds).await?;
        Ok(folds)
    }
}
