//! The environment of one run: the random generator, the network, and the trace.
//!
//! Time is tokio's paused clock, which advances only when all tasks are idle. All randomness comes from one seed, and
//! one thread runs everything, so the same seed gives the same run.

use crate::bugs::{Bug, Mix};
use atone_protocol::Xid;
use rand::distr::uniform::{SampleRange, SampleUniform};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::collections::{BTreeSet, VecDeque};
use std::fmt::Write;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// The start time of a run, in milliseconds since 1970.
pub(crate) const EPOCH: u64 = 1_800_000_000_000;
/// The number of trace lines shown for a failing run.
const LAST: usize = 60;

/// A network endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Place {
    /// A coordinator.
    Node(usize),
    /// A proxy.
    Proxy(usize),
    /// A database.
    Database(usize),
}

/// The environment of one run.
pub(crate) struct Env {
    /// The planted bug.
    pub bug: Option<Bug>,
    pub mix: Mix,
    rng: Mutex<StdRng>,
    begun: Instant,
    /// Partitions: messages from the first endpoint to the second are dropped.
    cut: Mutex<BTreeSet<(Place, Place)>>,
    faults_stopped: AtomicBool,
    record: Mutex<Record>,
}

struct Record {
    /// Print each line at once.
    verbose: bool,
    last: VecDeque<String>,
    hash: crc32fast::Hasher,
    lines: u64,
    violation: Option<String>,
}

fn held<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs a future until `alive` is cancelled. Cancellation wins, even if the future is ready.
pub(crate) async fn while_alive<T>(alive: &CancellationToken, what: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        () = alive.cancelled() => None,
        done = what => Some(done),
    }
}

impl Env {
    /// The environment for this seed.
    pub(crate) fn new(seed: u64, bug: Option<Bug>, verbose: bool) -> Arc<Self> {
        let hash = crc32fast::Hasher::new();
        let record = Record { verbose, last: VecDeque::new(), hash, lines: 0, violation: None };
        Arc::new(Self {
            bug,
            mix: Mix::of(seed, bug),
            rng: Mutex::new(StdRng::seed_from_u64(seed)),
            begun: Instant::now(),
            cut: Mutex::default(),
            faults_stopped: AtomicBool::new(false),
            record: Mutex::new(record),
        })
    }

    /// A random value in the range.
    pub(crate) fn random<T: SampleUniform>(&self, range: impl SampleRange<T>) -> T {
        held(&self.rng).random_range(range)
    }

    /// True with this probability in percent.
    pub(crate) fn with_percent(&self, percent: u32) -> bool {
        self.random(0..100) < percent
    }

    /// A random duration in this range of milliseconds.
    pub(crate) fn ms(&self, range: std::ops::Range<u64>) -> Duration {
        Duration::from_millis(self.random(range))
    }

    /// The true time in Unix milliseconds.
    pub(crate) fn time(&self) -> u64 {
        EPOCH + self.age().as_millis() as u64
    }

    /// A new xid or message id.
    pub(crate) fn new_xid(&self) -> Xid {
        Xid::new(self.time(), self.random(0..=u128::MAX)).with_strict_option(None)
    }

    /// Whether this bug is planted.
    pub(crate) fn has(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    /// The time since the run began.
    pub(crate) fn age(&self) -> Duration {
        self.begun.elapsed()
    }

    /// Stops random faults and heals all partitions.
    pub(crate) fn stop_faults(&self) {
        self.faults_stopped.store(true, Ordering::Relaxed);
        held(&self.cut).clear();
    }

    /// Whether faults have stopped.
    pub(crate) fn faults_stopped(&self) -> bool {
        self.faults_stopped.load(Ordering::Relaxed)
    }

    /// Drops all messages in one direction.
    pub(crate) fn cut(&self, from: Place, to: Place) {
        held(&self.cut).insert((from, to));
    }

    /// Delivers them again.
    pub(crate) fn heal(&self, from: Place, to: Place) {
        held(&self.cut).remove(&(from, to));
    }

    /// Whether messages in this direction are dropped.
    pub(crate) fn is_cut(&self, from: Place, to: Place) -> bool {
        held(&self.cut).contains(&(from, to))
    }

    /// Waits for a message to travel. Returns false if it is lost.
    pub(crate) async fn travel(&self, from: Place, to: Place) -> bool {
        if self.is_cut(from, to) {
            return false;
        }
        sleep(self.delay()).await;
        !self.is_cut(from, to)
    }

    /// A random message latency.
    pub(crate) fn delay(&self) -> Duration {
        let late = !self.faults_stopped() && self.with_percent(3);
        if late { self.ms(5..900) } else { self.ms(1..4) }
    }

    /// Adds a line to the trace.
    pub(crate) fn log(&self, line: impl FnOnce() -> String) {
        let line = format!("{:9.3} {}", self.age().as_secs_f64(), line());
        let mut record = held(&self.record);
        record.hash.update(line.as_bytes());
        record.lines += 1;
        if record.verbose {
            println!("{line}");
        }
        if record.last.len() == LAST {
            record.last.pop_front();
        }
        record.last.push_back(line);
    }

    /// Records the first violation of an invariant.
    pub(crate) fn violate(&self, what: impl FnOnce() -> String) {
        if held(&self.record).violation.is_none() {
            let what = what();
            self.log(|| format!("VIOLATION: {what}"));
            held(&self.record).violation = Some(what);
        }
    }

    /// The violation, if there is one.
    pub(crate) fn violation(&self) -> Option<String> {
        held(&self.record).violation.clone()
    }

    /// The last lines of the trace.
    pub(crate) fn trace_tail(&self) -> String {
        held(&self.record).last.iter().fold(String::new(), |mut all, line| {
            let _ = writeln!(all, "  {line}");
            all
        })
    }

    /// The number of trace lines and their hash. Both are the same in every run of a seed.
    pub(crate) fn trace(&self) -> (u64, u32) {
        let record = held(&self.record);
        (record.lines, record.hash.clone().finalize())
    }
}

/// How wrong a node's clock can be at its start. The models of proxies do not follow the cluster's time.
pub(crate) const MAX_START_SKEW_MS: i64 = 20 * 60_000;
