//! The databases that proxies serve.
//!
//! A *resource* is a database under its name in the proxy's configuration. A *loss* is a failover or a restore in which it has
//! lost commits.
//!
//! The *primary* is the database's writable server. A database is `checking` while the leader finds out from the proxies which
//! server that is and logs it, or checks whether a restore has lost commits.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The databases that a proxy has served, and that no operator has retired, by name.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Databases {
    pub databases: Vec<Database>,
}

/// One database.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Database {
    pub resource: String,
    /// `served`, `checking` while its primary is being decided or compared, or `unserved` if no proxy reaches its primary.
    pub state: String,
    /// The identity of its primary.
    pub primary: String,
    /// The addresses at which proxies reach the primary.
    pub addresses: Vec<String>,
    /// The connected proxies that serve it.
    pub proxies: Vec<String>,
    /// The numbers of its losses that no operator has acknowledged.
    pub open_losses: Vec<u64>,
}
