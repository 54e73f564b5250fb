//! `atone.progress`: the cluster's time at the last deletion of undo records.
//!
//! A server has every branch whose transaction had committed by that time, and the undo record of every later one that it has.
//! So the coordinator can tell exactly which branches a new primary has lost.

use super::{Backend, Side};
use crate::backend::{BackendError, Writability};
use atone_protocol::{Client, failpoint, primaries::Contents, primaries::Standing};
use std::sync::{OnceLock, atomic::AtomicU64, atomic::Ordering::Relaxed};
use tokio::sync::Mutex;

const TABLE: &str = "atone.progress";

#[derive(Default)]
pub(super) struct Progress {
    /// It is not set if the table could not be created.
    exists: OnceLock<()>,
    pub coordinator: OnceLock<Client>,
    /// The number of writes that have begun.
    begun: AtomicU64,
    /// The number of the last write that has succeeded. Its lock makes concurrent callers share one.
    written: Mutex<u64>,
}

impl Backend {
    /// The proxy works without the table, so an upgrade needs no new privilege.
    pub(super) async fn create_progress_table(&self) {
        match self.create_table(TABLE, self.syntax().create_progress).await {
            Ok(()) => drop(self.progress.exists.set(())),
            Err(error) => {
                tracing::warn!(resource = self.name, %error, "cannot create {TABLE}: lost commits will not be noticed");
            }
        }
    }

    /// Records the time. It must precede each deletion of a committed branch's undo record.
    pub async fn advance_progress(&self) -> Result<Writability, BackendError> {
        let Progress { exists, coordinator, begun, written } = &self.progress;
        let Some(coordinator) = coordinator.get().filter(|_| exists.get().is_some()) else {
            return Ok(Writability::Unknown);
        };
        let before = begun.load(Relaxed);
        let mut written = written.lock().await;
        // A new primary must keep its own time and its records until the coordinator has compared them.
        let server = self.primary_info().primary;
        if coordinator.standing(&self.name) != Some(Standing::Primary) {
            return Err(BackendError::ServerChanged(self.name.clone()));
        } else if *written > before {
            return Ok(Writability::JustChecked);
        }
        failpoint::reach("proxy.before_progress").await;
        let number = begun.fetch_add(1, Relaxed) + 1;
        let Some(time) = coordinator.cluster_time() else { return Ok(Writability::Unknown) };
        let advance = self.syntax().advance_progress.replace("{time}", &time.to_string());
        self.change_on(Some(&server), &format!("INSERT INTO {TABLE} VALUES (1, {time}) {advance}")).await?;
        *written = number;
        Ok(Writability::JustChecked)
    }

    /// What the server at the address has kept.
    pub async fn contents(&self) -> Result<Contents, BackendError> {
        // The records come first. One that is deleted meanwhile is then covered by the time.
        let mut branches = self.recorded_branches().await?;
        if self.mode.may_prepare() {
            branches.extend(self.prepared().await?.0);
        }
        let query = match self.has_table(TABLE).await? {
            true => format!("SELECT time_ms FROM {TABLE}"),
            false => "SELECT 'none'".to_owned(),
        };
        let (mut rows, server) = self.select(&query).await?;
        // The other parts of an identity change with a restart.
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
        })
    }
}
