//! The key `defaults`, which chooses the values of the keys that a configuration leaves out.
//!
//! It works as Rust's editions do. A set of defaults is named after the release that introduced it and never changes, so an
//! upgrade does not change what a configuration means. A key that is given wins over every set.

use super::Isolation;
use serde::Deserialize;

/// Who may commit a global transaction over SQL. An operator always may, over the HTTP API.
#[derive(Debug, Deserialize, Clone, Copy, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum CommitBy {
    /// Any account that knows the xid.
    Anyone,
    /// Only the account that began the transaction, on the same database.
    Creator,
}

/// The values in which the sets differ.
pub(super) struct DefaultValues {
    pub isolation: Isolation,
    pub commit_by: CommitBy,
    pub always_run_as_owner: bool,
    /// Whether a global transaction is strict unless it opts out.
    pub strict: bool,
}

/// A set of default values.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(try_from = "toml::Value")]
pub enum Defaults {
    /// The defaults of all releases up to 0.6. A configuration without the key has these.
    #[default]
    V0_6,
    /// The safe value of each setting.
    V0_7,
}

impl Defaults {
    /// The set for new configurations.
    pub const LATEST: Self = Self::V0_7;

    /// The value of the key.
    pub fn name(self) -> &'static str {
        match self {
            Self::V0_6 => "0.6",
            Self::V0_7 => "0.7",
        }
    }

    pub(super) fn values(self) -> DefaultValues {
        match self {
            Self::V0_6 => DefaultValues {
                isolation: Isolation::ReadSpeculative,
                commit_by: CommitBy::Anyone,
                always_run_as_owner: false,
                strict: false,
            },
            Self::V0_7 => DefaultValues {
                isolation: Isolation::ReadChecked,
                commit_by: CommitBy::Creator,
                always_run_as_owner: true,
                strict: true,
            },
        }
    }

    pub(super) fn parse(name: &str) -> Result<Self, String> {
        [Self::V0_6, Self::V0_7].into_iter().find(|defaults| defaults.name() == name).ok_or_else(|| {
            format!("unknown defaults '{name:.20}'; use \"0.7\", or \"0.6\" for those of earlier releases")
        })
    }
}

impl TryFrom<toml::Value> for Defaults {
    type Error = String;

    fn try_from(value: toml::Value) -> Result<Self, String> {
        // As a number, 0.10 would equal 0.1.
        Self::parse(value.as_str().ok_or("put the value in quotes, as in defaults = \"0.7\"")?)
    }
}
