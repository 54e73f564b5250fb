//! Counts the writing HTTP requests that matched no route, for the report of `atone coverage`.
//!
//! A *route* of the HTTP gateway names the requests that get a global transaction. A request whose route was forgotten runs
//! without one, and nothing else would show that.

use atone_protocol::{
    activity::truncate,
    coverage::{CoverageEntry, MAX_ENTRIES},
};
use dashmap::DashMap;
use hyper::Method;
use std::{net::SocketAddr, time::Instant};

/// A longer path segment is taken for a token or a generated name.
const MAX_SEGMENT: usize = 24;
/// The entry for the requests that find the list full.
const OTHERS: &str = "(others)";

/// The counts of one tenant's gateways since the proxy started.
#[derive(Default)]
pub struct UnroutedRequests {
    /// By the gateway's address and the request's [`pattern`].
    counts: DashMap<(SocketAddr, String), Count>,
}

struct Count {
    requests: u64,
    last: Instant,
}

impl UnroutedRequests {
    /// Counts a request, given as its [`pattern`].
    pub(super) fn count(&self, gateway: SocketAddr, pattern: String) {
        let mut key = (gateway, pattern);
        if !self.counts.contains_key(&key) && self.counts.len() >= MAX_ENTRIES {
            key.1 = OTHERS.to_owned();
        }
        let mut count = self.counts.entry(key).or_insert(Count { requests: 0, last: Instant::now() });
        count.requests += 1;
        count.last = Instant::now();
    }

    pub fn list(&self) -> Vec<CoverageEntry> {
        let entries = self.counts.iter().map(|found| CoverageEntry {
            resource: found.key().0.to_string(),
            request: found.key().1.clone(),
            untagged: found.requests,
            idle_ms: found.last.elapsed().as_millis() as u64,
            ..CoverageEntry::default()
        });
        entries.collect()
    }
}

/// A request in the form of a route, without its ids: `PUT /v1/orders/17` becomes `PUT /v1/orders/*`.
pub(super) fn pattern(method: &Method, path: &str) -> String {
    let is_name = |segment: &str| {
        let is_version = segment.strip_prefix('v').is_some_and(|number| number.parse::<u8>().is_ok());
        let is_word = segment.bytes().all(|byte| byte.is_ascii_alphabetic() || b"-_.".contains(&byte));
        is_version || (is_word && segment.len() <= MAX_SEGMENT)
    };
    let segments = path.split('/').map(|segment| if is_name(segment) { segment } else { "*" });
    truncate(format!("{method} {}", Vec::from_iter(segments).join("/")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_and_addresses_are_left_out() {
        assert_eq!(pattern(&Method::PUT, "/v1/orders/17/pay"), "PUT /v1/orders/*/pay");
        assert_eq!(pattern(&Method::POST, "/users/ann@example.com"), "POST /users/*");
    }

    #[test]
    fn a_full_list_stays_bounded_and_loses_no_count() {
        let requests = UnroutedRequests::default();
        let gateway = "127.0.0.1:80".parse().unwrap();
        (0..2 * MAX_ENTRIES).for_each(|number| requests.count(gateway, number.to_string()));
        let list = requests.list();
        assert_eq!(list.len(), MAX_ENTRIES + 1);
        assert_eq!(list.iter().map(|entry| entry.untagged).sum::<u64>(), 2 * MAX_ENTRIES as u64);
    }
}
