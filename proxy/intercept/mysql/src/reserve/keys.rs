//! Finds the keys that a statement is expected to lock: in its text and parameters, or by a read without locks.
//!
//! The statement then *reserves* those keys: it waits for their global locks before it takes a row lock. A key is *given* if its
//! value stands in the statement, as in `WHERE id = 7`.
//!
//! The `Reservation` is the part of the statement's plan for this. Each of its `tables` is a pair of a catalog entry and a
//! definition with only the key columns. Its `rows` says where the text has key values, and which query finds the other rows.
//! Its queries are templates, and `fill` puts the values of this run into them. There are three sources of keys, cheapest first:
//!
//! 1. `given`: the values in the statement.
//! 2. `read`: the service account runs the statement's condition, as for `WHERE state = 'open'`.
//! 3. `further`: unique values that only the server can compute, and the rows that cascades would reach.
//!
//! The service account reads either the `Committed` version of each row, or the `Latest`, which includes uncommitted changes. A
//! key that is missed here only costs the wait: the check at the commit still finds its global lock.
//!
//! An *image* here is the server's result row with the canonical form of a key. Strings that the collation treats as equal, such
//! as `'a'` and `'A'`, have the same canonical form, and so the same global lock.

use crate::{
    link::{End, Link, TextRow},
    plan::{QueryNames, Reservation, Values},
    service_reads,
    settings::Settings,
    shared::Frontend,
};
use atone_protocol::{LockKey, Xid};
use atone_proxy_database::{Reference, Visibility};
use atone_proxy_isolation::{
    cascades::Cascading,
    locks::{Locks, lock_key},
};
use atone_sql::{
    mysql::sql::identifier,
    table::{Canonical, ColumnKind, Table},
};
use atone_undo_log::images::{mysql as mysql_images, mysql::GivenRow};

/// The most rows of one statement for which `given` asks the server for an image. The string keys of further rows are left out.
const MAX_IMAGES: usize = 200;

/// One run of a statement that is about to wait for its rows.
pub(crate) struct Expected<'a> {
    pub reservation: &'a Reservation,
    /// The text that the reservation was planned from.
    pub sql: &'a str,
    /// The literals and parameters of this run.
    pub values: &'a Values,
    /// The session's settings, such as its account and its default schema.
    pub settings: &'a Settings,
    /// The statement only adds to declared counters, and so takes locks that such updates share.
    pub is_counter_update: bool,
    /// The statement must not wait for any lock.
    pub is_nowait: bool,
}

/// The keys whose values a statement gives.
#[derive(Default)]
pub(crate) struct Given {
    /// The global locks on the keys of its own rows, and shared ones on the values that its foreign keys will reference.
    pub locks: Locks,
    /// The row keys of the parents that its new values reference by foreign keys.
    pub parents: Vec<LockKey>,
    /// The statement's condition gives a unique key, so it can match no other rows than those with that key.
    pub names_rows: bool,
}

impl<'a> Expected<'a> {
    /// The default schema for the service account's queries: the session's, or else that of the statement's first table.
    fn schema(&self) -> &str {
        self.settings.schema.as_ref().unwrap_or(&self.reservation.tables[0].1.schema)
    }

    /// The values that the statement gives for rows of its first table.
    pub(crate) fn given_rows(&self) -> Vec<GivenRow<'a>> {
        self.reservation.rows.given(&self.reservation.tables[0].1, self.values.literals())
    }

    /// The lock keys of the `given_rows`. With `with_parents`, it also gives the keys of the rows that those reference by foreign
    /// keys.
    pub(crate) async fn given(&self, link: &Link, given_rows: &[GivenRow<'_>], with_parents: bool) -> Given {
        let (entry, table) = &self.reservation.tables[0];
        let rows = &self.reservation.rows;
        let mut given = Given::default();

        // Only the server knows the canonical form of a string key, so it computes those.
        let computed = given_rows.iter().filter_map(|row| Some((row, rows.image_query(table, row)?)));
        let (computed, queries): (Vec<_>, Vec<_>) = computed.take(MAX_IMAGES).unzip();

        // If the query fails, those keys are not reserved. The `None` beside the schema selects the time zone UTC.
        let images = if queries.is_empty() {
            Vec::new()
        } else {
            service_reads::read(
                &link.frontend,
                (self.schema(), None),
                &queries.join(" UNION ALL "),
                &[Visibility::Latest],
            )
            .await
            .unwrap_or_default()
        };

        // Each row is taken once without an image, for the keys that need no query, and once more with its image if it has one.
        let computed = computed.into_iter().zip(images.into_iter().map(Some));
        for (row, image) in given_rows.iter().map(|row| (row, None)).chain(computed) {
            // `intent` says whether the statement inserts, updates, deletes or share-locks its rows, and so which locks it needs.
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

    /// The keys of the rows that the statement's condition matches now. `None` if they cannot be read.
    ///
    /// Usually both versions of the rows are read. The statement would wait for the row lock of an uncommitted change, and either
    /// version may be the one that lasts.
    ///
    /// With `names_rows`, the condition gives a unique key, as in `WHERE email = 'a'`, and the `Latest` version is enough.
    /// Suppose that only the committed version of a row has that value. The branch that is changing it will take the global lock
    /// on `'a'`, which the statement reserves anyway.
    pub(crate) async fn read(&self, link: &mut Link, names_rows: bool) -> Result<Option<Locks>, End> {
        let mut locks = Locks::default();
        let Reservation { tables, rows, query_names, .. } = self.reservation;
        let query = rows.query().and_then(|query| query.fill(self.values.literals()));
        let (Some(query), Some(names)) = (query, query_names) else { return Ok(None) };

        // The service account runs a query only if the client may read the tables and other `names` in it.
        if !service_reads::is_allowed(link, self.settings, names, &query).await? {
            return Ok(None);
        }
        let versions: &[_] =
            if names_rows { &[Visibility::Latest] } else { &[Visibility::Committed, Visibility::Latest] };
        let selected = rows.selected(&tables[0].1);
        let Some(found) = self.query(link, &query, versions).await? else { return Ok(None) };

        // For an `INSERT … SELECT`, `selected` says which key columns the query supplies, and each result row is the image of one
        // new row. For any other statement, a result row has the key columns of all tables, one table after the other.
        for row in found {
            if let Some(selected) = &selected {
                let (entry, table) = &tables[0];
                locks.given(&entry.name, &rows.keys(table, selected, Some(row)), rows.intent);
                continue;
            }
            let mut values = row.into_iter();
            for (entry, table) in tables {
                let own = values.by_ref().take(mysql_images::widths_of_keys(table)).collect();
                if let Some(row) = mysql_images::decode(table, own) {
                    locks.matched(&entry.name, &row, rows.intent);
                }
            }
        }
        Ok(Some(locks))
    }

    /// Whether [`Self::further`] may find any keys.
    pub(crate) fn may_have_further_keys(&self) -> bool {
        self.reservation.proposed.is_some() || self.reservation.cascading.is_some()
    }

    /// The unique keys that only the server can compute, and the keys of the rows that cascades would reach now. Each costs a
    /// query, so they are read only for the tables in which transactions other than `xid` have undecided rows.
    pub(crate) async fn further(&self, link: &mut Link, xid: Option<Xid>) -> Result<Locks, End> {
        let mut locks = Locks::default();
        let Reservation { tables, proposed, .. } = self.reservation;
        let (entry, _) = &tables[0];

        // `proposed` is the plan for the unique values of new rows that the text does not give. The server computes them from the
        // statement's values.
        if let Some(proposed) =
            proposed.as_ref().filter(|_| link.resource.undecided.has_holders(&entry.name, xid))
            && let Some(values) = proposed.rows.fill(self.values.literals())
        {
            for row in self.read_allowed(link, &values, &proposed.query(&values)).await? {
                locks.exclusive.extend(proposed.keys(row).iter().map(|key| lock_key(&entry.name, key)));
            }
        }

        self.add_cascaded_keys(link, xid, &mut locks).await?;
        Ok(locks)
    }

    /// Adds the keys of the rows that the statement's cascades would reach now, in the tables that have undecided rows.
    async fn add_cascaded_keys(
        &self,
        link: &mut Link,
        xid: Option<Xid>,
        locks: &mut Locks,
    ) -> Result<(), End> {
        let Reservation { tables, rows, cascading, .. } = self.reservation;
        let (entry, _) = &tables[0];
        let resource = link.resource.clone();

        // Follow each cascade that leads to a table with undecided rows (`contended`). `matching` is the query for the write's
        // own rows, and `cascade.rows` builds the query for their children from it.
        let Some(cascading) = cascading else { return Ok(()) };
        let write = Cascading { table: entry, intent: rows.intent, assigned: &cascading.assigned, xid };
        let mysql = link.mysql.clone();
        let mysql = &mysql;

        // A child table that cannot be looked up gets no reservation. The check at the commit still finds its global locks.
        let child_of =
            |key: Reference| async move { mysql.table(&key.child.0, &key.child.1).await.ok().flatten() };
        for cascade in write.contended(&resource.undecided, child_of).await {
            let Some(matching) = cascading.matching.fill(self.values.literals()) else { break };
            let Ok(child) = &cascade.child.table else { continue };

            // Read only the child's keys on stored columns. The `derived` keys are those on expressions or generated columns.
            let keys = Table { derived: Vec::new(), ..child.keys_only() };
            // The client's rights are checked only for `matching`, since the server's own cascade needs no right on the child.
            let query = mysql_images::images_of_query(&keys, &cascade.rows(&matching, identifier));
            for row in self.read_allowed(link, &matching, &query).await? {
                if let Some(row) = mysql_images::decode(&keys, row) {
                    locks.matched(&cascade.child.name, &row, cascade.intent);
                }
            }
        }
        Ok(())
    }

    /// Runs `query`, which the proxy has built around the client's SQL in `part`, if the client may run `part` itself. If it may
    /// not, or if the query fails, no rows are returned. The check at the commit still finds their global locks.
    async fn read_allowed(&self, link: &mut Link, part: &str, query: &str) -> Result<Vec<TextRow>, End> {
        let Some(names) = QueryNames::of(part) else { return Ok(Vec::new()) };
        if !service_reads::is_allowed(link, self.settings, &names, part).await? {
            return Ok(Vec::new());
        }
        Ok(self.query(link, query, &[Visibility::Latest]).await?.unwrap_or_default())
    }

    /// Has the service account run a query that contains the client's expressions, once for each of `versions`. `None` if it
    /// fails.
    async fn query(
        &self,
        link: &mut Link,
        query: &str,
        versions: &[Visibility],
    ) -> Result<Option<Vec<TextRow>>, End> {
        // Times in the query or in a key depend on the session's time zone. Asking for that zone costs a round trip, so the query
        // runs in UTC unless one of the tables has undecided rows. It may then find the wrong keys, but without undecided rows
        // there is no global lock to wait for.
        let tables = &self.reservation.tables;
        let mut columns = tables.iter().flat_map(|(_, keys)| &keys.columns);
        let has_times = mysql_images::reads_local_time(query)
            || columns.any(|column| column.kind == ColumnKind::Timestamp);
        let mut time_zone = None;
        if has_times && tables.iter().any(|(entry, _)| link.resource.undecided.has_holders(&entry.name, None))
        {
            let Some(zone) = Box::pin(service_reads::time_zone(link)).await? else { return Ok(None) };
            time_zone = Some(zone);
        }
        Ok(service_reads::read(&link.frontend, (self.schema(), time_zone.as_deref()), query, versions).await)
    }
}

/// The lock key of the parent row in `table` that a foreign key's `value` references. `None` if the table cannot be looked up, or
/// if the foreign key references other columns than those of the table's row key.
async fn row_key(frontend: &Frontend, table: &str, value: Canonical) -> Option<LockKey> {
    let (schema, name) = table.split_once('.')?;
    let entry = frontend.mysql.table(schema, name).await.ok()??;
    let Table { key, referenced, .. } = entry.table.as_ref().ok()?;
    let is_key = referenced.iter().any(|other| other.name == value.index && other.parts == key.parts);
    is_key.then(|| lock_key(table, &Canonical { index: key.name.as_str().into(), ..value }))
}
