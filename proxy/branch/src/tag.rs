//! Joins a local transaction to the global transaction that its statements are tagged with.
//!
//! A *tag* is an xid in a statement's comment or attributes, such as `/*atone_xid='XID'*/`. A session has *joined* an xid in
//! either of two states, which its `Binding` keeps:
//!
//! * The tag is *recorded*. A plain read only notes it for the later statements of its local transaction, and is relayed like any
//!   other read.
//! * The session is *bound*, so its writes belong to the global transaction. To *enter* is to become bound, which happens at the
//!   first statement that may write or lock.
//!
//! Entering does not prove that the global transaction is still active. At the local commit, the branch takes its global locks
//! with the request *Register*, and the coordinator refuses that for a finished transaction.
//!
//! A *trace* is the context that a tracing library, such as OpenTelemetry, passes between services and writes into SQL comments.
//! A tag is *inherited* if it came only within a trace, and *explicit* otherwise. Background work may inherit the trace of a
//! request, and outlast the request's transaction. The coordinator is therefore asked about an inherited xid. If it has
//! committed, a write under it is a *late write*, and runs as a local one. An autocommit write that the proxy can repeat skips
//! that question. If its Register is then refused because of the commit, the proxy runs it again as a local write.
//!
//! A tag is *stale* if the application has prepared a statement with one request's comment, and reuses it for later requests.
//! Such a write would pass for a late one, and escape its real transaction (`crate::lost_tags`).
//!
//! `Carried` is what the lexer has found in one SQL text: its xids, its assignments to `atone.xid`, and its trace.

use crate::binding::Tag;
use crate::lost_tags::check_late_write;
use crate::{
    Binding, ClientError, Scope,
    control_session::{ControlError, ControlSession},
};
use atone_protocol::{Xid, activity::TraceParent};
use atone_sql::carrier::{self, Carried};

/// The tag and the trace of one prepared text. Texts that differ only in their comments share one prepared statement on the
/// server, so the proxy keeps this for each of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Comments {
    pub tag: Tag,
    trace: Option<TraceParent>,
}

impl Comments {
    /// `None` unless the text has a valid tag, and concerns Atone in no other way. So it must not assign `atone.xid`
    /// (`settings`), or have the word `atone` outside its comments (`names_atone`), as `SELECT atone_leave()` has.
    pub fn of(text: &[u8], carried: &Carried) -> Option<Self> {
        if carried.names_atone || !carried.settings.is_empty() {
            return None;
        }
        let Ok(Some(tag)) = read(carried, &[]) else { return None };
        let trace =
            carrier::traceparent(text).and_then(|trace| TraceParent::parse(std::str::from_utf8(trace).ok()?));
        Some(Self { tag, trace })
    }

    /// The `Carried` that lexing the original text would give.
    pub fn carried(self) -> Carried {
        let traceparent = self.trace.map(|trace| trace.to_string().into_bytes());
        Carried {
            tags: [self.tag.xid.to_string()].into(),
            explicit: !self.tag.inherited,
            traceparent,
            ..Carried::default()
        }
    }
}

/// The tag of a statement. `assigned` has the values that the statement assigns to PostgreSQL's setting `atone.xid`. Each of them
/// counts as an explicit tag.
pub fn read(carried: &Carried, assigned: &[String]) -> Result<Option<Tag>, ClientError> {
    let inherited = !carried.explicit && assigned.is_empty();
    Ok(resolve(carried.tags.iter().chain(assigned))?.map(|xid| Tag { xid, inherited }))
}

/// The xid that all tags of one statement agree on.
fn resolve<'a>(tags: impl IntoIterator<Item = &'a String>) -> Result<Option<Xid>, ClientError> {
    let mut found = None;
    for tag in tags {
        let malformed = |error| ClientError::misuse(format!("the statement's xid is malformed: {error}"));
        let xid: Xid = tag.parse().map_err(malformed)?;
        if let Some(other) = found
            && other != xid
        {
            return Err(ClientError::misuse(format!("the statement carries two xids, {other} and {xid}")));
        }
        found = Some(xid);
    }
    Ok(found)
}

/// What a statement does, as far as its tag is concerned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// The statement need not enter the global transaction.
    Reads,
    /// The statement may write or lock rows.
    Enters,
    /// An autocommit write that its session can run again as a local write, if it turns out to be late
    /// ([`Binding::has_refused_late_write`]).
    RepeatableWrite,
}

/// Applies a statement's tag, or that of an earlier statement of its local transaction.
/// `requires_xid`: the account may not write outside a global transaction.
///
/// Without either tag it does nothing. Otherwise the first case that fits ends it:
///
/// 1. The session is bound to this xid already, and stays so.
/// 2. A repeatable write with an inherited tag enters without asking the coordinator, if nothing suggests that it is late.
/// 3. An inherited xid has committed, so the tag is ignored. The coordinator is asked only if the answer changes the outcome.
/// 4. The session may not join, and the statement is refused.
/// 5. A write or a locking read enters. A plain read records the tag.
pub async fn follow<S: ControlSession>(
    session: &mut S,
    tag: Option<Tag>,
    access: Access,
    requires_xid: bool,
) -> Result<(), ControlError<S::End>> {
    let enters = access != Access::Reads;
    let binding = session.binding();
    let joined = binding.joined();
    let recorded = binding.recorded_tag();
    let Some(mut tag) = tag.or(recorded) else { return Ok(()) };

    // Case 1. `binding.inherited` says that only inherited tags have bound the session, so an explicit tag clears it.
    let no_other_xid = binding.check_same(tag.xid);
    if binding.is_bound() && no_other_xid.is_ok() {
        binding.inherited &= tag.inherited;
        return Ok(());
    }

    // The tag counts as explicit where late writes are not allowed, or if an earlier statement has given this xid explicitly.
    let forbids_late_writes = requires_xid || binding.resource().rules.refuses_late_writes;
    let was_given_explicitly =
        recorded.is_some_and(|recorded| !recorded.inherited && recorded.xid == tag.xid);
    if forbids_late_writes || was_given_explicitly {
        tag.inherited = false;
    }

    // Case 2. The write presumes that the transaction is active, which saves a request to the coordinator. It does not if the
    // session has joined a transaction, knows of the commit, or has last received a text with another xid, which suggests a stale
    // tag.
    if tag.inherited
        && access == Access::RepeatableWrite
        && joined.is_none()
        && !binding.knows_commit_of(tag.xid)
        && binding.tag_history.later_than(tag.xid).is_none()
    {
        // `prepare_to_enter` refuses a session that cannot enter, as when it has written without an xid or its server is not the
        // primary. On MySQL it also lets the account insert undo records.
        match Box::pin(session.prepare_to_enter()).await {
            Ok(()) => {
                let binding = session.binding();
                binding.bind(tag.xid, Scope::LocalTransaction);
                binding.inherited = true;
                binding.is_presumed_active = true;
                return Ok(());
            }
            // The steps below repeat the refusal, unless the write is a late one.
            Err(ControlError::Refused(_)) => {}
            Err(end @ ControlError::End(_)) => return Err(end),
        }
    }

    // Find out whether the session may join. The first tagged read must not follow writes that had no xid. A refusal waits until
    // case 4, because case 3 may make the tag irrelevant.
    let may_join = match no_other_xid {
        Err(refusal) => Err(ControlError::from(refusal)),
        Ok(()) if !enters && joined.is_none() => session.check_unwritten().await,
        Ok(()) => Ok(()),
    };

    // Case 3. `is_decisive` says that the tag would make the statement enter the transaction or be refused. Only then is the
    // status of an inherited xid worth a request. If the transaction has committed, the statement runs as if it had no tag.
    let is_decisive = match &may_join {
        Ok(()) => enters,
        Err(ControlError::Refused(_)) => true,
        Err(ControlError::End(_)) => false,
    };
    if tag.inherited && is_decisive && session.binding().has_committed(tag.xid).await {
        // The session has joined another transaction, so the statement belongs to that one.
        if joined.is_some_and(|joined| joined != tag.xid) {
            return Box::pin(follow(session, None, access, requires_xid)).await;
        }
        if enters {
            // The write is refused if its tag seems stale: the connection's latest text had another xid, which is active.
            Box::pin(check_late_write(session.binding(), tag.xid)).await?;
        }
        session.binding().forget_tag();
        session.binding().resource().backend.metrics().late_writes.inc_by(enters.into());
        return Ok(());
    }

    // Cases 4 and 5.
    may_join?;
    if enters {
        session.prepare_to_enter().await?;
        session.binding().bind(tag.xid, Scope::LocalTransaction);
        session.binding().inherited = tag.inherited;
    } else {
        session.binding().record_tag(tag);
    }
    Ok(())
}

/// The xid that the session has joined, unless it is inherited and has committed. That case is counted in the metric
/// `late_writes`, so call this once for each write.
pub(crate) async fn unless_late(binding: &mut Binding) -> Option<Xid> {
    let xid = binding.joined()?;
    let tag = binding.recorded_tag();
    let inherited = tag.map_or(binding.inherited, |tag| tag.inherited);
    if !inherited || !binding.has_committed(xid).await {
        return Some(xid);
    }
    binding.resource().backend.metrics().late_writes.inc();
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_must_be_well_formed_and_agree() {
        let one = Xid::from_u128(1);
        let two = Xid::from_u128(2);
        assert_eq!(resolve(&[]), Ok(None));
        assert_eq!(resolve(&[one.to_string(), one.to_string().to_lowercase()]), Ok(Some(one)));
        assert!(resolve(&[one.to_string(), two.to_string()]).is_err());
        assert!(resolve(&[one.to_string(), String::new()]).is_err());
    }
}
