//! Wait locks, which let a session that waits for a global lock do so on the database server.
//!
//! A *wait lock* is a user-level lock (`GET_LOCK`, or an advisory lock) that the service account holds. The client's session asks
//! the server for that lock, and blocks. The proxy releases the lock to wake the session. The wait is on the server so that a
//! cancel request and the session's statement timeout end it, as they end any lock wait.
//!
//! One connection holds all wait locks of a database. It is opened for the first, and closed after a while without any. If the
//! proxy cannot reach it any more, the server ends it for being idle, which wakes all sessions.

use super::{Backend, Side, claim::Dedicated};
use crate::{BackendError, postgres::WAIT_LOCK_CLASS};
use atone_protocol::dyn_future;
use mysql_async::prelude::Queryable;
use std::{
    collections::BTreeSet,
    sync::{Mutex, PoisonError},
    time::Duration,
};
use tokio::{
    sync::{mpsc, oneshot},
    time::timeout,
};
use tokio_postgres::SimpleQueryMessage;

/// After this long without a request, the connection is pinged if it holds locks, and closed otherwise.
const QUIET: Duration = Duration::from_secs(5);
/// The least time between two logins after a failure.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The connection is given up if a statement takes longer.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(5);

/// The request queue of the task that owns the connection, if one has been started. The queue needs no bound, because each
/// session has at most two requests in it.
#[derive(Default)]
pub(super) struct WaitLocks(Mutex<Option<mpsc::UnboundedSender<Request>>>);

enum Request {
    /// Takes the lock, and then signals the sender. The sender is dropped if the lock cannot be taken.
    Take(WaitLockId, oneshot::Sender<()>),
    Release(WaitLockId),
}

/// A random number, so that different proxies do not choose the same lock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct WaitLockId(u32);

impl WaitLockId {
    /// The argument of MySQL's `GET_LOCK`.
    pub fn for_mysql(self) -> String {
        format!("'atone.wait.{}'", self.0)
    }

    /// The arguments of PostgreSQL's `pg_advisory_lock`.
    pub fn for_postgres(self) -> String {
        format!("{WAIT_LOCK_CLASS}, {}", self.0)
    }
}

/// A wait lock that the service account holds. Dropping it releases the lock.
pub struct WaitLock {
    pub id: WaitLockId,
    requests: mpsc::UnboundedSender<Request>,
}

impl Drop for WaitLock {
    fn drop(&mut self) {
        // If the task has ended, so has its connection, which has released the lock.
        let _ = self.requests.send(Request::Release(self.id));
    }
}

impl Backend {
    /// Takes a new wait lock. `None` if that has failed. It is cancel safe.
    #[dyn_future]
    pub async fn wait_lock(&self) -> Option<WaitLock> {
        let lock =
            // The id has 31 bits, so that it fits PostgreSQL's `int4`.
            WaitLock { id: WaitLockId(rand::random::<u32>() >> 1), requests: self.wait_lock_requests() };
        let (taken, is_taken) = oneshot::channel();
        lock.requests.send(Request::Take(lock.id, taken)).ok()?;
        is_taken.await.ok().map(|()| lock)
    }

    /// The queue of the task that owns the connection. It starts that task if none is running.
    fn wait_lock_requests(&self) -> mpsc::UnboundedSender<Request> {
        let mut current = self.wait_locks.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(requests) = current.as_ref().filter(|requests| !requests.is_closed()) {
            return requests.clone();
        }
        let (requests, mut queue) = mpsc::unbounded_channel();
        let name = self.name.clone();
        let side = self.side.clone();
        tokio::spawn(async move {
            if let Err(error) = serve(&name, side, &mut queue).await {
                tracing::debug!(resource = name, %error, "cannot hold the locks for which sessions wait on the server");
                // Sessions try again at short intervals, and each attempt would be a login.
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        });
        current.insert(requests).clone()
    }
}

/// Takes and releases locks until none has been held for a while. `name` is the database's name for errors, and `side` is the
/// MySQL or PostgreSQL implementation that opens the connection.
async fn serve(
    name: &str,
    side: Side,
    queue: &mut mpsc::UnboundedReceiver<Request>,
) -> Result<(), BackendError> {
    let mut connection = side.dedicated_connection().await?;
    let mut held = BTreeSet::new();
    loop {
        match timeout(QUIET, queue.recv()).await {
            Ok(Some(Request::Take(id, taken))) => {
                let statement = match connection {
                    Dedicated::MySql(_) => format!("SELECT GET_LOCK({}, 0)", id.for_mysql()),
                    Dedicated::Postgres(_) => format!("{TRY_ADVISORY_LOCK}({})::int", id.for_postgres()),
                };
                if !taken.is_closed() && connection.is_true(name, &statement).await? {
                    held.insert(id);
                    // If the session has stopped waiting, its release is in the queue.
                    let _ = taken.send(());
                }
            }
            Ok(Some(Request::Release(id))) if held.remove(&id) => {
                let statement = match connection {
                    Dedicated::MySql(_) => format!("SELECT RELEASE_LOCK({})", id.for_mysql()),
                    Dedicated::Postgres(_) => {
                        format!("SELECT pg_advisory_unlock({})::int", id.for_postgres())
                    }
                };
                connection.is_true(name, &statement).await?;
            }
            Ok(Some(Request::Release(_))) => {}
            // No request has come for `QUIET`. The ping keeps a connection with locks from being ended as idle.
            Err(_) if !held.is_empty() && connection.is_alive().await => {}
            Err(_) | Ok(None) => return Ok(()),
        }
    }
}

/// The start of the query that takes a wait lock. The caller appends the arguments. It first checks that every role may call the
/// functions by which a session waits. Otherwise it takes no lock, because the permission error would end the session's
/// transaction.
const TRY_ADVISORY_LOCK: &str = "SELECT 1 WHERE has_function_privilege('public', 'pg_advisory_lock_shared(int4, int4)', 'EXECUTE') \
    AND has_function_privilege('public', 'pg_advisory_unlock_shared(int4, int4)', 'EXECUTE') \
    AND has_function_privilege('public', 'set_config(text, text, bool)', 'EXECUTE') AND 1 = pg_try_advisory_lock";

impl Dedicated {
    /// Whether a query returns the number 1.
    async fn is_true(&mut self, name: &str, query: &str) -> Result<bool, BackendError> {
        let asked = async {
            match self {
                Self::MySql(conn) => {
                    let value = conn.query_first::<Option<u8>, _>(query).await;
                    Ok(value.map_err(|error| BackendError::database(name, error))? == Some(Some(1)))
                }
                Self::Postgres(client) => {
                    let messages = client.simple_query(query).await;
                    let is_one = |message: &SimpleQueryMessage| matches!(message, SimpleQueryMessage::Row(row) if row.get(0) == Some("1"));
                    Ok(messages.map_err(|error| BackendError::database(name, error))?.iter().any(is_one))
                }
            }
        };
        timeout(STATEMENT_TIMEOUT, asked)
            .await
            .unwrap_or_else(|_| Err(BackendError::Timeout(name.to_owned())))
    }
}
