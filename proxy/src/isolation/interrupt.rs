//! A statement that waits in its database may have to yield, for a circle of which no part is at the coordinator. It is
//! interrupted there, by what a client's own KILL QUERY or cancel does; and nothing else than that statement is ever hit:
//! the session and he who interrupts pass one gate.

use std::{future::Future, pin::Pin};
use tokio::sync::Mutex;

/// Interrupts whatever runs on the session's database connection; Err: why it was not, or may not have been.
pub type Interrupt = Box<dyn Fn() -> Pin<Box<dyn Future<Output = Result<(), String>> + Send>> + Send + Sync>;

/// Lets an interruption in while the client's statement runs, and none of our own that end it.
pub struct InterruptGate {
    interrupt: Interrupt,
    state: Mutex<GateState>,
}

#[derive(Default)]
struct GateState {
    closed: bool,
    cycle: Option<Vec<String>>,
    /// The interruption was sent. Otherwise it was given up halfway.
    sent: bool,
}

/// What came of a request to yield.
#[derive(Debug, PartialEq, Eq)]
pub enum InterruptOutcome {
    /// The statement was interrupted.
    Interrupted,
    /// It is over, or was interrupted before.
    AlreadyDone,
    /// It does not wait, as far as its database says.
    NotWaiting,
    /// It could not be interrupted, and why.
    Failed(String),
}

impl InterruptGate {
    /// An open one.
    pub fn new(interrupt: Interrupt) -> Self {
        Self { interrupt, state: Mutex::default() }
    }

    /// Interrupts the statement, if it still waits. Meanwhile the session does not get past its end.
    pub async fn interrupt_if_waiting(
        &self,
        cycle: Vec<String>,
        waits: impl AsyncFnOnce() -> bool,
    ) -> InterruptOutcome {
        let mut state = self.state.lock().await;
        if state.closed || state.sent {
            return InterruptOutcome::AlreadyDone;
        }
        if !waits().await {
            return InterruptOutcome::NotWaiting;
        }
        // If this is given up halfway, the statement may be interrupted all the same.
        state.cycle = Some(cycle);
        match (self.interrupt)().await {
            Ok(()) => {
                state.sent = true;
                InterruptOutcome::Interrupted
            }
            Err(why) => {
                state.cycle = None;
                InterruptOutcome::Failed(why)
            }
        }
    }

    /// The statement was interrupted: the circle, if it was for one, and not by a client.
    pub async fn cycle(&self) -> Option<Vec<String>> {
        self.state.lock().await.cycle.clone()
    }

    /// From here on nothing is interrupted; true if something was, perhaps too late for the statement.
    pub async fn close(&self) -> bool {
        let mut state = self.state.lock().await;
        state.closed = true;
        state.cycle.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{
        sync::{
            Arc,
            atomic::{AtomicUsize, Ordering},
        },
        time::Duration,
    };

    fn gate(answer: Result<(), String>) -> (InterruptGate, Arc<AtomicUsize>) {
        let count = Arc::new(AtomicUsize::new(0));
        let counted = count.clone();
        let interrupt: Interrupt = Box::new(move || {
            counted.fetch_add(1, Ordering::Relaxed);
            let answer = answer.clone();
            Box::pin(async move { answer })
        });
        (InterruptGate::new(interrupt), count)
    }

    fn cycle() -> Vec<String> {
        vec!["a".to_owned(), "b".to_owned()]
    }

    #[tokio::test]
    async fn a_statement_is_interrupted_once_and_only_while_it_waits() {
        let (open, count) = gate(Ok(()));
        assert_eq!(open.interrupt_if_waiting(cycle(), async || false).await, InterruptOutcome::NotWaiting);
        assert_eq!((open.cycle().await, count.load(Ordering::Relaxed)), (None, 0));
        assert_eq!(open.interrupt_if_waiting(cycle(), async || true).await, InterruptOutcome::Interrupted);
        assert_eq!(open.interrupt_if_waiting(cycle(), async || true).await, InterruptOutcome::AlreadyDone);
        assert_eq!((open.cycle().await, count.load(Ordering::Relaxed)), (Some(cycle()), 1));
        assert!(open.close().await);
    }

    #[tokio::test]
    async fn a_closed_gate_interrupts_nothing() {
        let (closed, count) = gate(Ok(()));
        assert!(!closed.close().await);
        assert_eq!(closed.interrupt_if_waiting(cycle(), async || true).await, InterruptOutcome::AlreadyDone);
        assert_eq!((closed.cycle().await, count.load(Ordering::Relaxed)), (None, 0));
    }

    #[tokio::test]
    async fn closing_waits_for_an_interrupt_in_progress() {
        let (gate, _) = gate(Ok(()));
        let (asked, answer) = tokio::sync::oneshot::channel();
        let waits = async || answer.await.is_ok();
        let (yielded, late) = tokio::join!(gate.interrupt_if_waiting(cycle(), waits), async {
            let close = gate.close();
            tokio::pin!(close);
            tokio::select! {
                biased;
                _ = &mut close => panic!("closed while the database is asked"),
                () = std::future::ready(()) => {}
            }
            asked.send(()).unwrap();
            close.await
        });
        assert_eq!((yielded, late), (InterruptOutcome::Interrupted, true));
    }

    #[tokio::test]
    async fn an_abandoned_interrupt_is_retried() {
        let (gate, _) = gate(Ok(()));
        let hangs: Interrupt = Box::new(|| Box::pin(std::future::pending()));
        let gate = InterruptGate { interrupt: hangs, ..gate };
        let given_up =
            tokio::time::timeout(Duration::ZERO, gate.interrupt_if_waiting(cycle(), async || true)).await;
        assert!(given_up.is_err());
        let gate = InterruptGate { interrupt: Box::new(|| Box::pin(async { Ok(()) })), ..gate };
        assert_eq!(gate.interrupt_if_waiting(cycle(), async || true).await, InterruptOutcome::Interrupted);
    }

    #[tokio::test]
    async fn a_failed_interrupt_records_no_cycle() {
        let (gate, _) = gate(Err("no".to_owned()));
        assert_eq!(
            gate.interrupt_if_waiting(cycle(), async || true).await,
            InterruptOutcome::Failed("no".to_owned())
        );
        assert_eq!(gate.cycle().await, None);
    }
}
