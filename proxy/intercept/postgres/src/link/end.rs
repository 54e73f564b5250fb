//! The two ways in which a *stage*, one step in the handling of a statement, stops early: the statement fails, or the session
//! ends.

use atone_proxy_branch::ClientError;
use atone_proxy_database::BackendError;
use atone_proxy_isolation::server_wait::Stopped;
use bytes::Bytes;
use std::io;

/// Why a session ended.
#[derive(Debug)]
pub(crate) enum End {
    /// A side closed the connection.
    Done,
    /// The proxy is shutting down, and the session is between local transactions.
    Stopping,
    /// An I/O error.
    Broken(io::Error),
}

impl From<io::Error> for End {
    fn from(error: io::Error) -> Self {
        Self::Broken(error)
    }
}

/// What the client is told about a message that cannot be decoded.
pub(crate) const MALFORMED: &str = "a malformed message";

/// The error for bytes that break the protocol.
pub(crate) fn invalid(what: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

/// Why a stage does not go on. The session turns this into the client's error in one place.
pub(crate) enum Stop {
    /// An earlier message of the batch has failed, and the client has that error. The server skips all messages up to the next
    /// Sync.
    Skipped,
    /// The proxy fails the statement with this error, which the client has not got yet.
    Refused(ClientError),
    /// One of the proxy's queries has got this ErrorResponse, such as a cancellation. It is passed on to the client.
    Server(Bytes),
    /// The session ends.
    End(End),
}

impl From<End> for Stop {
    fn from(end: End) -> Self {
        Self::End(end)
    }
}

impl From<io::Error> for Stop {
    fn from(error: io::Error) -> Self {
        Self::End(error.into())
    }
}

impl From<BackendError> for Stop {
    fn from(error: BackendError) -> Self {
        Self::Refused(ClientError::backend(&error))
    }
}

impl From<ClientError> for Stop {
    fn from(error: ClientError) -> Self {
        Self::Refused(error)
    }
}

// `Stopped` says why a wait has ended early: by a lost connection, a cancel request or a timeout.
impl From<Stopped> for Stop {
    fn from(stopped: Stopped) -> Self {
        if matches!(stopped, Stopped::Disconnected) {
            End::Done.into()
        } else {
            ClientError::stopped(&stopped).into()
        }
    }
}
