//! Connection pools of the service account for one PostgreSQL server.
//!
//! Only idle connections are reused. One that is dropped during a query or transaction is closed, and the
//! server rolls back. `deadpool` limits the size and queues the requests.
//!
//! A `Session` is a connection that has been taken from a pool, and not a client's session.
//!
//! A statement on a table may run code that the table's owner has written, such as a trigger. That code must not get the service
//! account's rights. So such a statement may run as the owner, through a temporary *owner's function* (`super::owner_function`).

use super::{
    BackendError, CONNECT_TIMEOUT, Connector, IdentityQuery, PoolLimits,
    fold_cache::FoldCache,
    index_value_cache::IndexValueCache,
    owner_function::{CHECK_SESSION, OwnerFunctions},
    prepared_statements::PreparedStatements,
};
use atone_protocol::dyn_future;
use deadpool::{
    Runtime,
    managed::{self, Metrics, Object, PoolError, QueueMode, RecycleError, RecycleResult},
};
use std::{
    ops::Deref,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};
use tokio::sync::OnceCell;
use tokio_postgres::{
    Client, Row, Statement,
    error::SqlState,
    types::{ToSql, Type},
};

/// The connections to one server.
#[derive(Clone)]
pub(crate) struct Pools {
    /// For transactions, which may wait for locks.
    pub transactions: Pool,
    /// For single queries, mostly on the catalog.
    pub queries: Pool,
    /// For holds, the short row locks that make a SKIP LOCKED read skip globally locked rows (`crate::hold`). They have a pool of
    /// their own, so that they never make a transaction wait for a connection.
    pub holds: Pool,
    /// For `COMMIT PREPARED` and `ROLLBACK PREPARED` of XA branches, which need the role that has prepared the branch. These
    /// connections keep the role that they have set last, so they run nothing else.
    pub finishers: Pool,
}

#[derive(Clone)]
pub(crate) struct Pool(managed::Pool<Manager>);

/// Opens the connections of one pool, and has the caches that all pools of the server share.
struct Manager {
    /// The resource's name, for errors.
    name: String,
    connector: Connector,
    /// The identity of the server for which the pool was made (`super::identity`). A new connection that reaches a server with
    /// another identity, as after a failover, is refused.
    primary: Arc<str>,
    identity_query: IdentityQuery,
    idle_timeout: Duration,
    /// The cached case-folded forms of `citext` values.
    fold_cache: FoldCache,
    /// The cached values of expression indexes.
    index_value_cache: IndexValueCache,
}

/// What the pool stores.
struct Slot {
    connection: Arc<Connection>,
    /// `deadpool` records when a connection was last taken, but not when it was returned.
    idle_since: Instant,
}

impl managed::Manager for Manager {
    type Type = Slot;
    type Error = BackendError;

    async fn create(&self) -> Result<Slot, BackendError> {
        let client = self.connector.connect().await?;
        let identified = self.identity_query.identify(&client).await;
        let identity = identified.map_err(|error| BackendError::database(&self.name, error))?;
        if identity.name != self.primary {
            return Err(BackendError::ServerChanged(self.name.clone()));
        }
        let connection = Arc::new(Connection {
            client,
            catalog: OnceCell::new(),
            statements: Default::default(),
            pid: OnceCell::new(),
            can_suppress_triggers: OnceCell::new(),
            role: OnceCell::new(),
            owner_functions: Mutex::default(),
        });
        Ok(Slot { connection, idle_since: Instant::now() })
    }

    async fn recycle(&self, slot: &mut Slot, _: &Metrics) -> RecycleResult<BackendError> {
        if slot.connection.is_closed() { Err(RecycleError::message("closed")) } else { Ok(()) }
    }
}

/// A connection is replaced after it has made this many functions that run as a table's owner. The server keeps the compiled form
/// of each, some 50 kB, until the connection ends, and gets slower with each.
const MAX_OWNER_FUNCTIONS: u32 = 500;

/// The prepared queries that describe a table. All but the last two take its OID.
pub(super) struct CatalogQueries {
    pub table: Statement,
    pub columns: Statement,
    pub keys: Statement,
    /// The foreign keys that reference it.
    pub children: Statement,
    /// Its own foreign keys.
    pub parents: Statement,
    /// How its column types compare (`super::forms`).
    pub forms: Statement,
    /// Its column types and their parts, to find those that are not known to be safe for an undo (`super::plain`).
    pub types: Statement,
    /// Its other properties that are not known to be safe for an undo.
    pub properties: Statement,
    /// Its owner, and whose code a statement on it may run (`super::owners`).
    pub owner: Statement,
    /// The roles whose code a write may run in other tables.
    pub authors: Statement,
}

/// A connection and its prepared statements.
pub(super) struct Connection {
    client: Client,
    /// The catalog queries, which take longer to plan than to run.
    pub catalog: OnceCell<CatalogQueries>,
    pub statements: PreparedStatements,
    /// The server's process id.
    pub pid: OnceCell<i32>,
    /// Whether the service account can set `session_replication_role`. It is found by trying, if the catalog shows no such
    /// privilege.
    pub can_suppress_triggers: OnceCell<bool>,
    /// The service account's role.
    pub role: OnceCell<String>,
    owner_functions: Mutex<OwnerFunctions>,
}

impl Connection {
    pub(super) fn owner_functions(&self) -> MutexGuard<'_, OwnerFunctions> {
        self.owner_functions.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Deref for Connection {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}

/// A connection in use. When it is dropped, the connection returns to its pool, unless `busy`, `open` or `is_spoiled` is set.
///
/// Each request goes between `ask` and `finish`. If its future is dropped in between, `busy` stays set, so that no later user
/// gets a connection with a query in flight.
pub(super) struct Session {
    client: Arc<Connection>,
    pool: Pool,
    /// A query is in flight.
    busy: bool,
    /// A transaction is open.
    open: bool,
    /// The connection is not as the proxy expects it, and is closed after this use.
    pub is_spoiled: bool,
    /// Set once the open transaction has called an owner's function.
    pub owner_calls: Option<OwnerCalls>,
    /// `None` only during the drop.
    slot: Option<Object<Manager>>,
}

/// What the code of tables' owners may have done in a transaction.
#[derive(Default)]
pub(super) struct OwnerCalls {
    /// The owner whose function was called last.
    pub last_owner: String,
    /// The database has a deferrable trigger or constraint, which the code may have queued for COMMIT.
    pub may_have_deferred: bool,
}

impl OwnerCalls {
    /// The error for an owner whose code has deallocated or replaced prepared statements of the proxy.
    pub(super) fn changed_statements(owner: &str) -> BackendError {
        let why = "its code changed the session's prepared statements";
        BackendError::OwnerCode(format!("of {owner}"), why.to_owned())
    }
}

/// A parameter and its type.
pub(super) type Param<'a> = (&'a (dyn ToSql + Sync), Type);

impl Pools {
    pub(crate) fn new(
        name: &str,
        connector: &Connector,
        limits: PoolLimits,
        (identity_query, primary): (IdentityQuery, &Arc<str>),
    ) -> Self {
        let fold_cache = FoldCache::default();
        let index_value_cache = IndexValueCache::default();
        let pool = |size: usize| {
            let manager = Manager {
                fold_cache: fold_cache.clone(),
                index_value_cache: index_value_cache.clone(),
                name: name.to_owned(),
                connector: connector.clone(),
                primary: primary.clone(),
                identity_query,
                idle_timeout: limits.idle,
            };
            let builder = managed::Pool::builder(manager)
                .max_size(size)
                // The last connection is reused first, so that the others can expire.
                .queue_mode(QueueMode::Lifo)
                .wait_timeout(Some(CONNECT_TIMEOUT))
                .runtime(Runtime::Tokio1);
            Pool(builder.build().expect("the timeout has a runtime"))
        };
        Self {
            transactions: pool(limits.transactions),
            queries: pool(limits.queries),
            holds: pool(limits.holds),
            finishers: pool(limits.finishers),
        }
    }
}

impl Pool {
    /// Gets a connection, with a timeout.
    pub(super) async fn get(&self) -> Result<Session, BackendError> {
        let slot = self.0.get().await.map_err(|error| match error {
            PoolError::Backend(error) => error,
            // The wait timed out, or the pool was closed.
            _ => BackendError::Timeout(self.0.manager().name.clone()),
        })?;
        let client = slot.connection.clone();
        Ok(Session {
            client,
            pool: self.clone(),
            busy: false,
            open: false,
            is_spoiled: false,
            owner_calls: None,
            slot: Some(slot),
        })
    }

    /// Closes the connections that have been idle for `idle_timeout`.
    pub(crate) fn close_idle(&self) {
        self.0.retain(|slot, _| slot.idle_since.elapsed() < self.0.manager().idle_timeout);
    }

    /// Closes the idle connections and refuses new requests.
    pub(crate) fn close(&self) {
        self.0.close();
        // `close` keeps a connection that was just returned for a waiting request.
        self.0.retain(|_, _| false);
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let Some(mut slot) = self.slot.take() else { return };
        slot.idle_since = Instant::now();
        // Close a connection that must not be reused. `Object::take` removes it from the pool. `recycle` would be too late,
        // because an open transaction would keep its locks until the next request.
        let is_worn = self.client.owner_functions().made >= MAX_OWNER_FUNCTIONS;
        if self.busy || self.open || self.is_spoiled || is_worn || self.client.is_closed() {
            drop(Object::take(slot));
        }
    }
}

impl Session {
    /// Returns the connection for a request, and marks it busy until [`Session::finish`].
    pub(crate) fn ask(&mut self) -> Arc<Connection> {
        self.busy = true;
        self.client.clone()
    }

    pub(crate) fn forget_statements(&self) {
        self.client.forget_statements();
    }

    pub(crate) fn owner_functions(&self) -> MutexGuard<'_, OwnerFunctions> {
        self.client.owner_functions()
    }

    pub(crate) fn fold_cache(&self) -> FoldCache {
        self.pool.0.manager().fold_cache.clone()
    }

    /// The cache of the values of expression indexes.
    pub(crate) fn index_value_cache(&self) -> IndexValueCache {
        self.pool.0.manager().index_value_cache.clone()
    }

    /// Marks the connection idle, and converts the driver's error. Callers also use it for errors in decoding a row.
    pub(crate) fn finish<T>(&mut self, answer: Result<T, tokio_postgres::Error>) -> Result<T, BackendError> {
        self.busy = false;
        let error = match answer {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        // An owner's code can deallocate the prepared statements.
        if error.code() == Some(&SqlState::INVALID_SQL_STATEMENT_NAME) {
            self.is_spoiled = true;
            if let Some(calls) = &self.owner_calls {
                return Err(OwnerCalls::changed_statements(&calls.last_owner));
            }
        }
        Err(BackendError::database(&self.pool.0.manager().name, error))
    }

    /// Whether a transaction is open, which an error would abort.
    pub(crate) fn in_transaction(&self) -> bool {
        self.open
    }

    #[dyn_future]
    pub(crate) async fn query(&mut self, sql: &str, params: &[Param<'_>]) -> Result<Vec<Row>, BackendError> {
        let answer = self.ask().query_typed(sql, params).await;
        self.finish(answer)
    }

    pub(crate) async fn execute(&mut self, sql: &str, params: &[Param<'_>]) -> Result<u64, BackendError> {
        let answer = self.ask().execute_typed(sql, params).await;
        self.finish(answer)
    }

    pub(crate) async fn run(&mut self, sql: &str) -> Result<(), BackendError> {
        let answer = self.ask().batch_execute(sql).await;
        self.finish(answer)
    }

    /// Marks a transaction as open, because the caller's next batch begins one.
    pub(crate) fn expect_transaction(&mut self) {
        self.open = true;
    }

    /// Begins a transaction. `how` is appended to `BEGIN`, and may be options or a semicolon with further statements.
    pub(crate) async fn begin(&mut self, how: &str) -> Result<(), BackendError> {
        self.open = true;
        self.run(&format!("BEGIN {how}")).await
    }

    /// Commits. COMMIT of an aborted transaction would roll back silently, so callers never continue after an error without
    /// rolling back to a savepoint.
    pub(crate) async fn commit(&mut self) -> Result<(), BackendError> {
        self.run("COMMIT").await?;
        self.owner_functions().committed();
        self.owner_calls = None;
        self.open = false;
        Ok(())
    }

    /// Rolls back. The rollback also takes back the owner's functions that the transaction has created or dropped. So those
    /// changes are repeated afterwards, and the connection keeps its functions.
    pub(crate) async fn roll_back(&mut self) -> Result<(), BackendError> {
        let mut afterwards = self.owner_functions().rolled_back();

        // An owner's code may have left advisory locks or prepared statements, which survive the rollback. `CHECK_SESSION`
        // releases the locks, and fails if there is such a statement. A call that has failed has skipped that check, so it runs
        // here.
        if self.owner_calls.take().is_some() {
            afterwards = format!("{CHECK_SESSION}; {afterwards}");
        }
        if afterwards.is_empty() {
            self.run("ROLLBACK").await?;
        } else {
            let client = self.ask();
            let (rolled_back, cleaned_up) =
                tokio::join!(client.batch_execute("ROLLBACK"), client.batch_execute(&afterwards));
            self.is_spoiled |= cleaned_up.is_err();
            self.finish(rolled_back)?;
        }
        self.open = false;
        Ok(())
    }
}
