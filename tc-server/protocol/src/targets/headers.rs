//! The headers that a configuration or a client adds to the calls of a target. A *target* is an HTTP service or a broker that
//! receives the coordinator's TCC calls, saga steps or messages.

use crate::activity::TraceParent;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

const MAX_HEADERS: usize = 32;
/// The most bytes in all names and values.
const MAX_BYTES: usize = 16 << 10;
const TRACEPARENT: &str = "traceparent";
/// The headers that cannot be set. They address or frame a request, or describe one connection (RFC 9110, section 7.6.1).
const RESERVED: &str = "host content-length expect connection keep-alive proxy-authenticate proxy-authorization \
    proxy-connection te trailer transfer-encoding upgrade";

/// Values by name. A value may be a secret, so neither `Debug` nor an error shows it.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Headers(BTreeMap<String, String>);

impl Headers {
    /// Fails if one of them must not be sent.
    pub fn check(&self) -> Result<(), String> {
        if self.0.len() > MAX_HEADERS || self.bytes() > MAX_BYTES {
            return Err(format!("headers: at most {MAX_HEADERS}, with {MAX_BYTES} bytes in all"));
        }
        let mut seen = BTreeSet::new();
        for (name, value) in self.iter() {
            let is_token = name.chars().all(|c| c.is_ascii_alphanumeric() || "!#$%&'*+-.^_`|~".contains(c));
            if !is_token || !(1..=128).contains(&name.len()) {
                return Err("headers: a name has 1 to 128 letters, digits, '-', '_' and '.'".into());
            }
            let lower = name.to_ascii_lowercase();
            if lower.starts_with("atone-") || RESERVED.split(' ').any(|reserved| reserved == lower) {
                return Err(format!("headers: {name} cannot be set"));
            }
            if value.chars().any(char::is_control) {
                return Err(format!(
                    "headers: the value of {name} has a line break or another control character"
                ));
            }
            if !seen.insert(lower) {
                return Err(format!("headers: {name} is given twice"));
            }
        }
        Ok(())
    }

    /// The names and values.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The size of the names and values.
    pub fn bytes(&self) -> usize {
        self.iter().map(|(name, value)| name.len() + value.len()).sum()
    }

    /// Adds a header, unless there is one with this name in any case.
    pub fn add(&mut self, name: &str, value: &str) {
        if !self.0.keys().any(|known| known.eq_ignore_ascii_case(name)) {
            self.0.insert(name.to_owned(), value.to_owned());
        }
    }

    /// Adds the W3C header `traceparent`, which links the call to the application's trace. It does nothing if the value is
    /// invalid, or if that header is set already.
    pub fn add_trace(&mut self, traceparent: &str) {
        if let Some(parent) = TraceParent::parse(traceparent) {
            self.add(TRACEPARENT, &parent.to_string());
        }
    }
}

impl FromIterator<(String, String)> for Headers {
    fn from_iter<I: IntoIterator<Item = (String, String)>>(pairs: I) -> Self {
        Self(pairs.into_iter().collect())
    }
}

impl fmt::Debug for Headers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.keys()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_never_shows_the_value() {
        let one = |name: &str, value: &str| Headers::from_iter([(name.to_owned(), value.to_owned())]);
        assert_eq!(one("Authorization", "Bearer sesame").check(), Ok(()));
        let names = ["HOST", "Transfer-Encoding", "Proxy-Connection", "atone-Barrier", "", "Key: sesame"]
            .map(|name| one(name, "sesame"));
        let values =
            ["sesame\r\nA: b", "sesame\u{1}", &"sesame".repeat(3_000)].map(|value| one("Key", value));
        for headers in names.iter().chain(&values) {
            assert!(!headers.check().unwrap_err().contains("sesame"));
        }
        assert_eq!(format!("{:?}", values[0]), r#"["Key"]"#);
    }
}
