//! The payload of a message, and the text that stands for it in an outbox and on the way to the coordinator.
//!
//! A text stands for itself. Any other payload is in an **envelope**: `atone:ID:3:null`, or `atone:ID:3:base64:DATA`. `ID` is the
//! id of the message, and `3` is the envelope's version. No text can be taken for an envelope, because the id is chosen after the
//! payload.
//!
//! Only the coordinator opens an envelope. A proxy passes the text on as it is.

use super::{MAX_PAYLOAD, check_payload};
use base64::prelude::{BASE64_STANDARD, Engine};

/// The largest binary payload, in bytes. Base 64 turns 3 bytes into 4, and 1,024 bytes are spared for the envelope's start. So
/// the envelope is within [`MAX_PAYLOAD`].
const MAX_BINARY: usize = MAX_PAYLOAD / 4 * 3 - 1024;
const NULL: &str = "3:null";
const BASE64: &str = "3:base64:";

/// What an application has published.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Payload {
    /// A text.
    Text(String),
    /// Any bytes.
    Binary(Vec<u8>),
    /// NULL, which a broker such as Kafka calls a *tombstone*.
    Null,
}

/// The start of an envelope in the message with this id.
fn envelope(id: &str) -> String {
    format!("atone:{id}:")
}

impl Payload {
    /// The text that stands for it in the message with this id. Fails if it is too large.
    pub fn encode(self, id: &str) -> Result<String, String> {
        let text = match self {
            Self::Text(text) => text,
            Self::Null => envelope(id) + NULL,
            Self::Binary(bytes) if bytes.len() <= MAX_BINARY => {
                envelope(id) + BASE64 + &BASE64_STANDARD.encode(bytes)
            }
            // Drivers also send texts as bytes. So bytes that are too many for an envelope pass as a text, if they are valid
            // UTF-8.
            Self::Binary(bytes) => String::from_utf8(bytes).map_err(|error| {
                let size = error.as_bytes().len();
                format!("a binary payload of {size} bytes exceeds the limit of {MAX_BINARY}")
            })?,
        };
        check_payload(text.len()).map(|()| text)
    }

    /// Reverses [`Self::encode`]. Fails for an envelope that is damaged, or of a later version.
    pub fn decode(text: String, id: &str) -> Result<Self, String> {
        let decoded = match text.strip_prefix(&envelope(id)) {
            None => Some(Self::Text(text)),
            Some(NULL) => Some(Self::Null),
            Some(content) => content
                .strip_prefix(BASE64)
                .and_then(|data| BASE64_STANDARD.decode(data).ok())
                .map(Self::Binary),
        };
        decoded.ok_or_else(|| "the payload is damaged, or was written by a later release".to_owned())
    }

    /// `None` for a tombstone.
    pub fn into_bytes(self) -> Option<Vec<u8>> {
        match self {
            Self::Text(text) => Some(text.into_bytes()),
            Self::Binary(bytes) => Some(bytes),
            Self::Null => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "01ARZ3NDEKTSV4RRFFQ69G5FAV";

    #[test]
    fn each_kind_survives_up_to_its_limit() {
        let of_another_message = Payload::Null.encode(&ID.replace('A', "B")).unwrap();
        for payload in [
            Payload::Null,
            Payload::Text(String::new()),
            Payload::Text(of_another_message),
            Payload::Binary(Vec::new()),
            Payload::Binary(vec![0xff; MAX_BINARY]),
        ] {
            assert!(Payload::decode(payload.clone().encode(ID).unwrap(), ID) == Ok(payload));
        }
        assert!(Payload::Binary(vec![0xff; MAX_BINARY + 1]).encode(ID).is_err());
        assert!(Payload::Binary(vec![b'x'; MAX_PAYLOAD]).encode(ID) == Ok("x".repeat(MAX_PAYLOAD)));
    }

    #[test]
    fn an_unknown_envelope_is_no_text() {
        for content in ["4:null", "3:base64:?", ""] {
            assert!(Payload::decode(envelope(ID) + content, ID).is_err(), "{content}");
        }
    }
}
