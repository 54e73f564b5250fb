//! Connection pools of the service account for one PostgreSQL server.
//!
//! Only idle connections are reused. One that is dropped during a query or transaction is closed, and the
//! server rolls back.

use super::{
    BackendError, CONNECT_TIMEOUT, Connector, IdentityQuery, PoolLimits, folding::FoldCache,
    index_values::IndexValueCache,
};
use std::{
    ops::Deref,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore};
use tokio_postgres::{
    Client, Row, Statement,
    types::{ToSql, Type},
};

/// The connections to one server.
#[derive(Clone)]
pub struct Pools {
    /// For transactions, which may wait for locks.
    pub transactions: Pool,
    /// For single queries, mostly on the catalog.
    pub queries: Pool,
    /// For holds, so that they never make a transaction wait for a connection.
    pub holds: Pool,
}

#[derive(Clone)]
pub struct Pool(Arc<Inner>);

struct Inner {
    name: String,
    connector: Connector,
    /// Each new connection checks its server's identity against this.
    primary: Arc<str>,
    identity_query: IdentityQuery,
    /// The idle connections, and since when. The last is reused first, so that the others can expire.
    free: Mutex<Vec<(Arc<Connection>, Instant)>>,
    idle_timeout: Duration,
    fold_cache: FoldCache,
    answers: IndexValueCache,
    places: Arc<Semaphore>,
}

/// A connection and its prepared statements.
pub(super) struct Connection {
    client: Client,
    /// The catalog queries, which take longer to plan than to run.
    pub catalog: OnceCell<Vec<Statement>>,
    /// The query for a table's schema version.
    pub version: OnceCell<Statement>,
}

impl Deref for Connection {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}

/// A connection in use.
pub(super) struct Session {
    client: Arc<Connection>,
    pool: Pool,
    /// A query is in flight.
    busy: bool,
    /// A transaction is open.
    open: bool,
    _place: OwnedSemaphorePermit,
}

/// A parameter and its type.
pub(super) type Param<'a> = (&'a (dyn ToSql + Sync), Type);

impl Pools {
    pub fn new(
        name: &str,
        connector: &Connector,
        limits: PoolLimits,
        (identity_query, primary): (IdentityQuery, &Arc<str>),
    ) -> Self {
        let (fold_cache, answers) = (FoldCache::default(), IndexValueCache::default());
        let pool = |size: usize| {
            Pool(Arc::new(Inner {
                fold_cache: fold_cache.clone(),
                answers: answers.clone(),
                name: name.to_owned(),
                connector: connector.clone(),
                primary: primary.clone(),
                identity_query,
                free: Mutex::default(),
                idle_timeout: limits.idle,
                places: Arc::new(Semaphore::new(size)),
            }))
        };
        Self {
            transactions: pool(limits.transactions),
            queries: pool(limits.queries),
            holds: pool(limits.holds),
        }
    }
}

impl Pool {
    fn free(&self) -> MutexGuard<'_, Vec<(Arc<Connection>, Instant)>> {
        // A panic elsewhere cannot leave the list inconsistent.
        self.0.free.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Gets a connection, with a timeout.
    pub(super) async fn get(&self) -> Result<Session, BackendError> {
        let timeout = || BackendError::Timeout(self.0.name.clone());
        let place = tokio::time::timeout(CONNECT_TIMEOUT, self.0.places.clone().acquire_owned());
        // An error means that the pool was closed.
        let place = place.await.map_err(|_| timeout())?.map_err(|_| timeout())?;
        let session =
            |client| Session { client, pool: self.clone(), busy: false, open: false, _place: place };
        loop {
            let Some((client, _)) = self.free().pop() else { break };
            if !client.is_closed() {
                return Ok(session(client));
            }
        }
        let client = self.0.connector.connect().await?;
        let here = self.0.identity_query.identify(&client).await;
        if here.map_err(|error| BackendError::database(&self.0.name, error))?.name != self.0.primary {
            return Err(BackendError::ServerChanged(self.0.name.clone()));
        }
        Ok(session(Arc::new(Connection { client, catalog: OnceCell::new(), version: OnceCell::new() })))
    }

    pub fn close_idle(&self) {
        self.free().retain(|(_, since)| since.elapsed() < self.0.idle_timeout);
    }

    /// Closes the idle connections and refuses new requests.
    pub fn close(&self) {
        self.0.places.close();
        self.free().clear();
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        if !self.busy && !self.open && !self.client.is_closed() && !self.pool.0.places.is_closed() {
            self.pool.free().push((self.client.clone(), Instant::now()));
        }
    }
}

impl Session {
    /// Marks the connection busy until [`Session::finish`].
    pub fn ask(&mut self) -> Arc<Connection> {
        self.busy = true;
        self.client.clone()
    }

    pub fn fold_cache(&self) -> FoldCache {
        self.pool.0.fold_cache.clone()
    }

    pub fn answers(&self) -> IndexValueCache {
        self.pool.0.answers.clone()
    }

    /// Marks the connection idle.
    pub fn finish<T>(&mut self, answer: Result<T, tokio_postgres::Error>) -> Result<T, BackendError> {
        self.busy = false;
        answer.map_err(|error| BackendError::database(&self.pool.0.name, error))
    }

    /// Whether a transaction is open, which an error would abort.
    pub fn in_transaction(&self) -> bool {
        self.open
    }

    pub async fn query(&mut self, sql: &str, params: &[Param<'_>]) -> Result<Vec<Row>, BackendError> {
        let answer = self.ask().query_typed(sql, params).await;
        self.finish(answer)
    }

    pub async fn execute(&mut self, sql: &str, params: &[Param<'_>]) -> Result<u64, BackendError> {
        let answer = self.ask().execute_typed(sql, params).await;
        self.finish(answer)
    }

    pub async fn run(&mut self, sql: &str) -> Result<(), BackendError> {
        let answer = self.ask().batch_execute(sql).await;
        self.finish(answer)
    }

    pub async fn begin(&mut self, how: &str) -> Result<(), BackendError> {
        self.open = true;
        self.run(&format!("BEGIN {how}")).await
    }

    /// Runs COMMIT or ROLLBACK. COMMIT of an aborted transaction would roll back silently, so callers never
    /// continue after an error without rolling back to a savepoint.
    pub async fn end(&mut self, how: &str) -> Result<(), BackendError> {
        self.run(how).await?;
        self.open = false;
        Ok(())
    }
}
