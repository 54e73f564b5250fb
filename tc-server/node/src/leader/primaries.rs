//! Logs each database's primary, keeps branches off its other servers, and shows those servers to operators.
//!
//! A server is named by its *identity*, a text that changes with each restart or failover. A database's *lineage* is a random
//! number that its replicas and backups inherit. It tells databases with the same name apart.
//!
//! Each proxy reports which server its address leads to. If they differ, or the server has changed, the leader starts a *round*
//! in which all proxies probe again (`proxies::succession`). It then sends each proxy a *verdict*: whether its server is the
//! primary. A new primary's *contents* are the undo records and progress that it has kept, which show what a failover has lost.
//! The *progress* is a time that proxies write into `atone.progress`. If it goes back, the database has been restored.
//!
//! `Succession` is the leader's record of one database. Its `primary` is what the leader has decided, `logged` is what the log
//! has, and `views` has the server that each proxy has found, by the `SessionId` of the proxy's connection. These are unrelated
//! to the views of the global locks. A *copy* is another server with the same data, such as a replica or a restored backup.
//!
//! A database is *settled* if no round is running, its primary is logged, and no restore is being checked. `admits` says that a
//! proxy's address leads to the primary, as far as is known.

use super::proxies::progress::RestoreCheck;
use super::proxies::succession::{ROUND, Succession};
use super::{Leader, SessionId};
use atone_protocol::dyn_future;
use atone_protocol::messages::Answer;
use atone_protocol::primaries::{Contents, Progress, Standing};
use atone_protocol::{Refusal, Resource};
use atone_tc_server_management::api;
use atone_tc_server_raft::state::{Entry, State, TopologyChange};
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};

/// How often a running round is checked for its timeout.
const DECIDE_INTERVAL: Duration = Duration::from_millis(250);
/// How long a request waits for a round.
const ROUND_WAIT: Duration = ROUND.saturating_add(Duration::from_secs(1));

/// The Raft entries that bring the log up to date with the leader's record of a database. A new primary, the *successor*, is
/// logged only together with its contents.
fn changes_to_log(state: &State, database: &mut Succession) -> Vec<Entry> {
    let mut entries = Vec::new();
    let old = &database.logged.server;

    // The primary has changed. Nothing is logged until a proxy has read the successor's contents.
    if !old.is_empty() && *old != database.primary.server {
        let Some(kept) = database.contents() else { return entries };

        // A former primary that has come back without its successor's commits is refused, unless an operator has chosen it.
        if kept.server != database.chosen && state.is_stale_primary(database.lineage, kept) {
            database.refuse_successor();
        } else {
            entries.push(Entry::Succession(database.lineage, kept.clone()));
        }
    } else if database.progress.check == RestoreCheck::AwaitsContents
        && let Some(kept) = database.contents()
    {
        // The server is the same, but its progress has gone back, so it was restored. Its contents show what that has lost.
        entries.push(Entry::Restore(database.lineage, kept.clone()));
    }

    // The contents are about to be logged. `propose_comparison` resets the known progress, so that the time in the contents
    // replaces it even if that is older.
    if !entries.is_empty() {
        database.progress.propose_comparison();
    }

    // This also logs a change of the primary's addresses or known copies.
    if database.logged != database.primary {
        let change =
            TopologyChange::Primary(database.name.clone(), database.lineage, database.primary.clone());
        entries.push(Entry::Topology(change));
    }
    entries
}

impl Leader {
    /// Handles what a proxy has read from a server that may become the primary.
    pub fn report_contents(&self, id: SessionId, contents: Contents) {
        if let Some(database) = self.memory().proxies.databases.get_mut(&contents.resource) {
            database.report_contents(id, contents);
        }
        self.primary_reported.notify_one();
    }

    /// Handles a proxy's report of the time in its database's `atone.progress`. `is_lost` says that the time has gone back.
    pub fn report_progress(&self, id: SessionId, report: &Progress) {
        if let Some(database) = self.memory().proxies.databases.get_mut(&report.resource)
            && database.views.contains_key(&id)
        {
            database.report_progress(report);
        }
        if report.is_lost {
            self.primary_reported.notify_one();
        }
    }

    /// Logs the newest progress at once, without waiting for its interval. A leader that stops must do so, or a restore right
    /// afterwards would go unnoticed.
    pub async fn flush_progress(&self) {
        let entries = self.with(|state, memory| {
            let newer = memory.proxies.databases.values().filter(|database| {
                database.progress.check == RestoreCheck::None
                    && database.progress.newest() > state.progress(&(database.name.clone(), database.lineage))
            });
            Vec::from_iter(newer.map(|database| Entry::Progress {
                resource: database.name.clone(),
                lineage: database.lineage,
                time: database.progress.newest(),
            }))
        });
        if !entries.is_empty() && self.proposer.propose_all(entries).await.is_err() {
            tracing::warn!(
                "cannot log the databases' progress: a restore that loses only the last second will not be noticed"
            );
        }
    }

    /// Waits for the *repairs* of a database. A failover can lose an undo, so that the rolled-back changes come back, and they
    /// are then undone again. A write could be based on them meanwhile. Fails if that takes longer than a round.
    pub(super) async fn await_repairs(&self, resource: &str) -> Result<(), Answer> {
        let is_repairing = || self.node.read(|state| state.is_repairing(resource));
        if !is_repairing() {
            return Ok(());
        }
        let repaired = || if is_repairing() { None } else { Some(()) };
        Box::pin(self.await_round(repaired)).await.ok_or_else(|| {
            Answer::Unavailable(format!("'{resource}' has gone back in time, and is being repaired"))
        })
    }

    /// Handles the result of a proxy's probe.
    pub fn report_primary(&self, id: SessionId, resource: Resource) {
        if let Some(database) = self.memory().proxies.databases.get_mut(&resource.name) {
            database.report(id, resource);
        }
        self.primary_reported.notify_one();
    }

    /// Ends rounds, logs their results and sends the verdicts, forever.
    pub async fn maintain_primaries(&self) {
        loop {
            let entries = self.with(|state, memory| {
                let mut entries = Vec::new();

                // For each database, end its round if possible, read back what the log has, and collect what must still be
                // logged. `take_due` gives a newer progress, if it is time to log one.
                for database in memory.proxies.databases.values_mut() {
                    database.decide();
                    let key = (database.name.clone(), database.lineage);
                    database.logged = state.topology().primaries.get(&key).cloned().unwrap_or_default();
                    let logged = state.progress(&key);
                    database.progress.follow_log(logged);
                    entries.extend(changes_to_log(state, database));
                    if let Some(time) = database.progress.take_due(logged) {
                        let (resource, lineage) = key;
                        entries.push(Entry::Progress { resource, lineage, time });
                    }
                }

                // A verdict also says whether the database has lost commits that no operator has acknowledged.
                let has_lost =
                    |resource: &str| state.open_losses().any(|(_, loss)| loss.resource == resource);

                // A verdict must not get ahead of the log, so none is sent while a change of a primary is still to be logged. If
                // a verdict has changed, wake the requests that wait for a transaction, and the task that hands out phase two.
                let only_progress = entries.iter().all(|entry| matches!(entry, Entry::Progress { .. }));
                if only_progress && memory.proxies.send_verdicts(has_lost) {
                    memory.notify_all();
                    self.inbox.wake.notify_one();
                }
                entries
            });

            // This is signalled in every pass, whether or not a round has ended. `await_round` then checks its condition again.
            self.round_ended.send_replace(());
            if entries.is_empty() || self.proposer.propose_all(entries).await.is_err() {
                // Sleep until a proxy reports. Entries that could not be logged are proposed again afterwards.
                let _ = timeout(DECIDE_INTERVAL, self.primary_reported.notified()).await;
            }
        }
    }

    /// Evaluates `decided` until it has a result, for as long as a round may take.
    async fn await_round<T>(&self, decided: impl Fn() -> Option<T>) -> Option<T> {
        let mut changes = self.round_ended.subscribe();
        let deadline = Instant::now() + ROUND_WAIT;
        loop {
            if let Some(result) = decided() {
                return Some(result);
            }
            timeout_at(deadline, changes.changed()).await.ok()?.ok()?;
        }
    }

    /// Whether this proxy's server is the primary, and the check of a restore waits for its contents. A restore from a dump runs
    /// DDL, and the contents can be read only after its last statement. So that DDL must be able to take its *fences*, the global
    /// locks on whole tables, without waiting for the check.
    pub(super) fn awaits_end_of_restore(&self, id: SessionId, resource: &str) -> bool {
        let is_restored = |database: &Succession| {
            database.progress.check == RestoreCheck::AwaitsContents && database.admits(id)
        };
        self.memory().proxies.databases.get(resource).is_some_and(is_restored)
    }

    /// Fails unless this proxy's server is the primary. A branch on any other would never be undone.
    pub(super) async fn require_primary(&self, id: SessionId, resource: &str) -> Result<(), Answer> {
        let decided = self.await_round(|| {
            let memory = self.memory();
            let Some(database) = memory.proxies.databases.get(resource) else { return Some(Ok(())) };

            // The usual case: no round is running, and the proxy is at the primary.
            if database.is_settled() && database.admits(id) {
                return Some(Ok(()));
            }

            // Otherwise the *standing* of the proxy's server decides, which is what a verdict would say. `None` waits for the
            // round.
            match database.standing(database.views.get(&id)?) {
                Standing::Primary => Some(Ok(())),
                Standing::Undecided(_) => None,
                Standing::Refused(why) => Some(Err(why)),
            }
        });
        match decided.await {
            Some(result) => result.map_err(|why| Answer::Refused(Refusal::Invalid(why))),
            None => Err(Answer::Unavailable(format!("the primary of '{resource}' is changing"))),
        }
    }

    /// Makes the server with this identity or address the primary at an operator's request, and returns its identity.
    #[dyn_future]
    pub async fn set_primary(&self, resource: &str, wanted: &str) -> Result<String, String> {
        let server = match self.memory().proxies.databases.get_mut(resource) {
            Some(database) => database.nominate(wanted)?,
            None => return Err(format!("no connected proxy serves a database '{resource}'")),
        };
        self.primary_reported.notify_one();
        let settled = || {
            Some(self.memory().proxies.databases.get(resource).filter(|db| db.is_settled())?.primary.clone())
        };
        match self.await_round(settled).await {
            Some(primary) if primary.server == server => Ok(server),
            Some(primary) => Err(format!(
                "the primary at {} is still writable; make it read-only or stop its proxies first",
                primary.addresses.join(", ")
            )),
            None => Err("the change is not decided yet; see atone health".to_owned()),
        }
    }

    /// The replicas and copies that connected proxies reach.
    pub fn refused_servers(&self) -> Vec<api::RefusedServer> {
        let proxies = &self.memory().proxies;
        let mut refused = Vec::new();
        for database in proxies.databases.values() {
            for (id, view) in &database.views {
                if let (Standing::Refused(reason), Some(proxy)) =
                    (database.standing(view), proxies.sessions.get(id))
                {
                    refused.push(api::RefusedServer {
                        resource: database.name.clone(),
                        proxy: proxy.name.clone(),
                        address: view.address.clone(),
                        server: view.server.clone(),
                        primary: database.primary.server.clone(),
                        reason,
                    });
                }
            }
        }
        refused
    }
}
