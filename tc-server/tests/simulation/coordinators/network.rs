//! The simulated network between coordinators. Single requests are delayed, lost and repeated. A stream keeps its order, and breaks.

use super::Coordinators;
use crate::environment::{Env, Place, while_alive};
use atone_tc_server::parts::{PeerTransport, Replies};
use atone_tc_server_raft::raft::{PeerMessage, decode, encode};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, StreamExt};
use std::sync::{Arc, Weak};
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// The messages that can be under way in one direction of a stream.
const UNDER_WAY: usize = 64;

type Messages = BoxStream<'static, Vec<u8>>;

/// The network as one running node sees it.
pub(crate) struct Network {
    pub all: Weak<Coordinators>,
    pub from: usize,
    pub alive: CancellationToken,
}

/// Waits for a message to travel. Returns false if it is lost.
async fn arrives(env: &Env, from: usize, to: usize) -> bool {
    env.travel(Place::Node(from), Place::Node(to)).await && (env.faults_stopped() || env.random(0..500) != 0)
}

/// One direction of a stream. It ends at the first lost message.
fn carry(env: &Arc<Env>, from: usize, to: usize, messages: Messages) -> Messages {
    let env = Arc::clone(env);
    let travel = move |message| {
        let env = Arc::clone(&env);
        async move { arrives(&env, from, to).await.then_some(message) }
    };
    messages.map(travel).buffered(UNDER_WAY).scan((), |(), arrived| std::future::ready(arrived)).boxed()
}

async fn deliver(all: &Coordinators, to: usize, bytes: Vec<u8>) -> Option<Vec<u8>> {
    let there = all.running(to)?;
    let message: PeerMessage = decode(&bytes).ok()?;
    while_alive(&there.alive, there.cluster.answer(message)).await.map(|reply| encode(&reply))
}

/// Now and then delivers a late duplicate, as after a reconnect and retry.
fn maybe_repeat(all: &Arc<Coordinators>, to: usize, bytes: &[u8]) {
    if !all.env.faults_stopped() && all.env.with_percent(1) {
        let all = Arc::clone(all);
        let bytes = bytes.to_vec();
        tokio::spawn(async move {
            sleep(all.env.ms(1..1_500)).await;
            deliver(&all, to, bytes).await;
        });
    }
}

impl Network {
    /// The coordinators, and the number of the one at this address.
    fn resolve(&self, address: &str) -> Option<(Arc<Coordinators>, usize)> {
        let all = self.all.upgrade().filter(|_| !self.alive.is_cancelled())?;
        Some((all, address.strip_prefix("node-")?.parse::<usize>().ok()? - 1))
    }

    async fn exchange(&self, address: &str, bytes: Vec<u8>) -> Option<Vec<u8>> {
        let (all, to) = self.resolve(address)?;
        maybe_repeat(&all, to, &bytes);
        if !arrives(&all.env, self.from, to).await {
            return None;
        }
        let reply = deliver(&all, to, bytes).await?;
        arrives(&all.env, to, self.from).await.then_some(reply)
    }

    fn open(&self, address: &str, mut queued: mpsc::Receiver<Vec<u8>>) -> Option<Replies> {
        let (all, to) = self.resolve(address)?;
        let there = all.running(to)?;
        let env = Arc::clone(&all.env);
        let sent = stream::poll_fn(move |context| queued.poll_recv(context))
            .take_until(self.alive.clone().cancelled_owned())
            .inspect(move |bytes| maybe_repeat(&all, to, bytes));
        let replies = there.cluster.answer_appends(carry(&env, self.from, to, sent.boxed()));
        let replies = replies.take_until(there.alive.clone().cancelled_owned());
        Some(carry(&env, to, self.from, replies.boxed()).map(Ok).boxed())
    }
}

impl PeerTransport for Network {
    fn ask<'a>(&'a self, address: &'a str, body: Vec<u8>) -> BoxFuture<'a, Result<Vec<u8>, String>> {
        Box::pin(async move { self.exchange(address, body).await.ok_or_else(|| "nobody answers".to_owned()) })
    }

    fn replicate<'a>(
        &'a self,
        address: &'a str,
        requests: mpsc::Receiver<Vec<u8>>,
    ) -> BoxFuture<'a, Result<Replies, String>> {
        let opened = self.open(address, requests);
        Box::pin(std::future::ready(opened.ok_or_else(|| "nobody answers".to_owned())))
    }
}
