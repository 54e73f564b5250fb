//! A database that nobody uses becomes **dormant**: its pools are closed, and its background tasks pause.
//!
//! One connection stays, on which the monitor sends a heartbeat. That single statement renews the record that this coordinator
//! cluster owns the database, and finds out whether any of the paused tasks would have work. A client's statement or a task from
//! the coordinator ends the dormancy.
//!
//! The *monitor* is the proxy's periodic task for a database. The state goes from `ACTIVE` to `QUIET` when the monitor calls
//! `take_activity`, and from there to `DORMANT` in `fall_dormant`. A use takes it back to `ACTIVE`: from `QUIET` in
//! `note_activity`, and from `DORMANT` in `wake`.
//!
//! The heartbeat is an UPDATE of the one row in `atone.coordinators`, whose WHERE has all the conditions for staying dormant. So
//! it changes no row if there is work. `known_progress` is the newest time that has been seen in `atone.progress`
//! (`super::progress`), or 0. If the table has an older one, the database has *gone back in time*, as by a restore.

use super::{Backend, Side, claim::Dedicated};
use crate::{BackendError, own_tables::UNDO_LOG, primary::Server};
use atone_protocol::dyn_future;
use atone_proxy_coordinator_client::Client;
use std::sync::atomic::{
    AtomicU8,
    Ordering::{Relaxed, SeqCst},
};
use tokio::sync::{Mutex, watch};

/// The database has been used since the monitor last looked.
const ACTIVE: u8 = 0;
/// It has not been used since then.
const QUIET: u8 = 1;
/// It is dormant, or still waking up.
const DORMANT: u8 = 2;
/// A heartbeat dates `atone.coordinators` this many seconds ahead, so that the row does not expire before the next one.
const LEAD_S: u64 = 2;
/// The start of a heartbeat.
const RENEW: &str = "UPDATE atone.coordinators SET seen = CURRENT_TIMESTAMP(6)";

#[derive(Default)]
pub(super) struct Dormancy {
    /// One of the constants above. Every statement of a client reads it.
    state: AtomicU8,
    /// True while the background tasks must wait in `await_wake`.
    tasks_are_paused: watch::Sender<bool>,
    /// Held while the database falls dormant or wakes up.
    transition: Mutex<()>,
}

impl Backend {
    /// Records a use. Returns true if the database is dormant, so that [`Self::wake`] must come first.
    pub fn note_activity(&self) -> bool {
        let state = &self.dormancy.state;

        // The plain load spares a busy database the atomic write.
        state.load(Relaxed) != ACTIVE && state.compare_exchange(QUIET, ACTIVE, SeqCst, SeqCst) == Err(DORMANT)
    }

    /// Whether the database has been used since the last call.
    pub fn take_activity(&self) -> bool {
        self.dormancy.state.compare_exchange(ACTIVE, QUIET, SeqCst, SeqCst).is_ok()
    }

    /// Makes the database dormant. False if it has been used since [`Self::take_activity`].
    #[dyn_future]
    pub async fn fall_dormant(&self) -> bool {
        let _transition = self.dormancy.transition.lock().await;
        if self.dormancy.state.compare_exchange(QUIET, DORMANT, SeqCst, SeqCst).is_err() {
            return false;
        }
        self.dormancy.tasks_are_paused.send_replace(true);

        // A *probe* is a new login that finds out which server is the primary. None runs while the database is dormant, so mark
        // the known primary as stale. It is then probed again before it is relied on.
        self.usage.set_stale(true);
        // Replacing the pools closes their connections. The new pools open connections only when they are needed.
        match &self.side {
            Side::MySql(mysql) => mysql.renew_pools(),
            Side::Postgres(postgres) => postgres.renew_pools(),
        }
        true
    }

    /// Ends the dormancy. DDL may have created a view or routine that writes, so those are read before any statement runs.
    pub async fn wake(&self) {
        let _transition = self.dormancy.transition.lock().await;
        if self.dormancy.state.load(SeqCst) == DORMANT {
            self.dormancy.tasks_are_paused.send_replace(false);
            self.refresh_side_effects().await;
            self.dormancy.state.store(ACTIVE, SeqCst);
        }
    }

    /// Waits while the database is dormant. A background task calls it before each round.
    pub async fn await_wake(&self) {
        // The sender is a field of `self`, so it cannot be gone.
        let _ = self.dormancy.tasks_are_paused.subscribe().wait_for(|is_paused| !is_paused).await;
    }

    /// Sends the heartbeat. Returns whether the database can stay dormant. `claims` says that the coordinator runs inside this
    /// proxy. The proxy then holds a lock in the database that keeps a second such proxy out, and the heartbeat uses that lock's
    /// connection. Otherwise it uses the caller's `own`, which it opens if necessary.
    #[dyn_future]
    pub async fn heartbeat(
        &self,
        coordinator: &Client,
        own: &mut Option<Dedicated>,
        claims: bool,
    ) -> Result<bool, BackendError> {
        if !claims && own.is_none() {
            *own = Some(self.side.dedicated_connection().await?);
        }
        let mut claim = self.claim.lock().await;
        let Some(connection) = claim.as_mut().or(own.as_mut()) else { return Ok(false) };

        // The proxy writes nothing to a database that is configured as read-only, so it only checks the connection.
        if self.read_only {
            return Ok(connection.is_alive().await);
        }
        // If this proxy reaches no leader, the database wakes. Its background tasks then find out from `atone.coordinators`
        // whether other proxies still reach one (`super::coordinators`).
        let Some(log) = coordinator.log_position().filter(|_| coordinator.connected()) else {
            return Ok(false);
        };
        let mut conditions = self.signs_of_order(&log.cluster, coordinator.known_progress(&self.name));

        // The *outbox* is a table of messages that applications have published and that wait for their delivery.
        if self.messaging.outbox {
            conditions += " AND NOT EXISTS (SELECT 1 FROM atone.outbox)";
        }
        let statement = format!("{RENEW} + INTERVAL '{LEAD_S}' SECOND WHERE {conditions}");
        Ok(connection.change(&self.name, &statement).await? == 1)
    }

    /// The heartbeat of a database that is not dormant, but that only local transactions use (`super::upkeep`). It changes its
    /// row only if the condition of `signs_of_order` holds.
    pub(super) fn quiet_heartbeat(&self, cluster: &str, known_progress: u64) -> String {
        format!("{RENEW} WHERE {}", self.signs_of_order(cluster, known_progress))
    }

    /// A condition on `atone.coordinators`: the database belongs to this cluster, has no undo rows, has not gone back in time,
    /// and is writable. `one` is the primary key of the table's only row.
    fn signs_of_order(&self, cluster: &str, known_progress: u64) -> String {
        let mut conditions = vec![
            format!("one = 1 AND cluster = {}", self.literal(cluster)),
            format!("NOT EXISTS (SELECT 1 FROM {UNDO_LOG})"),
        ];
        if known_progress > 0 {
            conditions
                .push(format!("EXISTS (SELECT 1 FROM atone.progress WHERE time_ms >= {known_progress})"));
        }
        if let Side::MySql(_) = &self.side {
            // The service account may be able to write on a server that has become a replica. `read_only` is a number, or a word
            // in MariaDB 12, so CONCAT makes it a text in both cases.
            conditions.push("CONCAT(@@global.read_only) IN ('0', 'OFF')".to_owned());
        }
        conditions.join(" AND ")
    }
}
