//! Password authentication on a raw connection, and COM_CHANGE_USER.

use super::packet::{Packet, PayloadReader};
use super::raw::{Capabilities, Raw};
use crate::{Context, Failure, Result};
use mysql_common::crypto;
use mysql_common::packets::AuthPlugin;

/// Long passwords, long flags, connect with database, local files, protocol 4.1, transactions, secure connection,
/// multi-statements, multi-results (also prepared), and authentication plugins.
const ALWAYS: u64 = 1 << 0 | 1 << 2 | 1 << 3 | 1 << 7 | 1 << 9 | 1 << 13 | 1 << 15 | 7 << 16 | 1 << 19;
const SESSION_TRACK: u64 = 1 << 23;
const DEPRECATE_EOF: u64 = 1 << 24;
const ATTRIBUTES: u64 = 1 << 27;

/// Not compared: the proxy negotiates TLS separately with each side, does not offer optional metadata, and offers query
/// attributes for MariaDB too.
const PER_SIDE: u64 = 1 << 11 | 1 << 25 | ATTRIBUTES;

/// utf8mb4, in a collation that both servers have.
const UTF8MB4: u8 = 45;

const ASK_KEY: u8 = 2;
const FAST: u8 = 3;
const WHOLE_PASSWORD: u8 = 4;

/// The parts of the server's greeting that the reply needs.
struct Greeting {
    capabilities: u64,
    nonce: Vec<u8>,
    plugin: Vec<u8>,
    /// The greeting without the connection id, the challenge, and the per-side flags.
    masked: Packet,
}

impl Greeting {
    fn read(packet: Packet) -> Self {
        let mut reader = PayloadReader(&packet.body);
        reader.number(1);
        reader.text();
        let at = packet.body.len() - reader.0.len();
        reader.number(4);
        let mut nonce = reader.take(8).to_vec();
        reader.number(1);
        let low = reader.number(2);
        reader.take(3);
        let capabilities = low | reader.number(2) << 16;
        reader.take(11);
        nonce.extend(reader.take(12));
        reader.take(1);
        let plugin = reader.text().to_vec();
        let mut masked = packet.clone();
        let shared = (capabilities & !PER_SIDE).to_le_bytes();
        masked.body[at..at + 12].fill(b'?');
        masked.body[at + 13..at + 15].copy_from_slice(&shared[..2]);
        masked.body[at + 18..at + 20].copy_from_slice(&shared[2..4]);
        masked.body[at + 31..at + 43].fill(b'?');
        Self { capabilities, nonce, plugin, masked }
    }
}

impl Raw {
    pub(super) async fn authenticate(
        &mut self,
        user: (&str, &str),
        schema: &str,
        capabilities: Capabilities,
    ) -> Result<()> {
        let packet = self.message().await?.pop().or_fail("no greeting came")?;
        let mut greeting = Greeting::read(packet);
        let flags = match capabilities {
            Capabilities::Old => ALWAYS,
            Capabilities::New => {
                ALWAYS | (SESSION_TRACK | DEPRECATE_EOF | ATTRIBUTES) & greeting.capabilities
            }
        };
        self.deprecate_eof = flags & DEPRECATE_EOF != 0;
        self.attributes = flags & ATTRIBUTES != 0;
        let mut answer = flags.to_le_bytes()[..4].to_vec();
        answer.extend((1_u32 << 30).to_le_bytes());
        answer.push(UTF8MB4);
        answer.extend([0; 23]);
        answer.extend([user.0.as_bytes(), b"\0"].concat());
        let password = scrambled(&greeting.plugin, user.1, &greeting.nonce);
        answer.push(u8::try_from(password.len()).or_fail("a password")?);
        answer.extend(password);
        answer.extend([schema.as_bytes(), b"\0", &greeting.plugin, b"\0"].concat());
        self.reply(&answer).await?;
        let mut ok = self
            .proven(user.1, greeting.nonce)
            .await?
            .or_fail("authentication: the server closed the connection")?;
        // Its sequence number depends on whether the server had cached the account.
        ok.number = 0;
        if ok.kind() != 0 {
            return Err(Failure::new(format!("authentication: {ok}")));
        }
        // MariaDB flags that the proxy does not relay: progress reports, COM_MULTI, cached metadata.
        if greeting.capabilities & 1 == 0 {
            let end = greeting.masked.body.iter().skip(1).position(|byte| *byte == 0).or_fail("a version")?;
            greeting.masked.body[end + 2 + 27] &= 0b1100;
        }
        self.greeting = vec![greeting.masked, ok];
        Ok(())
    }

    /// Sends COM_CHANGE_USER and returns the last packet of the response, or `None` if the server closed the
    /// connection.
    pub async fn change_user(&mut self, user: (&str, &str), schema: &str) -> Result<Option<Packet>> {
        self.change_user_padded(user, schema, 0).await
    }

    /// Like [`Self::change_user`], with this many zero bytes after the request. The server ignores them.
    pub async fn change_user_padded(
        &mut self,
        user: (&str, &str),
        schema: &str,
        padding: usize,
    ) -> Result<Option<Packet>> {
        let native = b"mysql_native_password";
        // A one-byte response matches no challenge, so the server sends an authentication switch with a new one.
        let mut request = vec![0x11];
        request.extend(
            [user.0.as_bytes(), b"\0\x01x", schema.as_bytes(), b"\0", &[UTF8MB4, 0], native, b"\0"].concat(),
        );
        request.resize(request.len() + padding, 0);
        self.command(&request).await?;
        let last = self.proven(user.1, Vec::new()).await?;
        Ok(last.map(|last| Packet { number: 0, ..last }))
    }

    /// Replies to the server's authentication requests until it accepts or rejects.
    async fn proven(&mut self, password: &str, mut nonce: Vec<u8>) -> Result<Option<Packet>> {
        loop {
            let Some(packet) = self.message().await?.pop() else { return Ok(None) };
            match (packet.kind(), packet.body.get(1)) {
                (0xfe, _) => {
                    let mut reader = PayloadReader(&packet.body[1..]);
                    let plugin = reader.text().to_vec();
                    nonce = reader.0.strip_suffix(&[0]).unwrap_or(reader.0).to_vec();
                    let answer = scrambled(&plugin, password, &nonce);
                    self.reply(&answer).await?;
                }
                (1, Some(&FAST)) => {}
                (1, Some(&WHOLE_PASSWORD)) => self.reply(&[ASK_KEY]).await?,
                (1, _) => {
                    let clear = [password.as_bytes(), b"\0"].concat();
                    let mixed: Vec<u8> = clear.iter().zip(nonce.iter().cycle()).map(|(p, n)| p ^ n).collect();
                    self.reply(&crypto::encrypt(&mixed, &packet.body[1..])).await?;
                }
                _ => return Ok(Some(packet)),
            }
        }
    }
}

fn scrambled(plugin: &[u8], password: &str, nonce: &[u8]) -> Vec<u8> {
    let plugin = AuthPlugin::from_bytes(plugin);
    plugin.gen_data(Some(password), nonce).map(|data| data.to_vec()).unwrap_or_default()
}
