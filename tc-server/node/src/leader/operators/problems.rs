//! The leader's list of problems that need an operator's attention. Blocked rollbacks and undelivered messages are reported
//! elsewhere. A `resource` is the name of a database.
//!
//! A *loss* is a failover or restore in which a database has lost commits. A committed transaction that has lost a branch in it
//! is *half-done*. A loss is *open* until an operator acknowledges it.

use crate::leader::{Leader, proxies::ranking::Unhealthy};
use atone_protocol::{BranchId, TaskKind, Xid};
use atone_tc_server_management::api::Problem;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A commit or rollback is stalled once it has waited this long.
const STALLED_AFTER: Duration = Duration::from_secs(10);
/// The most stalled transactions that are listed.
const MAX_STALLED: usize = 20;
/// The most half-done transactions that the log names.
const MAX_LOGGED: usize = 1000;
const LOST_COMMITS: &str = "lost_commits";

/// The problems that have been written to the process's log. Each is given by its kind, its database, and what tells it from
/// others of that kind: its transaction, proxy or table, or the message of a loss.
pub(in crate::leader) type Logged = BTreeSet<(String, Option<String>, Option<String>)>;

/// A branch for which its transaction has waited too long.
struct Stall {
    xid: Xid,
    branch: BranchId,
    age: Duration,
    /// The cause, for the operator.
    why: String,
}

impl Leader {
    /// All current problems. A table has *two writers* if a proxy writes it, and so does an application that uses the client
    /// library of Seata, another transaction coordinator.
    pub fn problems(&self) -> Vec<Problem> {
        self.losses()
            .into_iter()
            .chain(self.tables_with_two_writers())
            .chain(self.stalled())
            .chain(self.unhealthy_proxies())
            .chain(self.clock_problem())
            .collect()
    }

    /// Logs the problems that have begun since the last call.
    pub(in crate::leader) fn log_problems(&self, logged: &mut Logged) {
        let before = std::mem::take(logged);
        for Problem { kind, resource, xid, proxy, table, message, .. } in self.problems() {
            // A database may have several losses.
            let which =
                if kind == LOST_COMMITS { Some(message.clone()) } else { xid.clone().or(proxy).or(table) };
            let key = (kind.clone(), resource.clone(), which);
            if !before.contains(&key) {
                tracing::warn!(kind, resource, xid, "{message}");
                if kind == LOST_COMMITS {
                    self.log_half_done(resource.as_deref());
                }
            }
            logged.insert(key);
        }
    }

    fn log_half_done(&self, resource: Option<&str>) {
        let lost: Vec<_> = self.node.read(|state| {
            let losses = state.open_losses().filter(|(_, loss)| Some(&*loss.resource) == resource);
            losses.flat_map(|(_, loss)| loss.transactions.iter().take(MAX_LOGGED)).map(|tx| tx.xid).collect()
        });
        for xid in lost {
            tracing::warn!(resource, %xid, "a committed transaction has lost a branch");
        }
    }

    /// One problem for each open loss. `returned` has the rolled-back transactions whose undo was lost. `is_incomplete` means
    /// that some commits of that period are no longer retained, so more may be lost than are listed.
    fn losses(&self) -> Vec<Problem> {
        self.node.read(|state| {
            let problems = state.open_losses().map(|(number, loss)| Problem {
                kind: LOST_COMMITS.to_owned(),
                resource: Some(loss.resource.clone()),
                xid: None,
                proxy: None,
                cause: None,
                table: None,
                message: format!(
                    "'{}' went back in time: {}{} committed transactions have lost a branch, and {} rolled-back ones came \
                     back; run: atone lost show {number}",
                    loss.resource,
                    if loss.is_incomplete { "at least " } else { "" },
                    loss.transactions.len(),
                    loss.returned.len()
                ),
            });
            problems.collect()
        })
    }

    /// One problem for each transaction whose commit or rollback has waited for `STALLED_AFTER`, oldest first.
    fn stalled(&self) -> Vec<Problem> {
        // Collect the old *jobs*, which are the unfinished tasks of phase two, and the branches that are still in their local
        // commit.
        let (jobs, committing): (Vec<_>, Vec<_>) = {
            let memory = self.memory();
            // Nobody waits for `Forget`, the deletion of an undo record.
            let jobs = memory.jobs.table.iter().filter(|(_, job)| job.kind != TaskKind::Forget);
            let jobs =
                jobs.map(|(key, job)| (*key, job.created.elapsed())).filter(|(_, age)| *age >= STALLED_AFTER);
            (jobs.take(MAX_STALLED).collect(), memory.proxies.in_phase_one().collect())
        };
        let explain = |((xid, branch), age): ((Xid, BranchId), Duration)| {
            let why =
                self.delay_reason(xid, branch).unwrap_or_else(|| "its proxy has not reported yet".to_owned());
            Stall { xid, branch, age, why }
        };
        let jobs = Vec::from_iter(jobs.into_iter().map(explain));
        let now = self.now();

        // `origins` records which session has run each branch.
        self.read_origins(|state, origins| {
            let in_commit = committing.into_iter().filter_map(|(xid, id)| {
                let branch = state.transaction(xid)?.branch(id)?;
                let age = Duration::from_millis(now.saturating_sub(branch.registered_at));
                if age < STALLED_AFTER {
                    return None;
                }
                let session = match origins.of(xid).origin(id, branch) {
                    Some(origin) => format!("connection {}", origin.connection),
                    None => "its session".to_owned(),
                };
                let why = format!(
                    "{session} is still in COMMIT; the database may be waiting for a synchronous standby"
                );
                Some(Stall { xid, branch: id, age, why })
            });

            // Describe the first cause for each transaction.
            let mut found = BTreeMap::new();
            for Stall { xid, branch, age, why } in in_commit.chain(jobs) {
                let Some(tx) = state.transaction(xid) else { continue };
                let Some(branch) = tx.branch(branch) else { continue };
                let status = tx.status().as_str();
                let resource = &branch.resource;
                found.entry(xid).or_insert(Problem {
                    kind: "stalled".to_owned(),
                    resource: Some(resource.clone()),
                    xid: Some(xid.to_string()),
                    message: format!(
                        "{xid} ({status}) has waited {} s on '{resource}': {why}",
                        age.as_secs()
                    ),
                    ..Problem::default()
                });
            }
            found.into_values().take(MAX_STALLED).collect()
        })
    }

    fn unhealthy_proxies(&self) -> Vec<Problem> {
        let problem = |Unhealthy { proxy, resource, cause }: Unhealthy<'_>| {
            let place = resource.map(|name| format!(" for '{name}'")).unwrap_or_default();
            Problem {
                kind: "unhealthy_proxy".to_owned(),
                resource: resource.map(str::to_owned),
                xid: None,
                table: None,
                proxy: Some(proxy.to_owned()),
                cause: Some(cause.as_str().to_owned()),
                message: format!("proxy {proxy} is unhealthy{place}: {}", cause.describe()),
            }
        };
        self.memory().proxies.unhealthy().into_iter().map(problem).collect()
    }

    /// The problem that this host's wall clock differs from the *cluster's clock*, which is the time that `Leader::now` gives.
    /// `clock_skew` is 0 if the two nearly agree.
    fn clock_problem(&self) -> Option<Problem> {
        let skew = self.clock_skew();
        if skew == 0 {
            return None;
        }
        let message = format!(
            "the wall clock of the leader's host is {} s {} the cluster's clock; transactions are not affected. Check NTP",
            skew.unsigned_abs() / 1000,
            if skew > 0 { "behind" } else { "ahead of" }
        );
        Some(Problem { kind: "clock_skew".to_owned(), message, ..Problem::default() })
    }
}
