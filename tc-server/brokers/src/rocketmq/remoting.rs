//! RocketMQ's remoting protocol: `length 4 | header length 4 | JSON header | body` (sizes in bytes). `length` counts all that
//! follows it. A connection has one request at a time, and is reused only after the response. So a cancelled request drops its
//! connection, and disturbs no other request.

use aws_lc_rs::hmac;
use base64::prelude::{BASE64_STANDARD, Engine};
use serde::Deserialize;
use serde_json::json;
use std::collections::BTreeMap;
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const MAX_RESPONSE: u32 = 4 << 20;
/// Below the two minutes after which a server closes an idle connection.
const KEEP_ALIVE: Duration = Duration::from_secs(60);

#[derive(Deserialize)]
pub(crate) struct Response {
    pub code: i32,
    pub remark: Option<String>,
    #[serde(skip)]
    pub body: Vec<u8>,
}

/// An open connection that waits for its next request.
struct Idle {
    server: String,
    since: Instant,
    stream: TcpStream,
}

/// A client for name servers and brokers.
pub(crate) struct Remoting {
    /// The access key and the secret key.
    login: Option<(String, hmac::Key)>,
    idle: Mutex<Vec<Idle>>,
}

impl Remoting {
    pub(crate) fn new(login: Option<(String, String)>) -> Self {
        let key = |secret: String| hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, secret.as_bytes());
        Self { login: login.map(|(name, secret)| (name, key(secret))), idle: Mutex::default() }
    }

    /// Sends one request to `server`, and returns its response. `code` is RocketMQ's number for the kind of request, and `fields`
    /// are its arguments, which go into the header.
    pub(crate) async fn request(
        &self,
        server: &str,
        code: i32,
        fields: &[(&str, &str)],
        body: &[u8],
    ) -> Result<Response, String> {
        self.exchange(server, &self.encode(code, fields, body))
            .await
            .map_err(|error| format!("{server}: {error}"))
    }

    pub(crate) fn disconnect(&self) {
        self.idle().clear();
    }

    /// Builds a request's frame. With a login, it is signed over the fields' values in the order of their names, and the body.
    fn encode(&self, code: i32, fields: &[(&str, &str)], body: &[u8]) -> Vec<u8> {
        let signature;
        let mut fields: BTreeMap<_, _> = fields.iter().copied().collect();
        if let Some((name, key)) = &self.login {
            fields.insert("AccessKey", name);
            let mut signer = hmac::Context::with_key(key);
            fields.values().for_each(|value| signer.update(value.as_bytes()));
            signer.update(body);
            signature = BASE64_STANDARD.encode(signer.sign());
            fields.insert("Signature", &signature);
        }
        // `opaque` is the id that a response repeats. It can stay 0, because a connection has one request at a time. `flag` 0
        // marks a request that expects a response.
        let header = json!({ "code": code, "language": "OTHER", "version": 0, "opaque": 0, "flag": 0, "extFields": fields }).to_string();
        let lengths =
            [4 + header.len() + body.len(), header.len()].map(|length| (length as u32).to_be_bytes());
        [lengths.as_flattened(), header.as_bytes(), body].concat()
    }

    async fn exchange(&self, server: &str, frame: &[u8]) -> io::Result<Response> {
        let mut stream = match self.take_idle(server) {
            Some(stream) => stream,
            None => TcpStream::connect(server).await?,
        };
        stream.set_nodelay(true)?;
        stream.write_all(frame).await?;
        let malformed = || io::Error::other("the answer is not in RocketMQ's remoting protocol");
        let length =
            Some(stream.read_u32().await?).filter(|length| *length <= MAX_RESPONSE).ok_or_else(malformed)?;
        let mut frame = vec![0; length as usize];
        stream.read_exact(&mut frame).await?;
        let response = decode(&frame).ok_or_else(malformed)?;
        self.idle().push(Idle { server: server.to_owned(), since: Instant::now(), stream });
        Ok(response)
    }

    fn idle(&self) -> MutexGuard<'_, Vec<Idle>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The most recently used connection to this server. It first drops the connections that are too old, or that their server
    /// has closed.
    fn take_idle(&self, server: &str) -> Option<TcpStream> {
        let is_open = |stream: &TcpStream| {
            stream.try_read(&mut [0]).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
        };
        let mut idle = self.idle();
        idle.retain(|one| one.since.elapsed() < KEEP_ALIVE && is_open(&one.stream));
        let at = idle.iter().rposition(|one| one.server == server)?;
        Some(idle.remove(at).stream)
    }
}

fn decode(frame: &[u8]) -> Option<Response> {
    let (length, rest) = frame.split_first_chunk()?;
    let (header, body) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)?;
    Some(Response { body: body.to_vec(), ..serde_json::from_slice(header).ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_truncated_frame_is_no_response() {
        let frame = Remoting::new(None).encode(17, &[("topic", "t")], b"");
        assert_eq!(decode(&frame[4..]).unwrap().code, 17);
        assert!((4..frame.len()).all(|end| decode(&frame[4..end]).is_none()));
    }
}
