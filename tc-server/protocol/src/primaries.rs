//! What proxies and the leader exchange to tell a database's primary from its replicas and copies.

/// What a proxy knows about the server at its address, besides the identity.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Evidence {
    /// The servers found at the address so far, oldest first. Sent only in a hello.
    pub history: Vec<String>,
    /// The last one is read-only, or fails the proxy's checks.
    pub unusable: bool,
    /// The last [`Standing::Undecided`] received before the probe began.
    pub round: u64,
}

/// The leader's verdict on the server that a proxy has reported.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verdict {
    /// The resource name.
    pub resource: String,
    /// The server's identity.
    pub server: String,
    /// Whether it is the primary.
    pub standing: Standing,
}

/// Whether a server is the primary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Standing {
    /// It is.
    Primary,
    /// The leader needs a new probe, reported with this round.
    Undecided(u64),
    /// It is not, for this reason.
    Refused(String),
}
