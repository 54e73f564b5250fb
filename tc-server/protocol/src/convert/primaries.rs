//! Conversion of the messages about a database's servers.

use super::number;
use crate::primaries::{Evidence, Standing, Verdict};
use crate::{Lineage, Resource, wire};

impl From<Resource> for wire::Resource {
    fn from(Resource { name, primary, lineage, address, evidence }: Resource) -> Self {
        let Evidence { history, unusable, round } = evidence;
        Self { name, primary, lineage: number(lineage), address, history, unusable, round }
    }
}

impl From<wire::Resource> for Resource {
    fn from(resource: wire::Resource) -> Self {
        let wire::Resource { name, primary, lineage, address, history, unusable, round } = resource;
        let evidence = Evidence { history, unusable, round };
        Self { name, primary, lineage: Lineage::new(lineage), address, evidence }
    }
}

impl From<Verdict> for wire::Verdict {
    fn from(Verdict { resource, server, standing }: Verdict) -> Self {
        let (refusal, round) = match standing {
            Standing::Primary => (String::new(), None),
            Standing::Undecided(round) => (String::new(), Some(round)),
            Standing::Refused(why) => (why, None),
        };
        Self { resource, server, refusal, round }
    }
}

impl From<wire::Verdict> for Verdict {
    fn from(wire::Verdict { resource, server, refusal, round }: wire::Verdict) -> Self {
        let standing = match round {
            Some(round) => Standing::Undecided(round),
            None if refusal.is_empty() => Standing::Primary,
            None => Standing::Refused(refusal),
        };
        Self { resource, server, standing }
    }
}
