//! Group commit: one task combines all waiting entries into one Raft command.
//!
//! In a cluster a few commands are in flight, so that a proposal need not wait for an earlier one's round trip. Entries reach the log
//! in the order of their proposals. Effects reach the leader in that order too, and before any caller gets its reply.
//!
//! An *entry* is one change of the state. A *proposal* is the entries of one caller. A *command* is one Raft log record with many
//! entries. *Effects* are what applied entries have changed, such as decided transactions and freed locks.
//!
//! A *deferred* proposal is one that no client waits for. It waits up to `MAX_DELAY` to share a write with another.
//!
//! Each command starts with an entry `Led`, which names the term in which it was proposed. If the command lands in the log of
//! another term, its reply is `Deposed` and its entries have no effect.

use super::node::{has_others, leadership_lost};
use super::{Raft, TypeConfig};
use crate::clock::Clock;
use crate::metrics::NodeMetrics;
use crate::state::{Command, Effects, Entry, Reply, SeataReport};
use atone_protocol::failpoint;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, ForwardReason};
use openraft::impls::ProgressResponder;
use openraft::raft::ClientWriteResponse;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::time::{Instant, timeout_at};

/// Capacity of the proposal queue.
const QUEUE: usize = 16_384;
/// Maximum entries in one command.
const BATCH: usize = 1_024;
/// Approximate maximum keys in one command, which keeps it to a few MB.
const BATCH_KEYS: usize = 32_768;
/// How long an entry that no caller waits for may wait to share a write.
const MAX_DELAY: Duration = Duration::from_millis(10);
/// Maximum commands that are in the log and not yet applied.
pub(super) const MAX_IN_FLIGHT: u32 = 8;
/// The pause before a command is offered again to a Raft that has not lately heard from a majority.
const QUORUM_POLL: Duration = Duration::from_millis(50);

/// Receives a command's log index, and the replies to one proposal.
type ReplySender = oneshot::Sender<Result<(u64, Vec<Reply>), ProposeError>>;
/// Ends when a command is applied.
type Written = BoxFuture<'static, Result<ClientWriteResponse<TypeConfig>, ProposeError>>;

/// Why a proposal has no reply. It may still have been applied.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This node is not the leader. Holds the leader's address, or is empty.
    #[error("this node is not the leader; try '{0}'")]
    NotLeader(String),
    /// This node has stopped.
    #[error("this coordinator has stopped: {0}")]
    Stopped(String),
}

pub(super) struct Proposal {
    term: u64,
    /// Closed when the proposing leader loses leadership.
    leadership: watch::Receiver<()>,
    entries: Vec<Entry>,
    /// For a deferred proposal, the time until which it may wait to share a write.
    due: Option<Instant>,
    replies: ReplySender,
}

/// Proposes entries as the leader of one term; cheap to clone.
#[derive(Clone)]
pub struct Proposer {
    term: u64,
    leadership: watch::Receiver<()>,
    queue: mpsc::Sender<Proposal>,
    metrics: Arc<NodeMetrics>,
    /// The value of `answered()`, which all clones share.
    answered: Arc<AtomicU64>,
}

impl Proposer {
    /// The term it proposes in.
    pub fn term(&self) -> u64 {
        self.term
    }

    /// The highest log index for which it has received replies. That index is applied, even if Raft's metrics do not show it yet.
    pub fn answered(&self) -> u64 {
        self.answered.load(Ordering::Relaxed)
    }

    pub(super) fn new(
        term: u64,
        leadership: watch::Receiver<()>,
        queue: mpsc::Sender<Proposal>,
        metrics: Arc<NodeMetrics>,
    ) -> Self {
        Self { term, leadership, queue, metrics, answered: Arc::default() }
    }

    /// Proposes entries that are applied one after another, and waits for the replies.
    pub async fn propose_all(&self, entries: Vec<Entry>) -> Result<Vec<Reply>, ProposeError> {
        let begun = Instant::now();
        let replies = self.submit(entries, None).await?;
        self.metrics.applied.observe(begun.elapsed());
        Ok(replies)
    }

    /// Proposes entries that no client waits for. They wait up to `MAX_DELAY` to join the next command. A command of their own
    /// would delay that one.
    pub async fn propose_deferred(&self, entries: Vec<Entry>) -> Result<Vec<Reply>, ProposeError> {
        self.submit(entries, Some(Instant::now() + MAX_DELAY)).await
    }

    /// Queues one proposal, and waits for its replies. `due` is set for a deferred one.
    async fn submit(&self, entries: Vec<Entry>, due: Option<Instant>) -> Result<Vec<Reply>, ProposeError> {
        let (replies, answer) = oneshot::channel();
        let proposal =
            Proposal { term: self.term, leadership: self.leadership.clone(), entries, due, replies };
        self.queue.send(proposal).await.map_err(|_| stopped())?;
        let (index, replies) = answer.await.map_err(|_| stopped())??;
        self.answered.fetch_max(index, Ordering::Relaxed);
        Ok(replies)
    }

    /// Queues a deferred entry at once, so that it reaches the log before all later proposals. It is written with the next of
    /// them, or after `MAX_DELAY`. The returned future gives its reply. Returns `None` if the queue is full.
    pub fn propose_later(
        &self,
        entry: Entry,
    ) -> Option<impl Future<Output = Result<Reply, ProposeError>> + use<>> {
        let (replies, answer) = oneshot::channel();
        let due = Some(Instant::now() + MAX_DELAY);
        let proposal = Proposal {
            term: self.term,
            leadership: self.leadership.clone(),
            entries: vec![entry],
            due,
            replies,
        };
        self.queue.try_send(proposal).ok()?;
        let answered = Arc::clone(&self.answered);
        Some(async move {
            let (index, mut replies) = answer.await.map_err(|_| stopped())??;
            answered.fetch_max(index, Ordering::Relaxed);
            replies.pop().ok_or_else(stopped)
        })
    }

    /// Proposes one entry and waits until it is applied.
    pub async fn propose(&self, entry: Entry) -> Result<Reply, ProposeError> {
        let reply = self.propose_all(vec![entry]).await?.pop();
        reply.ok_or_else(|| ProposeError::Stopped("an entry got no reply".to_owned()))
    }
}

/// A command that Raft has taken or refused, and whose callers have no reply yet.
struct InFlight {
    term: u64,
    written: Written,
    /// For each proposal, the number of its entries and where their replies go.
    callers: Vec<(usize, ReplySender)>,
    /// Its share of `proposal_gate`, which is held until the callers have their replies.
    _permit: OwnedSemaphorePermit,
}

/// The receiving end of all [`Proposer`]s.
pub(super) struct Batcher {
    pub raft: Raft,
    /// Gives each command its time.
    pub clock: Arc<Clock>,
    /// Gives the leader the effects of each applied command.
    pub absorb: Box<dyn Fn(Effects) + Send + Sync>,
    /// Each command in flight holds a permit, and a leadership transfer holds all.
    pub proposal_gate: Arc<Semaphore>,
    /// The number of commands committed so far.
    pub commands: Arc<AtomicU64>,
}

impl Batcher {
    pub(super) fn new(raft: Raft, clock: Arc<Clock>, absorb: Box<dyn Fn(Effects) + Send + Sync>) -> Self {
        let proposal_gate = Arc::new(Semaphore::new(MAX_IN_FLIGHT as usize));
        Self { raft, clock, absorb, proposal_gate, commands: Arc::default() }
    }

    /// Returns the queue of proposals, and the task that serves it until every proposer is gone.
    pub(super) fn start(self) -> (mpsc::Sender<Proposal>, BoxFuture<'static, ()>) {
        let (proposals, queue) = mpsc::channel(QUEUE);
        let (submitted, mut in_flight) = mpsc::channel(MAX_IN_FLIGHT as usize);
        let task = async move {
            let finish_all = async {
                while let Some(command) = in_flight.recv().await {
                    self.finish(command).await;
                }
            };
            tokio::join!(biased; self.submit_all(queue, submitted), finish_all);
        };
        (proposals, task.boxed())
    }

    /// Turns the queue's proposals into commands, one batch after another, and sends them to `submitted`. `start` calls `finish`
    /// for each of them, in that order.
    async fn submit_all(&self, mut queue: mpsc::Receiver<Proposal>, submitted: mpsc::Sender<InFlight>) {
        // The number of proposals in the previous batch for which a client waited.
        let mut previous_size = 0;
        while let Some(first) = queue.recv().await {
            let mut batch = vec![first];

            // While the batch has only deferred proposals, wait for another one with which to share the write. A proposal
            // without `due` ends the loop, so it is enough to test the last one. The first one has the earliest deadline.
            while let Some(due) = batch.last().and_then(|last| last.due).and(batch[0].due)
                && batch.len() < BATCH
                && let Ok(Some(next)) = timeout_at(due, queue.recv()).await
            {
                batch.push(next);
            }

            // A sole voter has no round trip to overlap, and fewer commands cost less. So its command takes all permits, and is
            // the only one in flight.
            let permits = if has_others(&self.raft.metrics().borrow_watched()) { 1 } else { MAX_IN_FLIGHT };
            let Ok(permit) = Arc::clone(&self.proposal_gate).acquire_many_owned(permits).await else {
                return;
            };

            // If the previous batch had several callers, they got their replies together. Yield, so that their next proposals
            // join this batch.
            if previous_size > 1 {
                tokio::task::yield_now().await;
            }
            let batch = Self::gather(&mut queue, batch);
            previous_size = batch.iter().filter(|proposal| proposal.due.is_none()).count();
            failpoint::reach("tc.before_log_write").await;
            if submitted.send(self.submit(batch, permit).await).await.is_err() {
                return;
            }
        }
    }

    /// Adds the waiting proposals to a batch, up to the limits on entries and keys.
    fn gather(queue: &mut mpsc::Receiver<Proposal>, mut batch: Vec<Proposal>) -> Vec<Proposal> {
        let mut entries: usize = batch.iter().map(|proposal| proposal.entries.len()).sum();
        let mut keys: usize = batch.iter().flat_map(|proposal| &proposal.entries).map(size_in_keys).sum();
        while entries < BATCH && keys < BATCH_KEYS {
            let Ok(next) = queue.try_recv() else { break };
            entries += next.entries.len();
            keys += next.entries.iter().map(size_in_keys).sum::<usize>();
            batch.push(next);
        }
        batch
    }

    /// Appends a batch to the log as one command. A command belongs to one term: that of its latest proposal. Proposals of older
    /// terms come from a deposed leader and are refused.
    async fn submit(&self, batch: Vec<Proposal>, permit: OwnedSemaphorePermit) -> InFlight {
        let term = batch.iter().map(|proposal| proposal.term).max().unwrap_or_default();
        let mut entries = vec![Entry::Led { term }];
        let mut callers = Vec::new();
        let mut leadership = None;
        for mut proposal in batch {
            // `has_changed` fails once the channel is closed, which means that the proposer has lost its leadership.
            if proposal.term < term || proposal.leadership.has_changed().is_err() {
                let _ = proposal.replies.send(Err(deposed()));
                continue;
            }
            callers.push((proposal.entries.len(), proposal.replies));
            entries.append(&mut proposal.entries);
            leadership = Some(proposal.leadership);
        }
        let command = Command { at: self.clock.now(), entries };
        let appended = match leadership {
            Some(leadership) => self.append(command, &leadership).await,
            None => Err(deposed()),
        };
        let written = appended.unwrap_or_else(|error| std::future::ready(Err(error)).boxed());
        InFlight { term, written, callers, _permit: permit }
    }

    /// Hands a command to Raft, and returns once the command has its place in the log.
    ///
    /// openraft refuses writes while it has not lately heard from a majority, which a busy follower can cause. The command is
    /// then offered again for as long as this node leads. No later command is offered meanwhile, so the order holds. The returned
    /// future ends when the command is applied.
    async fn append(
        &self,
        command: Command,
        leadership: &watch::Receiver<()>,
    ) -> Result<Written, ProposeError> {
        let fatal = |error: openraft::errors::Fatal<TypeConfig>| ProposeError::Stopped(error.to_string());
        while leadership.has_changed().is_ok() {
            // `client_write_ff` does not wait for the outcome, which arrives later on `result`.
            let (responder, mut result) = ProgressResponder::complete_only();
            self.raft.client_write_ff(command.clone(), Some(responder)).await.map_err(fatal)?;
            // Raft handles its calls in order, so any refusal has arrived when this one returns.
            self.raft.with_raft_state(|_| ()).await.map_err(fatal)?;
            match result.try_recv() {
                // This node still leads, but has not lately heard from a majority.
                Ok(Err(ClientWriteError::ForwardToLeader(refusal)))
                    if refusal.reason == ForwardReason::LeaseExpired =>
                {
                    tokio::time::sleep(QUORUM_POLL).await;
                }
                Ok(result) => return Ok(std::future::ready(result.map_err(propose_error)).boxed()),
                Err(oneshot::error::TryRecvError::Closed) => return Err(stopped()),
                // No refusal has come, so the command is in the log.
                Err(oneshot::error::TryRecvError::Empty) => {
                    return Ok(async { result.await.map_err(|_| stopped())?.map_err(propose_error) }.boxed());
                }
            }
        }
        Err(deposed())
    }

    /// Waits until a command is applied, and answers its callers.
    async fn finish(&self, InFlight { term, written, callers, _permit }: InFlight) {
        let replies = tokio::select! {
            biased;
            written = written => match written {
                Ok(response) => {
                    failpoint::reach("tc.before_effects").await;
                    self.applied(response.data.0).map(|replies| (response.log_id.index, replies))
                }
                Err(error) => Err(error),
            },
            // The write would get no reply until this node hears from the next leader. The caller retries with that leader, which
            // knows the outcome.
            () = leadership_lost(&self.raft, term) => Err(deposed()),
        };
        match replies {
            Ok((index, replies)) => {
                // The first reply belongs to the entry `Led`.
                let mut replies = replies.into_iter().skip(1);
                for (count, caller) in callers {
                    let _ = caller.send(Ok((index, replies.by_ref().take(count).collect())));
                }
            }
            Err(error) => {
                for (_, caller) in callers {
                    let _ = caller.send(Err(error.clone()));
                }
            }
        }
    }

    /// Passes the effects to the leader before any caller gets its reply.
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

/// The number of an entry's keys. A payload, such as that of a call to a service, counts as the keys that would have its size.
fn size_in_keys(entry: &Entry) -> usize {
    const KEY_BYTES: usize = 32;
    match entry {
        Entry::Register { keys, .. } => keys.len(),
        Entry::RegisterShared { keys, shared, .. }
        | Entry::RegisterOn { keys, shared, .. }
        | Entry::RegisterSigned { keys, shared, .. } => keys.len() + shared.len(),
        Entry::AddBranch { kind, .. } => kind.bytes() / KEY_BYTES,
        Entry::SeataRegister(_, _, new) => {
            let keys = new.keys.iter().map(|key| 1 + (key.table().len() + key.value().len()) / KEY_BYTES);
            keys.sum::<usize>() + new.branch.data.len() / KEY_BYTES
        }
        Entry::SeataReport(_, _, SeataReport::Data(data)) => data.len() / KEY_BYTES,
        Entry::TccWithHeaders(_, _, callback, headers) => {
            (callback.payload.len() + headers.bytes()) / KEY_BYTES
        }
        Entry::Saga(saga) | Entry::SagaWithHeaders(saga, _) => {
            saga.steps.iter().map(|step| 1 + step.payload.len() / KEY_BYTES).sum()
        }
        _ => 0,
    }
}

fn stopped() -> ProposeError {
    ProposeError::Stopped("it is shutting down".to_owned())
}

fn deposed() -> ProposeError {
    ProposeError::NotLeader(String::new())
}

fn propose_error(error: ClientWriteError<TypeConfig>) -> ProposeError {
    match error {
        ClientWriteError::ForwardToLeader(to) | ClientWriteError::LogEntryDiscarded(to) => {
            ProposeError::NotLeader(to.leader_node.map(|node| node.addr).unwrap_or_default())
        }
        error => ProposeError::Stopped(error.to_string()),
    }
}
