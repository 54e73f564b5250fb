//! The statements that a client runs on lists, and the operations that it records.

use crate::fixture::Schema;
use crate::link::{Pair, Stopped};
use crate::lists::Shape;
use atone_tests::history::{Key, Op, Outcome, Reading, Transaction, Value};
use atone_tests::servers::Kind;
use rand::Rng;
use rand::rngs::StdRng;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// A running client.
pub(crate) struct Steps {
    pub pair: Pair,
    pub schema: Schema,
    pub shape: Shape,
    pub random: StdRng,
    /// The next value to append, shared by all clients.
    values: Arc<AtomicU64>,
    /// The operations of the current transaction.
    pub ops: Vec<Op>,
    /// Appends that were rolled back to a savepoint, each as its own transaction.
    pub savepoint_rollbacks: Vec<Transaction>,
}

/// The result of a step.
type Ended = Result<(), Stopped>;

impl Steps {
    pub(crate) fn new(
        pair: Pair,
        schema: Schema,
        shape: Shape,
        random: StdRng,
        values: Arc<AtomicU64>,
    ) -> Self {
        Self { pair, schema, shape, random, values, ops: Vec::new(), savepoint_rollbacks: Vec::new() }
    }

    /// Runs a local transaction of several statements. Also returns whether its end was requested.
    pub(crate) async fn block(&mut self, side: usize, commits: bool) -> (bool, Ended) {
        if let Err(stopped) = self.pair.links[side].query("BEGIN").await {
            return (false, Err(stopped));
        }
        let mut ended = Ok(());
        for _ in 0..self.random.random_range(1..=2) {
            ended = match self.random.random_range(0..12) {
                0 => self.roll_back_to_savepoint(side).await,
                1 if self.searches(side) => self.append_indirectly(side, true).await,
                _ => self.global_step(side).await,
            };
            if ended.is_err() {
                break;
            }
        }
        if ended == Err(Stopped::Lost) {
            return (false, ended);
        }
        let end = if ended.is_ok() && commits { "COMMIT" } else { "ROLLBACK" };
        let mut reported = self.pair.links[side].query(end).await.map(drop);
        if reported == Err(Stopped::Refused) && end == "COMMIT" {
            reported = self.pair.links[side].query("ROLLBACK").await.and(reported);
        }
        (true, ended.and(reported))
    }

    /// A random step inside a global transaction.
    pub(crate) async fn global_step(&mut self, side: usize) -> Ended {
        match self.random.random_range(0..20) {
            0..8 => self.append(side).await,
            8..10 => self.append_to_two(side).await,
            10..14 => self.rewrite(side).await,
            14..18 => self.read(side).await,
            18 => self.read_all(side).await,
            _ => self.look(side).await,
        }
    }

    /// A random autocommit statement.
    pub(crate) async fn local_step(&mut self, side: usize) -> Ended {
        match self.random.random_range(0..20) {
            0..9 => self.append(side).await,
            9..11 => self.append_to_two(side).await,
            11..13 => self.append_indirectly(side, false).await,
            13..17 => self.read(side).await,
            17..19 => self.look(side).await,
            _ => self.read_all(side).await,
        }
    }

    /// Whether it commits, unless something is refused.
    pub(crate) fn commits(&mut self) -> bool {
        self.random.random_range(0..100) >= self.shape.rollbacks
    }

    fn list(&mut self) -> u32 {
        match self.random.random_bool(0.25) {
            true => 0,
            false => self.random.random_range(0..self.shape.lists),
        }
    }

    fn value(&self) -> Value {
        self.values.fetch_add(1, Relaxed)
    }

    /// Runs a statement that appends to these lists. If its outcome is unknown, the append is still recorded, and the
    /// transaction's outcome becomes unknown.
    async fn write(&mut self, side: usize, lists: &[u32], value: Value, sql: &str) -> Ended {
        let prepared = self.random.random_bool(0.3);
        let ended = self.pair.links[side].run(sql, prepared).await;
        if ended != Err(Stopped::Refused) {
            let append = |id: &u32| Op::Append(Key(self.schema.row_name(side, *id)), value);
            self.ops.extend(lists.iter().map(append));
        }
        ended
    }

    async fn append(&mut self, side: usize) -> Ended {
        let (id, value) = (self.list(), self.value());
        let longer = self.pair.links[side].concatenate("v", &format!("{value},"));
        self.write(side, &[id], value, &format!("UPDATE list SET v = {longer} WHERE id = {id}")).await
    }

    /// One statement that appends to two rows, or to one if both are the same.
    async fn append_to_two(&mut self, side: usize) -> Ended {
        let (mut lists, value) = (vec![self.list(), self.list()], self.value());
        let longer = self.pair.links[side].concatenate("v", &format!("{value},"));
        let sql = format!("UPDATE list SET v = {longer} WHERE id IN ({}, {})", lists[0], lists[1]);
        lists.dedup();
        self.write(side, &lists, value, &sql).await
    }

    /// Whether the proxy also finds hidden writes inside a global transaction here. It does only at READ COMMITTED.
    fn searches(&self, side: usize) -> bool {
        let default = !self.pair.other_isolation;
        match self.schema.kinds[side] {
            Kind::MySql | Kind::Maria => false,
            Kind::Pg15 | Kind::Pg18 => default,
        }
    }

    /// Appends with a statement whose rows the proxy cannot determine in advance. A bare DO could commit, so on
    /// PostgreSQL it is used only in a block.
    async fn append_indirectly(&mut self, side: usize, in_block: bool) -> Ended {
        let (id, value) = (self.list(), self.value());
        let longer = self.pair.links[side].concatenate("v", &format!("{value},"));
        let update = format!("UPDATE list SET v = {longer} WHERE id = {id}");
        let sql = match self.schema.kinds[side] {
            Kind::MySql | Kind::Maria => {
                format!("UPDATE list JOIN (SELECT {id} AS one) other ON list.id = other.one SET v = {longer}")
            }
            Kind::Pg15 | Kind::Pg18 if in_block => format!("DO $$BEGIN {update}; END$$"),
            Kind::Pg15 | Kind::Pg18 => {
                format!("WITH one AS ({update} RETURNING id) SELECT count(*) FROM one")
            }
        };
        self.write(side, &[id], value, &sql).await
    }

    /// Reads a list under a lock and writes it back with one more value. With autocommit in a global transaction these
    /// are two local transactions, and the global lock spans both.
    async fn rewrite(&mut self, side: usize) -> Ended {
        let id = self.list();
        let lock = self.lock(side, false);
        let text = self.select(side, id, lock, Reading::Locking).await?;
        let value = self.value();
        self.write(side, &[id], value, &format!("UPDATE list SET v = '{text}{value},' WHERE id = {id}")).await
    }

    /// Appends, and rolls back to a savepoint.
    async fn roll_back_to_savepoint(&mut self, side: usize) -> Ended {
        self.pair.links[side].query("SAVEPOINT before_it").await?;
        let start = self.ops.len();
        let appended = self.append(side).await;
        let ops = self.ops.split_off(start);
        if let Some(Op::Append(_, value)) = ops.first() {
            let name = format!("taken-back-{value}");
            self.savepoint_rollbacks.push(Transaction { name, ops, outcome: Outcome::RolledBack });
        }
        appended?;
        self.pair.links[side].query("ROLLBACK TO SAVEPOINT before_it").await.map(drop)
    }

    async fn read(&mut self, side: usize) -> Ended {
        let (id, share) = (self.list(), self.random.random_bool(0.5));
        self.select(side, id, self.lock(side, share), Reading::Locking).await.map(drop)
    }

    async fn read_all(&mut self, side: usize) -> Ended {
        let lock = self.lock(side, true);
        for row in self.pair.links[side].query(&format!("SELECT id, v FROM list {lock}")).await? {
            self.keep(side, row[0].parse().expect("a number"), &row[1], Reading::Locking);
        }
        Ok(())
    }

    async fn look(&mut self, side: usize) -> Ended {
        let id = self.list();
        let reading = if self.pair.reads_uncommitted { Reading::Uncommitted } else { Reading::Checked };
        self.select(side, id, "", reading).await.map(drop)
    }

    fn lock(&self, side: usize, share: bool) -> &'static str {
        match (self.schema.kinds[side], share) {
            (_, false) => "FOR UPDATE",
            (Kind::Maria, true) => "LOCK IN SHARE MODE",
            (Kind::MySql | Kind::Pg15 | Kind::Pg18, true) => "FOR SHARE",
        }
    }

    async fn select(
        &mut self,
        side: usize,
        id: u32,
        lock: &str,
        reading: Reading,
    ) -> Result<String, Stopped> {
        let mut rows =
            self.pair.links[side].query(&format!("SELECT v FROM list WHERE id = {id} {lock}")).await?;
        let text = rows.swap_remove(0).swap_remove(0);
        self.keep(side, id, &text, reading);
        Ok(text)
    }

    fn keep(&mut self, side: usize, id: u32, text: &str, reading: Reading) {
        self.ops.push(Op::Read(reading, Key(self.schema.row_name(side, id)), Shape::parse(text)));
    }
}
