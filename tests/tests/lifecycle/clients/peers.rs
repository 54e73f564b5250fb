//! What a service talks to: a relay in front of the proxy, and HTTP servers that record the xids they get.

use atone_tests::api::Api;
use atone_tests::servers::Kind;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Redirect};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, tcp};
use tokio::sync::watch;

const COM_STMT_PREPARE: u8 = 0x16;

/// Records the texts that a driver prepares. Its statement cache can grow only by a new one.
#[derive(Clone)]
pub(crate) struct Relay {
    pub port: u16,
    texts: Arc<Mutex<BTreeSet<String>>>,
    down_until: watch::Sender<Instant>,
}

fn listen(host: &str) -> TcpListener {
    let listener = std::net::TcpListener::bind((host, 0)).unwrap();
    listener.set_nonblocking(true).unwrap();
    TcpListener::from_std(listener).unwrap()
}

impl Relay {
    pub(crate) fn start(kind: Kind, target: u16) -> Self {
        let listener = listen("127.0.0.1");
        let port = listener.local_addr().unwrap().port();
        let relay = Self { port, texts: Arc::default(), down_until: watch::channel(Instant::now()).0 };
        let shared = relay.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                if *shared.down_until.borrow() < Instant::now() {
                    tokio::spawn(shared.clone().relay(kind, client, target));
                }
            }
        });
        relay
    }

    pub(crate) fn prepared(&self) -> BTreeSet<String> {
        self.texts.lock().unwrap().clone()
    }

    async fn relay(self, kind: Kind, mut client: TcpStream, target: u16) -> std::io::Result<()> {
        let (mut server, mut cut) =
            (TcpStream::connect(("127.0.0.1", target)).await?, self.down_until.subscribe());
        client.set_nodelay(true).and(server.set_nodelay(true))?;
        let ((from_client, mut to_client), (mut from_server, to_server)) = (client.split(), server.split());
        tokio::select! {
            _ = cut.changed() => Ok(()),
            copied = tokio::io::copy(&mut from_server, &mut to_client) => copied.map(drop),
            read = self.read(kind, from_client, to_server) => read,
        }
    }

    async fn read(
        &self,
        kind: Kind,
        mut from: tcp::ReadHalf<'_>,
        mut to: tcp::WriteHalf<'_>,
    ) -> std::io::Result<()> {
        let mut pending = Vec::new();
        loop {
            let before = pending.len();
            if from.read_buf(&mut pending).await? == 0 {
                return Ok(());
            }
            to.write_all(&pending[before..]).await?;
            while let Some((length, text)) = next_message(kind, &pending) {
                self.texts
                    .lock()
                    .unwrap()
                    .extend(text.map(|text| String::from_utf8_lossy(text).into_owned()));
                pending.drain(..length);
            }
        }
    }
}

/// The length of a client's complete message, and the text that it prepares.
fn next_message(kind: Kind, bytes: &[u8]) -> Option<(usize, Option<&[u8]>)> {
    let (&[a, b, c, d], rest) = bytes.split_first_chunk()?;
    if !kind.is_postgres() {
        let body = rest.get(..u32::from_le_bytes([a, b, c, 0]) as usize)?;
        return Some((4 + body.len(), body.strip_prefix(&[COM_STMT_PREPARE]).filter(|_| d == 0)));
    }
    // A startup message has no type.
    let length = if a == 0 {
        u32::from_be_bytes([a, b, c, d])
    } else {
        1 + u32::from_be_bytes([b, c, d, *rest.first()?])
    };
    let message = bytes.get(..length as usize)?;
    Some((message.len(), message[5..].split(|byte| *byte == 0).nth(1).filter(|_| a == b'P')))
}

/// A request's path and xid.
type Seen = (String, Option<String>);

/// Two HTTP servers, of which a service may forward the xid only to the first.
pub(crate) struct Peers {
    pub listed: String,
    pub other: String,
    /// A listed host that reads a request, and closes the connection without an answer.
    pub broken: String,
    seen: Arc<Mutex<Vec<Seen>>>,
}

impl Peers {
    /// The first has these paths: `/redirect` to the other, `/rollback` of the xid, and `/outage/SECONDS` of the relay.
    /// It acknowledges every call but those of `/silent`, and the first of `/flaky` after each [`Self::take`], which gets 504.
    /// `/status/CODE` answers as a load balancer does. The first call of `/conflict` reports a lock timeout.
    pub(crate) fn start(api: &Api, relay: &Relay) -> Self {
        let listeners = ["127.0.0.1", "127.0.0.2"].map(listen);
        let [listed, other] = listeners.each_ref().map(|one| format!("http://{}", one.local_addr().unwrap()));
        let closing = listen("127.0.0.1");
        let broken = format!("http://{}", closing.local_addr().unwrap());
        tokio::spawn(async move {
            while let Ok((mut caller, _)) = closing.accept().await {
                let _ = caller.read(&mut [0; 4096]).await;
            }
        });
        let peers = Self { listed, other, broken, seen: Arc::default() };
        let state = (peers.seen.clone(), peers.other.clone(), api.clone(), relay.clone());
        let respond = move |request: Request| async move {
            let ((seen, other, api, relay), (head, body)) = (state, request.into_parts());
            axum::body::to_bytes(body, usize::MAX).await.unwrap();
            let xid = ["Atone-Xid", "TX_XID"].iter().find_map(|name| head.headers.get(*name));
            let (path, xid) = (head.uri.path(), xid.map(|xid| xid.to_str().unwrap().to_owned()));
            let is_first = !seen.lock().unwrap().iter().any(|(earlier, _)| earlier == path);
            seen.lock().unwrap().push((path.to_owned(), xid.clone()));
            let joined = [("Atone-Joined", "true")];
            if path == "/redirect" {
                return (joined, Redirect::to(&format!("{other}/redirected"))).into_response();
            } else if path == "/silent" {
                return StatusCode::OK.into_response();
            } else if path == "/flaky" && is_first {
                return StatusCode::GATEWAY_TIMEOUT.into_response();
            } else if path == "/conflict" && is_first {
                return (StatusCode::CONFLICT, joined, [("Atone-Conflict", "true")]).into_response();
            } else if let Some(code) = path.strip_prefix("/status/") {
                return code.parse::<StatusCode>().unwrap().into_response();
            } else if path == "/rollback" {
                tokio::task::block_in_place(|| api.rollback(&xid.unwrap()).unwrap());
            } else if let Some(seconds) = path.strip_prefix("/outage/") {
                relay.down_until.send_replace(Instant::now() + Duration::from_secs(seconds.parse().unwrap()));
            }
            (joined, StatusCode::OK).into_response()
        };
        for listener in listeners {
            tokio::spawn(axum::serve(listener, axum::Router::new().fallback(respond.clone())).into_future());
        }
        peers
    }

    /// The paths and xids of the requests since the last call.
    pub(crate) fn take(&self) -> Vec<Seen> {
        std::mem::take(&mut self.seen.lock().unwrap())
    }
}
