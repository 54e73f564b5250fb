//! Turns a finished transaction into an OpenTelemetry trace, in the JSON form of the protocol OTLP. This module does no I/O.
//!
//! A *trace* is a tree of *spans*, each of which is a timed operation. The transaction gets one span, and so does each branch,
//! lock wait and undo. A `traceparent` is the W3C header by which an application names its own trace and span, and says whether
//! that trace is *sampled*, which means recorded.
//!
//! A trace has only the prefix of the xid, as error messages do, because the whole xid would let its reader decide the
//! transaction. The `record` is what the leader's memory knows of the transaction: its waits, and the *origin* of each branch,
//! which is the session that ran it. The transaction's `timeline` lists its logged events, oldest first.

use atone_protocol::activity::{Origin, TraceParent};
use atone_tc_server_node::leader::Finished;
use atone_tc_server_raft::state::{Decision, Event, EventKind, Millis, Transaction};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use std::ops::Range;

/// OTLP's numbers for the kind of a span and for its status.
const KIND_INTERNAL: u8 = 1;
const STATUS_ERROR: u8 = 2;

/// Builds the spans of one trace.
struct Spans {
    /// The xid. Ids are derived from it, so that a transaction that two leaders export has the same ones.
    seed: u128,
    all: Vec<Value>,
}

impl Spans {
    /// The id of the span with this number, from 1. Number 0 gives the id of a new trace.
    fn id(&self, number: usize) -> u128 {
        let hash = Sha256::digest([self.seed.to_be_bytes(), (number as u128).to_be_bytes()].concat());
        u128::from_be_bytes(std::array::from_fn(|at| hash[at]))
    }

    /// Adds a span, and returns it as a parent. A parent with the span id 0 only names the trace. `times` are its start and end,
    /// `pairs` its attributes, and `error` is empty unless it has failed.
    fn add(
        &mut self,
        parent: TraceParent,
        name: &str,
        times: Range<Millis>,
        pairs: &[(&str, &str)],
        error: &str,
    ) -> TraceParent {
        let own = TraceParent { span: (self.id(self.all.len() + 1) as u64).max(1), ..parent };
        let nanoseconds = |at: Millis| (u128::from(at) * 1_000_000).to_string();
        let mut span = json!({
            "traceId": format!("{:032x}", own.trace),
            "spanId": format!("{:016x}", own.span),
            "name": name,
            "kind": KIND_INTERNAL,
            "startTimeUnixNano": nanoseconds(times.start),
            "endTimeUnixNano": nanoseconds(times.end.max(times.start)),
            "attributes": attributes(pairs),
        });
        if parent.span != 0 {
            span["parentSpanId"] = format!("{:016x}", parent.span).into();
        }
        if !error.is_empty() {
            span["status"] = json!({ "code": STATUS_ERROR, "message": error });
        }
        self.all.push(span);
        own
    }
}

/// OTLP attributes. Empty values are left out.
pub(super) fn attributes(pairs: &[(&str, &str)]) -> Value {
    let pairs = pairs.iter().filter(|(_, value)| !value.is_empty());
    pairs.map(|(key, value)| json!({ "key": key, "value": { "stringValue": value } })).collect()
}

/// The spans of a transaction, or none if it is not sampled. The application's `traceparent` decides that, and otherwise `ratio`.
pub(super) fn of(Finished { xid, transaction: tx, record }: &Finished, ratio: f64) -> Vec<Value> {
    let mut spans = Spans { seed: xid.as_u128(), all: Vec::new() };

    // Join the trace of the first session that has a `traceparent`, or begin a new trace. A new one is sampled if the low 32 bits
    // of its id, as a fraction of 2^32, are below `ratio`.
    let parent_of = |origin: &Origin| TraceParent::parse(&origin.traceparent);
    let sampled = |parent: &TraceParent| parent.flags & TraceParent::SAMPLED != 0;
    let parent = record.origins(tx).find_map(parent_of).unwrap_or_else(|| {
        let trace = spans.id(0);
        let is_sampled = f64::from(trace as u32) < ratio * 2f64.powi(32);
        TraceParent { trace, span: 0, flags: if is_sampled { TraceParent::SAMPLED } else { 0 } }
    });
    if !sampled(&parent) {
        return Vec::new();
    }
    let prefix = xid.prefix().to_string();
    let end = tx.finished_at.unwrap_or(tx.begun_at);
    let pairs = [
        ("atone.xid", prefix.as_str()),
        ("atone.name", &tx.name),
        ("atone.status", tx.status().as_str()),
        ("atone.tenant", &tx.tenant),
    ];
    let root = spans.add(parent, "global transaction", tx.begun_at..end, &pairs, tx.reason());

    // Each branch is a child of the application's span if it has one, and otherwise of the transaction's. An undo gets its own
    // span.
    let unknown = Origin::default();

    // A branch without a `resource`, the name of its database, has failed before it was registered, and gets no span.
    for (id, branch) in tx.branches.iter().filter(|(_, branch)| !branch.resource.is_empty()) {
        let origin = record.origin(*id, branch).unwrap_or(&unknown);
        let times = record
            .run(*id)
            .map_or(branch.registered_at..branch.registered_at, |run| run.started_at..run.ended_at);
        let name = id.to_string();
        let statements = origin.statements.join(";\n");
        let pairs = [
            ("atone.xid", prefix.as_str()),
            ("atone.branch", &name),
            ("atone.resource", &branch.resource),
            ("atone.account", &origin.account),
            ("atone.proxy", &origin.proxy),
            ("db.query.text", &statements),
        ];
        let position_of =
            |kind| tx.timeline.iter().position(|event| event.kind == kind && event.branch == Some(*id));
        let failed = if position_of(EventKind::Failed).is_some() { "the local commit failed" } else { "" };
        let parent = parent_of(origin).filter(sampled).unwrap_or(root);
        spans.add(parent, &format!("branch {}", branch.resource), times, &pairs, failed);

        if let (Some(Decision::Rollback(_)), Some(done)) = (&tx.decision, position_of(EventKind::BranchDone))
        {
            let times = start_of_undo(tx, &branch.resource, done)..tx.timeline[done].at;
            let blocked = if position_of(EventKind::Blocked).is_some() { "the undo was blocked" } else { "" };

            // An undo has no session, so it gets only the first three attributes: xid, branch and resource.
            spans.add(root, &format!("undo {}", branch.resource), times, &pairs[..3], blocked);
        }
    }
    for wait in &record.waits {
        let pairs = [
            ("atone.xid", prefix.as_str()),
            ("atone.resource", &wait.resource),
            ("db.collection.name", &wait.table),
        ];
        spans.add(root, &format!("lock wait {}", wait.resource), wait.started_at..wait.ended_at, &pairs, "");
    }
    spans.all
}

/// When the undo on `resource` began that ends with the timeline's event at the index `done`. That time is not recorded. The
/// branches of one database are undone one after another, so it is when the previous one there was done, or else the decision.
fn start_of_undo(tx: &Transaction, resource: &str, done: usize) -> Millis {
    let ends_undo_there = |event: &Event| {
        let branch = event.branch.and_then(|id| tx.branches.get(&id));
        event.kind == EventKind::BranchDone && branch.is_some_and(|branch| branch.resource == resource)
    };
    let start =
        tx.timeline[..done].iter().rfind(|event| event.kind == EventKind::Rollback || ends_undo_there(event));
    start.map_or(tx.begun_at, |event| event.at)
}
