//! Readers and writers outside global transactions, which respect global locks.

use super::{Ended, LOCK_WAIT, Proxy, READ_ATTEMPTS, Reservations};
use crate::bugs::Bug;
use crate::checker::key;
use crate::client::BUDGET;
use crate::database::{ROWS, Refused, Writer, table};
use atone_protocol::messages::{Answer, Request};
use atone_protocol::{Check, CheckRead, Xid};
use atone_proxy_coordinator_client::view::{Changes, Database, Moment, RowSet, Seen, Window};
use tokio::time::sleep;

/// What the check of a read has found.
enum ReadOutcome {
    /// The read has seen only committed rows.
    Committed,
    /// The read may have seen rows that were undone.
    Repeat,
    /// No leader has answered, or the wait has failed.
    Failed,
}

impl Proxy {
    pub(super) fn check(&self, xid: Option<Xid>, database: usize, rows: &[usize]) -> Request {
        Request::Check(Check {
            xid,
            resource: self.databases[database].name(),
            keys: rows.iter().map(|row| key(*row)).collect(),
            shared: Vec::new(),
            tables: Vec::new(),
            referred: Vec::new(),
            everything: false,
            wait: LOCK_WAIT,
            session: 0,
        })
    }

    /// Whether the row has no global lock or, for a counter update, no exclusive one.
    async fn is_free(&self, database: usize, row: usize, is_counter_update: bool) -> bool {
        if self.env.has(Bug::CheckAnyNode) {
            let name = self.databases[database].name();
            return self.client.inspect_any_node(move |state| state.locks().hold(&name, &key(row)).is_none());
        }
        let mut request = self.check(None, database, &[row]);
        if let (Request::Check(check), true) = (&mut request, is_counter_update) {
            check.shared.append(&mut check.keys);
        }
        self.passes(request).await
    }

    /// Whether a lock check passes, by the view if possible.
    pub(super) async fn passes(&self, request: Request) -> bool {
        // A wait for a lock always happens at the leader.
        if let (Request::Check(check), true) = (&request, self.env.mix.views)
            && self.client.look(&check.resource, |view| view.is_free(check)).await == Some(true)
        {
            return true;
        }
        matches!(self.call(request, BUDGET).await, Some(Answer::Done))
    }

    /// A local write.
    pub(crate) async fn write(&self, number: u64, database: usize, row: usize) -> Ended {
        let early = self.env.has(Bug::CheckBeforeRowLock);
        if early && !self.is_free(database, row, false).await {
            return Ended::Failed;
        }
        let Ok(connection) = self.databases[database].begin(self.number).await else { return Ended::Failed };
        // The proxy may have lost its stream at any time, and then asks the database.
        let is_cut_off = self.env.mix.leases && self.env.with_percent(30);
        let is_unenlisted = || is_cut_off && !self.databases[database].enlisted().contains(&table(row));
        let was_unenlisted = is_unenlisted();
        let unchecked = self.enlistments[database].admit(table(row)).filter(|_| !is_cut_off);
        let mut reservations = Reservations::new(self, None, self.env.random(1..u64::MAX));
        // With a view, a key that nobody else seems to want is not awaited.
        let is_awaited = !self.env.mix.views || self.env.with_percent(30);
        if unchecked.is_none()
            && !is_cut_off
            && is_awaited
            && !reservations.reserve(Writer::Local(number), database, row).await
        {
            connection.roll_back().await;
            return Ended::Failed;
        }
        let is_held = !is_awaited && unchecked.is_none() && !is_cut_off && self.env.with_percent(30);
        if is_held {
            reservations.hold(Writer::Local(number), database, row);
        }
        // The statement runs for a while before it reaches the row.
        if (unchecked.is_some() || is_cut_off) && self.env.with_percent(50) {
            sleep(self.env.ms(1..600)).await;
        }
        let Ok(mut value) = connection.lock(row).await else { return Ended::Failed };
        // The real proxy does not check a statement that outlasts its lease. That known limit is left out here.
        let is_exempt = early
            || is_unenlisted()
            || was_unenlisted && self.env.has(Bug::EnlistedReadEarly)
            || is_held && self.env.has(Bug::HoldTrusted)
            || reservations.is_used() && self.env.has(Bug::ReservationTrusted)
            || unchecked.is_some_and(|statement| statement.end());
        value.push(Writer::Local(number));
        if connection.write(row, value).await.is_err() {
            return Ended::Failed;
        }
        if !is_exempt
            && !self.is_free(database, row, self.env.mix.is_counter_update(Writer::Local(number), row)).await
        {
            connection.roll_back().await;
            return Ended::Failed;
        }
        match connection.commit(None).await {
            Ok(()) => Ended::Committed,
            Err(Refused::No) => Ended::Failed,
            Err(Refused::Lost) => Ended::Unknown,
        }
    }

    /// SELECT … FOR UPDATE outside a global transaction. Its result must never be undone.
    pub(crate) async fn lock_and_read(&self, database: usize, row: usize) {
        let Ok(connection) = self.databases[database].begin(self.number).await else { return };
        let Ok(value) = connection.lock(row).await else { return };
        if !self.is_free(database, row, false).await {
            return connection.roll_back().await;
        }
        // A lost session loses its row lock. Only a commit proves that the lock was held throughout.
        if connection.commit(None).await.is_ok() {
            self.checker.read("a locking read", &value);
        }
    }

    /// Waits for the writers whose rows a read of all tables may have seen since a moment.
    async fn await_writers(&self, database: usize, since: Moment) -> ReadOutcome {
        let mut check = CheckRead {
            xid: None,
            resource: self.databases[database].name(),
            tables: (0..ROWS).map(table).collect(),
            everything: false,
            wait: LOCK_WAIT,
            session: 0,
            holds_rows: false,
            writers: Vec::new(),
        };
        loop {
            let look = |view: &Database| {
                let tables = check.tables.iter().map(|table| RowSet::whole(table));
                view.seen_in(Window::since(since), None, Changes::Visible, &tables)
            };
            let Some(seen) = self.client.look(&check.resource, look).await else {
                return ReadOutcome::Failed;
            };
            let Seen::Branches(mut branches) = seen else { return ReadOutcome::Repeat };
            // Writers that have begun during the wait do not count.
            branches.retain(|seen| check.writers.is_empty() || check.writers.contains(&seen.branch.xid));
            check.writers = branches.iter().map(|seen| seen.branch.xid).collect();
            check.writers.dedup();
            if Seen::Branches(branches).may_be_undone() {
                return ReadOutcome::Repeat;
            }
            if check.writers.is_empty() {
                return ReadOutcome::Committed;
            }
            if self.call(Request::CheckRead(check.clone()), BUDGET).await != Some(Answer::ReadChecked) {
                return ReadOutcome::Failed;
            }
        }
    }

    /// A read at `read_committed` isolation: it reads first, and checks afterwards.
    pub(crate) async fn read(&self, database: usize) {
        for _ in 0..READ_ATTEMPTS {
            let mut since = self.client.view.now();
            let mut early = None;
            if self.env.has(Bug::CheckBeforeRead) {
                early = Some(self.await_writers(database, since).await);
            }
            let Ok(connection) = self.databases[database].begin(self.number).await else { return };
            let read = connection.read().await;
            connection.roll_back().await;
            let Ok(rows) = read else { return };
            // The result may be long.
            sleep(self.env.ms(0..200)).await;
            if self.env.has(Bug::ViewMarkAfterRead) {
                since = self.client.view.now();
            }
            let outcome = match early {
                Some(outcome) => outcome,
                None => self.await_writers(database, since).await,
            };
            match outcome {
                ReadOutcome::Committed => {
                    return rows.iter().for_each(|value| self.checker.read("a checked read", value));
                }
                ReadOutcome::Repeat => {}
                ReadOutcome::Failed => return,
            }
        }
    }
}
