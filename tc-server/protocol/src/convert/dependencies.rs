//! Converts the messages about commit dependencies to and from their gRPC form in `wire`. Their sizes are bounded here, whatever
//! a proxy sends.
//!
//! A global transaction *depends* on another if it has read that one's undecided change. `AwaitDecisions` waits until such
//! writers are decided, and `Decisions` is its answer. Its field `before` is what the session does after the wait. An absent xid
//! is an empty text on the wire, and `missing(what)` is the error for a message that lacks `what`. The domain types are
//! documented in `crate::dependencies`.

use super::{WireError, missing, xid};
use crate::activity::truncate;
use crate::dependencies::{AwaitDecisions, Decisions, Dependencies, Dependency, MAX_DEPENDENCIES, NextStep};
use crate::wire::await_decisions::NextStep as WireStep;
use crate::{Xid, wire};
use std::time::Duration;

fn optional_text(xid: Option<Xid>) -> String {
    xid.map(|xid| xid.to_string()).unwrap_or_default()
}

fn optional_xid(text: &str) -> Result<Option<Xid>, WireError> {
    if text.is_empty() { Ok(None) } else { xid(text).map(Some) }
}

fn texts(xids: Vec<Xid>) -> Vec<String> {
    xids.iter().map(Xid::to_string).collect()
}

fn xids(texts: &[String]) -> Result<Vec<Xid>, WireError> {
    if texts.len() > MAX_DEPENDENCIES {
        return Err(missing("a list of transactions within the limit"));
    }
    texts.iter().map(|text| xid(text)).collect()
}

impl From<Dependencies> for wire::Dependencies {
    fn from(Dependencies { xid, reads }: Dependencies) -> Self {
        let read = |Dependency { writer, resource, statement }| wire::Dependency {
            writer: optional_text(writer),
            resource,
            statement,
        };
        Self { xid: xid.to_string(), reads: reads.into_iter().map(read).collect(), firm_wait_ms: None }
    }
}

pub(super) fn dependencies(message: wire::Dependencies) -> Result<Dependencies, WireError> {
    if message.reads.len() > MAX_DEPENDENCIES {
        return Err(missing("a list of dependencies within the limit"));
    }
    let read = |read: wire::Dependency| {
        let writer = optional_xid(&read.writer)?;
        Ok(Dependency { writer, resource: truncate(read.resource), statement: truncate(read.statement) })
    };
    Ok(Dependencies {
        xid: xid(&message.xid)?,
        reads: message.reads.into_iter().map(read).collect::<Result<_, _>>()?,
    })
}

impl From<AwaitDecisions> for wire::AwaitDecisions {
    fn from(request: AwaitDecisions) -> Self {
        let before = match request.before {
            NextStep::Commit => WireStep::Commit,
            NextStep::FirmCommit => WireStep::FirmCommit,
            NextStep::Read => WireStep::Read,
            NextStep::ReadWithRowLocks => WireStep::ReadWithRowLocks,
        };
        Self {
            xid: optional_text(request.xid),
            resource: request.resource,
            session: request.session,
            writers: texts(request.writers),
            wait_ms: u64::try_from(request.wait.as_millis()).unwrap_or(u64::MAX),
            before: before.into(),
        }
    }
}

pub(super) fn await_decisions(message: wire::AwaitDecisions) -> Result<AwaitDecisions, WireError> {
    let before = match WireStep::try_from(message.before).map_err(|_| missing("a known next step"))? {
        WireStep::Commit => NextStep::Commit,
        WireStep::FirmCommit => NextStep::FirmCommit,
        WireStep::Read => NextStep::Read,
        WireStep::ReadWithRowLocks => NextStep::ReadWithRowLocks,
    };
    Ok(AwaitDecisions {
        xid: optional_xid(&message.xid)?,
        writers: xids(&message.writers)?,
        resource: message.resource,
        session: message.session,
        wait: Duration::from_millis(message.wait_ms),
        before,
    })
}

impl From<Decisions> for wire::Decisions {
    fn from(Decisions { undone, rolling_back, undecided }: Decisions) -> Self {
        Self { undone: texts(undone), rolling_back: texts(rolling_back), undecided: texts(undecided) }
    }
}

pub(super) fn decisions(message: &wire::Decisions) -> Result<Decisions, WireError> {
    Ok(Decisions {
        undone: xids(&message.undone)?,
        rolling_back: xids(&message.rolling_back)?,
        undecided: xids(&message.undecided)?,
    })
}
