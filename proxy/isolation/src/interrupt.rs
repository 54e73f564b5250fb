//! Interrupts the victim of a deadlock in which every participant waits inside a database.
//!
//! It uses `KILL QUERY` or a cancel request, which hits whatever the connection runs just then. So the session and the interrupter share a
//! gate. The interrupter holds the gate while it checks that the wait still exists and sends the interrupt. The session closes the gate
//! before it sends another statement.
//!
//! A client can cancel its statement too. The gate has the deadlock's cycle only if the proxy has sent the interrupt, so only then is the
//! error reported as a deadlock.
//!
//! A *cycle* lists the participants of the deadlock for the error message, each of which waits for the next. Two other callers
//! use the gate with an empty cycle: one ends a wait for a prepared XA branch, and one stops a statement whose *fence* was ended,
//! which keeps global transactions out of its tables (`fence`).

use std::{future::Future, pin::Pin};
use tokio::sync::Mutex;

/// Interrupts whatever runs on the session's database connection. After an `Err` the interrupt may still have
/// been sent.
pub type Interrupt = Box<dyn Fn() -> Pin<Box<dyn Future<Output = Result<(), String>> + Send>> + Send + Sync>;

/// Allows an interrupt while the client's statement runs, but not during the proxy's own statements after it.
pub struct InterruptGate {
    interrupt: Interrupt,
    state: Mutex<GateState>,
}

#[derive(Default)]
struct GateState {
    /// The client's statement has finished, so no interrupt may be sent.
    closed: bool,
    /// The deadlock cycle, from when an interrupt is about to be sent.
    cycle: Option<Vec<String>>,
    /// The interrupt was sent completely. If `cycle` is set without this, the attempt was abandoned midway.
    sent: bool,
}

/// The result of a request to interrupt.
#[derive(Debug, PartialEq, Eq)]
pub enum InterruptOutcome {
    Interrupted,
    /// The statement has finished, or was interrupted before.
    AlreadyDone,
    /// According to the database, the statement is not waiting.
    NotWaiting,
    /// The interrupt could not be sent.
    Failed(String),
}

impl InterruptGate {
    pub fn new(interrupt: Interrupt) -> Self {
        Self { interrupt, state: Mutex::default() }
    }

    /// Interrupts the statement if `waits` confirms that it still waits. The session cannot close the gate meanwhile.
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
        // Record the cycle first: if this future is dropped, the interrupt may arrive anyway.
        state.cycle = Some(cycle);
        match (self.interrupt)().await {
            Ok(()) => {
                state.sent = true;
                InterruptOutcome::Interrupted
            }
            // An error usually means that nothing was sent, for example because there is no service connection or the privilege
            // is missing. The cycle is dropped, so that a client's own cancel is not reported as a deadlock.
            Err(why) => {
                state.cycle = None;
                InterruptOutcome::Failed(why)
            }
        }
    }

    /// The deadlock cycle, if the proxy interrupted the statement and not a client.
    pub async fn cycle(&self) -> Option<Vec<String>> {
        self.state.lock().await.cycle.clone()
    }

    /// Closes the gate. Returns true if an interrupt was sent, or abandoned midway. It may then have arrived too late for the
    /// statement, and could hit the next one. A MySQL session absorbs it with a ping, and PostgreSQL discards it by itself.
    ///
    /// An attempt that ended with an error does not count, because it has usually sent nothing. The exception is a service
    /// connection that breaks after sending, which this does not detect.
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
