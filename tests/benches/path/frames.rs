//! A relay that counts the frames between proxies and the leader. A frame is one gRPC message, which may hold several of Atone's.

use atone_tests::{Context, Result};
use std::io::{self, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

/// The length of what an HTTP/2 client sends first.
const PREFACE: usize = 24;
/// The HTTP/2 header: length 3, type 1, flags 1 and stream 4 bytes.
const HTTP_HEADER: usize = 9;
const DATA: u8 = 0;
/// The gRPC header: compression 1 and length 4 bytes.
const GRPC_HEADER: usize = 5;

pub(crate) struct FrameCounter {
    pub address: String,
    frames: Arc<AtomicU32>,
}

impl FrameCounter {
    pub(crate) fn to(target: String) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").or_fail("a port")?;
        let counter =
            Self { address: listener.local_addr().or_fail("a port")?.to_string(), frames: Arc::default() };
        let frames = Arc::clone(&counter.frames);
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let Ok(server) = TcpStream::connect(&target) else { continue };
                let frames = Arc::clone(&frames);
                std::thread::spawn(move || {
                    std::thread::scope(|scope| {
                        scope.spawn(|| {
                            relay(&client, &server, PREFACE, &frames)
                                .or_else(|_| server.shutdown(Shutdown::Both))
                        });
                        relay(&server, &client, 0, &frames).or_else(|_| client.shutdown(Shutdown::Both))
                    })
                });
            }
        });
        Ok(counter)
    }

    /// The frames in both directions since the last call.
    pub(crate) fn take(&self) -> u32 {
        self.frames.swap(0, Ordering::Relaxed)
    }
}

/// Relays one direction of a connection with one gRPC stream, until that fails.
fn relay(from: &TcpStream, mut to: &TcpStream, preface: usize, frames: &AtomicU32) -> io::Result<()> {
    to.set_nodelay(true)?;
    let mut from = BufReader::new(from);
    let mut read = |length| {
        let mut bytes = vec![0; length];
        from.read_exact(&mut bytes).map(|()| bytes)
    };
    to.write_all(&read(preface)?)?;
    let mut data = Vec::new();
    loop {
        let header = read(HTTP_HEADER)?;
        let body = read(big_endian(&header[..3]))?;
        to.write_all(&[&header[..], &body].concat())?;
        if header[3] == DATA {
            data.extend(body);
        }
        while let Some(length) = data.get(1..GRPC_HEADER).map(big_endian)
            && data.len() >= GRPC_HEADER + length
        {
            data.drain(..GRPC_HEADER + length);
            frames.fetch_add(1, Ordering::Relaxed);
        }
    }
}

fn big_endian(bytes: &[u8]) -> usize {
    bytes.iter().fold(0, |number, byte| (number << 8) | usize::from(*byte))
}
