//! Spawns named tasks, contains their panics, and waits for them at shutdown. Phase-two tasks and interrupts
//! are not tracked here: their owners keep them in join sets.
//!
//! A panic drops the task's future, which releases its connections and guards. It is logged and counted under
//! the task's name. A task that must keep running is then started again.

use atone_protocol::failpoint;
use futures_util::{FutureExt, future::BoxFuture};
use std::{
    any::Any,
    collections::BTreeMap,
    future::Future,
    panic::AssertUnwindSafe,
    sync::{Mutex, MutexGuard, OnceLock, PoisonError},
    time::{Duration, Instant},
};
use tokio_util::task::TaskTracker;

/// The pause before a restart, so that a panic that recurs does not fill the log.
const RESTART_PAUSE: Duration = Duration::from_secs(1);
/// A restarted task counts as failing until it has run this long.
const RECOVERY: Duration = Duration::from_secs(10);

/// The panics of the tasks with one name.
#[derive(Debug, Clone, Copy, Default)]
pub struct Panics {
    pub count: u64,
    /// When one last had to be restarted.
    restarted: Option<Instant>,
}

impl Panics {
    /// Whether a task that must keep running has had to be restarted within the last `RECOVERY`.
    pub fn is_failing(&self) -> bool {
        self.restarted.is_some_and(|at| at.elapsed() < RECOVERY)
    }
}

fn tracker() -> &'static TaskTracker {
    static TRACKER: OnceLock<TaskTracker> = OnceLock::new();
    TRACKER.get_or_init(TaskTracker::new)
}

fn record() -> MutexGuard<'static, BTreeMap<&'static str, Panics>> {
    static PANICS: Mutex<BTreeMap<&'static str, Panics>> = Mutex::new(BTreeMap::new());
    PANICS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The panics since the start, by task name.
pub fn panics() -> BTreeMap<&'static str, Panics> {
    record().clone()
}

/// Spawns a task. A panic ends only this task.
pub fn spawn(name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
    spawn_boxed(name, Box::pin(task));
}

/// The body of `spawn`. It is not generic, so the runtime's code for a task is compiled once, and with this crate's optimisation.
fn spawn_boxed(name: &'static str, task: BoxFuture<'static, ()>) {
    tracker().spawn(contain(name, task).map(move |_| tracing::trace!(name, "task ended")));
}

/// Runs a future. None if it panics.
pub fn contain<T>(name: &'static str, task: impl Future<Output = T>) -> impl Future<Output = Option<T>> {
    // Shared state stays usable: no lock is held over an await, and poisoned locks are recovered.
    AssertUnwindSafe(task)
        .catch_unwind()
        .map(move |result| result.map_err(|panic| report(name, &*panic)).ok())
}

fn report(name: &'static str, panic: &(dyn Any + Send)) {
    record().entry(name).or_default().count += 1;
    tracing::error!(task = name, panic = message(panic), "a task panicked; this is a bug, please report it");
}

/// Runs a background task once. True, after a pause, if it panicked: the caller must then run it again.
pub async fn needs_restart(name: &'static str, task: impl Future<Output = ()>) -> bool {
    let task = async {
        // A test can make the task panic or pause here.
        failpoint::reach(name).await;
        task.await;
    };
    if contain(name, Box::pin(task)).await.is_some() {
        return false;
    }
    record().entry(name).or_default().restarted = Some(Instant::now());
    tokio::time::sleep(RESTART_PAUSE).await;
    tracing::warn!(task = name, "restarting a task after its panic");
    true
}

fn message(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message")
}

/// Waits for every task. Returns false on timeout.
pub async fn drain(limit: Duration) -> bool {
    tracker().close();
    tokio::time::timeout(limit, tracker().wait()).await.is_ok()
}
