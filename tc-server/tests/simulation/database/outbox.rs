//! The outbox table, and the statements of `proxy/database/src/service/outbox.rs`. Each is its own local transaction.

use super::{Database, Refused};
use atone_protocol::Xid;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A message, as the application has published it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Published {
    pub xid: Option<Xid>,
    pub key: u8,
    pub created_at: Instant,
    pub committed_at: Instant,
}

struct Row {
    message: Published,
    /// It waits for the decision of its global transaction.
    waiting: bool,
    attempts: u32,
    next_at: Instant,
}

/// A message that is due.
#[derive(Clone, Copy)]
pub(crate) struct Due {
    pub id: Xid,
    pub key: u8,
    pub attempts: u32,
    pub read_at: Instant,
}

/// The committed rows, by message id.
#[derive(Default)]
pub(crate) struct Outbox {
    rows: BTreeMap<Xid, Row>,
    /// All messages that were committed. Only the checks read it.
    pub(super) published: BTreeMap<Xid, Published>,
}

impl Outbox {
    pub(super) fn commit(&mut self, id: Xid, message: Published, waiting: bool) {
        let message = Published { committed_at: Instant::now(), ..message };
        self.rows.insert(id, Row { message, waiting, attempts: 0, next_at: Instant::now() });
        self.published.insert(id, message);
    }

    /// A failover loses the message's commit.
    pub(super) fn lose(&mut self, id: Xid) {
        self.rows.remove(&id);
        self.published.remove(&id);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// The due messages at the start of each key. Without `in_order`, every due message is a run of its own.
    pub(crate) fn runs(&self, in_order: bool) -> Vec<Vec<Due>> {
        let mut rows: Vec<_> = self.rows.iter().collect();
        rows.sort_by_key(|(id, row)| (row.message.key, row.message.created_at, **id));
        let due = |(id, row): &(&Xid, &Row)| {
            row.is_due().then(|| Due {
                id: **id,
                key: row.message.key,
                attempts: row.attempts,
                read_at: Instant::now(),
            })
        };
        let lanes = rows.chunk_by(|(_, one), (_, next)| in_order && one.message.key == next.message.key);
        lanes.map(|lane| Vec::from_iter(lane.iter().map_while(due))).filter(|run| !run.is_empty()).collect()
    }

    /// Keeps other proxies off the message until a time. False if one of them was first.
    pub(crate) fn claim(&mut self, due: Due, until: Instant) -> bool {
        let row = self.rows.get_mut(&due.id).filter(|row| row.next_at <= due.read_at);
        row.map(|row| row.next_at = until).is_some()
    }

    pub(crate) fn delete(&mut self, ids: &[Xid]) {
        self.rows.retain(|id, _| !ids.contains(id));
    }

    /// Records that an attempt failed, unless another proxy has claimed the message since.
    pub(crate) fn postpone(&mut self, due: Due, claimed_until: Instant, pause: Duration) {
        if let Some(row) = self.rows.get_mut(&due.id).filter(|row| row.next_at <= claimed_until) {
            (row.attempts, row.next_at) = (due.attempts + 1, Instant::now() + pause);
        }
    }

    /// Applies the outcome of a global transaction to its messages.
    pub(crate) fn settle(&mut self, xid: Xid, committed: bool) {
        self.rows.retain(|_, row| {
            let waits = row.waiting && row.message.xid == Some(xid);
            row.waiting &= !waits;
            committed || !waits
        });
    }

    /// The transactions that messages wait for.
    pub(crate) fn awaited(&self) -> BTreeSet<Xid> {
        self.rows.values().filter(|row| row.waiting).filter_map(|row| row.message.xid).collect()
    }
}

impl Row {
    fn is_due(&self) -> bool {
        !self.waiting && self.next_at <= Instant::now()
    }
}

impl Database {
    /// Runs a statement on the outbox. Returns its result and the primary that it ran on.
    pub(crate) async fn outbox<T: Send + 'static>(
        self: &Arc<Self>,
        proxy: usize,
        statement: impl FnOnce(&mut Outbox) -> T + Send + 'static,
    ) -> Result<(T, u64), Refused> {
        let me = Arc::clone(self);
        let run = async move {
            let mut state = me.state();
            if state.up { Ok((statement(&mut state.outbox), state.epoch)) } else { Err(Refused::Lost) }
        };
        self.request(proxy, None, run).await
    }

    /// Whether a message is in the outbox.
    pub(crate) fn has_messages(&self) -> bool {
        !self.state().outbox.is_empty()
    }

    /// Inspects all messages that were committed.
    pub(crate) fn inspect_published<T>(&self, read: impl FnOnce(&BTreeMap<Xid, Published>) -> T) -> T {
        read(&self.state().outbox.published)
    }
}
