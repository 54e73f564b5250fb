//! The filters of the lists of transactions and of locks.

use super::ApiError;
use atone_protocol::Xid;
use atone_tc_server_node::leader::Record;
use atone_tc_server_raft::state::{Key, Millis, Transaction};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// The query parameters that the transaction list accepts.
pub(super) const PARAMETERS: [&str; 7] =
    ["status", "name", "account", "search", "older_than_ms", "newer_than_ms", "limit"];

/// The conditions of the transaction list. The status is not among them, because the caller selects by it from an index.
pub(super) struct Filter {
    /// A part of the name, in lower case.
    name: Option<String>,
    account: Option<String>,
    /// The start of the xid, or a part of the name or of an account, in lower case.
    search: Option<String>,
    /// The range in which the transaction must have begun.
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

    /// Whether a transaction meets all conditions. `record` gives the sessions that have worked in it, with their accounts.
    pub(crate) fn matches(&self, xid: Xid, tx: &Transaction, record: &Record) -> bool {
        let has = |text: &str, part: &str| text.to_lowercase().contains(part);
        let found = |part: &String| {
            // An xid starts with its time, whose first digit is 0. Testing for that saves formatting each xid.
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

/// The conditions of the lock list, apart from the holder. A search applies them to every lock, so they allocate nothing.
pub(super) struct LockFilter<'a> {
    database: Option<&'a str>,
    table: Option<&'a str>,
    key: Option<&'a str>,
}

impl<'a> LockFilter<'a> {
    pub(super) fn new(parameters: &'a BTreeMap<String, String>) -> Self {
        let get = |name| parameters.get(name).map(String::as_str);
        Self { database: get("database"), table: get("table"), key: get("key") }
    }

    pub(super) fn matches(&self, resource: &str, key: &Key) -> bool {
        self.database.is_none_or(|wanted| wanted == resource)
            && self.table.is_none_or(|wanted| is_table(wanted, key))
            && self.key.is_none_or(|wanted| is_key(wanted, key.shown()))
    }
}

/// Whether an operator's text means a key's table. It may lack the schema, or have the index as a lock error does: `shop.stock.PRIMARY`.
fn is_table(wanted: &str, key: &Key) -> bool {
    let table = key.table();
    wanted == table
        || table.split_once('.').is_some_and(|(_, name)| name == wanted)
        || wanted.strip_prefix(table).and_then(|rest| rest.strip_prefix('.')) == Some(key.index())
}

/// Whether an operator's text means a key that is shown as `shown`. The quotes around a text value may be left out.
fn is_key(wanted: &str, shown: &str) -> bool {
    wanted == shown || shown.contains('\'') && unquoted(wanted).eq(unquoted(shown))
}

/// The bytes of a key without quotes, backslashes, and the space after each comma.
fn unquoted(key: &str) -> impl Iterator<Item = u8> {
    let mut follows_comma = false;
    key.bytes().filter(|byte| !b"'\\".contains(byte)).filter(move |byte| {
        let is_kept = !(follows_comma && *byte == b' ');
        follows_comma = *byte == b',';
        is_kept
    })
}

#[cfg(test)]
mod tests {
    use super::is_key;

    #[test]
    fn a_text_key_is_found_with_or_without_its_quotes() {
        for (wanted, shown) in
            [("lamp", "'lamp'"), ("'lamp'", "'lamp'"), ("7,lamp", "7, 'lamp'"), ("it's", "'it''s'")]
        {
            assert!(is_key(wanted, shown), "{wanted}");
        }
        assert!(!is_key("lam", "'lamp'") && !is_key("7", "7, 'lamp'") && !is_key("'7'", "7"));
    }
}
