//! Finds the keys that a statement is expected to lock: in its text and parameters, or by a read without locks.

use crate::{
    backend::{Entry, Visibility},
    isolation::locks::{Locks, lock_key},
    mysql::{
        link::{End, Link, TextRow},
        plan::service_reads,
        shared::{Frontend, Settings},
    },
};
use atone_protocol::LockKey;
use atone_undo_log::{
    mysql::capture::{self, ExpectedRows},
    table::{Canonical, Table},
};
use std::sync::Arc;

/// The most rows of a statement whose string keys the server is asked for.
const MAX_IMAGES: usize = 200;

/// A table's entry, and its definition with only the key columns.
pub type Keyed = (Arc<Entry>, Table);

/// A statement that is about to run. It has at least one table.
pub struct Expected<'a> {
    pub rows: ExpectedRows<'a>,
    pub tables: &'a [Keyed],
    pub settings: &'a Settings,
    pub is_counter_update: bool,
    pub is_nowait: bool,
    /// Its text, and its parameters as literals.
    pub statement: (&'a str, &'a [String]),
}

/// The keys whose values a statement gives.
#[derive(Default)]
pub struct Given {
    pub locks: Locks,
    /// The rows that its new values reference.
    pub parents: Vec<LockKey>,
    /// Its condition gives a unique key.
    pub names_rows: bool,
}

impl Expected<'_> {
    fn schema(&self) -> &str {
        self.settings.schema.as_ref().unwrap_or(&self.tables[0].1.schema)
    }

    /// The keys whose values the statement gives and, `with_parents`, those of the rows that they reference.
    pub async fn given(&self, link: &Link, with_parents: bool) -> Given {
        let (mut given, (entry, table), rows) = (Given::default(), &self.tables[0], &self.rows);
        let computed = rows.given.iter().filter_map(|row| Some((row, rows.image_query(table, row)?)));
        let (computed, queries): (Vec<_>, Vec<_>) = computed.take(MAX_IMAGES).unzip();
        let images = if queries.is_empty() {
            Vec::new()
        } else {
            self.query(&link.frontend, &queries.join(" UNION ALL "), &[Visibility::Latest]).await
        };
        let computed = computed.into_iter().zip(images.into_iter().map(Some));
        for (row, image) in rows.given.iter().map(|row| (row, None)).chain(computed) {
            let keys = rows.keys(table, row, image);
            given.locks.given(&entry.name, &keys, rows.intent);
            given.names_rows |= keys.names_rows;
            if with_parents {
                for (parent, value) in keys.parent_rows {
                    given.parents.extend(row_key(&link.frontend, &parent, value).await);
                }
            }
        }
        given
    }

    /// The keys of the rows that match now. Unless the statement `names_rows`, it reads both versions of uncommitted changes:
    /// the statement would wait for their row locks, and either version may be the one that lasts.
    pub async fn read(&self, link: &mut Link, names_rows: bool) -> Result<Locks, End> {
        let mut locks = Locks::default();
        let Some(query) = self.rows.query() else { return Ok(locks) };
        if !service_reads::is_allowed(link, self.settings, &query).await? {
            return Ok(locks);
        }
        let versions: &[_] =
            if names_rows { &[Visibility::Latest] } else { &[Visibility::Committed, Visibility::Latest] };
        for row in self.query(&link.frontend, &query, versions).await {
            if let Some(selected) = &self.rows.selected {
                let (entry, table) = &self.tables[0];
                locks.given(&entry.name, &self.rows.keys(table, selected, Some(row)), self.rows.intent);
                continue;
            }
            let mut values = row.into_iter();
            for (entry, table) in self.tables {
                let own = values.by_ref().take(capture::widths_of_keys(table)).collect();
                if let Some(row) = capture::decode(table, own) {
                    locks.matched(&entry.name, &row, self.rows.intent);
                }
            }
        }
        Ok(locks)
    }

    /// No rows if it fails.
    async fn query(&self, frontend: &Frontend, query: &str, versions: &[Visibility]) -> Vec<TextRow> {
        service_reads::read(frontend, (self.schema(), None), query, versions).await.unwrap_or_default()
    }
}

/// The lock key of the row that has a referenced value, if that value is its key.
async fn row_key(frontend: &Frontend, table: &str, value: Canonical) -> Option<LockKey> {
    let (schema, name) = table.split_once('.')?;
    let entry = frontend.mysql.table(schema, name).await.ok()??;
    let Table { key, referenced, .. } = entry.table.as_ref().ok()?;
    let is_key = referenced.iter().any(|other| other.name == value.index && other.parts == key.parts);
    is_key.then(|| lock_key(table, &Canonical { index: key.name.clone(), ..value }))
}
