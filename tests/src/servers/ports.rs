//! Free loopback ports below the system's ephemeral range, so that a restarted server finds its port still free.
//!
//! A server binds its port some time after the port was chosen. To keep other test processes away meanwhile, a
//! process reserves whole blocks: it holds a UDP socket on the first port of each until it exits.

use std::net::UdpSocket;
use std::ops::Range;
use std::sync::{Mutex, PoisonError};
use tokio::net::TcpSocket;

const FIRST: u16 = 15_000;
const BLOCKS: u16 = 150;
const BLOCK_SIZE: u16 = 100;

struct Ports {
    unused: Range<u16>,
    reservations: Vec<UdpSocket>,
}

impl Ports {
    const fn new() -> Self {
        Self { unused: 0..0, reservations: Vec::new() }
    }

    fn next(&mut self) -> u16 {
        loop {
            match self.unused.next() {
                Some(port) if probe(port).is_ok() => return port,
                Some(_) => {}
                None => self.reserve_block(),
            }
        }
    }

    fn reserve_block(&mut self) {
        let start = (std::process::id() % u32::from(BLOCKS)) as u16;
        let (first, socket) = (0..BLOCKS)
            .map(|block| FIRST + (start + block) % BLOCKS * BLOCK_SIZE)
            .find_map(|first| Some((first, UdpSocket::bind(("127.0.0.1", first)).ok()?)))
            .expect("a block of ports is free");
        self.unused = first..first + BLOCK_SIZE;
        self.reservations.push(socket);
    }
}

/// Binds the port without listening. A child that another thread is spawning holds a copy of the socket until its
/// `exec`, and a listening copy would make the caller's own bind fail.
pub(super) fn probe(port: u16) -> std::io::Result<()> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind(([127, 0, 0, 1], port).into())
}

/// A port that has no listener, and that no other test process will choose.
pub fn free() -> u16 {
    static PORTS: Mutex<Ports> = Mutex::new(Ports::new());
    PORTS.lock().unwrap_or_else(PoisonError::into_inner).next()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;
    use std::net::TcpListener;
    use std::process::Command;
    use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

    #[test]
    fn a_port_with_a_listener_is_skipped() {
        let mut ports = Ports::new();
        let taken = ports.next();
        let _listener = TcpListener::bind(("127.0.0.1", taken)).unwrap();
        ports.unused.start = taken;
        assert_ne!(ports.next(), taken);
    }

    #[test]
    fn a_port_can_be_bound_while_other_threads_spawn_processes() {
        let (mut ports, done) = (Ports::new(), AtomicBool::new(false));
        let failures = std::thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| {
                    while !done.load(Relaxed) {
                        Command::new("true").status().unwrap();
                    }
                });
            }
            let failures =
                (0..5_000).filter(|_| TcpListener::bind(("127.0.0.1", ports.next())).is_err()).count();
            done.store(true, Relaxed);
            failures
        });
        assert_eq!(failures, 0);
    }

    #[test]
    fn two_allocators_never_choose_the_same_port() {
        let (mut one, mut two) = (Ports::new(), Ports::new());
        let chosen: BTreeSet<u16> = (0..250).flat_map(|_| [one.next(), two.next()]).collect();
        assert_eq!(chosen.len(), 500);
    }
}
