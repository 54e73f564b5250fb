//! Conversion of the messages about open branches.
//!
//! An *open branch* is a local transaction that has written under an xid and has not ended. The domain types are documented in
//! `crate::open_branches`. `key` also decodes the pair of xid and branch id in other messages.

use super::{WireError, missing, xid};
use crate::open_branches::{OpenBranch, OpenBranches, OpenKey};
use crate::{BranchId, Xid, wire};

impl From<OpenKey> for wire::BranchKey {
    fn from((xid, id): OpenKey) -> Self {
        Self { xid: xid.to_string(), id: id.as_u64() }
    }
}

impl From<OpenBranch> for wire::OpenBranch {
    fn from(OpenBranch { key, resource, session }: OpenBranch) -> Self {
        Self { key: Some(key.into()), resource, session }
    }
}

impl From<OpenBranches> for wire::OpenBranches {
    fn from(OpenBranches { reporter, stream, branches, begins }: OpenBranches) -> Self {
        let branches = branches.into_iter().map(Into::into).collect();
        Self { reporter, stream, branches, begins: begins.iter().map(Xid::to_string).collect() }
    }
}

pub(super) fn key(key: Option<wire::BranchKey>) -> Result<OpenKey, WireError> {
    let key = key.ok_or_else(|| missing("the key of an open branch"))?;
    Ok((xid(&key.xid)?, BranchId::new(key.id)))
}

pub(super) fn branch(branch: wire::OpenBranch) -> Result<OpenBranch, WireError> {
    Ok(OpenBranch { key: key(branch.key)?, resource: branch.resource, session: branch.session })
}

pub(super) fn list(list: wire::OpenBranches) -> Result<OpenBranches, WireError> {
    Ok(OpenBranches {
        reporter: list.reporter,
        stream: list.stream,
        branches: list.branches.into_iter().map(branch).collect::<Result<_, _>>()?,
        begins: list.begins.iter().map(|text| xid(text)).collect::<Result<_, _>>()?,
    })
}
