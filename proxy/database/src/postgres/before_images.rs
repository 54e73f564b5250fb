//! Reads the last committed versions of rows. While a local transaction holds their row locks, these are its before images.
//!
//! The read runs on a connection of the service account, which does not see the client's uncommitted changes. Even a SELECT can
//! run code of the table's owner, such as a function in an index expression. So it runs as the service account only if the owner
//! is *trusted* (`super::owners`). Otherwise it runs inside a temporary SECURITY DEFINER function that belongs to the owner.
//!
//! `Entry` is the catalog's description of the table. `Captured` is a row image with its lock keys.

use super::{
    BackendError, Entry, Postgres,
    as_owner::{Definition, Query},
    batch::{BEGIN, Request},
    owner_function::{CHECK_SESSION, Texts},
    owners::{assert_owner, assert_trusted_to_read, qualified},
    parameter_types::FIRST_USER_OID,
    pool::Session,
    tx,
};
use crate::catalog::expressions::Dependence;
use atone_protocol::dyn_future;
use atone_proxy_config::TrustedOwners;
use atone_sql::table::{Captured, Datum, Table};
use atone_undo_log::images::postgres::before_images;
use tokio_postgres::Row;

/// The most keys that are read in one round trip. Each number of keys has its own prepared statement.
const BATCHED_KEYS: usize = 32;
/// The types of the columns that the query for the images returns.
const COLUMNS: &[&str] = &["oid", "bytea"];

/// A connection that holds an advisory lock until its read has ended. The client's session *awaits* the read by waiting for that
/// lock.
pub struct AwaitedReader {
    session: Session,
    /// The key of the lock.
    pub key: i64,
}

impl Postgres {
    /// Reads the committed version of each of `rows`, by its key. It takes no row locks. Missing rows are omitted.
    #[dyn_future]
    pub async fn before_images(
        &self,
        entry: &Entry,
        rows: &[&Captured],
    ) -> Result<Vec<Captured>, BackendError> {
        let (session, _primary) = self.query_connection().await?;
        self.read_committed_rows(session, entry, rows).await
    }

    /// Opens a reader, and takes its advisory lock. The client's session waits for that lock during the read. If the read then
    /// waits behind DDL that waits for the client, the server's deadlock check can see the cycle. The reader shortens its
    /// `deadlock_timeout` if it may, so that this check runs soon.
    #[dyn_future]
    pub async fn awaited_reader(&self) -> Result<AwaitedReader, BackendError> {
        let (mut session, _primary) = self.query_connection().await?;
        let key = rand::random::<i64>().saturating_abs();
        let lock = format!(
            "; SELECT pg_advisory_xact_lock({key}); \
             SELECT set_config('deadlock_timeout', '50ms', true) WHERE has_parameter_privilege('deadlock_timeout', 'SET')"
        );
        session.begin(&lock).await?;
        Ok(AwaitedReader { session, key })
    }

    /// Like [`Self::before_images`], but on the connection of `reader`. The end of the read releases its advisory lock.
    #[dyn_future]
    pub async fn before_images_by(
        &self,
        reader: AwaitedReader,
        entry: &Entry,
        rows: &[&Captured],
    ) -> Result<Vec<Captured>, BackendError> {
        self.read_committed_rows(reader.session, entry, rows).await
    }

    /// Reads the committed versions of these rows, with the role that may read their table.
    async fn read_committed_rows(
        &self,
        mut session: Session,
        entry: &Entry,
        rows: &[&Captured],
    ) -> Result<Vec<Captured>, BackendError> {
        let Ok(table) = &entry.table else { return Ok(Vec::new()) };
        if rows.is_empty() {
            return Ok(Vec::new());
        }
        let key = |row: &&Captured| table.key_of(&row.row);
        let wanted: Vec<Vec<Datum>> = rows.iter().map(key).collect();

        // Try a single round trip, if the keys are few and no expression of the table calls a function that may run SQL
        // (`Dependence::Code`). Such a function needs a search path, which only the slower way sets. The single round trip begins
        // and ends its own transaction, so it does not suit an `AwaitedReader`, whose transaction is open already.
        if entry.as_postgres().dependence < Dependence::Code
            && wanted.len() <= BATCHED_KEYS
            && !session.in_transaction()
        {
            // `Ok(None)` sends the read the slower way, as when the entry has no owner to run as and is not trusted either.
            let read = match &entry.as_postgres().runs_as_owner {
                Some(owner) => self.read_as_owner(&mut session, entry, table, &wanted, owner).await,
                None if entry.as_postgres().trusted => {
                    read_as_service(&mut session, entry, table, &wanted, &self.trusted_owners).await.map(Some)
                }
                None => Ok(None),
            };
            match read {
                Ok(Some(found)) => return self.decode(&mut session, entry, &found).await,
                Ok(None) => {}
                // The table or the owner's function has changed. The slower way below looks both up again.
                Err(error) if error.refusal().is_some() || (session.is_spoiled && error.is_permanent()) => {}
                Err(error) => return Err(error),
            }

            // A spoiled connection is in an unknown state, and is closed when it is dropped.
            if session.is_spoiled {
                drop(session);
                session = self.query_connection().await?.0;
            }
        }

        // Otherwise lock the table, find out who may read it, and read the keys in chunks. `runner` is that role with its
        // settings. `decode` turns the server's binary rows into images.
        let runner = session.begin_reading(entry, (&table.schema, &table.name), &self.trusted_owners).await?;
        let mut found = Vec::with_capacity(wanted.len());
        for keys in wanted.chunks(tx::keys_per_query(table, runner.owner.is_some())) {
            let sql = before_images(table, keys.len());
            let params = tx::parameters(entry, keys);
            let query = Query { sql: &sql, params: &tx::bound(&params), columns: COLUMNS };
            found.extend(session.read_as(&runner, query).await?);
        }
        session.end_reading().await?;
        self.decode(&mut session, entry, &found).await
    }

    /// Reads the rows with these keys as the table's owner, in one round trip. Returns `None` if the caller must take the slower
    /// way, with one statement after the other.
    async fn read_as_owner(
        &self,
        session: &mut Session,
        entry: &Entry,
        table: &Table,
        keys: &[Vec<Datum>],
        owner: &String,
    ) -> Result<Option<Vec<Row>>, BackendError> {
        // The server checks a value of a user's type, such as a domain, before the function begins. That could run the user's
        // code as the service account.
        let values = tx::parameters(entry, keys);
        if values.iter().any(|(_, kind)| kind.oid() >= FIRST_USER_OID) {
            return Ok(None);
        }
        let sql = before_images(table, keys.len());
        let statements = [Query { sql: &sql, params: &tx::bound(&values), columns: COLUMNS }];

        // The function needs no search path, because this table's expressions call no function that may run SQL. It has the query
        // in its body, so that the server keeps its plan.
        let call = session.plan_call(owner, "", &statements, Texts::InBody).await?;

        // The connection may have this function from an earlier read (`Kept`). Otherwise the function is created and committed
        // first, because the read's rollback would drop it.
        let name = match session.definition_of(&call.function).await? {
            Definition::Kept(name) => name,
            Definition::New(new) => {
                session.run(&new.definition).await?;
                let name = new.name.clone();
                session.owner_functions().add(call.function.clone(), new);
                session.owner_functions().committed();
                name
            }
        };

        let table_name = qualified(&table.schema, &table.name);

        // `assert_owner` aborts the transaction if the read could run code of another role than this owner. The rollback takes
        // back all that the owner's code may have done to the session, except for advisory locks and prepared statements.
        // `CHECK_SESSION` covers these two. The rows are the result of the third request.
        let requests = [
            Request::command(format!("{BEGIN}; LOCK TABLE {table_name} IN ACCESS SHARE MODE")),
            assert_owner(entry, &table_name, owner, &self.trusted_owners),
            call.request(&Definition::Kept(name)),
            Request::command(format!("ROLLBACK; {CHECK_SESSION}")),
        ];
        let results = session.batch(&requests).await;
        // After an error, `CHECK_SESSION` has either failed or its result is unknown. So the connection must not be used again.
        session.is_spoiled |= results.is_err();
        Ok(Some(results?.swap_remove(2)))
    }
}

/// Reads the rows with these keys of a trusted owner's table as the service account, in one round trip.
async fn read_as_service(
    session: &mut Session,
    entry: &Entry,
    table: &Table,
    keys: &[Vec<Datum>],
    trusted: &TrustedOwners,
) -> Result<Vec<Row>, BackendError> {
    let name = qualified(&table.schema, &table.name);
    let params = tx::parameters(entry, keys);

    // The table may have got another owner since `entry` was read. The assertion then aborts the transaction before the read.
    let requests = [
        Request::command(format!("{BEGIN}; LOCK TABLE {name} IN ACCESS SHARE MODE")),
        assert_trusted_to_read(entry, &name, trusted),
        Request::query(before_images(table, keys.len()), tx::bound(&params)),
        Request::command("ROLLBACK"),
    ];
    Ok(session.batch(&requests).await?.swap_remove(2))
}
