//! Reads the last committed versions of rows. While a local transaction holds their row locks, these are its before images.

use super::{
    BackendError, Entry, Postgres,
    as_owner::Query,
    batch::{BEGIN, Request},
    owners::{assert_service, qualified},
    pool::Session,
    tx,
};
use crate::catalog::expressions::Dependence;
use atone_protocol::dyn_future;
use atone_undo_log::{
    postgres::{STAMP, before_images},
    table::{Captured, Datum, Table},
};
use tokio_postgres::{Row, types::Type};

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
    #[dyn_future]
    pub async fn before_images(
        &self,
        entry: &Entry,
        rows: &[&Captured],
    ) -> Result<Vec<Captured>, BackendError> {
        self.read_committed_rows(self.query_connection().await?.0, entry, rows).await
    }

    #[dyn_future]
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
    #[dyn_future]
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
        let key = |row: &&Captured| table.key_of(&row.row);
        let wanted: Vec<Vec<Datum>> = rows.iter().map(key).collect();
        if entry.as_postgres().runs_as_service
            && entry.as_postgres().dependence < Dependence::Code
            && wanted.len() <= BATCHED_KEYS
            && !session.in_transaction()
        {
            match self.read_in_one_batch(&mut session, entry, table, &wanted).await {
                Ok(found) => return self.decode(&mut session, entry, &found).await,
                // The table has changed.
                Err(error) if error.refusal().is_some() => {}
                Err(error) => return Err(error),
            }
        }
        let runner = session.begin_reading(entry, (&table.schema, &table.name), &self.owners).await?;
        let mut found = Vec::with_capacity(wanted.len());
        for keys in wanted.chunks(tx::keys_per_query(table, runner.owner.is_some())) {
            let (sql, params) = (before_images(table, keys.len()), tx::parameters(entry, keys));
            let query = Query { sql: &sql, params: &tx::bound(&params), columns: &["oid", "bytea"] };
            found.extend(session.read_as(&runner, query).await?);
        }
        session.end_reading().await?;
        self.decode(&mut session, entry, &found).await
    }

    /// Reads the rows with these keys as the service account. The server refuses if it may no longer read the table itself.
    async fn read_in_one_batch(
        &self,
        session: &mut Session,
        entry: &Entry,
        table: &Table,
        keys: &[Vec<Datum>],
    ) -> Result<Vec<Row>, BackendError> {
        let name = qualified(&table.schema, &table.name);
        let params = tx::parameters(entry, keys);
        let is_stamped =
            entry.as_postgres().is_simple && !entry.as_postgres().trusted && !self.owners.always_run_as_owner;
        let stamped = entry.as_postgres().layout.as_ref().map(|layout| layout.oid).filter(|_| is_stamped);
        let known_stamp = stamped.and_then(|oid| session.simple_tables().stamp_of(oid, entry));

        let mut requests = vec![Request::command(format!("{BEGIN}; LOCK TABLE {name} IN ACCESS SHARE MODE"))];
        requests.extend(stamped.map(|oid| assert_stamp(oid, &name, &known_stamp)));
        if !entry.as_postgres().trusted && known_stamp.is_none() {
            requests.push(assert_service(entry, &name, &self.owners));
        }
        requests.push(Request::new(before_images(table, keys.len()), tx::bound(&params)));
        requests.push(Request::command("ROLLBACK"));
        let mut results = session.batch(&requests).await?;

        if let Some(oid) = stamped.filter(|_| known_stamp.is_none()) {
            session.simple_tables().confirmed(oid, &results[1]);
        }
        Ok(results.swap_remove(results.len() - 2))
    }
}

/// A statement that returns its stamp. It aborts the transaction unless `name` means this table, and the stamp is as `expected`.
fn assert_stamp<'a>(oid: u32, name: &'a String, expected: &'a Option<String>) -> Request<'a> {
    let sql = format!(
        "SELECT stamp, 1 / ((to_regclass($1) = '{oid}'::regclass AND ($2 IS NULL OR stamp = $2)) IS TRUE)::int4 \
         FROM (SELECT {STAMP}) s (stamp)"
    );
    Request::new(sql, vec![(name, Type::TEXT), (expected, Type::TEXT)])
}
