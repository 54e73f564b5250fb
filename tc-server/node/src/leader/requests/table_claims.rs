//! Claims a branch's tables for the time of its registration, or refuses the branch with a lock conflict.
//! `memory/table_claims.rs` has the rule.
//!
//! Seata is another transaction system, whose client library can use this coordinator directly. That client and the proxies write
//! their lock keys differently, so they must not hold rows of one table at the same time. A branch has its locks only once its
//! log entry is applied. Until then, a *claim* on its tables keeps the other kind of writer out.

use super::Watch;
use crate::leader::Leader;
use crate::leader::memory::table_claims::{Claim, Clash, tables_of};
use atone_protocol::{Check, LockKey, Refusal, TxStatus, Xid};
use atone_tc_server_raft::state::{State, Transaction};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// The least time for which a proxy's branch waits. After a conflict, the proxy repeats an autocommit write as soon as the row's
/// own key is free. In a conflict over a table that key is always free, so without this wait the proxy would spin.
const MIN_WAIT: Duration = Duration::from_millis(50);

/// A claim. Dropping it releases the claim.
pub(super) struct ClaimGuard<'a> {
    leader: &'a Leader,
    id: u64,
}

impl Drop for ClaimGuard<'_> {
    fn drop(&mut self) {
        self.leader.memory().table_claims.release(self.id);
    }
}

/// The transaction that is in the way of a claim.
pub(super) struct TableConflict {
    /// The table, as the refused branch names it.
    table: String,
    holder: Xid,
    holder_status: TxStatus,
    /// The holder's kind of writer, in words for the error message.
    writer: &'static str,
}

impl TableConflict {
    /// A `Clash` names the holder, and the table as each kind of writer spells it. `is_of_seata` is true if Seata's client is the
    /// refused writer.
    fn new(clash: &Clash, is_of_seata: bool, state: &State) -> Self {
        let holder = clash.holder;
        let holder_status = state.transaction(holder).map_or(TxStatus::Active, Transaction::status);
        let table = if is_of_seata { &clash.seata.table.table } else { &clash.proxy.table };
        let writer = if is_of_seata { "Atone's proxy" } else { "Seata's client" };
        Self { table: table.clone(), holder, holder_status, writer }
    }

    /// The refusal of a branch with these keys. It names one of its row keys in that table, because the holder's keys mean
    /// nothing to its sender. If there is none, it makes up a key that reads "a row". `blocked` is the refusal's remark on the
    /// holder.
    pub(super) fn refusal<'k>(self, keys: impl IntoIterator<Item = &'k LockKey>) -> Refusal {
        let Self { table, holder, holder_status, writer } = self;
        let own = keys.into_iter().find(|key| key.table() == table && !key.is_fence());
        let key = own.cloned().unwrap_or_else(|| LockKey::new(&table, "PRIMARY", &[], "a row"));
        let why = format!(
            "it holds rows of this table through {writer}, which locks the whole table against the other kind of \
             writer; move all writers of the table behind the proxy, or none"
        );
        Refusal::Conflict { key, holder, holder_status, deadlock: Vec::new(), blocked: why.into() }
    }
}

impl Leader {
    /// Claims the tables, without waiting. A conflict is also reported to operators.
    pub(super) fn claim_tables(&self, claim: Claim) -> Result<ClaimGuard<'_>, TableConflict> {
        let is_of_seata = claim.seata_application.is_some();
        let id = self.node.read(|state| {
            let memory = &mut *self.memory();
            memory.table_claims.take(claim, state, &memory.proxies).map_err(|clash| {
                let conflict = TableConflict::new(&clash, is_of_seata, state);
                memory.table_writers.report(clash.proxy, clash.seata, Instant::now());
                conflict
            })
        })?;
        Ok(ClaimGuard { leader: self, id })
    }

    /// Refuses a *lock query* if proxies hold rows in one of its tables. With such a query, Seata's client only asks whether keys
    /// are free, so no claim is taken.
    pub(super) fn proxy_in_tables_of(&self, query: &Check) -> Option<Refusal> {
        let claim = Claim {
            xid: query.xid,
            resource: query.resource.clone(),
            tables: tables_of(&query.keys, &[]),
            // `Some` marks the claim as that of Seata's client. A lock query does not name its application, so its conflict is
            // not reported to operators.
            seata_application: Some(String::new()),
        };
        self.node.read(|state| {
            let memory = self.memory();
            let clash = memory.table_claims.clash(&claim, state, &memory.proxies)?;
            Some(TableConflict::new(&clash, true, state).refusal(&query.keys))
        })
    }

    /// Claims the tables of a proxy's branch, and waits for Seata's transactions in them until the deadline.
    pub(super) async fn claim_tables_for_proxy<'a>(
        self: &'a Arc<Self>,
        xid: Xid,
        resource: &str,
        keys: &[LockKey],
        shared: &[LockKey],
        deadline: Instant,
    ) -> Result<ClaimGuard<'a>, Refusal> {
        let earliest = Instant::now() + MIN_WAIT;

        // A subscription to the changes of the transaction that is in the way.
        let mut watched: Option<Watch> = None;
        loop {
            let tables = tables_of(keys, shared);
            let claim =
                Claim { xid: Some(xid), resource: resource.to_owned(), tables, seata_application: None };
            let conflict = match self.claim_tables(claim) {
                Ok(guard) => return Ok(guard),
                Err(conflict) => conflict,
            };

            // A holder that is rolling back gets only the least wait, because its undo may need the row locks of this branch.
            let until =
                if conflict.holder_status == TxStatus::Active { deadline.max(earliest) } else { earliest };
            if Instant::now() >= until {
                return Err(conflict.refusal(keys.iter().chain(shared)));
            }
            match &mut watched {
                // After a timeout, the loop checks once more.
                Some(watch) if watch.xid == conflict.holder => drop(timeout_at(until, watch.changed()).await),
                // The holder may have ended before the subscription, so the loop checks again before it waits.
                Some(_) | None => watched = Some(Watch::new(self, conflict.holder)),
            }
        }
    }
}
