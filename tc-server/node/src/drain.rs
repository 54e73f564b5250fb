//! The only place that spawns tasks, apart from those of one gRPC call (the log writer is a thread). To *drain* is to stop all
//! tasks when the node shuts down. Every task has a name. `Drain::drain` waits until all have ended, but for at most twice the
//! `GRACE_PERIOD`.

use atone_protocol::WhenWoken;
use futures_util::future::BoxFuture;
use std::future::Future;
use std::time::Duration;
use tokio::sync::{mpsc, watch};

/// How long a task that stops by itself may take to do so.
const GRACE_PERIOD: Duration = Duration::from_secs(2);

/// Spawns tasks; cheap to clone.
#[derive(Clone)]
pub struct Spawner {
    stop: watch::Receiver<bool>,
    /// Each task holds a clone until it ends. Nothing is sent: the closing of the channel tells the drain that all have ended.
    running: mpsc::Sender<()>,
}

/// Stops the tasks of its spawners.
pub struct Drain {
    stop: watch::Sender<bool>,
    ended: mpsc::Receiver<()>,
}

/// A drain and its first spawner.
pub fn drain() -> (Drain, Spawner) {
    let (stop, stopped) = watch::channel(false);
    let (running, ended) = mpsc::channel(1);
    (Drain { stop, ended }, Spawner { stop: stopped, running })
}

impl Spawner {
    /// Runs a task that is dropped when the drain begins.
    pub fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(name, Box::pin(task));
    }

    /// Does the work of `spawn`. It is not generic, so the runtime's code for a task is compiled once, and with this crate's
    /// optimisation.
    fn spawn_boxed(&self, name: &'static str, task: BoxFuture<'static, ()>) {
        let stopped = self.stopped();
        let running = self.running.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = task => tracing::debug!(name, "task has ended"),
                () = stopped => {}
            }
            drop(running);
        });
    }

    /// Runs a task that watches [`Spawner::stopped`] itself, and gets a grace period to finish.
    pub fn spawn_finishing(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let stopped = self.stopped();
        self.spawn_unstopped(Box::pin(async move {
            let grace = async {
                stopped.await;
                tokio::time::sleep(GRACE_PERIOD).await;
            };
            tokio::select! {
                () = task => {}
                () = grace => tracing::debug!(name, "task did not finish by itself"),
            }
        }));
    }

    fn spawn_unstopped(&self, task: BoxFuture<'static, ()>) {
        let running = self.running.clone();
        tokio::spawn(async move {
            task.await;
            drop(running);
        });
    }

    /// Completes when the drain begins.
    pub fn stopped(&self) -> impl Future<Output = ()> + Send + 'static {
        let mut stop = self.stop.clone();
        // A `select!` polls all its arms whenever one of them wakes the task. `WhenWoken` spares a busy task those polls of this
        // future, which is ready only once.
        WhenWoken::new(async move {
            // An error means that the drain itself is gone: stop as well.
            let _ = stop.wait_for(|stop| *stop).await;
        })
    }
}

impl Drain {
    /// Stops all tasks. `spawner` must be the caller's last one.
    pub async fn drain(mut self, spawner: Spawner) {
        self.stop.send_replace(true);
        drop(spawner);
        // Nothing is ever sent: this ends when the last task has dropped its sender.
        let _ = tokio::time::timeout(2 * GRACE_PERIOD, self.ended.recv()).await;
    }
}
