//! `atone.progress`: the time of the last deletion of undo records, by the clock of the coordinator's leader (the *cluster's
//! time*). With it, the coordinator can tell exactly which branches a database has lost in a failover or restore. The table has
//! one row, whose key is `one = 1`.
//!
//! A committed branch's undo record is deleted, so a missing record alone does not show a loss. The proxy therefore writes the
//! time before each deletion. A server whose table has the time 100 has every branch whose global transaction had committed
//! by 100. For a transaction that committed at 120, it either still has the undo record, or has lost the branch.
//!
//! The time never decreases. The *known* time is the newest that this proxy or the leader has seen in the table, or 0. If the
//! table holds an older one, the database was restored. Nothing is written or deleted then until the coordinator has made its
//! comparison.
//!
//! A server's *identity*, called `server` here, is a text that changes with each restart or failover. Its `Standing` is the
//! leader's verdict on whether it is the primary. Until that is decided, the leader runs a numbered *round*, in which proxies
//! report the server's `Contents`.

use super::{Backend, Side};
use crate::{BackendError, Writability};
use atone_protocol::primaries::{self, Contents, Standing};
use atone_protocol::{dyn_future, failpoint};
use atone_proxy_coordinator_client::Client;
use std::sync::{OnceLock, atomic::AtomicU64, atomic::Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::Mutex;

/// While global transactions use the database, the time advances at least this often. So a restore is noticed even if it has lost only
/// undecided branches or undos.
const ADVANCE_INTERVAL_MS: u64 = 2_000;
/// An old time must stay for this long before it is reported. A restore first creates the table, and then fills it.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// Finds a row unless a restore is still loading the undo records. pg_restore creates the keys after all data.
const HAS_UNDO_KEY: &str = "SELECT 1 FROM information_schema.table_constraints \
    WHERE table_schema = 'atone' AND table_name = 'undo_log' AND constraint_type = 'PRIMARY KEY'";

const TABLE: &str = "atone.progress";

#[derive(Default)]
pub(super) struct Progress {
    /// Set once the table is known to exist. It is not set if the table could not be created.
    exists: OnceLock<()>,
    /// The coordinator's client. It is set at startup.
    pub coordinator: OnceLock<Client>,
    /// The number of writes that have begun.
    begun: AtomicU64,
    /// The number of the last write that has succeeded. Its lock makes concurrent callers share one write.
    written: Mutex<u64>,
}

impl Backend {
    /// Creates the table if it can. The proxy works without it, so an upgrade needs no new privilege.
    pub(super) async fn create_progress_table(&self) {
        match self.create_table(TABLE, self.syntax().create_progress).await {
            Ok(()) => drop(self.progress.exists.set(())),
            Err(error) => {
                tracing::warn!(resource = self.name, %error, "cannot create {TABLE}: lost commits will not be noticed");
            }
        }
    }

    /// Records the time. It must precede each deletion of a committed branch's undo record.
    ///
    /// It returns `JustChecked` if a write has shown the server to be writable, so that the deletion need not check that again.
    /// It returns `Unknown` if it has written nothing, because the table or the cluster's time is missing.
    pub async fn advance_progress(&self) -> Result<Writability, BackendError> {
        let Progress { exists, coordinator, begun, written } = &self.progress;
        let Some(coordinator) = coordinator.get().filter(|_| exists.get().is_some()) else {
            return Ok(Writability::Unknown);
        };

        // Note how many writes have begun, and then wait for the running one. A write with a higher number began after this call.
        let before = begun.load(Relaxed);
        let mut written = written.lock().await;
        // A new primary must keep its own time and its records until the coordinator has compared them.
        let server = self.primary_info().primary;
        if coordinator.standing(&self.name) != Some(Standing::Primary) {
            return Err(BackendError::ServerChanged(self.name.clone()));
        } else if *written > before {
            // A write that began after this call has succeeded, and its time covers this caller too.
            return Ok(Writability::JustChecked);
        }
        failpoint::reach("proxy.before_progress").await;
        let number = begun.fetch_add(1, Relaxed) + 1;
        let Some(time) = coordinator.cluster_time() else { return Ok(Writability::Unknown) };
        if !self.write_progress(coordinator, &server, time).await? {
            let what = "it has gone back in time, and the coordinator has yet to check what it has lost";
            return Err(BackendError::misconfigured(&self.name, what));
        }
        *written = number;
        Ok(Writability::JustChecked)
    }

    /// Advances the time. False if the database has gone back, in which case it keeps its time.
    async fn write_progress(
        &self,
        coordinator: &Client,
        server: &str,
        time: u64,
    ) -> Result<bool, BackendError> {
        // The known time must be read before the standing is checked, because a round that begins meanwhile resets it.
        let known = coordinator.known_progress(&self.name);
        if coordinator.standing(&self.name) != Some(Standing::Primary) {
            return Err(BackendError::ServerChanged(self.name.clone()));
        }

        // Without a known time, insert the row or advance the existing one. With one, the UPDATE finds no row if the table has
        // gone back behind it.
        let statement = if known == 0 {
            let advance = self.syntax().advance_progress.replace("{time}", &time.to_string());
            format!("INSERT INTO {TABLE} VALUES (1, {time}) {advance}")
        } else {
            format!(
                "UPDATE {TABLE} SET time_ms = GREATEST(time_ms, {time}) WHERE one = 1 AND time_ms >= {known}"
            )
        };

        // A count of 0 does not prove a restore, because MySQL also counts no row if another proxy has written a later time. So
        // the stored time is read and compared.
        if self.change_on(Some(server), &statement).await? == 0
            && self.stored_progress().await? < time.max(known)
        {
            return Ok(false);
        }
        coordinator.report_progress(self.progress_report(server, time, false));
        Ok(true)
    }

    /// A report for the coordinator. With `is_lost`, the server no longer has `time`, which it had before. Otherwise it has just
    /// stored it.
    fn progress_report(&self, server: &str, time: u64, is_lost: bool) -> primaries::Progress {
        primaries::Progress { resource: self.name.clone(), server: server.to_owned(), time, is_lost }
    }

    /// The time in the table, or 0 if it is empty.
    pub async fn stored_progress(&self) -> Result<u64, BackendError> {
        let (mut rows, _) = self.select(&format!("SELECT time_ms FROM {TABLE}")).await?;
        Ok(rows.pop().and_then(|[time]| time.parse().ok()).unwrap_or_default())
    }

    /// Tells the coordinator if the primary has gone back in time. It costs nothing while deletions keep advancing the time.
    #[dyn_future]
    pub async fn check_progress(&self, coordinator: &Client) -> Result<(), BackendError> {
        let server = self.primary_info().primary;
        let known = coordinator.known_progress(&self.name);
        let now = coordinator.cluster_time().unwrap_or_default();

        // Nothing can be checked without the table, a leader and an accepted primary. Nothing need be while the known time is
        // recent.
        if self.progress.exists.get().is_none()
            || !coordinator.connected()
            || coordinator.standing(&self.name) != Some(Standing::Primary)
            || now < known + ADVANCE_INTERVAL_MS
        {
            return Ok(());
        }

        // A database in use advances its time, and a successful write shows that it has not gone back. Without a known time there
        // is nothing to compare with.
        if self.is_used() && self.write_progress(coordinator, &server, now).await? || known == 0 {
            return Ok(());
        }

        // Compare the stored time with the newest that the database is known to have had.
        let stored = self.stored_progress().await?;
        if stored < known {
            tokio::time::sleep(SETTLE_TIME).await;
            // Another proxy may have reported it meanwhile, which resets the known time.
            if self.stored_progress().await? == stored && coordinator.known_progress(&self.name) >= known {
                coordinator.report_progress(self.progress_report(&server, known, true));
            }
        }
        Ok(())
    }

    /// Reports what the server at the database's address has kept: its time, its branches with undo records, and its prepared XA
    /// branches. `round` is the number of the coordinator's latest round.
    #[dyn_future]
    pub async fn contents(&self, round: u64) -> Result<Contents, BackendError> {
        if self.select::<1>(HAS_UNDO_KEY).await?.0.is_empty() {
            return Err(BackendError::misconfigured(
                &self.name,
                "atone.undo_log or its primary key is missing; a restore may be running",
            ));
        }
        // The records come first. One that is deleted meanwhile is then covered by the time.
        let mut branches = self.recorded_branches().await?;
        if self.mode.may_prepare() {
            branches.extend(self.prepared().await?.0);
        }
        // Even without the table a query must run, because `select` also returns the server's identity. `'none'` parses as no
        // time.
        let query = match self.has_table(TABLE).await? {
            true => format!("SELECT time_ms FROM {TABLE}"),
            false => "SELECT 'none'".to_owned(),
        };
        let (mut rows, server) = self.select(&query).await?;

        // `machine` is the start of the server's identity, which a restart does not change. By it the leader tells a restart from
        // a failover, and recognizes a former primary. An identity has parts that are separated by colons. On MySQL only the last
        // one changes, which is the server's start time. On PostgreSQL the first two stay, which are normally the system
        // identifier and the timeline.
        let parts = server.split_inclusive(':');
        let lasting = match &self.side {
            Side::MySql(_) => parts.clone().count().saturating_sub(1),
            Side::Postgres(_) => 2,
        };
        Ok(Contents {
            resource: self.name.clone(),
            machine: parts.take(lasting.max(1)).collect(),
            server: server.to_string(),
            progress: rows.pop().and_then(|[time]| time.parse().ok()),
            branches,
            round,
        })
    }
}
