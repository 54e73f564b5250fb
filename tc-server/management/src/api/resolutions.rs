//! The bodies of `/v1/resolutions`.
//!
//! A *direct write* changes a row without the proxy, and can block the rollback of a branch that has written that row. A
//! *resolution* is an operator's way to finish such a branch. It takes two requests: a preview, which returns a code, and the
//! same request with that code, which applies it. The route `…/branches/{branch}/resolve` instead resolves one branch without a
//! preview.
//!
//! A preview shows each column's value in the before image, in the after image and now. Its `becomes` is the value that the
//! resolution would leave. The *lasting record* is the list of applied resolutions, which each database keeps.

use super::BranchRows;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What to do about the direct writes that block a rollback.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum RemedyName {
    /// Overwrites them in the columns that the branch has changed.
    Restore,
    /// Subtracts from each numeric column what the branch has added to it.
    Difference,
    /// Undoes nothing.
    KeepCurrent,
}

/// Previews a resolution, or applies one. It needs `how`, and exactly one of `xid`, `table` and `all`.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ResolutionBody {
    pub how: Option<RemedyName>,
    /// Resolves this transaction.
    pub xid: Option<String>,
    /// With `xid`: only this blocked branch, and the older ones of its database.
    pub branch: Option<String>,
    /// Resolves the blocked transactions that hold rows of this table, with or without its schema.
    pub table: Option<String>,
    /// Resolves all blocked transactions.
    pub all: bool,
    /// The `code` of a preview. Without it nothing is changed. With it, `reason` and `by` are needed as for any resolution.
    pub confirm: Option<String>,
    pub reason: String,
    /// The name for the audit log.
    pub by: String,
}

/// A preview, or what has come of it.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ResolutionPlan {
    /// Stands for exactly these branches and rows.
    pub code: String,
    /// False for a preview.
    pub applied: bool,
    pub branches: Vec<PlannedBranch>,
}

/// One branch of a resolution.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PlannedBranch {
    /// The request's `how`, or `undo` for an older branch that needs no more.
    pub how: String,
    /// Why it stays blocked, or empty.
    pub obstacle: String,
    /// Its rows. Their columns also have `becomes`.
    pub rows: BranchRows,
}

/// The lasting record, newest first.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RecordedResolutions {
    pub resolutions: Vec<RecordedResolution>,
    /// The databases whose record could not be read, each with the reason.
    pub missing: Vec<String>,
}

/// One branch that was finished although its rows had been changed directly.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RecordedResolution {
    pub at: String,
    pub xid: String,
    pub branch: String,
    pub resource: String,
    /// `restore`, `difference` or `keep-current`. `undo` if the direct writes had changed only other columns.
    pub how: String,
    /// The operator, if the resolution had a preview. The audit log has the others.
    pub by: String,
    pub reason: String,
    /// The first rows that were changed directly, in words.
    pub direct_writes: String,
    /// Only in the list for one transaction.
    pub rows: Option<BranchRows>,
}
