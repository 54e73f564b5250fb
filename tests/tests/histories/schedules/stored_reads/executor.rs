//! Runs a schedule. Each transaction has its own connections, and takes one step in each of its turns.
//!
//! The oracle holds for every order of the steps. So a step that does not end soon is simply left running, whatever it waits for.

use super::super::client::Client;
use super::super::schedule::Statement;
use super::super::trace::Answer;
use super::generate::{Action, Read, Schedule, Step, Transaction, Write};
use futures_util::future::join_all;
use std::cell::RefCell;
use std::time::Duration;
use tokio::sync::{Semaphore, watch};

/// How long the next turn waits for the end of a step.
const STEP_WAIT: Duration = Duration::from_millis(40);

/// What a transaction has done. Times are line numbers of the log.
#[derive(Default)]
pub struct Outcome {
    pub number: i32,
    pub xid: Option<String>,
    pub committed: bool,
    pub reads: Vec<Read>,
    pub writes: Vec<Write>,
    /// The other transactions whose changes its reads have shown.
    pub seen: Vec<i32>,
    /// The message of the error that has ended it.
    pub error: Option<String>,
    pub began_at: usize,
    pub ended_at: usize,
}

/// The turns of one transaction.
struct Turns {
    given: Semaphore,
    /// How many steps have ended. `usize::MAX` once the transaction has.
    taken: watch::Sender<usize>,
}

/// Returns the outcomes, and a log of all statements in the order in which they ended.
pub async fn run(schedule: &Schedule, connections: &mut [[Client; 2]]) -> (Vec<Outcome>, Vec<String>) {
    let log = RefCell::new(Vec::new());
    let new_turns = |_| Turns { given: Semaphore::new(0), taken: watch::Sender::new(0) };
    let turns = Vec::from_iter(schedule.transactions.iter().map(new_turns));
    let sessions =
        schedule.transactions.iter().zip(connections).zip(&turns).map(|((transaction, clients), turns)| {
            let outcome = Outcome { number: transaction.number, ..Outcome::default() };
            let value = 1 << transaction.number;
            Session { transaction, offset: schedule.offset, clients, log: &log, value, outcome }.run(turns)
        });
    let give_turns = async {
        let mut given = vec![0; turns.len()];
        for &index in &schedule.turns {
            given[index] += 1;
            turns[index].given.add_permits(1);
            let mut taken = turns[index].taken.subscribe();
            // After the timeout, the step goes on beside the next ones.
            let _ = tokio::time::timeout(STEP_WAIT, taken.wait_for(|taken| *taken >= given[index])).await;
        }
    };
    let (outcomes, ()) = tokio::join!(join_all(sessions), give_turns);
    (outcomes, log.into_inner())
}

struct Session<'a> {
    transaction: &'a Transaction,
    offset: i32,
    clients: &'a mut [Client; 2],
    log: &'a RefCell<Vec<String>>,
    /// What its next write stores.
    value: i32,
    outcome: Outcome,
}

impl Session<'_> {
    async fn run(mut self, turns: &Turns) -> Outcome {
        for client in self.clients.iter_mut() {
            client.set_level(self.transaction.level).await;
        }
        if self.transaction.is_global {
            let xid = self.clients[0].must("SELECT atone_create('schedule', 600000)").await;
            self.outcome.xid = Some(xid.concat().concat());
        }
        self.outcome.committed = true;
        for (index, step) in self.transaction.steps.iter().enumerate() {
            turns.given.acquire().await.expect("the semaphore stays open").forget();
            if index == 0 {
                self.outcome.began_at = self.log.borrow().len();
            }
            if let Err(message) = self.step(*step).await {
                self.outcome.error = Some(message);
                self.clients[step.proxy].must("ROLLBACK").await;
                self.roll_back_globally(step.proxy).await;
                break;
            }
            turns.taken.send_replace(index + 1);
        }
        self.outcome.ended_at = self.log.borrow().len();
        turns.taken.send_replace(usize::MAX);
        self.outcome
    }

    /// Fails with the message of a lock error or serialization failure.
    async fn step(&mut self, Step { proxy, action }: Step) -> Result<(), String> {
        match action {
            Action::Begin => self.send(proxy, Statement::plain("BEGIN")).await.map(drop),
            Action::Commit => self.send(proxy, Statement::plain("COMMIT")).await.map(drop),
            Action::Read(read) => self.read(proxy, read).await,
            Action::Write(write) => {
                self.outcome.writes.push(write);
                let template = write.template(self.offset, self.transaction.number, self.value);
                self.send(proxy, self.tagged(&template)).await.map(drop)
            }
            Action::Decide { commits: true } => {
                let xid = self.outcome.xid.as_ref().expect("it is global");
                let rows =
                    self.send(proxy, Statement::plain(format!("SELECT atone_commit('{xid}')"))).await?;
                assert_eq!(rows, [["committed"]]);
                Ok(())
            }
            Action::Decide { commits: false } => {
                self.roll_back_globally(proxy).await;
                Ok(())
            }
        }
    }

    async fn read(&mut self, proxy: usize, read: Read) -> Result<(), String> {
        self.outcome.reads.push(read);
        let rows = self.send(proxy, self.tagged(&read.template(self.offset))).await?;
        let column =
            |at: usize| Vec::from_iter(rows.iter().map(|row| row[at].parse::<i32>().expect("a number")));
        let found = Vec::from_iter(column(0).into_iter().map(|id| id - self.offset));
        for value in column(1) {
            self.value |= value;
        }
        for writer in column(2).into_iter().chain(read.removers(&found)) {
            if writer != 0 && writer != self.transaction.number {
                self.outcome.seen.push(writer);
                self.value |= 1 << writer;
            }
        }
        Ok(())
    }

    /// Returns once all is undone. A local transaction is only marked as not committed.
    async fn roll_back_globally(&mut self, proxy: usize) {
        self.outcome.committed = false;
        let Some(xid) = &self.outcome.xid else { return };
        let call = Statement::plain(format!("SELECT atone_rollback('{xid}')"));
        while self.send(proxy, call.clone()).await.expect("a rollback succeeds") != [["rolled_back"]] {}
    }

    fn tagged(&self, template: &str) -> Statement {
        let tag = self.outcome.xid.as_ref().map(|xid| format!(" /*atone_xid='{xid}'*/")).unwrap_or_default();
        Statement { prepared: self.transaction.prepared, ..Statement::plain(format!("{template}{tag}")) }
    }

    async fn send(&mut self, proxy: usize, statement: Statement) -> Result<Vec<Vec<String>>, String> {
        let sent_at = self.log.borrow().len();
        let answer = self.clients[proxy].run(&statement).await;
        let Transaction { number, level, prepared, .. } = self.transaction;
        let line = format!(
            "/* t{number}, proxy {proxy}, {level}, prepared: {prepared}, sent at line {sent_at} */ {}; -- {answer}",
            statement.text()
        );
        self.log.borrow_mut().push(line);
        let is_lock_error = answer.is_lock_error();
        match answer {
            Answer::Done { rows, .. } => Ok(rows),
            Answer::Error { message, .. } if is_lock_error => Err(message),
            Answer::Error { .. } => {
                panic!("an error that no client retries:\n{}", self.log.borrow().join("\n"))
            }
        }
    }
}
