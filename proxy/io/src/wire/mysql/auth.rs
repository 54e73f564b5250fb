//! Full password authentication when only one leg uses TLS.
//!
//! `caching_sha2_password` (on a cache miss) and `sha256_password` send the password in clear text under TLS,
//! and RSA-encrypted otherwise. Each side must get the form that matches its own leg. Challenges and their
//! responses, including fast authentication, are the same on both legs and are relayed.
//!
//! Source: MySQL's source documentation, "Caching_sha2_password information".
//!
//! A *leg* is one of the session's two connections: from the client to the proxy, or from the proxy to the database.

use super::packet::{PayloadReader, put_lenenc};
use sha2::{Digest, Sha256};

/// Which of the two legs are encrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Legs {
    /// Both, or none.
    Alike,
    /// Only the database's leg.
    PlaintextClient,
    /// Only the client's leg.
    PlaintextDatabase {
        /// Plugins that send the password in clear text are allowed, although the database's leg then exposes it.
        cleartext: bool,
    },
}

/// The state of an authentication exchange.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Method {
    /// The name of the current authentication plugin.
    name: Vec<u8>,
    /// The server's challenge for that plugin.
    nonce: Vec<u8>,
    /// The server has requested full authentication, in which the client sends the password itself.
    whole: bool,
    /// A password that waits for the server's key.
    held: Option<Vec<u8>>,
}

/// What to do with a packet of the client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FromClient {
    /// Forward it unchanged.
    Pass,
    /// The client requests the public key. Send the proxy's.
    GiveKey,
    /// It is a password encrypted with the proxy's key. Decrypt and forward it.
    Decrypt,
    /// It is a clear-text password. First request the database's key with this byte.
    AskKey(u8),
    /// Forwarding would expose a password on a plaintext connection.
    Refuse,
}

/// What to do with a packet of the database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FromDatabase {
    /// Forward it unchanged.
    Pass,
    /// It is the key with which to encrypt this password.
    Encrypt(Vec<u8>),
    /// The client's response would expose a password on a plaintext connection.
    Refuse,
}

const SHA256: &[u8] = b"sha256_password";
/// The byte that requests the server's public key in `sha256_password`.
const ASK_KEY_SHA256: u8 = 1;
/// The byte that requests it in `caching_sha2_password`.
const ASK_KEY_CACHING: u8 = 2;
/// The server knows the password, and sends OK next.
pub const FAST_SUCCESS: [u8; 2] = [1, 3];
/// The server requests full authentication, with the password itself.
const WHOLE_PASSWORD: [u8; 2] = [1, 4];

impl Method {
    /// Starts with the plugin that the handshake response names, and its challenge.
    pub fn new(name: &[u8], nonce: &[u8]) -> Self {
        Self { name: name.to_vec(), nonce: nonce.to_vec(), whole: false, held: None }
    }

    /// The nonce with which encrypted passwords are XORed.
    pub fn nonce(&self) -> &[u8] {
        &self.nonce
    }

    /// Whether the handshake response may be forwarded. The client chooses its plugin without being asked, so the response may
    /// already have the password, in a form that does not suit the other leg.
    pub fn first_may_pass(&self, legs: Legs) -> bool {
        match legs {
            Legs::Alike => true,
            Legs::PlaintextClient => self.name != SHA256,
            Legs::PlaintextDatabase { cleartext } => {
                self.name != SHA256 && (cleartext || !in_clear(&self.name))
            }
        }
    }

    /// Handles a client packet after the handshake response.
    pub fn on_client(&mut self, packet: &[u8], legs: Legs) -> FromClient {
        let sha256 = self.name == SHA256;
        let ask = if sha256 { ASK_KEY_SHA256 } else { ASK_KEY_CACHING };

        // A packet needs translation only if the password itself is due, the legs differ, and the packet is a password or the
        // request for the key. Any other packet of at most one byte passes: a lone zero is the empty password, in any form.
        if !(self.whole || sha256) || legs == Legs::Alike || packet.len() <= 1 && packet != [ask] {
            return FromClient::Pass;
        }
        match legs {
            Legs::Alike => FromClient::Pass,
            Legs::PlaintextClient if packet == [ask] => FromClient::GiveKey,
            Legs::PlaintextClient => FromClient::Decrypt,
            Legs::PlaintextDatabase { .. } if self.held.is_none() => {
                self.held = Some(packet.to_vec());
                FromClient::AskKey(ask)
            }
            // A second packet has come while a password still waits for the server's key.
            Legs::PlaintextDatabase { .. } => FromClient::Refuse,
        }
    }

    /// Handles a packet of the database.
    pub fn on_database(&mut self, packet: &[u8], legs: Legs) -> FromDatabase {
        // A packet that starts with 1 has more data for the plugin. While a password is held, that is the requested key.
        if let (Some(1), Some(password)) = (packet.first(), self.held.take()) {
            return FromDatabase::Encrypt(password);
        }

        // An AuthSwitchRequest names another plugin, with a new nonce.
        if let Some(rest) = packet.strip_prefix(&[0xfe]) {
            let mut parts = rest.splitn(2, |b| *b == 0);
            let name = parts.next().unwrap_or_default();
            let nonce = parts.next().unwrap_or_default();
            *self = Self::new(name, nonce.strip_suffix(&[0]).unwrap_or(nonce));
            if legs == (Legs::PlaintextDatabase { cleartext: false }) && in_clear(name) {
                return FromDatabase::Refuse;
            }
        }
        self.whole |= packet == WHOLE_PASSWORD;
        FromDatabase::Pass
    }

    /// MariaDB's proof that a self-signed certificate belongs to a server that knows the account. Clients from 11.4 on demand it
    /// by default. It goes into the final OK packet as its info text (`with_info`). `stored` is the account's password hash. The
    /// result is `None` unless that is the hash of a `mysql_native_password`.
    pub fn certificate_proof(&self, stored: &[u8], certificate: &[u8]) -> Option<Vec<u8>> {
        let digits = stored.strip_prefix(b"*").filter(|_| self.name == b"mysql_native_password")?;
        let hash = atone_sql::decode_hex(digits)?;
        let digest = Sha256::digest([&hash[..], &self.nonce, &Sha256::digest(certificate)].concat());
        Some(format!("\x01{digest:X}").into_bytes())
    }
}

/// An OK packet with another info text. `status_at` is the offset of its status flags.
pub fn with_info(ok: &[u8], status_at: usize, info: &[u8]) -> Vec<u8> {
    // The status flags and the warning count take two bytes each. The info follows them, and then any changes of the session's
    // state, which are kept.
    let (fixed, rest) = ok.split_at(status_at + 4);
    let mut rest = PayloadReader(rest);
    let state_changes = if rest.lenenc_bytes().is_some() { rest.0 } else { &[] };
    let mut payload = fixed.to_vec();
    put_lenenc(&mut payload, info.len() as u64);
    [&payload, info, state_changes].concat()
}

/// Plugins that always send the password in clear text.
fn in_clear(name: &[u8]) -> bool {
    matches!(name, b"mysql_clear_password" | b"dialog")
}

/// XORs a zero-terminated password with the nonce. It is its own inverse.
pub fn mixed(password: &[u8], nonce: &[u8]) -> Vec<u8> {
    password.iter().zip(nonce.iter().cycle()).map(|(p, n)| p ^ n).collect()
}
