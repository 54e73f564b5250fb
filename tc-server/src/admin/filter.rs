//! The filters of the transaction list.

use super::ApiError;
use atone_protocol::Xid;
use atone_tc_server_node::leader::Record;
use atone_tc_server_raft::state::{Millis, Transaction};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

pub(super) const PARAMETERS: [&str; 7] =
    ["status", "name", "account", "search", "older_than_ms", "newer_than_ms", "limit"];

/// All conditions but the status, which has indexes.
pub(super) struct Filter {
    /// A part of the name, in lower case.
    name: Option<String>,
    account: Option<String>,
    /// The start of the xid, or a part of the name or of an account, in lower case.
    search: Option<String>,
    begun: RangeInclusive<Millis>,
}

impl Filter {
    pub(crate) fn new(parameters: &BTreeMap<String, String>, now: Millis) -> Result<Self, ApiError> {
        let ago = |name: &str, default| match parameters.get(name) {
            None => Ok(default),
            Some(text) => text
                .parse()
                .map(|age| now.saturating_sub(age))
                .map_err(|_| ApiError::bad(format!("{name} '{text}' is not a number of milliseconds"))),
        };
        Ok(Self {
            name: parameters.get("name").map(|text| text.to_lowercase()),
            account: parameters.get("account").cloned(),
            search: parameters.get("search").map(|text| text.trim().to_lowercase()),
            begun: ago("newer_than_ms", 0)?..=ago("older_than_ms", Millis::MAX)?,
        })
    }

    pub(crate) fn matches(&self, xid: Xid, tx: &Transaction, record: &Record) -> bool {
        let has = |text: &str, part: &str| text.to_lowercase().contains(part);
        let found = |part: &String| {
            let of_xid = part.starts_with('0') && xid.to_string().to_lowercase().starts_with(part);
            of_xid || has(&tx.name, part) || record.origins(tx).any(|origin| has(&origin.account, part))
        };
        self.begun.contains(&tx.begun_at)
            && self.name.as_ref().is_none_or(|part| has(&tx.name, part))
            && self
                .account
                .as_ref()
                .is_none_or(|name| record.origins(tx).any(|origin| origin.account == *name))
            && self.search.as_ref().is_none_or(found)
    }
}
