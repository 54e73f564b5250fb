//! The report of `atone coverage`, which counts writes with and without an xid. It finds the writes that a rollback would miss.
//!
//! A *resource* is a database under its configured name. A *gateway* is the proxy's HTTP listener, which runs each request that
//! matches one of its routes in a global transaction.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The writes that the connected proxies have counted since they started. Tables with untagged writes come first.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Coverage {
    pub tables: Vec<TableCoverage>,
    /// Empty if a filter is given.
    pub unrouted_requests: Vec<UnroutedRequest>,
    /// The proxies that did not reply.
    pub missing_proxies: Vec<String>,
}

/// Successful requests with a writing method that matched no route of a gateway, and so ran without a transaction.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct UnroutedRequest {
    /// The gateway's `listen` address.
    pub gateway: String,
    /// The method and the path, with `*` for each segment that looks like an id.
    pub request: String,
    pub count: u64,
    /// The time since the last one.
    pub idle_ms: u64,
}

/// The writes to a table that global transactions use.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct TableCoverage {
    pub resource: String,
    /// Lowercase and without its schema. Empty for statements that name no table.
    pub table: String,
    #[serde(flatten)]
    pub counts: WriteCounts,
    pub statements: Vec<StatementCoverage>,
}

/// One statement of one account.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct StatementCoverage {
    pub account: String,
    /// Without literals. Empty for the statements that found a proxy's list full.
    pub statement: String,
    #[serde(flatten)]
    pub counts: WriteCounts,
    /// The time since it was last sent.
    pub idle_ms: u64,
}

/// How often statements were sent.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct WriteCounts {
    /// In a global transaction.
    pub tagged: u64,
    /// Outside one. No rollback undoes these.
    pub untagged: u64,
    /// Refused by the proxy.
    pub refused: u64,
}
