//! A pool of idle MySQL and MariaDB servers, so that a test which needs a whole server does not start one.
//!
//! Before a server is leased again, its sessions are killed and the databases and accounts that tests created are dropped.
//! Its global state is then compared with the state after its start. If anything differs, the server is discarded.
//!
//! PostgreSQL is not pooled: a start from the template costs no more than dropping and creating a database.

use super::database::{Durability, Kind, Launch, SERVICE, Server};
use crate::{Context, Result, sql};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};
use std::sync::{Arc, Mutex, PoisonError, Weak};

/// The most idle servers of one kind.
const MAX_IDLE: usize = 6;

/// The global state that a test can change and that `reset` does not restore.
const STATE_QUERIES: [&str; 7] = [
    "SHOW GLOBAL VARIABLES",
    "SHOW DATABASES",
    "SHOW TABLES FROM mysql",
    "SELECT routine_name FROM information_schema.routines WHERE routine_schema = 'mysql' ORDER BY 1",
    "SELECT user, host, plugin, authentication_string FROM mysql.user ORDER BY 1, 2",
    "SHOW GRANTS FOR app@'%'",
    "SHOW GRANTS FOR service@'%'",
];

/// The initial state of a pooled server.
pub(super) struct Lease {
    initial_state: String,
}

struct Idle {
    server: Server,
    lease: Lease,
    /// Alive while the thread of the last test runs. Until then that test's proxy may still connect to the server.
    last_user: Weak<()>,
}

static IDLE: Mutex<Vec<Idle>> = Mutex::new(Vec::new());

thread_local! {
    static THIS_THREAD: Arc<()> = Arc::new(());
}

/// A server in its initial state, with a lease if it is to return to the pool.
pub(super) fn lease(kind: Kind) -> Result<(Server, Option<Lease>)> {
    while let Some(Idle { server, lease, .. }) = take_idle(kind) {
        if with_connection(&server, reset).is_ok_and(|state| state == lease.initial_state) {
            return Ok((server, Some(lease)));
        }
    }
    let server = Launch::new(kind, Durability::Lazy, &[])?.start()?;
    if kind.is_postgres() {
        return Ok((server, None));
    }
    let initial_state = with_connection(&server, state)?;
    Ok((server, Some(Lease { initial_state })))
}

/// Returns a server to the pool. It is killed instead if its test failed or the pool is full.
pub(super) fn release(server: Server, lease: Lease) {
    let mut idle = IDLE.lock().unwrap_or_else(PoisonError::into_inner);
    let same_kind = idle.iter().filter(|other| other.server.launch.kind == server.launch.kind).count();
    if same_kind < MAX_IDLE && !std::thread::panicking() {
        idle.push(Idle { server, lease, last_user: THIS_THREAD.with(Arc::downgrade) });
    }
}

fn take_idle(kind: Kind) -> Option<Idle> {
    let this_thread = THIS_THREAD.with(Arc::downgrade);
    let is_free = |user: &Weak<()>| user.strong_count() == 0 || user.ptr_eq(&this_thread);
    let mut idle = IDLE.lock().unwrap_or_else(PoisonError::into_inner);
    let index = idle.iter().position(|idle| idle.server.launch.kind == kind && is_free(&idle.last_user))?;
    Some(idle.swap_remove(index))
}

/// Runs `work` on a thread of its own, because the caller may already be inside a runtime.
fn with_connection(
    server: &Server,
    work: impl AsyncFnOnce(&mut Conn) -> Result<String> + Send,
) -> Result<String> {
    let port = server.launch.port;
    let run = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.or_fail("starting a runtime")?.block_on(async {
            let mut conn = sql::connect(port, SERVICE, None).await?;
            let result = work(&mut conn).await?;
            conn.disconnect().await?;
            Ok(result)
        })
    };
    std::thread::scope(|scope| scope.spawn(run).join().expect("no panic"))
}

/// Removes what tests leave behind, and returns the state after that.
async fn reset(conn: &mut Conn) -> Result<String> {
    conn.query_drop("SET lock_wait_timeout = 5, foreign_key_checks = 0").await?;
    let sessions = "SELECT id FROM information_schema.processlist \
                    WHERE id <> CONNECTION_ID() AND user NOT IN ('system user', 'event_scheduler')";
    for id in conn.query::<u64, _>(sessions).await? {
        // This fails if the session has just ended by itself.
        let _ = conn.query_drop(format!("KILL {id}")).await;
    }
    for name in conn.query::<String, _>("SHOW DATABASES").await? {
        if !["information_schema", "mysql", "performance_schema", "sys"].contains(&name.as_str()) {
            conn.query_drop(format!("DROP DATABASE {}", sql::quoted(&name))).await?;
        }
    }
    let accounts = "SELECT user FROM mysql.user WHERE host = '%' AND user NOT IN ('app', 'service')";
    for user in conn.query::<String, _>(accounts).await? {
        conn.query_drop(format!("DROP USER {}@'%'", sql::quoted(&user))).await?;
    }
    state(conn).await
}

async fn state(conn: &mut Conn) -> Result<String> {
    let mut lines = Vec::new();
    for query in STATE_QUERIES {
        let rows: Vec<Row> = conn.query(query).await?;
        lines.extend(rows.into_iter().map(sql::line));
    }
    Ok(lines.join("\n"))
}
