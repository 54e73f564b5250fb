//! Decides which server of one database is its primary. The proxies' addresses may also lead to its replicas or restored copies,
//! which have the same *lineage*, an id that is stored in the database.
//!
//! * A *server* is known by its own identity, which changes when it restarts. To *probe* is to log in anew and read that
//!   identity.
//! * A *view* here is what one proxy finds at its address, not its copy of the locks. A `SessionId` names that proxy's stream.
//! * A *copy* is a server that was writable at the same time as the primary.
//!
//! Another writable server is a *candidate* if a proxy saw it replace the primary, if it is at an address of the primary, or if
//! an operator chose it. A candidate starts a *round*, during which no server counts as the primary and every proxy probes. If
//! one still finds the primary writable, the candidate is a copy. Otherwise it succeeds.
//!
//! For example, the proxies P and Q are at the server A, and then P reports B. That starts a round. If Q probes and finds A
//! writable, B is a copy. If Q finds B, or finds A read-only, or does not answer within `ROUND`, B becomes the primary.
//!
//! A report may be old, because its proxy may have been frozen. So each carries the number of the last round that its proxy had
//! heard of before the probe began. Only a report with the current number shows what is true during this round.
//!
//! This file only decides. `primaries.rs` logs the result, together with the successor's *contents*: its undo records and the
//! time in its `atone.progress`, which show what a failover has lost.
//!
//! A proxy's report is a `Resource`. Its `primary` is the server that the proxy has found, whether or not that is the primary
//! here. Its `evidence` has the round, and says whether the server is unusable.

use super::SessionId;
use super::progress::{KnownProgress, RestoreCheck};
use atone_protocol::primaries::{Contents, Progress, Standing};
use atone_protocol::{Lineage, Resource};
use atone_tc_server_raft::state::Primary;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// How long a round waits for the proxies that last reported the primary.
pub(in crate::leader) const ROUND: Duration = Duration::from_secs(3);
/// The most addresses, and the most copies, that are kept.
const MAX_KEPT: usize = 64;

/// What one proxy finds at its address.
#[derive(Default)]
pub(in crate::leader) struct View {
    pub address: String,
    /// Empty if the proxy has not found one yet.
    pub server: String,
    /// The server is read-only, or fails its proxy's checks.
    unusable: bool,
    /// The view is recent enough to act on. The server was probed shortly before the proxy connected, or has been reported since
    /// the last succession.
    fresh: bool,
    /// The view counts as an answer in the current round. Its server was probed during that round, or its address has come back
    /// to the primary from another server.
    answered: bool,
    /// The address led to the primary before, or an operator chose this server.
    follows_primary: bool,
    /// The address led to a copy before, which may only have restarted.
    follows_copy: bool,
    /// The server's contents, if its proxy has read them since the last round began.
    contents: Option<Contents>,
}

/// The leader's knowledge of one database's servers.
pub(in crate::leader) struct Succession {
    pub name: String,
    pub lineage: Option<Lineage>,
    /// The primary that the leader has decided on, with its addresses and its known copies.
    pub primary: Primary,
    /// The primary that the Raft log has. Results from a new primary count only once it is logged.
    pub logged: Primary,
    pub views: BTreeMap<SessionId, View>,
    /// The number of the last round. A report that a branch has committed locally is valid only until the next round, because a
    /// new primary may lack that commit.
    pub round: u64,
    /// When the current round began, if there is one.
    round_started_at: Option<Instant>,
    /// Whether a proxy has reported the primary to this leader. Until then no result from that server counts.
    reported: bool,
    /// The server that an operator has chosen, or empty. It is accepted even if it is a former primary that lacks later commits.
    pub chosen: String,
    /// The newest time that the database is known to have in `atone.progress`, and whether a restore is being checked.
    pub progress: KnownProgress,
    /// When the database last got a branch, or had an unfinished one. Only a database in use gets a proxy assigned for its upkeep
    /// (`maintainers`).
    pub used_at: Option<Instant>,
}

impl Succession {
    /// Starts from the primary that the log has. `round` must be random, so that a probe for another leader does not count.
    pub(crate) fn new(resource: &Resource, primary: Primary, round: u64) -> Self {
        let name = resource.name.clone();
        let lineage = resource.lineage;
        let logged = primary.clone();
        Self {
            name,
            lineage,
            primary,
            logged,
            views: BTreeMap::new(),
            round,
            round_started_at: None,
            reported: false,
            chosen: String::new(),
            progress: KnownProgress::default(),
            used_at: None,
        }
    }

    /// Adds the view of a proxy that has connected. The servers that it has seen before tell whether the present one follows the
    /// primary or a copy.
    pub(crate) fn connect(&mut self, id: SessionId, resource: Resource) {
        let Resource { primary, address, evidence, .. } = resource;
        let history = &evidence.history;

        // `primary` is the server that the proxy finds now. Without one, the last that it has seen stands in. `history` has all
        // that it has seen at this address, oldest first.
        let fresh = !primary.is_empty();
        let server = if fresh { primary } else { history.last().cloned().unwrap_or_default() };

        // If a known copy came after the primary at this address, the present server follows that copy, and not the primary.
        let mut since_primary = history.iter().rev().take_while(|seen| **seen != self.primary.server);
        let follows_copy = since_primary.any(|seen| self.primary.copies.contains(seen));
        let follows_primary =
            !follows_copy && server != self.primary.server && history.contains(&self.primary.server);
        let unusable = evidence.unusable;
        let view = View {
            address,
            server,
            unusable,
            fresh,
            answered: false,
            follows_primary,
            follows_copy,
            contents: None,
        };

        // A server that has replaced the primary at this address starts a round even if it is unusable, since the primary may be
        // gone.
        if follows_primary || self.is_candidate(&view) {
            self.start_round();
        }
        self.views.insert(id, view);
        self.decide();
    }

    /// Handles a probe's result. It may be from a frozen proxy, and predate what others have reported.
    pub(crate) fn report(&mut self, id: SessionId, Resource { primary: server, evidence, .. }: Resource) {
        let Some(view) = self.views.get_mut(&id).filter(|_| !server.is_empty()) else { return };
        let was_primary = view.server == self.primary.server;
        let is_primary = server == self.primary.server;
        let is_in_round = self.round_started_at.is_some() && evidence.round == self.round;

        // The address may have led away from the primary and back. This report is then newer than the same proxy's report of the
        // other server, so it counts without the round's number.
        let is_back_at_primary = is_primary && view.follows_primary;
        view.answered = is_in_round || is_back_at_primary;

        // Both `follows` flags stay set until the address leads to the primary again.
        view.follows_primary = !is_primary && (view.follows_primary || was_primary);

        // Only a report with the current round's number marks the address as that of a copy. An older one may show a server that
        // has left this address since, and the mark would keep the present server from becoming a candidate.
        let is_copy = evidence.round == self.round && self.primary.copies.contains(&server);
        view.follows_copy = !is_primary && (view.follows_copy || is_copy);
        let changed = view.server != server;
        view.server = server;
        view.unusable = evidence.unusable;
        view.fresh = true;

        // Even if the new server is unusable, the primary may be gone.
        if changed && (was_primary || self.views.get(&id).is_some_and(|view| self.is_candidate(view))) {
            self.start_round();
        }
        self.decide();
    }

    /// Makes the writable server with this identity or address a candidate, and returns its identity.
    pub(crate) fn nominate(&mut self, wanted: &str) -> Result<String, String> {
        let named = |view: &&mut View| {
            !view.unusable && !view.server.is_empty() && (view.server == wanted || view.address == wanted)
        };
        let mut views = self.views.values_mut().filter(named);
        let view = views.next().ok_or_else(|| {
            format!("no connected proxy of '{}' reaches a writable server '{wanted}'", self.name)
        })?;
        if views.any(|other| other.server != view.server) {
            return Err(format!(
                "'{wanted}' leads to several servers; give the identity that atone health shows"
            ));
        }
        view.follows_primary = view.server != self.primary.server;
        self.chosen.clone_from(&view.server);
        self.decide();
        Ok(self.chosen.clone())
    }

    /// Handles a proxy's report of the time in `atone.progress`. `is_lost` says that the time has gone back, as after a restore.
    /// Such a database is treated like a new primary: a round starts, so its undecided branches are checked again, and nothing is
    /// decided on it before its contents are logged.
    pub(crate) fn report_progress(&mut self, report: &Progress) {
        if !self.is_primary(&report.server) {
            return;
        }
        self.progress.advance(report.time);
        if report.is_lost {
            tracing::warn!(
                resource = self.name,
                "the database has gone back in time; checking what it has lost"
            );
            self.progress.check = RestoreCheck::AwaitsContents;
            self.start_round();
        }
    }

    /// Keeps what a proxy has read from its server, if a round or the check of a restore needs it.
    pub(crate) fn report_contents(&mut self, id: SessionId, mut contents: Contents) {
        // The primary's contents from before this round lack the branches that have committed since.
        let is_outdated = contents.server == self.logged.server && contents.round != self.round;
        let is_wanted = !self.is_settled() && !is_outdated;
        if contents.progress.is_none() && self.progress.newest() > 0 {
            // The table had a time, and now has none. So the server comes from a backup older than its first row.
            contents.progress = Some(0);
        }
        if let Some(view) = self.views.get_mut(&id).filter(|view| is_wanted && view.server == contents.server)
        {
            view.contents = Some(contents);
        }
    }

    /// What the successor has kept. `None` until a proxy has read it.
    pub(crate) fn contents(&self) -> Option<&Contents> {
        let views = self.views.values().filter(|view| view.server == self.primary.server);
        let mut reports = views.filter_map(|view| view.contents.as_ref());
        reports.find(|contents| contents.server == self.primary.server)
    }

    /// Takes a succession back before it is logged, because the successor is a former primary that lacks later commits. It then
    /// counts as a copy.
    pub(crate) fn refuse_successor(&mut self) {
        let copy = std::mem::replace(&mut self.primary, self.logged.clone()).server;
        tracing::error!(
            resource = self.name,
            server = copy,
            "a former primary lacks its successor's commits, and is refused"
        );
        self.views.values_mut().filter(|view| view.server == copy).for_each(|view| view.follows_copy = true);
        self.primary.copies.push(copy);
        self.primary.copies.drain(..self.primary.copies.len().saturating_sub(MAX_KEPT));
    }

    /// Starts a round, and discards the answers so far. A running round gets a new number too, because a probe that is under way
    /// may predate the news. It keeps its start time.
    fn start_round(&mut self) {
        self.round_started_at.get_or_insert_with(Instant::now);
        self.round = self.round.wrapping_add(1);
        for view in self.views.values_mut() {
            view.answered = false;
            view.contents = None;
        }
    }

    /// Whether this view's server may succeed the primary. It must be writable, and must not be the primary itself. The view must
    /// also be one of these:
    ///
    /// * Its address has led to the primary before, or an operator has chosen its server (`follows_primary`).
    /// * It is fresh, has one of the primary's addresses, and is not that of a copy.
    /// * It is fresh, and there is no primary yet.
    fn is_candidate(&self, view: &View) -> bool {
        let Primary { server, addresses, copies } = &self.primary;
        let is_copy = view.follows_copy || copies.contains(&view.server);
        let is_at_its_address = addresses.contains(&view.address) && !is_copy;
        let in_its_place = view.fresh && (server.is_empty() || is_at_its_address);
        !view.unusable && view.server != *server && (view.follows_primary || in_its_place)
    }

    /// Starts or ends a round, as the views and the time demand.
    pub(crate) fn decide(&mut self) {
        if self.round_started_at.is_none() && self.views.values().any(|view| self.is_candidate(view)) {
            self.start_round();
        }
        if let Some(start) = self.round_started_at {
            self.try_to_end_round(start);
        }

        // Remember the addresses that lead to the primary. A server that appears at one of them later is a candidate.
        for view in self.views.values().filter(|view| view.fresh && view.server == self.primary.server) {
            self.reported = true;
            if !self.primary.addresses.contains(&view.address) && self.primary.addresses.len() < MAX_KEPT {
                self.primary.addresses.push(view.address.clone());
            }
        }
    }

    /// The primary stays if a proxy has found it writable again. Otherwise a proven candidate succeeds, once no proxy is left at
    /// the primary, or the time is up.
    fn try_to_end_round(&mut self, start: Instant) {
        let has_primary = !self.primary.server.is_empty();
        let shows_writable_primary =
            |view: &View| has_primary && view.server == self.primary.server && !view.unusable;
        if self.views.values().any(|view| shows_writable_primary(view) && view.answered) {
            return self.refuse_candidates();
        }
        if self.views.values().any(shows_writable_primary) && start.elapsed() < ROUND {
            return;
        }

        // A candidate that is merely at an address of the primary may come from an old report, so it needs a probe in this round.
        let is_proven =
            |view: &&View| self.is_candidate(view) && (!has_primary || view.follows_primary || view.answered);
        if let Some(successor) = self.views.values().find(is_proven) {
            self.promote(successor.server.clone());
        }
    }

    /// Ends the round in favor of the primary. The candidates are remembered as copies.
    fn refuse_candidates(&mut self) {
        let candidates = self.views.iter().filter(|(_, view)| self.is_candidate(view));
        for id in Vec::from_iter(candidates.map(|(id, _)| *id)) {
            let Some(view) = self.views.get_mut(&id) else { continue };
            tracing::warn!(
                resource = self.name,
                primary = self.primary.server,
                other = view.server,
                "a second writable server is refused"
            );

            // The address counts as that of a copy only if a probe in this round has confirmed the server.
            view.follows_copy = view.answered;
            view.follows_primary = false;
            let copies = &mut self.primary.copies;
            copies.retain(|copy| *copy != view.server);
            copies.push(view.server.clone());
            copies.drain(..copies.len().saturating_sub(MAX_KEPT));
        }
        self.round_started_at = None;
    }

    /// Ends the round with this server as the new primary.
    fn promote(&mut self, server: String) {
        if !self.primary.server.is_empty() {
            tracing::warn!(
                resource = self.name,
                old = self.primary.server,
                new = server,
                "the primary has changed; its undecided branches will be checked again"
            );
        }

        // The views of other servers predate the succession, so their proxies must probe again.
        for view in self.views.values_mut() {
            view.follows_primary = false;
            view.fresh = view.server == server;
        }
        self.primary.copies.retain(|copy| *copy != server);
        self.primary.server = server;
        self.primary.addresses = Vec::new();
        self.round_started_at = None;
    }

    /// Whether no round is running, the primary is logged, and no restore is being checked.
    pub(crate) fn is_settled(&self) -> bool {
        self.round_started_at.is_none()
            && self.logged.server == self.primary.server
            && self.progress.check == RestoreCheck::None
    }

    /// Whether results from this server count, such as a proxy's report that a branch has committed or was undone there.
    pub(crate) fn is_primary(&self, server: &str) -> bool {
        self.is_settled() && self.reported && self.primary.server == server
    }

    /// Whether this proxy's address leads to the primary. It is also true if the proxy has not reported a server yet.
    pub(crate) fn admits(&self, id: SessionId) -> bool {
        self.views.get(&id).is_none_or(|view| view.server.is_empty() || view.server == self.primary.server)
    }

    /// What a proxy is told about its server: it is the primary, it is refused, or that is not decided yet.
    ///
    /// It is undecided if the view is not fresh, or if the server is the primary or a candidate while the database is not
    /// settled. The proxy then probes again, and reports with the given round.
    pub(crate) fn standing(&self, view: &View) -> Standing {
        let may_become_primary = || view.server == self.primary.server || self.is_candidate(view);
        if self.is_primary(&view.server) {
            Standing::Primary
        } else if !view.fresh || (!self.is_settled() && may_become_primary()) {
            Standing::Undecided(self.round)
        } else {
            Standing::Refused(self.refusal(view))
        }
    }

    /// Why a server is not used, with advice for the operator.
    pub(crate) fn refusal(&self, View { server, address, unusable, .. }: &View) -> String {
        let name = &self.name;
        let primary = &self.primary.server;
        let addresses = self.primary.addresses.join(", ");
        if *unusable {
            return format!("the server at {address} ({server}) is read-only or fails its proxy's checks");
        }
        format!(
            "the server at {address} ({server}) is a copy or replica of '{name}', whose primary is at {addresses} \
             ({primary}). If it has replaced the primary, run: atone primary set {name} {address}"
        )
    }
}

#[cfg(test)]
mod tests;
