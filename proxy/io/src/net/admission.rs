//! Connection limits of one listener.
//!
//! A handshake occupies a server connection before the client has proved anything, so only a few run at once. Other
//! clients wait without one, which lets a whole pool connect in a burst. The newest waiter goes first, and a silent
//! client gives way to waiters, so that idle sockets delay a real client by seconds at most.
//!
//! Each connection has a `Ticket`, which passes through the stages arrived, waiting, handshake and session. A connection counts
//! as *unauthenticated* in the first three.

use atone_protocol::dyn_future;
use std::{
    collections::HashMap,
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};
use tokio::{sync::oneshot, time};

/// The most connections that have not authenticated, waiting or not.
const UNAUTHENTICATED: usize = 4096;
const UNAUTHENTICATED_PER_ADDRESS: usize = 1024;
/// How long a client waits for its handshake to start.
const WAIT: Duration = Duration::from_secs(25);
/// How long a client may stay silent while others wait.
const SILENCE: Duration = Duration::from_secs(3);
/// How often `displaced` looks for waiters, once `SILENCE` is over.
const CONTENTION_POLL: Duration = Duration::from_millis(100);

/// The configured limits.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Sessions and handshakes together.
    pub(crate) connections: usize,
    pub(crate) handshakes: usize,
    pub(crate) handshakes_per_address: usize,
}

/// Why a client gets the too-many-connections error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Full {
    #[error("too many connections: the proxy's max_connections is reached")]
    Connections,
    #[error("too many connections have not authenticated yet")]
    Unauthenticated,
}

/// Counts the connections of one listener.
pub struct Admission {
    limits: Mutex<Limits>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    sessions: usize,
    all: Counts,
    by_address: HashMap<IpAddr, Counts>,
    /// The clients that wait for their handshake, the oldest first. Each has its address, and the channel that lets
    /// it in or refuses it.
    waiting: Vec<(IpAddr, oneshot::Sender<Result<(), Full>>)>,
}

#[derive(Default, Clone, Copy)]
struct Counts {
    unauthenticated: usize,
    /// Those among them that are in their handshake.
    handshakes: usize,
}

/// One connection's place in the counts, until it is dropped.
pub struct Ticket {
    admission: Arc<Admission>,
    address: IpAddr,
    stage: Stage,
}

enum Stage {
    Arrived,
    Waiting(oneshot::Receiver<Result<(), Full>>),
    Handshake,
    Session,
}

impl State {
    fn of(&self, address: IpAddr) -> Counts {
        self.by_address.get(&address).copied().unwrap_or_default()
    }

    /// Applies a change both to the listener's counts and to those of one address.
    fn count(&mut self, address: IpAddr, change: impl Fn(&mut Counts)) {
        change(&mut self.all);
        change(self.by_address.entry(address).or_default());
        if self.of(address).unauthenticated == 0 {
            self.by_address.remove(&address);
        }
    }

    /// Whether the listener's limits allow one more handshake.
    fn has_room(&self, limits: Limits) -> bool {
        self.all.handshakes < limits.handshakes && self.sessions + self.all.handshakes < limits.connections
    }

    /// Starts the handshakes that fit, or refuses all waiters if sessions fill the listener.
    fn dispatch(&mut self, limits: Limits) {
        if self.sessions >= limits.connections {
            for (_, waiter) in self.waiting.drain(..) {
                let _ = waiter.send(Err(Full::Connections));
            }
        }
        // One address must not fill a small listener with handshakes.
        let per_address = limits.handshakes_per_address.min(limits.connections.div_ceil(2));
        while self.has_room(limits)
            && let Some(at) =
                self.waiting.iter().rposition(|(from, _)| self.of(*from).handshakes < per_address)
        {
            let (address, waiter) = self.waiting.remove(at);
            if waiter.send(Ok(())).is_ok() {
                self.count(address, |counts| counts.handshakes += 1);
            }
        }
    }
}

impl Admission {
    pub fn new(limits: Limits) -> Arc<Self> {
        Arc::new(Self { limits: Mutex::new(limits), state: Mutex::default() })
    }

    /// Changes the limits after a reload, and returns the same `Admission`. Open connections stay.
    pub(crate) fn with_limits(self: &Arc<Self>, limits: Limits) -> Arc<Self> {
        *self.limits.lock().unwrap_or_else(PoisonError::into_inner) = limits;
        self.state().dispatch(limits);
        self.clone()
    }

    fn limits(&self) -> Limits {
        *self.limits.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts a new connection.
    pub fn arrive(self: &Arc<Self>, address: IpAddr) -> Result<Ticket, Full> {
        let mut state = self.state();
        if state.all.unauthenticated >= UNAUTHENTICATED
            || state.of(address).unauthenticated >= UNAUTHENTICATED_PER_ADDRESS
        {
            return Err(Full::Unauthenticated);
        }
        state.count(address, |counts| counts.unauthenticated += 1);
        Ok(Ticket { admission: self.clone(), address, stage: Stage::Arrived })
    }
}

impl Ticket {
    /// Waits until this client may open a server connection. Call it once.
    #[dyn_future]
    pub async fn start_handshake(&mut self) -> Result<(), Full> {
        let (sender, receiver) = oneshot::channel();
        self.stage = Stage::Waiting(receiver);
        {
            let mut state = self.admission.state();
            state.waiting.push((self.address, sender));
            state.dispatch(self.admission.limits());
        }
        if let Stage::Waiting(receiver) = &mut self.stage {
            // The first `?` is for the timeout, and the second for a refusal from `dispatch`.
            time::timeout(WAIT, receiver).await.ok().and_then(Result::ok).ok_or(Full::Unauthenticated)??;
        }
        self.stage = Stage::Handshake;
        Ok(())
    }

    /// Ends when a client that is still silent must give its place to one that waits.
    pub async fn displaced(&self) {
        time::sleep(SILENCE).await;
        while !self.is_contended() {
            time::sleep(CONTENTION_POLL).await;
        }
    }

    /// Whether a waiting client could use this place: the listener has no room, or the waiter has the same address.
    fn is_contended(&self) -> bool {
        let state = self.admission.state();
        let full = !state.has_room(self.admission.limits());
        state.waiting.iter().any(|(from, _)| full || *from == self.address)
    }

    /// Turns the handshake into a session.
    pub fn authenticated(&mut self) {
        self.advance(Stage::Session);
    }

    /// Takes the current stage out of the counts. `next` is `Session` after authentication. Any other stage means
    /// that the connection ends.
    fn advance(&mut self, next: Stage) {
        let mut state = self.admission.state();
        state.sessions += usize::from(matches!(next, Stage::Session));

        // `None` for a session. Otherwise the connection was unauthenticated, and the flag says whether it counted as a
        // handshake.
        let handshake = match std::mem::replace(&mut self.stage, next) {
            Stage::Session => None,
            Stage::Arrived => Some(false),
            Stage::Handshake => Some(true),
            Stage::Waiting(mut receiver) => {
                // Its turn may have come just now.
                let started = receiver.try_recv() == Ok(Ok(()));
                drop(receiver);
                state.waiting.retain(|(_, waiter)| !waiter.is_closed());
                Some(started)
            }
        };
        match handshake {
            None => state.sessions -= 1,
            Some(handshake) => state.count(self.address, |counts| {
                counts.unauthenticated -= 1;
                counts.handshakes -= usize::from(handshake);
            }),
        }
        state.dispatch(self.admission.limits());
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.advance(Stage::Arrived);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    fn address(last: u8) -> IpAddr {
        [10, 0, 0, last].into()
    }

    #[tokio::test]
    async fn handshakes_are_bounded_and_every_place_is_returned() {
        let admission = Admission::new(Limits { connections: 3, handshakes: 2, handshakes_per_address: 1 });
        let mut tickets = [1, 1, 2, 3].map(|last| admission.arrive(address(last)).unwrap());
        let started = tickets.each_mut().map(|ticket| ticket.start_handshake().now_or_never().is_some());
        assert_eq!(started, [true, false, true, false]);
        assert!(tickets[0].is_contended());
        tickets[0].authenticated();
        assert_eq!(admission.state().of(address(3)).handshakes, 1, "the newest waiter goes first");
        tickets[2].authenticated();
        tickets[3].authenticated();
        let mut late = admission.arrive(address(4)).unwrap();
        assert_eq!(late.start_handshake().await, Err(Full::Connections));
        drop((tickets, late));
        let state = admission.state();
        assert_eq!((state.sessions, state.all.unauthenticated, state.all.handshakes), (0, 0, 0));
        assert!(state.by_address.is_empty() && state.waiting.is_empty());
    }

    #[test]
    fn unauthenticated_connections_are_bounded_per_address_and_listener() {
        let admission = Admission::new(Limits { connections: 1, handshakes: 1, handshakes_per_address: 1 });
        let fill = |last| std::iter::from_fn(|| admission.arrive(address(last)).ok()).collect::<Vec<_>>();
        let tickets = [1, 2, 3, 4, 5].map(fill);
        assert_eq!(tickets.each_ref().map(Vec::len), [1024, 1024, 1024, 1024, 0]);
    }
}
