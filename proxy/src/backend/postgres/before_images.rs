//! Reads the last committed versions of rows. While a local transaction holds their row locks, these are its before images.

use super::{
    BackendError, Entry, Postgres,
    as_owner::Query,
    batch::{BEGIN, Request},
    owners::{assert_service, qualified},
    pool::Session,
    tx,
};
use atone_undo_log::{postgres::before_images, table::Captured};

/// Each number of keys has its own prepared statement.
const BATCHED_KEYS: usize = 32;

/// A connection that holds an advisory lock until its read has ended.
pub struct AwaitedReader {
    session: Session,
    /// The key of the lock.
    pub key: i64,
}

impl Postgres {
    /// Takes no row locks. Missing rows are omitted.
    pub async fn before_images(
        &self,
        entry: &Entry,
        rows: &[&Captured],
    ) -> Result<Vec<Captured>, BackendError> {
        self.read_committed_rows(self.query_connection().await?.0, entry, rows).await
    }

    pub async fn awaited_reader(&self) -> Result<AwaitedReader, BackendError> {
        let (mut session, key) = (self.query_connection().await?.0, rand::random::<i64>().saturating_abs());
        let lock = format!(
            "; SELECT pg_advisory_xact_lock({key}); \
             SELECT set_config('deadlock_timeout', '50ms', true) WHERE has_parameter_privilege('deadlock_timeout', 'SET')"
        );
        session.begin(&lock).await?;
        Ok(AwaitedReader { session, key })
    }

    /// Like [`Self::before_images`].
    pub async fn before_images_by(
        &self,
        reader: AwaitedReader,
        entry: &Entry,
        rows: &[&Captured],
    ) -> Result<Vec<Captured>, BackendError> {
        self.read_committed_rows(reader.session, entry, rows).await
    }

    async fn read_committed_rows(
        &self,
        mut session: Session,
        entry: &Entry,
        rows: &[&Captured],
    ) -> Result<Vec<Captured>, BackendError> {
        let (Ok(table), false) = (&entry.table, rows.is_empty()) else { return Ok(Vec::new()) };
        let key = |row: &&Captured| table.key_values(&row.row).into_iter().map(<[u8]>::to_vec).collect();
        let wanted: Vec<Vec<Vec<u8>>> = rows.iter().map(key).collect();
        if entry.postgres.runs_as_service && wanted.len() <= BATCHED_KEYS && !session.in_transaction() {
            let (name, params) = (qualified(&table.schema, &table.name), tx::parameters(entry, &wanted));
            let mut requests =
                vec![Request::command(format!("{BEGIN}; LOCK TABLE {name} IN ACCESS SHARE MODE"))];
            requests.extend((!entry.postgres.trusted).then(|| assert_service(entry, &name, &self.owners)));
            requests.extend([
                Request::new(before_images(table, wanted.len()), tx::bound(&params)),
                Request::command("ROLLBACK"),
            ]);
            match session.batch(&requests).await {
                Ok(results) => return self.decode(&mut session, entry, &results[results.len() - 2]).await,
                // The table has changed.
                Err(error) if error.refusal().is_some() => {}
                Err(error) => return Err(error),
            }
        }
        let owner = session.begin_reading(entry, (&table.schema, &table.name), &self.owners).await?;
        let mut found = Vec::with_capacity(wanted.len());
        for keys in wanted.chunks(tx::keys_per_query(table, owner.is_some())) {
            let (sql, params) = (before_images(table, keys.len()), tx::parameters(entry, keys));
            let query = Query { sql: &sql, params: &tx::bound(&params), columns: &["oid", "bytea"] };
            found.extend(session.query_as(owner.as_deref(), query).await?);
        }
        session.end_reading().await?;
        self.decode(&mut session, entry, &found).await
    }
}
