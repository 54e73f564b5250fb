//! Begins global transactions.
//!
//! A *pipelined* begin is accepted before it is logged, so the proxy need not wait for the log. It precedes every later entry in
//! the log, so it usually shares the write of its first Register. If the leader fails in between, the proxy sends it to the next
//! one. Until then the xid is unknown, and nothing can be registered under it.
//!
//! A *Register* is the request with which a branch takes its global locks. The `Initiator` has the transaction's tenant, the only
//! account that may commit it, and the process that owns it. Which of those are set decides the kind of log entry.

use super::{plain, unavailable};
use crate::leader::{
    Leader,
    accepted::{Initiator, MAX_SKEW_MS},
};
use atone_protocol::dyn_future;
use atone_protocol::messages::{Answer, Request};
use atone_protocol::{Refusal, Xid};
use atone_tc_server_raft::{
    raft::ChangeError,
    state::{DEFAULT_TIMEOUT_MS, Entry, MAX_TIMEOUT_MS},
};
use std::time::Duration;

const MAX_NAME: usize = 256;
/// How long a transfer of the leadership waits for the accepted begins to be logged.
const FLUSH_WAIT: Duration = Duration::from_secs(1);

/// Checks a begin's name and timeout, and builds its log entry. A timeout of zero means the default.
fn entry(xid: Xid, name: &str, timeout: Duration, initiator: Initiator) -> Result<Entry, String> {
    let timeout_ms = match u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX) {
        0 => DEFAULT_TIMEOUT_MS,
        ms if ms > MAX_TIMEOUT_MS => {
            return Err(format!("timeout of {ms} ms exceeds the limit of {MAX_TIMEOUT_MS} ms"));
        }
        ms => ms,
    };
    if name.len() > MAX_NAME {
        return Err(format!("the transaction name exceeds {MAX_NAME} bytes"));
    }
    let name = name.to_owned();
    let Initiator { tenant, creator, owner } = initiator;
    if !owner.is_empty() {
        return Ok(Entry::BeginOwned { xid, name, timeout_ms, tenant, creator, owner });
    }
    if creator.is_empty() {
        return Ok(Entry::BeginFor { xid, name, timeout_ms, tenant });
    }
    Ok(Entry::BeginBy { xid, name, timeout_ms, tenant, creator })
}

impl Leader {
    /// Begins a transaction, and waits for the log.
    pub(in crate::leader) async fn begin(
        &self,
        xid: Xid,
        name: String,
        timeout: Duration,
        initiator: Initiator,
    ) -> Answer {
        // A log in an old format takes no new work until it is upgraded (`upgrade`).
        if let Err(why) = self.require_working_format().await {
            return Answer::Unavailable(why);
        }
        match entry(xid, &name, timeout, initiator) {
            Ok(entry) => self.propose(entry).await,
            Err(why) => Answer::Refused(Refusal::Invalid(why)),
        }
    }

    /// Accepts a pipelined begin, and queues its log entry. `self.accepted` keeps the xid until the state has it. The returned
    /// future gives the answer once the entry is logged.
    ///
    /// `None` means that the request is no pipelined begin, or cannot be accepted early. The caller must then answer it like any
    /// other. Unlike `begin`, this does not check the log's format. For a proxy, that was checked when its stream opened.
    pub fn accept_begin(
        &self,
        tenant: &str,
        request: &Request,
    ) -> Option<impl Future<Output = Answer> + use<>> {
        let Request::PipelinedBegin { xid, name, timeout, creator, owner } = request else { return None };
        let initiator =
            Initiator { tenant: tenant.to_owned(), creator: creator.clone(), owner: owner.clone() };

        // The begin may be answered early only if the state is sure to take it: it is valid, and the xid is new. An xid also
        // contains the time of its begin, and the state may refuse one whose time is far from the leader's.
        let usual = xid.begun_ms().abs_diff(self.now()) < MAX_SKEW_MS;
        let entry = entry(*xid, name, *timeout, initiator.clone()).ok().filter(|_| usual)?;
        let logged = self.node.read(|state| {
            let mut accepted = self.accepted.unlogged(state);
            if self.is_handing_over() || state.status(*xid).is_some() || accepted.contains_key(xid) {
                return None;
            }
            let logged = self.proposer.propose_later(entry)?;
            accepted.insert(*xid, initiator);
            Some(logged)
        })?;
        Some(async { logged.await.map_or_else(unavailable, plain) })
    }

    /// Whether a transfer of the leadership runs, or has just ended this leader's term.
    fn is_handing_over(&self) -> bool {
        self.handover.try_read().is_err() || !self.node.leads(self.proposer.term())
    }

    /// Hands the leadership to the node `to`. Meanwhile no begin is accepted before it is logged, because the successor would not
    /// know its xid.
    #[dyn_future]
    pub async fn transfer_leadership(&self, to: u64) -> Result<(), ChangeError> {
        let _handover = self.handover.write().await;
        // Without a quorum the begins stay unlogged, and the proxies send them to the next leader.
        let _ = tokio::time::timeout(FLUSH_WAIT, self.flush_begins()).await;
        self.node.transfer_leadership(to).await
    }

    /// Waits until the accepted begins are in the state.
    #[dyn_future]
    pub async fn flush_begins(&self) {
        if self.node.read(|state| !self.accepted.unlogged(state).is_empty()) {
            // A `Tick` only advances the time. It follows the begins in the log, so they are applied once it is. On failure this
            // node no longer leads, and the proxies send them to the next leader.
            let _ = self.proposer.propose(Entry::Tick).await;
        }
    }
}
