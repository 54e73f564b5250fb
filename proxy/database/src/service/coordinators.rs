//! Ties a database to one coordinator cluster and its log position.
//!
//! Both are stored in the database (`atone.coordinators`), because a proxy keeps no state across restarts.
//! Without them it would trust a coordinator that was restored from an old backup, was started empty, or
//! differs from the one that the database's other proxies use.
//!
//! The row has a second use. A proxy that has lost the leader learns from it whether a *peer*, another proxy of the same
//! database, still reaches one. Each proxy keeps setting the column `seen` to the current time. During an *outage*, in which it
//! has no leader, it must go on, or the row would expire and another cluster could take over. But it then writes a time
//! `LEADERLESS_LAG_S` seconds in the past. So a newer time shows that a peer has a leader.
//!
//! Each parameter `now` is a `LogPosition`: the cluster's id, the last log index that its leader has applied (`entry`), and a
//! random id of that period of leadership (`run`). `Known` is the stored row. The cluster that it names is the database's
//! *owner*.

use super::{Backend, Side};
use crate::{
    BackendError,
    own_tables::{EXPIRY, Known, LEADERLESS_LAG_S},
};
use atone_protocol::dyn_future;
use atone_protocol::log_position::LogPosition;
use atone_proxy_coordinator_client::client::Client;
use std::{
    sync::{Mutex, MutexGuard, PoisonError, atomic::Ordering},
    time::{Duration, Instant},
};

/// The timeout for the check of a new leader. It is short, because clients wait for that leader meanwhile. A slow database is
/// checked again later.
const TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout of a background update, which no client waits for.
const RECORD_TIMEOUT: Duration = Duration::from_secs(3);
/// Attempts to claim the row, when proxies with different coordinators race for it.
const MAX_ATTEMPTS: usize = 3;

/// The search for peers starts only this long into an outage. If the leader has failed, all proxies have noticed that by then,
/// and the times that they wrote before are too old to suggest a leader.
const OUTAGE_IS_COMMON: Duration = Duration::from_secs(7);
/// A proxy with a leader updates the row within this time, even if the database is unused.
const PEER_SILENCE: Duration = Duration::from_secs(12);

/// What this proxy has found out about the others during its present outage.
#[derive(Default)]
pub(super) struct Peers(Mutex<Sightings>);

#[derive(Default)]
struct Sightings {
    /// When it last found that another proxy had a leader.
    leader_seen_at: Option<Instant>,
    /// Since when the database has answered each query of `look_for_peers`.
    watched_since: Option<Instant>,
}

/// The result of reading `atone.coordinators`.
enum OwnerRow {
    Found(Known),
    /// No cluster has been recorded yet.
    Missing,
    /// The database did not reply.
    Unreadable,
}

impl Peers {
    fn sightings(&self) -> MutexGuard<'_, Sightings> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Backend {
    /// During an outage, looks whether another proxy reaches a leader. Call it every second.
    #[dyn_future]
    pub async fn look_for_peers(&self, coordinator: &Client) {
        if self.read_only || coordinator.outage().is_none_or(|outage| outage < OUTAGE_IS_COMMON) {
            *self.peers.sightings() = Sightings::default();
            return;
        }
        // Look for a time in `seen` that only a proxy with a leader can have written. The margin of half a second keeps out the
        // time of a proxy without a leader, whose update commits while this query starts.
        let age = LEADERLESS_LAG_S as f64 - 0.5;
        let query = format!(
            "SELECT cluster FROM atone.coordinators WHERE seen > CURRENT_TIMESTAMP(6) - INTERVAL '{age}' SECOND"
        );
        let answer = tokio::time::timeout(RECORD_TIMEOUT, self.select::<1>(&query)).await;
        let mut sightings = self.peers.sightings();
        // If the database does not answer, nothing is learnt about the peers. The probe of the database then takes the proxy out
        // of the load balancer anyway.
        let Ok(Ok((rows, _))) = answer else {
            sightings.watched_since = None;
            return;
        };
        sightings.watched_since.get_or_insert_with(Instant::now);
        if !rows.is_empty() {
            sightings.leader_seen_at = Some(Instant::now());
        }
    }

    /// Whether this proxy has lost the leader, while another proxy of this database has one.
    pub fn has_lost_leader_alone(&self) -> bool {
        self.peers.sightings().leader_seen_at.is_some_and(|seen| seen.elapsed() < PEER_SILENCE)
    }

    /// Whether this proxy has looked for long enough to know that no proxy of this database reaches a leader.
    pub fn has_no_peer_with_leader(&self) -> bool {
        let watched_since = self.peers.sightings().watched_since;
        watched_since.is_some_and(|since| since.elapsed() >= PEER_SILENCE) && !self.has_lost_leader_alone()
    }

    /// Checks that a cluster with this log may serve the database. An unreachable database does not object.
    #[dyn_future]
    pub async fn check_coordinators(&self, now: &LogPosition) -> Result<(), String> {
        self.read_owner(now, TIMEOUT).await.map(drop)
    }

    /// Reads the row, and fails if it forbids this cluster. If there was no reply, it sets `unverified`, so that
    /// `record_position` repeats the check.
    async fn read_owner(&self, now: &LogPosition, wait: Duration) -> Result<OwnerRow, String> {
        let query = async {
            match &self.side {
                Side::MySql(mysql) => mysql.coordinators(&now.cluster).await,
                Side::Postgres(postgres) => postgres.coordinators(&now.cluster).await,
            }
        };
        let why = match tokio::time::timeout(wait, query).await {
            Ok(Ok(known)) => {
                self.unverified.store(false, Ordering::Relaxed);
                let Some(known) = known else { return Ok(OwnerRow::Missing) };
                return match conflict(&self.name, now, &known) {
                    Some(why) => Err(why),
                    None => Ok(OwnerRow::Found(known)),
                };
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => "timed out".to_owned(),
        };
        self.unverified.store(true, Ordering::Relaxed);
        tracing::debug!(resource = self.name, why, "cannot read atone.coordinators; will retry");
        Ok(OwnerRow::Unreadable)
    }

    /// Records this cluster as the database's owner, in `atone.coordinators`. The error says why it must not be.
    #[dyn_future]
    pub async fn trust(&self, now: &LogPosition) -> Result<(), String> {
        // `unverified` means that the database has just failed to answer. The next background update then records the owner.
        if self.unverified.load(Ordering::Relaxed) {
            Ok(())
        } else {
            self.claim_ownership(now, TIMEOUT).await
        }
    }

    /// Records this cluster as the owner, and tries again after a race with another proxy. Only a conflict is an error.
    ///
    /// A write that fails or times out can be ignored, because `record_position` runs every few seconds. It claims the row again
    /// if the row is missing or names another cluster.
    async fn claim_ownership(&self, now: &LogPosition, wait: Duration) -> Result<(), String> {
        for _ in 0..MAX_ATTEMPTS {
            let owner = match self.read_owner(now, wait).await? {
                OwnerRow::Found(known) => Some(known.cluster),
                OwnerRow::Missing => None,
                OwnerRow::Unreadable => return Ok(()),
            };

            // If this cluster is the owner already, only refresh the row. Otherwise take it over with `trust`, which changes the
            // row only if it still has that owner, and was not refreshed meanwhile. Both return whether they have written the
            // row.
            let is_owner = owner.as_ref() == Some(&now.cluster);
            let write = async {
                match &self.side {
                    Side::MySql(mysql) if is_owner => mysql.record_position(now).await,
                    Side::MySql(mysql) => mysql.trust(now, owner.as_deref()).await,
                    Side::Postgres(postgres) if is_owner => postgres.record_position(now).await,
                    Side::Postgres(postgres) => postgres.trust(now, owner.as_deref()).await,
                }
            };
            match tokio::time::timeout(wait, write).await {
                // Another proxy won the race. Check whether it uses the same cluster.
                Ok(Ok(false)) => {}
                Ok(Ok(true)) | Err(_) => return Ok(()),
                Ok(Err(error)) => {
                    tracing::warn!(resource = self.name, %error, "cannot update atone.coordinators");
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Records the log position. False if this cluster must not serve the database.
    pub async fn record_position(&self, now: &LogPosition) -> Result<bool, BackendError> {
        if self.unverified.load(Ordering::Relaxed) {
            return Ok(self.claim_ownership(now, RECORD_TIMEOUT).await.is_ok());
        }
        let update = async {
            match &self.side {
                Side::MySql(mysql) => mysql.record_position(now).await,
                Side::Postgres(postgres) => postgres.record_position(now).await,
            }
        };
        let updated = tokio::time::timeout(RECORD_TIMEOUT, update).await;
        let is_recorded = updated.unwrap_or_else(|_| Err(BackendError::Timeout(self.name.clone())))?;

        // If the row is missing or names another cluster, try to take it over.
        Ok(is_recorded || self.claim_ownership(now, RECORD_TIMEOUT).await.is_ok())
    }
}

/// Why the cluster at the position `now` must not serve a database that has this row. `None` if it may.
fn conflict(name: &str, now: &LogPosition, known: &Known) -> Option<String> {
    let Known { cluster, run, entry, alive, open } = known;

    // The same cluster may go on, unless its log lacks the entry that the row's leader had applied.
    if now.cluster == *cluster {
        return now.lacks(*entry, run).then(|| {
            format!(
                "its log lacks entry {entry}, which it had reached when database '{name}' was last \
                     used: it was restored from an old backup, and would treat committed transactions as \
                     undecided. Start it with its newest data. If that is lost, stop it and run \
                 atone-tc --force-new-cluster"
            )
        });
    }

    // An operator has rebuilt this cluster from the one in the row.
    if now.succeeds(cluster) {
        return None;
    }

    // Any other cluster takes over only if no proxy has refreshed the row recently (`alive`), and no undo records remain
    // (`open`).
    if *alive {
        return Some(format!(
            "it belongs to cluster {}, but other proxies of database '{name}' use cluster {cluster}, \
                 so they would not share global locks. Set the same coordinators in the configuration of \
                 all its proxies; if the others have stopped, the database is released after {} s",
            now.cluster,
            EXPIRY.as_secs()
        ));
    }
    open.then(|| {
        format!(
            "it belongs to cluster {}, but database '{name}' has undo records of cluster {cluster}: \
                 this coordinator was probably started on an empty data_dir. Start the coordinators of \
                 {cluster} again. If their data is lost, resolve the records with atone orphans. If the database is a \
             restored copy, run atone adopt",
            now.cluster
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conflicting_coordinators_are_rejected() {
        let log = |cluster: &str, run: &str, since| LogPosition {
            cluster: cluster.into(),
            entry: since + 100,
            run: run.into(),
            since,
            former: Vec::new(),
            predecessors: Vec::new(),
        };
        for (now, (alive, open), why) in [
            (log("a", "x", 5), (true, true), None),
            (log("a", "y", 9), (false, true), None),
            (log("a", "y", 6), (false, false), Some("restored from an old backup")),
            (log("b", "y", 9), (true, false), Some("would not share global locks")),
            (log("b", "y", 9), (false, true), Some("probably started on an empty data_dir")),
            (log("b", "y", 1), (false, false), None),
        ] {
            let known = Known { cluster: "a".into(), run: "x".into(), entry: 7, alive, open };
            let refusal = conflict("orders", &now, &known);
            assert_eq!(refusal.is_some(), why.is_some(), "{now}: {refusal:?}");
            assert!(refusal.unwrap_or_default().contains(why.unwrap_or_default()), "{now}");
        }
    }
}
