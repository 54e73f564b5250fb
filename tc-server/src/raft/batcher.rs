//! One task that puts all waiting entries into one Raft command, and one command at a time into Raft.
//!
//! openraft 0.9 syncs once per proposal and gains nothing from several under way, so this is where group commit
//! happens. Effects are handed over before any of the command's askers is answered.

use super::TypeConfig;
use super::node::overthrown;
use crate::clock::Clock;
use crate::metrics::NodeMetrics;
use crate::state::{Command, Effects, Entry, Reply};
use openraft::Raft;
use openraft::error::{ClientWriteError, RaftError};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::time::Instant;

/// Proposals that may wait.
const QUEUE: usize = 16_384;
/// Entries in one command.
const BATCH: usize = 1_024;
/// Keys in one command, about: a command should stay a few MB.
const BATCH_KEYS: usize = 32_768;

/// Why a proposal has no reply. Its outcome is unknown unless another node leads.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Another node leads, or none (empty).
    #[error("this node does not lead; '{0}' may")]
    NotLeader(String),
    /// This node has stopped.
    #[error("this coordinator has stopped: {0}")]
    Stopped(String),
}

pub(super) struct Proposal {
    term: u64,
    /// Closed when the leader who has decided it is in office no more.
    office: watch::Receiver<()>,
    entries: Vec<Entry>,
    /// With the place of their command in the log.
    replies: oneshot::Sender<Result<(u64, Vec<Reply>), ProposeError>>,
}

/// Proposes entries as the leader of one term; cheap to clone.
#[derive(Clone)]
pub struct Proposer {
    term: u64,
    office: watch::Receiver<()>,
    queue: mpsc::Sender<Proposal>,
    metrics: Arc<NodeMetrics>,
    answered: Arc<AtomicU64>,
}

impl Proposer {
    /// In which term it proposes.
    pub fn term(&self) -> u64 {
        self.term
    }

    /// The last place in the log for which it has had replies.
    pub fn answered(&self) -> u64 {
        self.answered.load(Ordering::Relaxed)
    }

    pub(super) fn new(
        term: u64,
        office: watch::Receiver<()>,
        queue: mpsc::Sender<Proposal>,
        metrics: Arc<NodeMetrics>,
    ) -> Self {
        Self { term, office, queue, metrics, answered: Arc::default() }
    }

    /// Proposes entries that are applied one after another, and waits for the replies.
    pub async fn propose_all(&self, entries: Vec<Entry>) -> Result<Vec<Reply>, ProposeError> {
        let begun = Instant::now();
        let (replies, answer) = oneshot::channel();
        let stopped = || ProposeError::Stopped("it is shutting down".to_owned());
        self.queue
            .send(Proposal { term: self.term, office: self.office.clone(), entries, replies })
            .await
            .map_err(|_| stopped())?;
        let (index, replies) = answer.await.map_err(|_| stopped())??;
        self.answered.fetch_max(index, Ordering::Relaxed);
        self.metrics.applied.observe(begun.elapsed());
        Ok(replies)
    }

    /// Proposes one entry and waits until it is applied.
    pub async fn propose(&self, entry: Entry) -> Result<Reply, ProposeError> {
        let reply = self.propose_all(vec![entry]).await?.pop();
        reply.ok_or_else(|| ProposeError::Stopped("an entry was not answered".to_owned()))
    }
}

/// The other end of a [`Proposer`].
pub(super) struct Batcher {
    pub raft: Raft<TypeConfig>,
    pub clock: Arc<Clock>,
    pub absorb: Box<dyn Fn(Effects) + Send + Sync>,
    /// One command at a time, or none while the lead is handed over.
    pub floor: Arc<Semaphore>,
    /// Committed so far.
    pub commands: Arc<AtomicU64>,
    queue: mpsc::Receiver<Proposal>,
}

impl Batcher {
    pub(super) fn new(
        raft: Raft<TypeConfig>,
        clock: Arc<Clock>,
        absorb: Box<dyn Fn(Effects) + Send + Sync>,
    ) -> (Self, mpsc::Sender<Proposal>) {
        let (sender, queue) = mpsc::channel(QUEUE);
        let (floor, commands) = (Arc::new(Semaphore::new(1)), Arc::default());
        (Self { raft, clock, absorb, floor, commands, queue }, sender)
    }

    /// Runs until every proposer is gone.
    pub(super) async fn run(mut self) {
        let mut crowd = 0;
        while let Some(first) = self.queue.recv().await {
            // Several askers were answered together: let all of them come back before the next command leaves.
            if crowd > 1 {
                tokio::task::yield_now().await;
            }
            let batch = self.gather(first);
            crowd = batch.len();
            let floor = Arc::clone(&self.floor);
            let Ok(_turn) = floor.acquire().await else { return };
            self.write(batch).await;
        }
    }

    fn gather(&mut self, first: Proposal) -> Vec<Proposal> {
        let weigh = |proposal: &Proposal| -> (usize, usize) {
            let keys = |entry: &Entry| match entry {
                Entry::Register { keys, .. } => keys.len(),
                Entry::RegisterShared { keys, shared, .. } | Entry::RegisterOn { keys, shared, .. } => {
                    keys.len() + shared.len()
                }
                _ => 0,
            };
            (proposal.entries.len(), proposal.entries.iter().map(keys).sum())
        };
        let (mut entries, mut keys) = weigh(&first);
        let mut batch = vec![first];
        while entries < BATCH && keys < BATCH_KEYS {
            let Ok(next) = self.queue.try_recv() else { break };
            let (more, more_keys) = weigh(&next);
            (entries, keys) = (entries + more, keys + more_keys);
            batch.push(next);
        }
        batch
    }

    /// All of a command was decided under one term: that of the latest proposal. What is older comes from a leader that has
    /// been deposed since.
    async fn write(&mut self, batch: Vec<Proposal>) {
        let term = batch.iter().map(|proposal| proposal.term).max().unwrap_or_default();
        let mut entries = vec![Entry::Led { term }];
        let mut askers = Vec::new();
        for mut proposal in batch {
            if proposal.term < term || proposal.office.has_changed().is_err() {
                let _ = proposal.replies.send(Err(deposed()));
                continue;
            }
            askers.push((proposal.entries.len(), proposal.replies));
            entries.append(&mut proposal.entries);
        }
        let command = Command { at: self.clock.now(), entries };
        let replies = tokio::select! {
            biased;
            written = self.raft.client_write(command) => match written {
                Ok(response) => self.applied(response.data.0).map(|replies| (response.log_id.index, replies)),
                Err(error) => Err(understand(error)),
            },
            // Whoever leads now is asked again, and knows what became of it.
            () = overthrown(&self.raft, term) => Err(deposed()),
        };
        match replies {
            Ok((index, replies)) => {
                let mut replies = replies.into_iter().skip(1);
                for (count, asker) in askers {
                    let _ = asker.send(Ok((index, replies.by_ref().take(count).collect())));
                }
            }
            Err(error) => {
                for (_, asker) in askers {
                    let _ = asker.send(Err(error.clone()));
                }
            }
        }
    }

    /// Tells the leader's memory before anybody is answered.
    fn applied(&self, applied: Vec<(Reply, Effects)>) -> Result<Vec<Reply>, ProposeError> {
        self.commands.fetch_add(1, Ordering::Relaxed);
        let (replies, effects): (Vec<_>, Vec<_>) = applied.into_iter().unzip();
        if replies.first() == Some(&Reply::Deposed) {
            return Err(deposed());
        }
        let all = effects.into_iter().fold(Effects::default(), |mut all, later| {
            all.merge(later);
            all
        });
        if !all.is_empty() {
            (self.absorb)(all);
        }
        Ok(replies)
    }
}

fn deposed() -> ProposeError {
    ProposeError::NotLeader(String::new())
}

fn understand(error: RaftError<u64, ClientWriteError<u64, openraft::BasicNode>>) -> ProposeError {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(to)) => {
            ProposeError::NotLeader(to.leader_node.map(|node| node.addr).unwrap_or_default())
        }
        RaftError::APIError(error) => ProposeError::Stopped(error.to_string()),
        RaftError::Fatal(error) => ProposeError::Stopped(error.to_string()),
    }
}
