//! Conversion of the messages about failed writes. Their sizes are bounded here, whatever a proxy sends.
//!
//! A *failed write* is a statement that Atone has failed, and that keeps its transaction from committing until it is repeated.
//! The domain types are documented in `crate::failed_writes`.

use super::{WireError, missing, xid};
use crate::activity::truncate;
use crate::failed_writes::{Cause, FailedWrite, MAX_WRITES, WritesCommitted, WritesFailed};
use crate::{BranchId, wire};

impl From<WritesFailed> for wire::WritesFailed {
    fn from(WritesFailed { xid, branch, writes }: WritesFailed) -> Self {
        let write = |FailedWrite { resource, id, statement, key, cause }| wire::FailedWrite {
            resource,
            id,
            statement,
            key: key.map(Into::into),
            cause: cause as u32,
        };
        let writes = writes.into_iter().map(write).collect();
        Self { xid: xid.to_string(), branch: branch.map(BranchId::as_u64), writes }
    }
}

impl From<WritesCommitted> for wire::WritesCommitted {
    fn from(WritesCommitted { xid, branch, resource, writes }: WritesCommitted) -> Self {
        Self { xid: xid.to_string(), branch: branch.map(BranchId::as_u64), resource, writes }
    }
}

pub(super) fn failed(message: wire::WritesFailed) -> Result<WritesFailed, WireError> {
    let write = |write: wire::FailedWrite| {
        Ok(FailedWrite {
            resource: write.resource,
            id: write.id,
            statement: truncate(write.statement),
            key: write.key.map(Into::into),
            cause: *Cause::ALL.get(write.cause as usize).ok_or_else(|| missing("a known cause"))?,
        })
    };
    Ok(WritesFailed {
        xid: xid(&message.xid)?,
        branch: message.branch.map(BranchId::new),
        // One write beyond the limit is kept, so that the state can tell that the limit is exceeded.
        writes: message.writes.into_iter().take(MAX_WRITES + 1).map(write).collect::<Result<_, _>>()?,
    })
}

pub(super) fn committed(mut message: wire::WritesCommitted) -> Result<WritesCommitted, WireError> {
    // Dropping ids is safe here: at worst a failed write does not count as repeated, and still prevents the commit.
    message.writes.truncate(MAX_WRITES);
    Ok(WritesCommitted {
        xid: xid(&message.xid)?,
        branch: message.branch.map(BranchId::new),
        resource: message.resource,
        writes: message.writes,
    })
}
