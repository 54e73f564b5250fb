//! Request bodies. A coordinator refuses unknown fields, so the CLI must omit a new field unless the user sets it.
//!
//! The handlers check for required fields, so that an error can say what to send.

use atone_protocol::targets::Headers;
use atone_tc_server_raft::state::Resolution;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

/// Begins a global transaction.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct BeginBody {
    pub name: String,
    pub timeout_ms: Option<u64>,
    /// A write that fails because of Atone prevents the commit, unless it is repeated. Without it, each database's key `strict` decides, which is true by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub strict: Option<bool>,
    pub tenant: String,
    /// The name for the audit log.
    pub by: String,
}

/// Who commits, rolls back or kills, and why.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct DecideBody {
    pub reason: String,
    /// The name for the audit log.
    pub by: String,
}

/// An operator's decision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, clap::ValueEnum)]
// The OpenAPI document has published it under this name.
#[serde(rename = "Verdict", rename_all = "lowercase")]
pub enum OperatorDecision {
    Commit,
    Rollback,
}

/// Decides a transaction that is in doubt. `outcome` and `reason` are required.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct InDoubtBody {
    pub outcome: Option<OperatorDecision>,
    pub reason: String,
    /// The name for the audit log.
    pub by: String,
}

/// Resolves a branch. All fields are required, but a token makes `by` optional.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ResolveBody {
    pub how: Option<Resolution>,
    pub reason: String,
    /// The name for the audit log.
    pub by: String,
}

/// Registers a TCC branch. Only `headers` and `payload` are optional.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct BranchBody {
    pub target: String,
    pub confirm: String,
    pub cancel: String,
    /// Further headers of each call.
    #[schemars(with = "std::collections::BTreeMap<String, String>")]
    pub headers: Headers,
    /// The body of each call. A string is sent as its content.
    #[schemars(with = "Option<serde_json::Value>")]
    pub payload: Option<Box<RawValue>>,
}

/// Starts a saga. `steps` is required.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct SagaBody {
    pub steps: Vec<StepBody>,
    /// A repeated request with this id starts no second saga.
    pub id: Option<String>,
    pub name: Option<String>,
    pub timeout_ms: Option<u64>,
    /// Whether to wait for the outcome.
    pub wait: bool,
    /// Further headers of each call.
    #[schemars(with = "std::collections::BTreeMap<String, String>")]
    pub headers: Headers,
    pub tenant: String,
}

/// A step of a saga.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct StepBody {
    pub target: String,
    pub action: String,
    #[serde(default)]
    pub compensate: String,
    /// The body of each call. A string is sent as its content.
    #[schemars(with = "Option<serde_json::Value>")]
    pub payload: Option<Box<RawValue>>,
}

/// Retries messages that were given up. `id` or `target` is required.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct RetryBody {
    pub id: String,
    pub target: String,
    pub reason: String,
    /// The name for the audit log.
    pub by: String,
}

/// Names a database's primary.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct PrimaryBody {
    /// Required: an address or identity from `refused_servers`.
    pub server: String,
    pub reason: String,
    /// The name for the audit log.
    pub by: String,
}

/// The nodes to add to a cluster.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct NodesBody {
    /// `host:port` of each.
    pub nodes: Vec<String>,
    /// The name for the audit log.
    pub by: String,
}

/// Transfers leadership, or removes a node.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct LeaderBody {
    /// The new leader. A removal ignores it.
    pub node: Option<u64>,
    /// The name for the audit log.
    pub by: String,
}
