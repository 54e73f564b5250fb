//! The target of TCC branches, sagas and messages. It records each operation in a database, behind `atone_barrier`.
//!
//! A payload is `SIDE OWNER`, followed by ` STEP` in a saga. `SIDE` selects the database, and `OWNER` names the attempt.

use crate::cluster::{KINDS, Ports};
use crate::ledger::SCHEMA;
use atone_tests::Context;
use atone_tests::session::{ServerError, Session};
use axum::http::{HeaderMap, StatusCode, Uri};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinHandle;

/// The target's name.
pub(crate) const TARGET: &str = "service";
/// The path of an action that answers 409, in half of the cases after it has run.
pub(crate) const DECLINE: &str = "decline";
/// The share of calls that fail before their work, and also of those that fail after it.
const FAILURES: f64 = 0.05;
/// An operation that takes longer closes its session.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The `[[target]]` section.
pub(crate) fn section(host: &str, port: u16) -> String {
    format!("[[target]]\nname = \"{TARGET}\"\nurl = \"http://{host}:{port}/message\"\ntimeout_ms = 2000\n")
}

pub(crate) struct Service {
    ports: Ports,
    /// By database.
    idle: Mutex<[Vec<Session>; 3]>,
    /// Numbers the operations in the order in which they pass the barrier.
    next: AtomicU64,
}

/// The HTTP server. It stops when it is dropped.
pub(crate) struct Server(JoinHandle<std::io::Result<()>>);

impl Drop for Server {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Service {
    pub(crate) fn new(ports: Ports) -> Arc<Self> {
        Arc::new(Self { ports, idle: Mutex::default(), next: AtomicU64::new(1) })
    }

    pub(crate) async fn listen(self: &Arc<Self>, host: &str, port: u16) -> atone_tests::Result<Server> {
        let listener = tokio::net::TcpListener::bind((host, port)).await.or_fail("the service's port")?;
        let service = Arc::clone(self);
        let handler = move |uri: Uri, headers: HeaderMap, payload: String| async move {
            // In its own task, the work continues after the coordinator has given up on the call.
            tokio::spawn(async move { service.answer(&uri, &headers, &payload).await }).await.unwrap()
        };
        Ok(Server(tokio::spawn(axum::serve(listener, axum::Router::new().fallback(handler)).into_future())))
    }

    async fn answer(&self, uri: &Uri, headers: &HeaderMap, payload: &str) -> StatusCode {
        let token = headers["atone-barrier"].to_str().unwrap();
        let path = uri.path().rsplit('/').next().unwrap_or_default();
        if path == DECLINE {
            if rand::random() {
                // The saga is compensated whether or not this succeeds.
                let _ = self.run(token, "action", payload).await;
            }
            return StatusCode::CONFLICT;
        }
        let fails = || rand::random_bool(FAILURES);
        match fails() || self.run(token, path, payload).await.is_err() || fails() {
            true => StatusCode::SERVICE_UNAVAILABLE,
            false => StatusCode::OK,
        }
    }

    /// Records an operation in one local transaction. Returns false if the barrier skips it.
    pub(crate) async fn run(&self, token: &str, operation: &str, payload: &str) -> Result<bool, ServerError> {
        let mut words = payload.split(' ');
        let side: usize = words.next().and_then(|side| side.parse().ok()).expect("a side");
        let (owner, step) = (words.next().expect("an owner"), words.next().unwrap_or_default());
        let work = async {
            let idle = self.idle.lock().unwrap()[side].pop();
            let mut session = match idle {
                Some(session) => session,
                None => {
                    let port = self.ports[rand::random_range(0..self.ports.len())][side];
                    let opened = Session::open(KINDS[side], port, SCHEMA).await;
                    opened.map_err(|error| (String::new(), error.to_string()))?
                }
            };
            session.query("BEGIN").await?;
            let runs = session.query(&format!("SELECT atone_barrier('{token}')")).await? == [["run"]];
            if runs {
                let id = self.next.fetch_add(1, Relaxed);
                session
                    .query(&format!("INSERT INTO effect VALUES ({id}, '{owner}', '{operation}{step}')"))
                    .await?;
            }
            session.query("COMMIT").await?;
            self.idle.lock().unwrap()[side].push(session);
            Ok(runs)
        };
        tokio::time::timeout(TIMEOUT, work)
            .await
            .unwrap_or_else(|late| Err((String::new(), late.to_string())))
    }

    /// Closes the sessions that are not in use.
    pub(crate) fn close_idle_sessions(&self) {
        self.idle.lock().unwrap().iter_mut().for_each(Vec::clear);
    }
}
