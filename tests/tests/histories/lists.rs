//! The list-append workload: concurrent global and local transactions append to lists and read them, and some roll
//! back. It records their history.

use crate::fixture::{Fixture, Schema};
use crate::link::{Pair, Stopped};
use crate::outcomes::{ClientView, outcome};
use crate::stats::Stats;
use crate::steps::Steps;
use atone_tests::history::{History, Key, Op, Outcome, Transaction, Value};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

/// The size and contention of a run.
#[derive(Clone, Copy)]
pub(crate) struct Shape {
    pub clients: u64,
    /// Transactions per client.
    pub each: u32,
    /// Lists per database. A quarter of the operations use the first.
    pub lists: u32,
    /// The percentage of transactions that roll back voluntarily.
    pub rollbacks: u32,
    /// The longest pause between two branches, in milliseconds.
    pub pause: u64,
    /// The number of crashes of the proxy, the coordinator or both.
    pub crashes: u32,
}

impl Shape {
    /// Parses a list.
    pub(crate) fn parse(text: &str) -> Vec<Value> {
        text.split_terminator(',').map(|value| value.parse().expect("a number")).collect()
    }
}

/// A finished transaction. If it is global, its outcome is still to be confirmed.
struct Done {
    transaction: Transaction,
    global: Option<ClientView>,
}

/// One client's workload and results.
#[derive(Default)]
struct Work {
    done: Vec<Done>,
    refusals: u32,
}

/// Runs the workload in its own schema.
pub(crate) async fn run(fixture: &mut Fixture, name: &str, shape: Shape, seed: u64) -> History {
    let rows: Vec<String> = (0..shape.lists).map(|id| format!("({id}, '')")).collect();
    let tables = format!(
        "CREATE TABLE list (id INT PRIMARY KEY, v TEXT NOT NULL); INSERT INTO list VALUES {}",
        rows.join(", ")
    );
    let schema = fixture.schema(name, &tables, shape.crashes > 0).await.expect("a schema");
    let values = Arc::new(AtomicU64::new(1));
    let clients: Vec<_> = (0..shape.clients)
        .map(|number| tokio::spawn(client(number, schema.clone(), shape, seed, Arc::clone(&values))))
        .collect();
    let mut random = StdRng::seed_from_u64(seed);
    for _ in 0..shape.crashes {
        tokio::time::sleep(Duration::from_millis(random.random_range(300..1500))).await;
        let [proxy, coordinator] = [[true, false], [false, true], [true, true]][random.random_range(0..3)];
        tokio::task::block_in_place(|| fixture.crash(proxy, coordinator)).expect("they start again");
    }
    let (mut history, mut refusals) = (History::default(), 0);
    for client in clients {
        let work = client.await.expect("the client does not panic");
        refusals += work.refusals;
        for Done { mut transaction, global } in work.done {
            if let Some(reported) = global {
                transaction.outcome = outcome(fixture, &reported).await;
            }
            history.transactions.push(transaction);
        }
    }
    let mut direct = Pair::direct(&schema).await;
    for (side, link) in direct.links.iter_mut().enumerate() {
        for row in link.query("SELECT id, v FROM list").await.expect("the lists") {
            let id = row[0].parse().expect("a number");
            history.end.insert(Key(schema.row_name(side, id)), Shape::parse(&row[1]));
        }
    }
    println!("{name}: {refusals} transactions had a refusal; {}", Stats::of(&history));
    history
}

async fn client(number: u64, schema: Schema, shape: Shape, seed: u64, values: Arc<AtomicU64>) -> Work {
    let random = StdRng::seed_from_u64(seed ^ ((number + 1) << 32));
    let pair = Pair::through(&schema, number).await;
    let mut client = Client { steps: Steps::new(pair, schema, shape, random, values), number };
    let mut work = Work::default();
    for turn in 0..shape.each {
        let name = format!("local-{number}-{turn}");
        let (done, stopped) = match client.steps.random.random_range(0..10) {
            0..6 => client.global().await,
            6..8 => client.local_block(name).await,
            _ => client.local_statement(name).await,
        };
        work.refusals += u32::from(stopped.is_some());
        work.done.extend(done);
        if stopped == Some(Stopped::Lost) {
            client.steps.pair = Pair::through(&client.steps.schema, client.number).await;
        }
    }
    let savepoint_rollbacks = std::mem::take(&mut client.steps.savepoint_rollbacks).into_iter();
    work.done.extend(savepoint_rollbacks.map(|transaction| Done { transaction, global: None }));
    work
}

struct Client {
    steps: Steps,
    number: u64,
}

impl Client {
    /// A global transaction of two or three branches.
    async fn global(&mut self) -> (Option<Done>, Option<Stopped>) {
        let steps = &mut self.steps;
        let first = steps.random.random_range(0..2);
        let xid = match steps.pair.begin(first).await {
            Ok(xid) => xid,
            // It may have begun, but it wrote nothing.
            Err(stopped) => return (None, Some(stopped)),
        };
        let mut stopped = None;
        let mut has_committed_branch = false;
        for _ in 0..steps.random.random_range(2..=3) {
            let side = steps.random.random_range(0..2);
            stopped = match steps.random.random_bool(0.5) {
                true => steps.block(side, true).await.1.err(),
                false => steps.global_step(side).await.err(),
            };
            if stopped.is_some() {
                break;
            }
            has_committed_branch = steps.ops.iter().any(|op| matches!(op, Op::Append(..)));
            let pause = steps.random.random_range(0..steps.shape.pause);
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
        let commits = stopped.is_none() && steps.commits();
        let mut reported = None;
        if stopped != Some(Stopped::Lost) {
            match steps.pair.end(steps.random.random_range(0..2), commits).await {
                Ok(status) => reported = Some(status),
                Err(why) => stopped = Some(why),
            }
        }
        let may_be_unlogged = stopped == Some(Stopped::Lost) && !has_committed_branch;
        let transaction = self.transaction(format!("global-{xid}"), Outcome::Unknown);
        (Some(Done { transaction, global: Some(ClientView { xid, reported, may_be_unlogged }) }), stopped)
    }

    async fn local_block(&mut self, name: String) -> (Option<Done>, Option<Stopped>) {
        let (side, commits) = (self.steps.random.random_range(0..2), self.steps.commits());
        let (ending, ended) = self.steps.block(side, commits).await;
        let outcome = match ended {
            Ok(()) if commits => Outcome::Committed,
            Err(Stopped::Lost) if ending => Outcome::Unknown,
            Ok(()) | Err(_) => Outcome::RolledBack,
        };
        (Some(Done { transaction: self.transaction(name, outcome), global: None }), ended.err())
    }

    /// An autocommit statement.
    async fn local_statement(&mut self, name: String) -> (Option<Done>, Option<Stopped>) {
        let side = self.steps.random.random_range(0..2);
        let ended = self.steps.local_step(side).await;
        let outcome = match ended {
            Ok(()) => Outcome::Committed,
            Err(Stopped::Refused) => Outcome::RolledBack,
            Err(Stopped::Lost) => Outcome::Unknown,
        };
        (Some(Done { transaction: self.transaction(name, outcome), global: None }), ended.err())
    }

    fn transaction(&mut self, name: String, outcome: Outcome) -> Transaction {
        let ops: Vec<Op> = std::mem::take(&mut self.steps.ops);
        Transaction { name, ops, outcome }
    }
}
