//! The modes of the comparison with Seata: what runs the transactions, and where its proxy is.

use std::fmt;

/// The ending of a mode's name that puts its proxy or relay beside the application.
pub(crate) const BESIDE: &str = "-beside";

/// What runs the transactions.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum System {
    Local,
    Xa,
    XaRelay,
    Seata(SeataStore),
    SeataOnAtone,
    Atone(AtoneClient),
}

/// Where Seata's server keeps its transactions.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SeataStore {
    /// Seata's default. The server answers before its log is on the disk.
    File,
    FlushedFile,
    Database,
}

/// How the application uses Atone's proxy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum AtoneClient {
    Tags,
    Session,
    JavaPackage,
    /// Tags with `mode = "xa"`. The other clients need a proxy without that setting.
    XaTags,
}

impl System {
    pub(crate) const ALL: [Self; 11] = [
        Self::Local,
        Self::Xa,
        Self::XaRelay,
        Self::Seata(SeataStore::File),
        Self::Seata(SeataStore::FlushedFile),
        Self::Seata(SeataStore::Database),
        Self::SeataOnAtone,
        Self::Atone(AtoneClient::Tags),
        Self::Atone(AtoneClient::Session),
        Self::Atone(AtoneClient::JavaPackage),
        Self::Atone(AtoneClient::XaTags),
    ];

    /// The system's name on the command line and in the load generator.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Local => "local",
            Self::Xa => "xa",
            Self::XaRelay => "xa-relay",
            Self::Seata(SeataStore::File) => "seata",
            Self::Seata(SeataStore::FlushedFile) => "seata-sync",
            Self::Seata(SeataStore::Database) => "seata-db",
            Self::SeataOnAtone => "seata-on-atone",
            Self::Atone(AtoneClient::Tags) => "atone",
            Self::Atone(AtoneClient::Session) => "atone-session",
            Self::Atone(AtoneClient::JavaPackage) => "atone-java",
            Self::Atone(AtoneClient::XaTags) => "atone-xa",
        }
    }

    pub(crate) fn uses_seata_client(self) -> bool {
        matches!(self, Self::Seata(_) | Self::SeataOnAtone)
    }

    /// Whether statements pass Atone's proxy or a relay.
    pub(crate) fn is_proxied(self) -> bool {
        matches!(self, Self::Atone(_) | Self::XaRelay)
    }

    /// Whether the report gives each mode's throughput as a multiple of this system's.
    pub(crate) fn is_baseline(self) -> bool {
        matches!(self, Self::Seata(_) | Self::XaRelay)
    }
}

/// One entry of `--modes`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Setup {
    pub system: System,
    /// Whether the proxy or relay runs beside the application, so that the link between them has no delay.
    pub is_beside: bool,
}

impl fmt::Display for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.system.name(), if self.is_beside { BESIDE } else { "" })
    }
}
