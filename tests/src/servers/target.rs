//! An HTTP service that records the coordinator's calls and answers them as a test says.

use crate::wait;
use axum::http::{HeaderMap, StatusCode, Uri};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::oneshot;

/// A call that has arrived.
#[derive(Debug, Clone)]
pub struct Call {
    /// Its path.
    pub path: String,
    /// Its headers.
    pub headers: HeaderMap,
    /// Its body.
    pub body: String,
}

impl Call {
    /// A header's value, or an empty text.
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
    }
}

#[derive(Default)]
struct Record {
    calls: Vec<Call>,
    statuses: BTreeMap<String, u16>,
    /// How long the calls with a body take.
    delays: BTreeMap<String, Duration>,
    running: usize,
    most_running: usize,
}

impl Record {
    fn begin(&mut self, call: Call) -> (u16, Option<Duration>) {
        let answer =
            (self.statuses.get(&call.path).copied().unwrap_or(200), self.delays.get(&call.body).copied());
        self.calls.push(call);
        self.running += 1;
        self.most_running = self.most_running.max(self.running);
        answer
    }
}

/// The service. It stops when it is dropped.
pub struct Target {
    port: u16,
    record: Arc<Mutex<Record>>,
    _stop: oneshot::Sender<()>,
}

impl Target {
    /// Starts it on its own thread, because tests block theirs in HTTP calls.
    pub fn start() -> std::io::Result<Self> {
        let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
        listener.set_nonblocking(true)?;
        let (port, record) = (listener.local_addr()?.port(), Arc::new(Mutex::new(Record::default())));
        let (shared, (stop, stopped)) = (record.clone(), oneshot::channel::<()>());
        let answer = move |uri: Uri, headers: HeaderMap, body: String| async move {
            let (status, delay) =
                shared.lock().unwrap().begin(Call { path: uri.path().to_owned(), headers, body });
            if let Some(delay) = delay {
                tokio::time::sleep(delay).await;
            }
            shared.lock().unwrap().running -= 1;
            let header = if status == 429 { ("retry-after", "600") } else { ("location", "/redirected") };
            (StatusCode::from_u16(status).unwrap(), [header])
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        std::thread::spawn(move || {
            runtime.block_on(async {
                let listener = tokio::net::TcpListener::from_std(listener).unwrap();
                tokio::select! {
                    _ = axum::serve(listener, axum::Router::new().fallback(answer)) => {}
                    _ = stopped => {}
                }
            })
        });
        Ok(Self { port, record, _stop: stop })
    }

    /// A `[[target]]` section for the path `/name`.
    pub fn section(&self, name: &str, keys: &str) -> String {
        format!("[[target]]\nname = \"{name}\"\nurl = \"http://127.0.0.1:{}/{name}\"\n{keys}\n", self.port)
    }

    /// Answers calls to this path with this status from now on.
    pub fn answer(&self, path: &str, status: u16) {
        self.record.lock().unwrap().statuses.insert(path.to_owned(), status);
    }

    /// Takes this long for calls with this body from now on.
    pub fn delay(&self, body: &str, delay: Duration) {
        self.record.lock().unwrap().delays.insert(body.to_owned(), delay);
    }

    /// The most calls that it has had at a time.
    pub fn concurrency(&self) -> usize {
        self.record.lock().unwrap().most_running
    }

    /// The calls so far whose path starts with `prefix`.
    pub fn calls(&self, prefix: &str) -> Vec<Call> {
        self.record
            .lock()
            .unwrap()
            .calls
            .iter()
            .filter(|call| call.path.starts_with(prefix))
            .cloned()
            .collect()
    }

    /// Waits for at least `count` such calls.
    pub async fn until(&self, prefix: &str, count: usize) -> Vec<Call> {
        wait::until(&format!("{prefix} is called {count} times"), async || {
            let calls = self.calls(prefix);
            if calls.len() >= count { Ok(calls) } else { Err(calls.len()) }
        })
        .await
    }
}
