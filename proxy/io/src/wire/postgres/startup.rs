//! The packets before the first message: they have a length and no tag.

use super::message::BodyReader;

/// The server's own size limit for a startup packet.
pub const LIMIT: usize = 10_000;

/// The first packet of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum First {
    /// SSLRequest.
    Tls,
    /// GSSENCRequest.
    Gss,
    /// CancelRequest, with a process id and secret key.
    Cancel,
    /// StartupMessage.
    Session(Startup),
}

/// The contents of a StartupMessage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Startup {
    /// Names and values, in order.
    pub parameters: Vec<(String, String)>,
}

impl Startup {
    /// Whether the client asks for a replication connection. With any other value of that parameter, such as `f` or `OFF`, the server
    /// opens an ordinary session or refuses the client.
    pub fn is_for_replication(&self) -> bool {
        self.get("replication") == Some("database") || self.is_physical_replication()
    }

    /// A parameter's value. As on the server, the last one counts.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.parameters.iter().rfind(|(n, _)| n == name).map(|(_, v)| v.as_str())
    }

    /// The user, as the server reads it.
    pub fn user(&self) -> &str {
        truncated(self.get("user").unwrap_or_default())
    }

    /// The database, as the server reads it: the user's name when none is given.
    pub fn database(&self) -> &str {
        self.get("database").filter(|name| !name.is_empty()).map_or(self.user(), truncated)
    }

    /// Whether it asks for physical replication. The server accepts any prefix of a Boolean word.
    pub fn is_physical_replication(&self) -> bool {
        let value = self.get("replication").unwrap_or("0").to_ascii_lowercase();
        ["true", "yes", "on", "1"].iter().any(|word| word.starts_with(&value))
    }
}

/// The server cuts a name off after 63 bytes.
fn truncated(name: &str) -> &str {
    (0..=name.len().min(63)).rev().find_map(|length| name.get(..length)).unwrap_or_default()
}

/// An encoded SSLRequest.
pub const TLS_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];

/// The code of a CancelRequest.
const CANCEL: i32 = 80_877_102;

/// Encodes a CancelRequest.
pub fn cancel_request(key: &[u8]) -> Vec<u8> {
    let mut packet = Vec::with_capacity(8 + key.len());
    packet.extend((8 + key.len() as u32).to_be_bytes());
    packet.extend(CANCEL.to_be_bytes());
    packet.extend(key);
    packet
}

/// Reads a packet, its length included.
pub fn read(packet: &[u8]) -> Option<First> {
    let mut reader = BodyReader(packet.get(4..)?);
    match reader.int()? {
        CANCEL => Some(First::Cancel),
        80_877_103 if packet.len() == 8 => Some(First::Tls),
        80_877_104 if packet.len() == 8 => Some(First::Gss),
        // The high half is the major version of the protocol. Names and values follow, up to an empty name.
        version if version >> 16 == 3 => {
            let mut parameters = Vec::new();
            loop {
                let name = reader.text()?;
                if name.is_empty() {
                    break;
                }
                let value = reader.text()?;
                let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
                parameters.push((text(name), text(value)));
            }
            Some(First::Session(Startup { parameters }))
        }
        _ => None,
    }
}

/// AuthenticationSASL without the channel binding mechanisms, because the client's TLS channel is not the
/// server's.
pub fn without_channel_binding(body: &[u8]) -> Option<Vec<u8>> {
    let mut reader = BodyReader(body);

    // The code of AuthenticationSASL is 10.
    if reader.int()? != 10 {
        return None;
    }
    let mut kept = 10_i32.to_be_bytes().to_vec();
    loop {
        let name = reader.text()?;
        if !name.ends_with(b"-PLUS") {
            kept.extend(name);
            kept.push(0);
        }
        if name.is_empty() {
            return Some(kept);
        }
    }
}
