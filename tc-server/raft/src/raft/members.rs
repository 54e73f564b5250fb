//! Membership changes and leadership transfer. They run on the leader.
//!
//! A *learner* gets the log, but has no vote. A new node catches up as a learner before it becomes a voter, so adding a node
//! never costs the majority. Every step is idempotent and can be repeated after a crash.
//!
//! A leadership transfer begins once the successor has the whole log, because openraft cannot take one back. A leader that is to
//! be removed transfers leadership first. A follower's *lease* is the time after a leader's message in which it refuses other
//! candidates. A transfer ends those leases early.
//!
//! `Metrics` is openraft's view of this node: its role, the membership and, on the leader, how far each follower has come.

use super::batcher::{MAX_IN_FLIGHT, ProposeError, Proposer};
use super::message::{Description, PeerMessage, PeerReply, PeerRequest};
use super::node::{Metrics, Node, has_others, leadership_lost};
use super::peers::PeerError;
use super::{LogId, TypeConfig};
use crate::state::{Entry, Reply};
use atone_protocol::dyn_future;
use futures_util::future::join_all;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, Fatal, RaftError};
use openraft::{BasicNode, ChangeMembers};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// Timeout of a request to another node.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a new node may take to catch up before the caller is told to retry.
const CATCH_UP: Duration = Duration::from_secs(60);
/// A learner that gets the leader's newest entries within this time has caught up.
const SHORT_ROUND: Duration = Duration::from_millis(500);
const CATCH_UP_POLL: Duration = Duration::from_millis(20);
/// Timeout of a leadership transfer. Nothing commits during it.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);

/// A member's role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// It counts for majorities.
    Voter,
    /// It replicates the log without voting, while it is being added.
    Learner,
}

/// A member of the cluster, as this node sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// Its node id.
    pub node: u64,
    /// Its gRPC address.
    pub address: String,
    /// Its role.
    pub role: Role,
    /// Whether it is the leader.
    pub leads: bool,
    /// The number of entries that it has not acknowledged yet. Known only on the leader.
    pub behind: Option<u64>,
}

/// Why a membership change or leadership transfer failed.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs)] // The messages document the variants.
pub enum ChangeError {
    #[error(transparent)]
    Peer(#[from] PeerError),
    #[error("the node at {address} is already node {node} of this cluster")]
    Already { address: String, node: u64 },
    #[error(
        "the node at {0} belongs to another cluster. If its data is not needed: stop it, empty its \
         data_dir, set join = true in its configuration, and start it again"
    )]
    OtherCluster(String),
    #[error(
        "node {node} has moved to {address}, where the cluster expects node {other}. First add node {other} at its new \
         address, or remove it"
    )]
    AddressTaken { address: String, node: u64, other: u64 },
    #[error("the node at {0} runs release {1}, this one {2}: install the same release first")]
    Release(String, String, &'static str),
    #[error(
        "node {0} is still catching up as a learner, without a vote; repeat the command, or give up with: atone cluster remove {0}"
    )]
    CatchingUp(u64),
    #[error("there is no node {0} in this cluster")]
    Unknown(u64),
    #[error("node {0} is the last voter and cannot be removed")]
    Last(u64),
    #[error(
        "removing node {0} would lose the quorum: only {1} of the {2} remaining nodes respond. Start or \
         remove the unreachable nodes first"
    )]
    NoMajority(u64, usize, usize),
    #[error("node {0} is already the leader")]
    Leads(u64),
    #[error("leadership transfer to node {0} timed out after {1} s; node {2} is still the leader")]
    TransferFailed(u64, u64, u64),
    #[error("leadership transfer to node {to} failed, because node {winner} has won the election")]
    OtherNodeElected { to: u64, winner: u64 },
    #[error("leadership transfer to node {0} timed out; the cluster is electing a leader")]
    NoneElected(u64),
    #[error("{0}")]
    Raft(String),
}

impl From<ProposeError> for ChangeError {
    fn from(error: ProposeError) -> Self {
        Self::Raft(error.to_string())
    }
}

fn raft(error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> ChangeError {
    ChangeError::Raft(error.to_string())
}

fn members(metrics: &Metrics) -> Vec<Member> {
    let membership = metrics.membership_config.membership();
    let voters: BTreeSet<u64> = membership.voter_ids().collect();
    let last = metrics.last_log_index.unwrap_or_default();
    let member = |(node, at): (&u64, &BasicNode)| {
        let matched = metrics.replication.as_ref().map(|all| all.get(node).copied().flatten());
        Member {
            node: *node,
            address: at.addr.clone(),
            role: if voters.contains(node) { Role::Voter } else { Role::Learner },
            leads: metrics.current_leader == Some(*node),
            behind: matched.map(|id| last.saturating_sub(id.map_or(0, |id| id.index))),
        }
    };
    membership.nodes().map(member).collect()
}

impl Node {
    /// All members, ordered by id.
    pub fn members(&self) -> Vec<Member> {
        let mut members = members(&self.metrics().borrow_watched());

        // This node takes its leader for dead, but openraft goes on naming that leader until a majority agrees to an election.
        if self.is_seeking_votes() {
            members.iter_mut().for_each(|member| member.leads &= member.node == self.identity.node);
        }
        members
    }

    fn member(&self, node: u64) -> Option<Member> {
        self.members().into_iter().find(|member| member.node == node)
    }

    /// Sends a request to the node at `address`, which must have the id `to`. `Describe` ignores the id.
    async fn ask(&self, address: &str, to: u64, request: PeerRequest) -> Result<PeerReply, PeerError> {
        let message = PeerMessage { cluster: self.identity.cluster, from: self.identity.node, to, request };
        self.peers.ask(address, &message, PEER_TIMEOUT).await
    }

    /// Asks the node at this address to describe itself.
    #[dyn_future]
    pub async fn describe(&self, address: &str) -> Result<Description, PeerError> {
        match self.ask(address, 0, PeerRequest::Describe).await? {
            PeerReply::Node(description) => Ok(description),
            _ => Err(PeerError::Refused(format!("unexpected reply from {address}"))),
        }
    }

    /// Forwards a request of the HTTP API to the node with this id and address. `limit` is the timeout.
    #[dyn_future]
    pub async fn forward(
        &self,
        (to, address): (u64, &str),
        request: super::ApiRequest,
        limit: Duration,
    ) -> Result<super::ApiResponse, PeerError> {
        let request = PeerRequest::Api(request);
        let message = PeerMessage { cluster: self.identity.cluster, from: self.identity.node, to, request };
        match self.peers.ask(address, &message, limit).await? {
            PeerReply::Api(response) => Ok(response),
            _ => Err(PeerError::Refused(format!("unexpected reply from {address}"))),
        }
    }

    /// Sends an encoded request to the node with this id and address. It concerns the clients of Seata, another coordinator whose
    /// protocol Atone also speaks. `limit` is the timeout.
    #[dyn_future]
    pub async fn ask_seata(
        &self,
        (to, address): (u64, &str),
        body: Vec<u8>,
        limit: Duration,
    ) -> Result<Vec<u8>, PeerError> {
        let request = PeerRequest::Seata(body);
        let message = PeerMessage { cluster: self.identity.cluster, from: self.identity.node, to, request };
        match self.peers.ask(address, &message, limit).await? {
            PeerReply::Seata(reply) => Ok(reply),
            _ => Err(PeerError::Refused(format!("unexpected reply from {address}"))),
        }
    }

    /// Commits a membership change, or fails when this node stops leading. With `retain`, a removed voter stays as a learner.
    async fn change(&self, change: ChangeMembers<u64, BasicNode>, retain: bool) -> Result<(), ChangeError> {
        let term = self.metrics().borrow_watched().current_term;
        tokio::select! {
            biased;
            changed = self.raft.change_membership(change, retain) => changed.map(drop).map_err(raft),
            () = leadership_lost(&self.raft, term) => {
                Err(ChangeError::Raft("leadership lost; try again".to_owned()))
            }
        }
    }

    /// Completes a membership change that a former leader began, and updates this node's own address in the membership.
    ///
    /// With other voters, the address by which this node was added is more reliable than its listen address. So the stored
    /// address is then replaced only if `advertised` says that `address` comes from the setting `advertise`.
    #[dyn_future]
    pub async fn repair_membership(&self, address: &str, advertised: bool) -> Result<(), ChangeError> {
        let me = self.identity.node;
        let knows = advertised || !has_others(&self.metrics().borrow_watched());
        if knows && self.member(me).is_some_and(|member| member.address != address) {
            let here = BTreeMap::from([(me, BasicNode::new(address))]);
            self.change(ChangeMembers::SetNodes(here), true).await?;
        }

        // Two sets of voters mean that a change has stopped halfway. A change that adds nobody completes it.
        let joint =
            self.metrics().borrow_watched().membership_config.membership().get_joint_config().len() > 1;
        if joint {
            self.change(ChangeMembers::AddVoterIds(BTreeSet::new()), true).await?;
        }
        Ok(())
    }

    /// Adds the node at `address` and returns its id. It replaces a member that had this address, and has lost its data.
    /// `proposer` appends entries to the Raft log, here to allocate that id.
    #[dyn_future]
    pub async fn add(&self, proposer: &Proposer, address: &str) -> Result<u64, ChangeError> {
        let _adding = self.adding.lock().await;

        // Check the node's release, and find or assign its id.
        let there = self.describe(address).await?;
        let release = env!("CARGO_PKG_VERSION");
        if there.release != release {
            return Err(ChangeError::Release(address.to_owned(), there.release, release));
        }

        // `member_of` is the cluster id and node id in the node's data directory. A node with an empty directory has none.
        let node = match there.member_of {
            None => self.assign_id(proposer, address).await?,
            Some((cluster, node)) if cluster == self.identity.cluster => node,
            Some(_) => return Err(ChangeError::OtherCluster(address.to_owned())),
        };

        // `former` are the other members whose addresses lead to this node. Two voters at one address would fail together, so
        // those are removed first. The call is refused instead if `node` is already a member under another address. The two nodes
        // may then have swapped addresses, and the other may still be alive.
        let former = self.displaced_by(node, address).await;
        let has_moved = self.member(node).is_some_and(|member| member.address != address);
        if let Some(other) = former.first().filter(|_| has_moved) {
            return Err(ChangeError::AddressTaken { address: address.to_owned(), node, other: other.node });
        }
        for member in &former {
            self.remove_member(member).await?;
        }

        match self.member(node) {
            // It already votes at this address. That is an error only if this call has removed nobody either.
            Some(member) if member.address == address && member.role == Role::Voter => {
                let already = ChangeError::Already { address: address.to_owned(), node };
                return if former.is_empty() { Err(already) } else { Ok(node) };
            }
            // The node has a new address. Its data directory identifies it.
            Some(member) if member.address != address => {
                let moved = BTreeMap::from([(node, BasicNode::new(address))]);
                self.change(ChangeMembers::SetNodes(moved), true).await?;
            }
            Some(_) | None => {}
        }

        // Add it as a learner, and wait here until it has caught up. openraft's own wait ends as soon as the learner lacks fewer
        // than 10,000 entries, which may be all.
        let learner = BTreeMap::from([(node, BasicNode::new(address))]);
        self.change(ChangeMembers::AddNodes(learner), true).await?;
        tokio::time::timeout(CATCH_UP, self.await_catch_up(node))
            .await
            .map_err(|_| ChangeError::CatchingUp(node))??;

        // In an idle cluster, a learner that has died looks up to date. So check that it answers before it gets its vote.
        self.describe(address).await?;
        self.change(ChangeMembers::AddVoterIds(BTreeSet::from([node])), true).await?;
        tracing::info!(node, address, "node added to the cluster");
        Ok(node)
    }

    /// The other members at whose addresses `node` answers. An address may be spelled in several ways, so a `Describe` goes to
    /// each member's address.
    async fn displaced_by(&self, node: u64, address: &str) -> Vec<Member> {
        let is_other = |member: &Member| ![node, self.identity.node].contains(&member.node);
        let if_displaced = async |member: Member| {
            let is_there = |there: Description| there.member_of == Some((self.identity.cluster, node));
            (member.address == address || self.describe(&member.address).await.is_ok_and(is_there))
                .then_some(member)
        };
        let others = self.members().into_iter().filter(is_other);
        join_all(others.map(if_displaced)).await.into_iter().flatten().collect()
    }

    /// Waits until a learner keeps up with the log, as section 4.2.1 of the Raft dissertation describes. In each round it gets all
    /// entries that the leader had at the round's start. Once a round is short, its vote cannot hold up a commit for long.
    async fn await_catch_up(&self, node: u64) -> Result<(), ChangeError> {
        // The metrics follow a membership change with a short delay.
        while self.member(node).is_none() {
            tokio::time::sleep(CATCH_UP_POLL).await;
        }
        loop {
            let begun = Instant::now();
            let last = self.applied();
            while self.acknowledged_by(node)? < last {
                tokio::time::sleep(CATCH_UP_POLL).await;
            }
            if begun.elapsed() < SHORT_ROUND {
                return Ok(());
            }
        }
    }

    /// The last index that a member has acknowledged. Fails if an operator has removed it meanwhile.
    fn acknowledged_by(&self, node: u64) -> Result<u64, ChangeError> {
        let reached =
            self.reached().ok_or_else(|| ChangeError::Raft("leadership lost; try again".to_owned()))?;
        reached.get(&node).copied().ok_or(ChangeError::Unknown(node))
    }

    /// Assigns an id in this cluster to a node that belongs to no cluster yet.
    async fn assign_id(&self, proposer: &Proposer, address: &str) -> Result<u64, ChangeError> {
        // The replicated state hands out the id, which must be above those of all members. Its reply `Registered` carries that
        // number, and concerns no branch here.
        let above = self.members().last().map_or(0, |member| member.node);
        let node = match proposer.propose(Entry::Number { above }).await? {
            Reply::Registered(node) => node,
            reply => return Err(ChangeError::Raft(format!("cannot allocate a node id: {reply:?}"))),
        };
        self.ask(address, node, PeerRequest::Join).await?;
        Ok(node)
    }

    /// Removes a node, and notifies it if it is reachable.
    #[dyn_future]
    pub async fn remove(&self, node: u64) -> Result<(), ChangeError> {
        let gone = self.member(node).ok_or(ChangeError::Unknown(node))?;
        self.remove_member(&gone).await?;
        if node != self.identity.node
            && let Err(error) = self.ask(&gone.address, node, PeerRequest::Leave).await
        {
            tracing::warn!(node, "cannot notify the removed node: {error}");
        }
        Ok(())
    }

    /// Takes a member out of the membership. A voter is removed only if a majority of the other voters answers.
    async fn remove_member(&self, gone: &Member) -> Result<(), ChangeError> {
        let one = BTreeSet::from([gone.node]);
        if gone.role == Role::Voter {
            self.majority_without(gone.node).await?;
            self.change(ChangeMembers::RemoveVoters(one), false).await?;
        } else {
            self.change(ChangeMembers::RemoveNodes(one), false).await?;
        }
        tracing::info!(node = gone.node, address = gone.address, "node removed from the cluster");
        Ok(())
    }

    /// How many voters answer under their own id, and how many there are. The node `without` counts for neither.
    #[dyn_future]
    pub async fn count_voters(&self, without: Option<u64>) -> (usize, usize) {
        let counts = |member: &Member| member.role == Role::Voter && Some(member.node) != without;
        let answers = async |voter: Member| {
            let is_there = |there: Description| there.member_of == Some((self.identity.cluster, voter.node));
            voter.node == self.identity.node || self.describe(&voter.address).await.is_ok_and(is_there)
        };
        let all = join_all(self.members().into_iter().filter(counts).map(answers)).await;
        (all.iter().filter(|answers| **answers).count(), all.len())
    }

    /// Fails unless a majority of the voters other than `node` answers.
    async fn majority_without(&self, node: u64) -> Result<(), ChangeError> {
        let (there, all) = self.count_voters(Some(node)).await;
        match all {
            0 => Err(ChangeError::Last(node)),
            all if there <= all / 2 => Err(ChangeError::NoMajority(node, there, all)),
            _ => Ok(()),
        }
    }

    /// The other voter with the longest log.
    pub fn successor(&self) -> Option<u64> {
        let others = self.members().into_iter().filter(|member| member.node != self.identity.node);
        let voters = others.filter(|member| member.role == Role::Voter && member.behind.is_some());
        voters.min_by_key(|member| member.behind).map(|member| member.node)
    }

    /// Transfers leadership to another voter. Once that has the whole log, the followers end their leases and it starts an election.
    #[dyn_future]
    pub async fn transfer_leadership(&self, to: u64) -> Result<(), ChangeError> {
        let successor = self.member(to).filter(|member| member.role == Role::Voter);
        let successor = successor.ok_or(ChangeError::Unknown(to))?;
        if to == self.identity.node {
            return Err(ChangeError::Leads(to));
        }
        let term = self.metrics().borrow_watched().current_term;
        self.describe(&successor.address).await?;

        // Wait for the commands in flight, and admit no new ones until the transfer has ended. Each command holds one permit of
        // `proposal_gate`, so this takes all permits.
        let Ok(Ok(_quiet)) =
            tokio::time::timeout(TRANSFER_TIMEOUT, self.proposal_gate.acquire_many(MAX_IN_FLIGHT)).await
        else {
            return Err(ChangeError::Raft("timed out waiting for pending proposals; try again".to_owned()));
        };

        // A transfer cannot be taken back, so it begins only when the successor can win.
        let has_whole_log = async {
            while self.member(to).is_none_or(|member| member.behind != Some(0)) {
                tokio::time::sleep(CATCH_UP_POLL).await;
            }
        };
        if tokio::time::timeout(TRANSFER_TIMEOUT, has_whole_log).await.is_err() {
            return Err(ChangeError::TransferFailed(to, TRANSFER_TIMEOUT.as_secs(), self.identity.node));
        }

        // The linearizable read sends a last heartbeat. That restarts the election timers, so that no other node starts an
        // election before the successor.
        self.linearize().await.map_err(ChangeError::Raft)?;
        let stopped = |error: Fatal<TypeConfig>| ChangeError::Raft(error.to_string());

        // A follower that receives this node's heartbeats starts no election, so they pause during the transfer.
        self.pause_heartbeats(true);
        self.raft.trigger().transfer_leader(to).await.map_err(stopped)?;
        let winner = tokio::time::timeout(TRANSFER_TIMEOUT, self.leader_after(term)).await.ok().flatten();
        self.pause_heartbeats(false);
        match winner {
            Some(winner) if winner == to => Ok(()),
            Some(winner) => Err(ChangeError::OtherNodeElected { to, winner }),
            None => {
                // Once a transfer has begun, this node can write no more in this term. So it starts an election itself. `false`
                // skips the pre-vote.
                if self.leads(term) {
                    self.raft.trigger().elect(false).await.map_err(stopped)?;
                }
                Err(ChangeError::NoneElected(to))
            }
        }
    }

    /// Waits until a later term has a leader, and returns that node. `None`: Raft has stopped.
    async fn leader_after(&self, term: u64) -> Option<u64> {
        let mut metrics = self.metrics();
        let elected = metrics.wait_until(|now| now.current_term > term && now.current_leader.is_some()).await;
        elected.ok()?.current_leader
    }

    /// The last committed index that each node has acknowledged, by node id; `None` unless this node is the leader.
    pub fn reached(&self) -> Option<BTreeMap<u64, u64>> {
        let metrics = self.metrics();
        let metrics = metrics.borrow_watched();
        let applied = metrics.last_applied.map_or(0, |id| id.index);
        let of = |(node, id): (&u64, &Option<LogId>)| (*node, id.map_or(0, |id| id.index).min(applied));
        Some(metrics.replication.as_ref()?.iter().map(of).collect())
    }
}
