//! Free loopback ports below the system's ephemeral range, so that a restarted server finds its port still free.
//!
//! A server binds its port some time after the port was chosen. To keep other test processes away meanwhile, a
//! process reserves whole blocks: it holds a UDP socket on the first port of each until it exits.

use std::net::{TcpListener, UdpSocket};
use std::ops::Range;
use std::sync::{Mutex, PoisonError};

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
                Some(port) if TcpListener::bind(("127.0.0.1", port)).is_ok() => return port,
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

/// A port that has no listener, and that no other test process will choose.
pub fn free() -> u16 {
    static PORTS: Mutex<Ports> = Mutex::new(Ports::new());
    PORTS.lock().unwrap_or_else(PoisonError::into_inner).next()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn two_allocators_never_choose_the_same_port() {
        let (mut one, mut two) = (Ports::new(), Ports::new());
        let chosen: BTreeSet<u16> = (0..250).flat_map(|_| [one.next(), two.next()]).collect();
        assert_eq!(chosen.len(), 500);
    }
}
