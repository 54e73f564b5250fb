//! Keys that have only one valid value, which is also what applies without them.
//!
//! Their other values were unsafe. A file that has one is refused with the settings to use instead, so that its meaning never
//! changes silently.

use serde::Deserialize;

/// The line `defaults = "0.7"`, or the flag `--defaults 0.7`.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(try_from = "toml::Value")]
pub(crate) struct Defaults;

impl Defaults {
    pub(crate) fn parse(name: &str) -> Result<Self, String> {
        match name {
            "0.7" => Ok(Self),
            "0.6" => Err(
                "the defaults of 0.6 are no longer supported, because they let a transaction commit half; remove this \
                 setting. If an application needs one of their values, set commit_by = \"anyone\" at the top of the file, \
                 or strict = false or trusted_owners in its [[database]]"
                    .to_owned(),
            ),
            _ => Err(format!("unknown defaults '{name:.20}'; remove this setting")),
        }
    }
}

impl TryFrom<toml::Value> for Defaults {
    type Error = String;

    fn try_from(value: toml::Value) -> Result<Self, String> {
        Self::parse(
            value
                .as_str()
                .ok_or("the only valid value is \"0.7\", in quotes; you can remove this setting")?,
        )
    }
}

/// The line `always_run_as_owner = true`.
#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
#[serde(try_from = "bool")]
pub(crate) struct AlwaysRunAsOwner;

impl TryFrom<bool> for AlwaysRunAsOwner {
    type Error = &'static str;

    fn try_from(value: bool) -> Result<Self, Self::Error> {
        if !value {
            return Err(
                "false is no longer supported, because a table's owner could gain the service account's privileges; \
                 remove this setting. Then run the grants that atone doctor prints, or list the owners in trusted_owners",
            );
        }
        Ok(Self)
    }
}
