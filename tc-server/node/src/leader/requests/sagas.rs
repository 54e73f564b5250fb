//! Begins sagas, and recognises a repeated request by its id and steps.
//!
//! A saga is a list of steps, each a `Callback`: an action at an HTTP service, and the compensation that reverses it. The log
//! keeps a digest of the steps under the request's id. Payloads that differ only in their JSON formatting have the same digest.

use super::{
    Watch,
    callbacks::{digest, invalid},
};
use crate::leader::Leader;
use atone_protocol::dyn_future;
use atone_protocol::messages::Answer;
use atone_protocol::targets::{Headers, check_payload};
use atone_protocol::{TxStatus, Xid};
use atone_tc_server_raft::state::{Callback, Entry, NewSaga, SagaId, Transaction};
use serde_json::value::RawValue;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The most steps in a saga.
const MAX_STEPS: usize = 100;
/// JSON that is nested more deeply is compared as it is written.
const MAX_DEPTH: u32 = 16;

/// A request to run a saga.
pub struct Saga {
    /// The xid for the new saga. It is not used if an earlier request had the same `id`.
    pub xid: Xid,
    /// A label for operators.
    pub name: String,
    /// The saga is rolled back after this time.
    pub timeout_ms: u64,
    /// The owning tenant, or empty.
    pub tenant: String,
    /// Requests with the same id are one saga.
    pub id: Option<String>,
    /// The steps, in order.
    pub steps: Vec<Callback>,
    /// Further headers of all its calls.
    pub headers: Headers,
}

impl Leader {
    /// Begins a saga. Returns its xid, which is that of an earlier request with the same id, or `None` if that had
    /// other steps.
    #[dyn_future]
    pub async fn begin_saga(&self, saga: Saga) -> Result<Option<Xid>, Answer> {
        let Saga { xid, name, timeout_ms, tenant, id, steps, headers } = saga;
        if !(1..=MAX_STEPS).contains(&steps.len()) {
            return Err(invalid(format!("a saga needs 1 to {MAX_STEPS} steps")));
        }
        if name.len().max(id.as_ref().map_or(0, String::len)) > 256 {
            return Err(invalid("the name and the id of a saga may have at most 256 bytes".to_owned()));
        }
        check_payload(steps.iter().map(|step| step.payload.len()).sum()).map_err(invalid)?;
        steps.iter().try_for_each(|step| self.check_callback(&tenant, step)).map_err(invalid)?;
        headers.check().map_err(invalid)?;

        // The log's *format* is a version number that says which entries all nodes can read. New work needs a minimum format, so
        // this raises it if necessary. That fails while a node runs another release.
        self.require_working_format().await.map_err(Answer::Unavailable)?;

        // A new saga is stored with the digest of its payloads in `canonical` form. One that an earlier release has stored may
        // have the digest of its payloads as the client wrote them. So `id` gets both digests, and either may match.
        let normalize =
            |step: &Callback| Callback { payload: canonical(&step.payload, 0).into(), ..step.clone() };
        let id = id.map(|id| (id, [digest(&steps), digest(&Vec::from_iter(steps.iter().map(normalize)))]));
        let stored = id.clone().map(|(id, [_, digest])| SagaId { id, digest });
        let saga = NewSaga { xid, name, timeout_ms, tenant: tenant.clone(), id: stored, steps };
        let entry =
            if headers.is_empty() { Entry::Saga(saga) } else { Entry::SagaWithHeaders(saga, headers) };

        // If the id is taken, the entry succeeds and begins nothing. So the xid is read from the state afterwards.
        match (self.propose(entry).await, id) {
            (Answer::Done, None) => Ok(Some(xid)),
            (Answer::Done, Some((id, digests))) => Ok(self.node.read(|state| {
                state.saga(&tenant, &id).filter(|(_, known)| digests.contains(known)).map(|(xid, _)| xid)
            })),
            (refused, _) => Err(refused),
        }
    }

    /// Waits until a transaction is committed, rolled back or blocked, or the time is up.
    #[dyn_future]
    pub async fn settled(self: &Arc<Self>, xid: Xid, wait: Duration) {
        let mut watch = Watch::new(self, xid);
        let deadline = Instant::now() + wait;
        let running = |tx: &Transaction| {
            matches!(tx.status(), TxStatus::Active | TxStatus::RollingBack) && !tx.is_blocked()
        };
        while self.node.read(|state| state.transaction(xid).is_some_and(running)) {
            tokio::select! {
                biased;
                () = watch.changed() => {}
                () = self.leadership_lost() => return,
                () = tokio::time::sleep_until(deadline) => return,
            }
        }
    }
}

/// JSON with sorted keys, without spaces, and with one way to escape a string. Numbers stay as written, because parsing would
/// round them. Other text is unchanged.
fn canonical(json: &str, depth: u32) -> String {
    let inner = |value: &RawValue| canonical(value.get(), depth + 1);
    let quoted = |text: String| serde_json::Value::String(text).to_string();
    let written = match json.trim_start().chars().next().filter(|_| depth < MAX_DEPTH) {
        Some('{') => serde_json::from_str::<BTreeMap<String, &RawValue>>(json).map(|fields| {
            let fields = fields.into_iter().map(|(name, value)| format!("{}:{}", quoted(name), inner(value)));
            format!("{{{}}}", Vec::from_iter(fields).join(","))
        }),
        Some('[') => serde_json::from_str::<Vec<&RawValue>>(json)
            .map(|items| format!("[{}]", Vec::from_iter(items.into_iter().map(inner)).join(","))),
        Some('"') => serde_json::from_str(json).map(quoted),
        _ => return json.to_owned(),
    };
    written.unwrap_or_else(|_| json.to_owned())
}

#[cfg(test)]
mod tests {
    use super::canonical;

    #[test]
    fn equal_json_has_one_form() {
        let written = r#" {"b": [{"y": 1, "x": "\u00e9"}], "a": 100000000000000000001}"#;
        assert_eq!(canonical(written, 0), r#"{"a":100000000000000000001,"b":[{"x":"é","y":1}]}"#);
        assert_eq!(canonical("{ no JSON", 0), "{ no JSON");
    }
}
