//! What proxies tell operators about their sessions and branches. No decision depends on it.

use crate::{BranchId, Xid};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The most statements that are kept of one local transaction.
pub const MAX_STATEMENTS: usize = 8;
/// The most bytes that are kept of a statement or a name.
pub const MAX_TEXT: usize = 500;
/// The most sessions that one proxy lists.
pub const MAX_SESSIONS: usize = 5_000;

/// The session that ran a local transaction. The Raft log stores it, so the order of the fields must not change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The database account.
    pub account: String,
    /// The client's address and port.
    pub client: String,
    /// The proxy's name. The coordinator fills it in.
    pub proxy: String,
    /// The database's id of the connection; 0 if there is none.
    pub connection: u64,
    /// The first distinct writes and locking reads, without literals and comments.
    pub statements: Vec<String>,
    /// The number of all its writes and locking reads.
    pub statement_count: u64,
    /// The W3C `traceparent` that came with a statement or request; empty if none did.
    pub traceparent: String,
}

/// Describes a branch, or the begin of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Details {
    /// The transaction.
    pub xid: Xid,
    /// The branch. `None` means that these details describe the begin of the transaction.
    pub branch: Option<BranchId>,
    /// The session.
    pub origin: Origin,
    /// From the branch's first write until now.
    pub elapsed: Duration,
}

/// A client session of a proxy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionInfo {
    /// The resource name.
    pub resource: String,
    /// Who it is, and what its local transaction has run in the global one.
    pub origin: Origin,
    /// Its global transaction.
    pub xid: Option<Xid>,
    /// The running statement without its literals. Empty if the session is idle, or only relays.
    pub statement: String,
    /// `active`, `idle` or `idle in transaction`.
    pub state: String,
    /// How long it has been connected.
    pub connected: Duration,
}

/// Asks a proxy for its sessions, or to end one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionRequest {
    /// The id to reply under.
    pub id: u64,
    /// The resource and connection id of the session to end. The reply then lists only that session.
    pub kill: Option<(String, u64)>,
}

/// A valid W3C `traceparent`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TraceParent {
    /// The trace id.
    pub trace: u128,
    /// The id of the parent span.
    pub span: u64,
    /// The trace flags.
    pub flags: u8,
}

impl TraceParent {
    /// The flag that says that the trace is recorded.
    pub const SAMPLED: u8 = 1;

    /// Parses version 00, and the known fields of later versions.
    pub fn parse(text: &str) -> Option<Self> {
        let fields: Vec<&str> = text.split('-').collect();
        let [version, trace, span, flags, ref more @ ..] = fields[..] else { return None };

        // Each field is lowercase hexadecimal of a fixed length.
        let number = |text: &str, length| {
            let hex =
                text.len() == length && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
            u128::from_str_radix(text, 16).ok().filter(|_| hex)
        };

        // Version `ff` is invalid, and only versions after `00` may have further fields. An id of all zeros is invalid too.
        number(version, 2).filter(|version| *version != 0xff && (*version != 0 || more.is_empty()))?;
        let id = |text, length| number(text, length).filter(|id| *id != 0);
        Some(Self { trace: id(trace, 32)?, span: id(span, 16)? as u64, flags: number(flags, 2)? as u8 })
    }
}

impl std::fmt::Display for TraceParent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "00-{:032x}-{:016x}-{:02x}", self.trace, self.span, self.flags)
    }
}

/// Cuts a text to [`MAX_TEXT`] bytes, and marks the cut.
pub fn truncate(mut text: String) -> String {
    if text.len() > MAX_TEXT {
        let end = (0..=MAX_TEXT - '…'.len_utf8()).rev().find(|end| text.is_char_boundary(*end));
        text.truncate(end.unwrap_or_default());
        text.push('…');
        text.shrink_to_fit();
    }
    text
}
