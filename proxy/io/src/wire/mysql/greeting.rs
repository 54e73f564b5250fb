//! The connection phase: the server's greeting and the client's handshake response. Only some capability
//! flags are changed. Nonces and authentication data are relayed.

use super::{
    capability::{
        COMPRESS, CONNECT_WITH_DB, MARIADB_RELAYED, NOT_OFFERED, NOT_RELAYED, PROTOCOL_41, QUERY_ATTRIBUTES,
        SSL, ZSTD,
    },
    compression::Algorithm,
    packet::PayloadReader,
};

/// A capability flag. MariaDB clears it to say that its own further flags follow.
const LONG_PASSWORD: u32 = 1;
const SECURE_CONNECTION: u32 = 1 << 15;
const PLUGIN_AUTH: u32 = 1 << 19;
const AUTH_LENENC: u32 = 1 << 21;

/// A server's greeting and the offsets of its capability flags.
#[derive(Debug, Clone)]
pub struct Greeting {
    payload: Vec<u8>,
    /// The offset of the low two bytes of the capability flags. The high two are at `low_at + 5`.
    low_at: usize,
    nonce: Vec<u8>,
    plugin: Vec<u8>,
    /// The connection id.
    pub connection: u32,
}

impl Greeting {
    /// Reads a version 10 greeting.
    pub fn read(payload: Vec<u8>) -> Option<Self> {
        let mut reader = PayloadReader(&payload);
        if reader.byte()? != 10 {
            return None;
        }

        // Skip the server's version. The connection id, the first 8 bytes of the nonce and a filler byte follow it.
        reader.until_zero()?;
        let connection = u32::from_le_bytes(reader.take(4)?.try_into().ok()?);
        let mut nonce = reader.take(8)?.to_vec();
        reader.byte()?;
        let low_at = payload.len() - reader.0.len();

        // Skip the low flags, the character set, the status, the high flags, the nonce's length and the reserved bytes. The rest
        // of the nonce, a zero byte and the plugin's name follow, but each may be missing.
        reader.take(2 + 1 + 2 + 2 + 1 + 10)?;
        nonce.extend(reader.take(12.min(reader.0.len()))?);
        reader.byte();
        let plugin = reader.until_zero().unwrap_or(reader.0).to_vec();
        Some(Self { payload, low_at, nonce, plugin, connection })
    }

    /// The authentication challenge.
    pub fn nonce(&self) -> &[u8] {
        &self.nonce
    }

    /// The server's default authentication plugin.
    pub fn plugin(&self) -> &[u8] {
        &self.plugin
    }

    pub fn capabilities(&self) -> u32 {
        let at = self.low_at;
        let half = |at: usize| u32::from(self.payload[at]) | u32::from(self.payload[at + 1]) << 8;
        half(at) | half(at + 5) << 16
    }

    /// The greeting for the client. It omits the capabilities that would keep the proxy from reading replies: those in
    /// `NOT_OFFERED`, and MariaDB's own outside `MARIADB_RELAYED`. It offers TLS if the proxy has a certificate. Query
    /// attributes, the named values that a client sends beside a statement, are always offered, because they can carry an xid.
    pub fn for_client(&self, tls: bool) -> Vec<u8> {
        let mut flags = self.capabilities() & !NOT_OFFERED & !SSL | QUERY_ATTRIBUTES;
        if tls {
            flags |= SSL;
        }
        let mut payload = self.payload.clone();
        let at = self.low_at;
        payload[at..at + 2].copy_from_slice(&flags.to_le_bytes()[..2]);
        payload[at + 5..at + 7].copy_from_slice(&flags.to_le_bytes()[2..]);

        // MariaDB's own flags are the last four of the reserved bytes.
        if flags & LONG_PASSWORD == 0 {
            let own = &mut payload[at + 14..at + 18];
            let bits = u32::from_le_bytes([own[0], own[1], own[2], own[3]]) & MARIADB_RELAYED;
            own.copy_from_slice(&bits.to_le_bytes());
        }
        payload
    }

    pub fn offers_tls(&self) -> bool {
        self.capabilities() & SSL != 0
    }
}

/// A handshake response, or an SSLRequest, which is its first 32 bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    /// The capabilities both sides will use.
    pub capabilities: u32,
    /// MariaDB's own capabilities.
    pub mariadb_capabilities: u32,
    /// The requested default schema.
    pub schema: Option<Vec<u8>>,
    /// What determines a new session's settings, as one string: the byte of the character set, the user, a zero byte and the
    /// schema.
    pub account: Vec<u8>,
    /// The authentication plugin. None means the server's default.
    pub plugin: Option<Vec<u8>>,
    /// It is only an SSLRequest.
    pub tls_request: bool,
}

impl Answer {
    /// Parses a handshake response. None unless it uses the 4.1 protocol.
    pub fn read(payload: &[u8]) -> Option<Self> {
        let mut reader = PayloadReader(payload);
        let capabilities = reader.number(4)? as u32;
        if capabilities & PROTOCOL_41 == 0 {
            return None;
        }

        // The maximum packet size is skipped. The character set, 19 reserved bytes and MariaDB's own flags follow it.
        reader.take(4)?;
        let mut account = vec![reader.byte()?];
        reader.take(19)?;
        let own = reader.number(4)? as u32;
        let mariadb_capabilities = if capabilities & LONG_PASSWORD == 0 { own } else { 0 };
        let tls_request = reader.0.is_empty();
        let mut schema = None;
        let mut plugin = None;
        if !tls_request {
            // The user name is followed by the authentication data, which is skipped. The flags say how its length is given.
            account.extend(reader.until_zero()?);
            if capabilities & AUTH_LENENC != 0 {
                reader.lenenc_bytes()?;
            } else if capabilities & SECURE_CONNECTION != 0 {
                let length = reader.byte()?;
                reader.take(usize::from(length))?;
            } else {
                reader.until_zero()?;
            }
            if capabilities & CONNECT_WITH_DB != 0 {
                schema = reader.until_zero().map(<[u8]>::to_vec);
            }
            if capabilities & PLUGIN_AUTH != 0 {
                plugin = reader.until_zero().map(<[u8]>::to_vec);
            }
        }
        account.push(0);
        account.extend(schema.iter().flatten());
        Some(Self { capabilities, mariadb_capabilities, schema, account, plugin, tls_request })
    }
}

/// The authentication plugin of a COM_CHANGE_USER.
pub fn plugin_of_change_user(payload: &[u8]) -> Option<&[u8]> {
    // Skip the user name, the authentication data with its length, the schema and the character set.
    let mut reader = PayloadReader(payload.get(1..)?);
    reader.until_zero()?;
    let length = reader.byte()?;
    reader.take(usize::from(length))?;
    reader.until_zero()?;
    reader.take(2)?;
    reader.until_zero()
}

/// Removes from a handshake response the capabilities that the proxy does not pass on to the server. Compression is among them,
/// because it ends at the proxy. Returns the compression that the client has asked for. `offered` holds the server's flags.
pub fn strip_unrelayed(answer: &mut Vec<u8>, offered: u32) -> Option<Algorithm> {
    let flags = answer.first_chunk_mut::<4>()?;
    let asked = u32::from_le_bytes(*flags);

    // The proxy offers query attributes to every client, so that flag stays only if the server has offered it too.
    *flags = (asked & !NOT_RELAYED & (offered | !QUERY_ATTRIBUTES)).to_le_bytes();

    // The zstd level is the last field, and is removed with its flag.
    let zstd =
        (asked & offered & ZSTD != 0).then(|| answer.pop()).flatten().map(|level| Algorithm::Zstd { level });

    // If a client asks for both, zlib wins, as on the server. PHP uses zlib even if it was not offered.
    if asked & COMPRESS != 0 { Some(Algorithm::Zlib) } else { zstd }
}

/// Sets or clears the TLS flag in a handshake response.
pub fn set_tls(answer: &mut [u8], tls: bool) {
    if let Some(flags) = answer.first_chunk_mut::<4>() {
        let bits = u32::from_le_bytes(*flags);
        *flags = if tls { bits | SSL } else { bits & !SSL }.to_le_bytes();
    }
}
