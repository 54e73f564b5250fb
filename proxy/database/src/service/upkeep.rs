//! Decides which background work a database needs from this proxy, and whether a probe of its primary can be skipped.
//!
//! A *probe* finds out which server is the primary. It is a new login, which costs a server far more than a query. One proxy
//! probes each second while global transactions use the database. The others, and all proxies of a database that none uses, only
//! check that a pooled connection gets an answer.
//!
//! The *maintainer* is the one proxy that the leader has chosen for a database's background work. A *heartbeat* is an UPDATE of
//! `atone.coordinators`, the table in which the database records its coordinator cluster. It changes its row only if no
//! background work is due.
//!
//! A database is *quiet* while its heartbeats succeed. Each proxy compares the coordinator's log with the database, to notice a
//! restore from a backup. `Backend::unverified` is set while this proxy has not been able to do that. It then skips nothing.

use super::{Backend, Side};
use crate::BackendError;
use atone_protocol::dyn_future;
use atone_proxy_coordinator_client::Client;
use atone_proxy_io::metrics::database::UndoTableStats;
use std::sync::{Mutex, PoisonError, atomic::Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// If a check on a pooled connection takes longer, the primary is probed after all.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause between the heartbeats of a quiet database. Checks are a second apart, so one is sent every five seconds.
const HEARTBEAT_PAUSE: Duration = Duration::from_millis(4_500);
/// The catalog is read every second. An answer that is this recent shows that the server is there.
const RECENT_ANSWER: Duration = Duration::from_millis(1_500);

/// The state of the work that concerns the whole database: sweeping and counting the undo table, looking for a restore, and
/// recording the log's position.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Work {
    /// This proxy does it.
    #[default]
    Here,
    /// A heartbeat has found at this time that there is none.
    Quiet(Instant),
    /// Another proxy is the database's maintainer.
    Elsewhere,
}

#[derive(Default)]
pub(super) struct Upkeep {
    work: watch::Sender<Work>,
    /// When the server has answered the last read of its catalog, unless that has failed.
    answered_at: Mutex<Option<Instant>>,
}

impl Upkeep {
    pub(super) fn note_catalog_read(&self, is_answered: bool) {
        *self.answered_at.lock().unwrap_or_else(PoisonError::into_inner) = is_answered.then(Instant::now);
    }

    fn has_recent_answer(&self) -> bool {
        let answered_at = *self.answered_at.lock().unwrap_or_else(PoisonError::into_inner);
        answered_at.is_some_and(|at| at.elapsed() < RECENT_ANSWER)
    }

    fn set(&self, work: Work) {
        self.work.send_if_modified(|now| std::mem::replace(now, work) != work);
    }
}

impl Backend {
    /// Waits until this proxy has work that concerns the whole database. Such a task calls it before each round.
    pub async fn await_upkeep(&self) {
        // The sender is a field of `self`, so it cannot be gone.
        let _ = self.upkeep.work.subscribe().wait_for(|work| *work == Work::Here).await;

        // Also wait while the database is dormant, which means that nobody uses it and its pools are closed.
        self.await_wake().await;
    }

    /// Makes this proxy do all work, until `rely_on_maintainer` or `skip_probe` finds that it need not.
    pub fn take_upkeep(&self) {
        self.upkeep.set(Work::Here);
    }

    /// Leaves the work to the database's maintainer. Returns whether the next probe can be skipped.
    #[dyn_future]
    pub async fn rely_on_maintainer(&self) -> bool {
        // The maintainer cannot compare the coordinator's log with the database for this proxy. So nothing is left to it until
        // this proxy has done that.
        if self.unverified.load(Relaxed) {
            return false;
        }
        self.upkeep.set(Work::Elsewhere);

        // This proxy stops counting the undo table, so it drops its statistics of that.
        self.metrics.undo(None);
        matches!(tokio::time::timeout(CHECK_TIMEOUT, self.check_pooled()).await, Ok(Ok(())))
    }

    /// Whether the next probe can be skipped: no global transaction of any proxy uses the database, and `is_unused` confirms that
    /// on a pooled connection. If so, the known primary is marked as stale, and the next session that enters a global transaction
    /// probes first.
    #[dyn_future]
    pub async fn skip_probe(&self, coordinator: &Client) -> bool {
        if self.usage.is_used() || self.unverified.load(Relaxed) {
            return false;
        }
        let unused = tokio::time::timeout(CHECK_TIMEOUT, self.is_unused(coordinator)).await;
        let unused = matches!(unused, Ok(Ok(true)));
        if unused {
            self.usage.set_stale(true);
        } else {
            // Undo records show that global transactions use the database, perhaps through another proxy. Any other failure of
            // the check counts as a use too.
            self.usage.note_use();
        }
        unused
    }

    /// Whether the database answers, and has no undo records or other work for this proxy.
    async fn is_unused(&self, coordinator: &Client) -> Result<bool, BackendError> {
        // The proxy writes nothing to a database that is configured as read-only, so an answer is enough.
        if self.read_only {
            return self.select::<1>("SELECT 1").await.map(|_| true);
        }
        // While this proxy reaches no leader, it runs all background tasks. One of them keeps writing `atone.coordinators`,
        // through which the proxies tell each other whether they still reach a leader (`super::coordinators`).
        let Some(log) = coordinator.log_position().filter(|_| coordinator.connected()) else {
            self.take_upkeep();
            self.check_pooled().await?;
            return self.undo_rows().await.map(|undo| undo.rows == 0);
        };
        if matches!(*self.upkeep.work.borrow(), Work::Quiet(since) if since.elapsed() < HEARTBEAT_PAUSE) {
            return self.check_pooled().await.map(|()| true);
        }

        // The heartbeat changes its row only if the row names this cluster, the undo table is empty, and the database has not
        // been restored to an earlier state. `known_progress` is the newest time seen in `atone.progress`, and an older one there
        // shows such a restore. On MySQL the server must also be writable.
        let heartbeat = self.quiet_heartbeat(&log.cluster, coordinator.known_progress(&self.name));
        let is_quiet = self.send_heartbeat(&heartbeat).await? == 1;
        if is_quiet {
            self.upkeep.set(Work::Quiet(Instant::now()));
            self.metrics.undo(Some(UndoTableStats::default()));
        }
        Ok(is_quiet)
    }

    /// Checks that a pooled connection gets an answer from a writable server.
    async fn check_pooled(&self) -> Result<(), BackendError> {
        match &self.side {
            Side::MySql(mysql) => mysql.check_writable().await,
            // PostgreSQL cannot become a standby without a restart, which would end the connection. So any answer is enough.
            // While no global transaction uses the database, even a recent answer to a catalog read is.
            Side::Postgres(_) if self.upkeep.has_recent_answer() && !self.usage.is_used() => Ok(()),
            Side::Postgres(_) => self.select::<1>("SELECT 1").await.map(drop),
        }
    }
}
