//! Mutual TLS between proxies and nodes. One CA issues all certificates, and each certificate states its
//! holder's role.
//!
//! [`Tls`] holds a program's certificate and builds client and server configurations from it. [`channel`]
//! connects to a node. [`Peer`] identifies the other end. The coordinator opens the ports and decides what a
//! peer may do.

mod connect;
mod errors;
mod files;
mod loaded;
mod peer;

pub use connect::{channel, reason};
pub use errors::{day, explain};
pub use files::{Files, TlsError};
pub use peer::{Peer, only_nodes, only_proxies, tenant};

use loaded::{Loaded, Stamp};
use std::sync::{Arc, Mutex, PoisonError};
use tokio_rustls::rustls::{ClientConfig, ServerConfig};

/// A program's certificate, private key and trusted CA. Renewed files are reloaded for the next connection,
/// without a restart.
pub struct Tls {
    files: Files,
    /// The files' stamp when they were last checked, and what was last loaded from them. The stamp changes when a file does.
    now: Mutex<(Stamp, Arc<Loaded>)>,
}

// Not derived, because it holds a private key.
impl std::fmt::Debug for Tls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tls").field("files", &self.files).finish_non_exhaustive()
    }
}

impl Tls {
    /// Loads the files, for any role.
    pub fn load(files: &Files) -> Result<Arc<Self>, TlsError> {
        let stamp = Stamp::of(files);
        let loaded = Loaded::read(files)?;
        loaded.warn(files);
        Ok(Arc::new(Self { files: files.clone(), now: Mutex::new((stamp, Arc::new(loaded))) }))
    }

    /// Loads the files and requires a node certificate.
    pub fn of_node(files: &Files) -> Result<Arc<Self>, TlsError> {
        let tls = Self::load(files)?;
        match tls.peer() {
            Peer::Node => Ok(tls),
            Peer::Proxy { .. } | Peer::Anonymous => {
                Err(files.role("a proxy certificate", "atone certs node"))
            }
        }
    }

    /// Loads the files and requires a proxy certificate.
    pub fn of_proxy(files: &Files) -> Result<Arc<Self>, TlsError> {
        let tls = Self::load(files)?;
        match tls.peer() {
            Peer::Proxy { .. } => Ok(tls),
            Peer::Node | Peer::Anonymous => Err(files.role("a node certificate", "atone certs proxy")),
        }
    }

    /// The role in its own certificate.
    pub fn peer(&self) -> Peer {
        self.current().holder.peer.clone()
    }

    /// The Unix time at which its certificate or the CA certificate expires.
    pub fn expires(&self) -> i64 {
        self.current().expires
    }

    /// The configuration for the gRPC port, which requires a client certificate.
    pub fn for_peers(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.current().peers)
    }

    /// The configuration for the HTTP port, where clients use tokens instead of certificates.
    pub fn for_operators(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.current().operators)
    }

    /// The configuration for connecting to a node.
    pub fn for_nodes(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.current().nodes)
    }

    /// The loaded files. They are read again if they have changed.
    fn current(&self) -> Arc<Loaded> {
        let mut now = self.now.lock().unwrap_or_else(PoisonError::into_inner);
        let stamp = Stamp::of(&self.files);
        if now.0 != stamp {
            // Recorded even if loading fails: only some files may be new yet, and the rest will change the
            // stamp again.
            now.0 = stamp;
            match Loaded::read(&self.files) {
                Ok(loaded) if loaded.holder.peer != now.1.holder.peer => {
                    tracing::error!("certificate reload failed, keeping the old one: the role has changed");
                }
                Ok(loaded) => {
                    tracing::info!("certificate reloaded; new connections use it");
                    loaded.warn(&self.files);
                    now.1 = Arc::new(loaded);
                }
                Err(error) => tracing::error!("certificate reload failed, keeping the old one: {error}"),
            }
        }
        Arc::clone(&now.1)
    }
}

/// Makes aws-lc-rs the default of rustls. Call it before using a library that takes the default: the Kafka client links
/// a second provider, and rustls panics if it has to choose.
pub fn install_provider() {
    // This fails only if it was installed before.
    let _ = tokio_rustls::rustls::crypto::aws_lc_rs::default_provider().install_default();
}
