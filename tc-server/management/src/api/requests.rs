//! Request bodies. A coordinator refuses unknown fields, so the CLI must omit a new field unless the user sets it.
//!
//! The handlers check for required fields, so that an error can say what to send.
//!
//! Besides database branches, the coordinator drives calls to a *target*, which is a configured HTTP service or broker:
//!
//! * For a *TCC* branch (try, confirm, cancel), it calls the path `confirm` after a commit, and `cancel` after a rollback.
//! * For a *saga*, it calls each step's `action` in order. After a failure, it reverses the steps with `compensate`.
//! * A *message* is stored in a database, and is delivered to its target after the commit.
//!
//! A *tenant* is a group of proxies or databases that sees only its own transactions. The `///` comments here become the
//! descriptions in the API's schema. The `//` comments do not.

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

// A transaction is in doubt if the coordinators may have lost its decision, because most of them have lost their data.
/// Decides a transaction that is in doubt. `outcome` and `reason` are required.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct InDoubtBody {
    pub outcome: Option<OperatorDecision>,
    pub reason: String,
    /// The name for the audit log.
    pub by: String,
}

// An operator's choice for a branch that cannot finish by itself, such as one whose undo has met a dirty write. A token is the
// client's API credential, whose name can stand in for `by`.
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

// `refused_servers` is a list in the health report. It has the servers that a proxy reaches, but that the coordinator does not
// accept as the primary.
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
