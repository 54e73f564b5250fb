//! Converts the messages about a database's servers between their domain types and their protobuf types (`wire`).
//!
//! With these messages, proxies and the leader agree on which server is a database's primary. The domain types are documented in
//! `crate::primaries`.

use super::number;
use crate::primaries::{Contents, Evidence, Maintainer, Progress, Standing, Verdict};
use crate::{BranchId, Lineage, Resource, wire};

impl From<Resource> for wire::Resource {
    fn from(Resource { name, primary, lineage, address, evidence, settings }: Resource) -> Self {
        let Evidence { history, unusable, round } = evidence;
        let settings = settings.into_iter().collect();
        Self { name, primary, lineage: number(lineage), address, history, unusable, round, settings }
    }
}

impl From<wire::Resource> for Resource {
    fn from(resource: wire::Resource) -> Self {
        let wire::Resource { name, primary, lineage, address, history, unusable, round, settings } = resource;
        let evidence = Evidence { history, unusable, round };
        let settings = settings.into_iter().collect();
        Self { name, primary, lineage: Lineage::new(lineage), address, evidence, settings }
    }
}

impl From<Verdict> for wire::Verdict {
    fn from(Verdict { resource, server, standing, lost_commits, progress }: Verdict) -> Self {
        // The wire has no enum for the standing. A round means undecided, a reason means refused, and neither means primary.
        let (refusal, round) = match standing {
            Standing::Primary => (String::new(), None),
            Standing::Undecided(round) => (String::new(), Some(round)),
            Standing::Refused(why) => (why, None),
        };
        Self { resource, server, refusal, round, lost_commits, progress }
    }
}

impl From<wire::Verdict> for Verdict {
    fn from(
        wire::Verdict { resource, server, refusal, round, lost_commits, progress }: wire::Verdict,
    ) -> Self {
        let standing = match round {
            Some(round) => Standing::Undecided(round),
            None if refusal.is_empty() => Standing::Primary,
            None => Standing::Refused(refusal),
        };
        Self { resource, server, standing, lost_commits, progress }
    }
}

impl From<Maintainer> for Option<wire::maintainer::Proxy> {
    fn from(maintainer: Maintainer) -> Self {
        match maintainer {
            Maintainer::Unassigned => None,
            Maintainer::This => Some(wire::maintainer::Proxy::IsReceiver(true)),
            Maintainer::Other(number) => Some(wire::maintainer::Proxy::Other(number)),
        }
    }
}

impl From<Option<wire::maintainer::Proxy>> for Maintainer {
    fn from(proxy: Option<wire::maintainer::Proxy>) -> Self {
        match proxy {
            None | Some(wire::maintainer::Proxy::IsReceiver(false)) => Self::Unassigned,
            Some(wire::maintainer::Proxy::IsReceiver(true)) => Self::This,
            Some(wire::maintainer::Proxy::Other(number)) => Self::Other(number),
        }
    }
}

impl From<Contents> for wire::Contents {
    fn from(Contents { resource, server, machine, progress, round, branches }: Contents) -> Self {
        let key =
            |(xid, id): (crate::Xid, BranchId)| wire::BranchKey { xid: xid.to_string(), id: id.as_u64() };
        Self { resource, server, machine, progress, round, branches: branches.into_iter().map(key).collect() }
    }
}

impl From<wire::Contents> for Contents {
    fn from(wire::Contents { resource, server, machine, progress, round, branches }: wire::Contents) -> Self {
        // An xid that cannot be parsed belongs to no transaction of the coordinator, so it is left out.
        let key = |key: wire::BranchKey| Some((key.xid.parse().ok()?, BranchId::new(key.id)));
        Self {
            resource,
            server,
            machine,
            progress,
            round,
            branches: branches.into_iter().filter_map(key).collect(),
        }
    }
}

impl From<Progress> for wire::Progress {
    fn from(Progress { resource, server, time, is_lost }: Progress) -> Self {
        Self { resource, server, time, is_lost }
    }
}

impl From<wire::Progress> for Progress {
    fn from(wire::Progress { resource, server, time, is_lost }: wire::Progress) -> Self {
        Self { resource, server, time, is_lost }
    }
}
