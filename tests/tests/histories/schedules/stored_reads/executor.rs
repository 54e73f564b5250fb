//! Runs a schedule. Each transaction has its own connections, and takes one step in each of its turns.
//!
//! The oracle holds for every order of the steps. So a step that does not end soon is simply left running, whatever it waits for.

use super::super::client::{Client, LONG_LOCK_WAIT_MS};
use super::super::schedule::Statement;
use super::super::trace::Answer;
use super::generate::{Action, Read, Schedule, Step, Transaction};
use atone_tests::servers::atone::Outline;
use atone_tests::wait::{Deadline, SHORT_LOCK_WAIT_MS};
use futures_util::future::join_all;
use std::cell::RefCell;
use std::time::Duration;
use tokio::sync::{Semaphore, watch};

/// How long the next turn waits for the end of a step. Steps are slow, because many run at once.
const BATCHED_STEP_WAIT: Duration = Duration::from_millis(300);
/// How long a slow writer keeps others waiting.
const SLOW_WRITER_DELAY: Duration = Duration::from_millis(1500);
/// The errors of a decision that has reached no leader, or has got no reply. The client repeats it.
const NO_DECISION: [&str; 3] = ["1105", "08006", "08007"];
/// The errors for a transaction that is over, or whose begin a crash of the leader has lost.
const NOT_ACTIVE: [&str; 2] = ["1792", "25006"];

/// What a transaction has done.
#[derive(Default)]
pub(crate) struct Outcome {
    pub number: i32,
    pub xid: Option<String>,
    pub committed: bool,
    /// The other transactions whose changes its reads have shown.
    pub seen: Vec<i32>,
    /// Whether one of its reads has failed for a row of an undecided transaction.
    pub was_denied_read: bool,
    /// The message of the error that has ended it.
    pub error: Option<String>,
    /// Whether it got an error that only the loss of a leader explains.
    pub met_outage: bool,
}

/// The turns of one transaction.
struct Turns {
    given: Semaphore,
    /// How many steps have ended. `usize::MAX` once the transaction has.
    taken: watch::Sender<usize>,
}

impl Turns {
    async fn await_steps(&self, count: usize) {
        self.taken.subscribe().wait_for(|taken| *taken >= count).await.expect("the sender lives");
    }
}

/// Returns the outcomes, and a log of all statements in the order in which they ended.
pub(crate) async fn run(schedule: &Schedule, connections: &mut [[Client; 2]]) -> (Vec<Outcome>, Vec<String>) {
    let log = RefCell::new(Vec::new());
    let new_turns = |_| Turns { given: Semaphore::new(0), taken: watch::Sender::new(0) };
    let turns = Vec::from_iter(schedule.transactions.iter().map(new_turns));
    let sessions =
        schedule.transactions.iter().zip(connections).zip(&turns).map(|((transaction, clients), turns)| {
            let outcome = Outcome { number: transaction.number, ..Outcome::default() };
            let value = 1 << transaction.number;
            Session { transaction, schedule, clients, log: &log, value, outcome }.run(turns)
        });
    let give_turns = async {
        let mut given = vec![0; turns.len()];
        for (position, &index) in schedule.turns.iter().enumerate() {
            if schedule.has_slow_writer && position + 1 == schedule.turns.len() {
                let others_end = join_all(turns[1..].iter().map(|other| other.await_steps(usize::MAX)));
                // After the timeout, the writer's decision ends the waits of the others.
                let _ = tokio::time::timeout(SLOW_WRITER_DELAY, others_end).await;
            }
            given[index] += 1;
            turns[index].given.add_permits(1);
            let wait = match *turns[index].taken.borrow() >= given[index] - 1 {
                _ if position + 1 < schedule.ordered_turns => Duration::MAX,
                true => BATCHED_STEP_WAIT,
                false => schedule.step_wait,
            };
            // After the timeout, the step goes on beside the next ones.
            let _ = tokio::time::timeout(wait, turns[index].await_steps(given[index])).await;
        }
    };
    let (outcomes, ()) = tokio::join!(join_all(sessions), give_turns);
    (outcomes, log.into_inner())
}

struct Session<'a> {
    transaction: &'a Transaction,
    schedule: &'a Schedule,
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
            client
                .set_lock_wait(if self.transaction.is_impatient {
                    SHORT_LOCK_WAIT_MS
                } else {
                    LONG_LOCK_WAIT_MS
                })
                .await;
        }
        if self.transaction.is_global {
            let xid = self.clients[0].must("SELECT atone_create('schedule', 600000)").await;
            self.outcome.xid = Some(xid.concat().concat());
        }
        self.outcome.committed = true;
        for (index, step) in self.transaction.steps.iter().enumerate() {
            turns.given.acquire().await.expect("the semaphore stays open").forget();
            if let Err(message) = self.step(*step).await {
                self.outcome.error = Some(message);
                self.clients[step.proxy].must("ROLLBACK").await;
                self.roll_back_globally(step.proxy).await;
                break;
            }
            turns.taken.send_replace(index + 1);
        }
        turns.taken.send_replace(usize::MAX);
        self.outcome
    }

    /// Fails with the message of an error after which an application retries its transaction.
    async fn step(&mut self, Step { proxy, action }: Step) -> Result<(), String> {
        match action {
            Action::Begin => self.send(proxy, Statement::plain("BEGIN")).await.map(drop),
            Action::Commit => self.send(proxy, Statement::plain("COMMIT")).await.map(drop),
            Action::Read(read) => self.read(proxy, read).await,
            Action::Write(write) => {
                let template = write.template(self.schedule.offset, self.transaction.number, self.value);
                self.send(proxy, self.tagged(&template)).await.map(drop)
            }
            Action::Decide { commits: true } => {
                let answer = self.decide(proxy, "commit").await;
                assert_eq!(self.rows(answer)?, [["committed"]]);
                Ok(())
            }
            Action::Decide { commits: false } => {
                self.roll_back_globally(proxy).await;
                Ok(())
            }
        }
    }

    async fn read(&mut self, proxy: usize, read: Read) -> Result<(), String> {
        let answer = self.answer(proxy, &self.tagged(&read.template(self.schedule.offset))).await;
        self.outcome.was_denied_read |= answer.is_lock_error();
        let rows = self.rows(answer)?;
        let column =
            |at: usize| Vec::from_iter(rows.iter().map(|row| row[at].parse::<i32>().expect("a number")));
        let found = Vec::from_iter(column(0).into_iter().map(|id| id - self.schedule.offset));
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
        if self.outcome.xid.is_some() {
            let answer = self.decide(proxy, "rollback").await;
            assert!(
                answer.is_value("rolled_back") || answer.has_code(&NOT_ACTIVE),
                "{}",
                self.log.borrow().join("\n")
            );
        }
    }

    /// Calls `atone_commit` or `atone_rollback` until its answer is final.
    async fn decide(&mut self, proxy: usize, decision: &str) -> Answer {
        let xid = self.outcome.xid.as_ref().expect("it is global");
        let call = Statement::plain(format!("SELECT atone_{decision}('{xid}')"));
        let deadline = Deadline::new();
        loop {
            let answer = self.answer(proxy, &call).await;
            if !answer.has_code(&NO_DECISION) && !answer.is_value("rolling_back") {
                return answer;
            }
            assert!(!deadline.is_over(), "a decision does not end:\n{}", self.log.borrow().join("\n"));
        }
    }

    fn tagged(&self, template: &str) -> Statement {
        let tag = self.outcome.xid.as_ref().map(|xid| format!(" /*atone_xid='{xid}'*/")).unwrap_or_default();
        Statement { prepared: self.transaction.prepared, ..Statement::plain(format!("{template}{tag}")) }
    }

    async fn send(&mut self, proxy: usize, statement: Statement) -> Result<Vec<Vec<String>>, String> {
        let answer = self.answer(proxy, &statement).await;
        self.rows(answer)
    }

    /// Runs and logs a statement.
    async fn answer(&mut self, proxy: usize, statement: &Statement) -> Answer {
        let sent_at = self.log.borrow().len();
        let answer = self.clients[proxy].run(statement).await;
        let Transaction { number, level, prepared, .. } = self.transaction;
        let line = format!(
            "/* t{number}, proxy {proxy}, {level}, prepared: {prepared}, sent at line {sent_at} */ {}; -- {answer}",
            statement.text()
        );
        self.log.borrow_mut().push(line);
        self.outcome.met_outage |= shows_outage(&answer);
        answer
    }

    fn rows(&self, answer: Answer) -> Result<Vec<Vec<String>>, String> {
        let is_retryable = answer.is_lock_error() || shows_outage(&answer);
        let is_excused = self.schedule.outline == Outline::Blind && answer.is_refusal();
        match answer {
            Answer::Done { rows, .. } => Ok(rows),
            Answer::Error { message, .. } if is_retryable || is_excused => Err(message),
            Answer::Error { .. } => {
                panic!("an error that no client retries:\n{}", self.log.borrow().join("\n"))
            }
        }
    }
}

fn shows_outage(answer: &Answer) -> bool {
    let is_unchecked_read =
        matches!(answer, Answer::Error { message, .. } if message.contains("cannot check whether"));
    is_unchecked_read || answer.has_code(&NO_DECISION) || answer.has_code(&NOT_ACTIVE)
}
