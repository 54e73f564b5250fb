//! The primaries that the proxy's probes found: which to name in a hello, and which were just reported.

use crate::Lineage;
use crate::messages::Resource;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// A hello names a primary only if it was probed this recently. An older one may have been replaced.
const MAX_AGE: Duration = Duration::from_secs(3);
/// Minimum interval between reports of an unchanged primary.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);

struct PrimaryInfo {
    lineage: Option<Lineage>,
    address: String,
    primary: String,
    at: Instant,
    reported_at: Instant,
}

/// Keyed by resource name.
pub(super) struct Primaries(Mutex<BTreeMap<String, PrimaryInfo>>);

impl Primaries {
    pub(super) fn new(resources: &[Resource]) -> Self {
        let primaries = Self(Mutex::default());
        primaries.serve(resources);
        primaries
    }

    /// Replaces all resources with these, which were just probed.
    pub(super) fn serve(&self, resources: &[Resource]) {
        let now = Instant::now();
        let info = |r: &Resource| {
            let (lineage, address, primary) = (r.lineage, r.address.clone(), r.primary.clone());
            (r.name.clone(), PrimaryInfo { lineage, address, primary, at: now, reported_at: now })
        };
        *self.infos() = resources.iter().map(info).collect();
    }

    fn infos(&self) -> MutexGuard<'_, BTreeMap<String, PrimaryInfo>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a probe's result. Returns whether to report it.
    pub(super) fn seen(&self, now: Instant, resource: &str, primary: &str) -> bool {
        let mut infos = self.infos();
        match infos.get_mut(resource) {
            Some(info) if info.primary == primary => {
                info.at = now;
                let report = now.duration_since(info.reported_at) >= REPORT_INTERVAL;
                if report {
                    info.reported_at = now;
                }
                report
            }
            Some(info) => {
                (info.primary, info.at, info.reported_at) = (primary.to_owned(), now, now);
                true
            }
            None => false,
        }
    }

    /// All resources for a hello, each with its primary if that was probed recently.
    pub(super) fn now(&self, now: Instant) -> Vec<Resource> {
        let fresh = |info: &PrimaryInfo| {
            if now.duration_since(info.at) < MAX_AGE { info.primary.clone() } else { String::new() }
        };
        self.infos()
            .iter()
            .map(|(name, info)| Resource {
                name: name.clone(),
                primary: fresh(info),
                lineage: info.lineage,
                address: info.address.clone(),
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hello_names_no_primary_of_long_ago() {
        let resource = |primary: &str| Resource {
            name: "orders".into(),
            primary: primary.into(),
            lineage: Lineage::new(7),
            address: "db1:3306".into(),
        };
        let primaries = Primaries::new(&[resource("p1")]);
        let start = Instant::now();
        assert_eq!(primaries.now(start), [resource("p1")]);
        assert!(!primaries.seen(start, "orders", "p1"), "just told");
        assert!(primaries.seen(start, "orders", "p2"));
        let later = start + REPORT_INTERVAL;
        assert!(primaries.seen(later, "orders", "p2"));
        assert_eq!(primaries.now(later), [resource("p2")]);
        assert_eq!(primaries.now(later + MAX_AGE), [resource("")]);
    }
}
