//! Delays on the links between the programs, and a cluster of three coordinators behind them.

use atone_tests::servers::{
    Coordinator,
    binaries::{Profile, binaries},
};
use atone_tests::{Context, Result, api::run_cli};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::time::Duration;

/// What each link adds to a round trip.
#[derive(Clone, Copy, Default)]
pub(crate) struct Delay(pub Duration);

impl Delay {
    /// The port through which `target` is reached. Threads relay it, because tokio's timers count milliseconds.
    pub(crate) fn before(self, target: u16) -> u16 {
        if self.0.is_zero() {
            return target;
        }
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let port = listener.local_addr().expect("its address").port();
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let Ok(server) = TcpStream::connect(("127.0.0.1", target)) else { continue };
                std::thread::spawn(move || {
                    std::thread::scope(|scope| {
                        scope.spawn(|| self.relay(&client, &server));
                        self.relay(&server, &client);
                    })
                });
            }
        });
        port
    }

    fn relay(self, mut from: &TcpStream, mut to: &TcpStream) {
        let (mut bytes, mut sent) = (vec![0; 1 << 16], to.set_nodelay(true));
        while sent.is_ok()
            && let Ok(count @ 1..) = from.read(&mut bytes)
        {
            std::thread::sleep(self.0 / 2);
            sent = to.write_all(&bytes[..count]);
        }
        // It fails only if the other side has closed too.
        let _ = to.shutdown(Shutdown::Both);
    }

    /// None without a delay: the proxy then embeds its coordinator.
    pub(crate) fn coordinators(self, profile: Profile) -> Result<Vec<Coordinator>> {
        if self.0.is_zero() {
            return Ok(Vec::new());
        }
        let nodes: Vec<_> = (0..3)
            .map(|_| Coordinator::joining_behind(profile, |port| self.before(port)))
            .collect::<Result<_>>()?;
        let (code, _, error) = run_cli(
            &binaries(profile)?.atone,
            &nodes[0].url(),
            &["cluster", "init", &nodes[1].grpc(), &nodes[2].grpc()],
        )?;
        (code == 0).then_some(nodes).or_fail(error)
    }
}
