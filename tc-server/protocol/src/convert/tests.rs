//! Every message survives encoding and decoding.

use super::*;
use crate::Resource;
use crate::dependencies::{AwaitDecisions, Decisions, Dependencies, Dependency, NextStep};
use crate::undecided::{BranchChanges, TableColumns, UndecidedBranch};
use crate::{InspectedColumn, InspectedRow};
use proptest::prelude::*;

fn ids() -> impl Strategy<Value = (Xid, BranchId)> {
    (any::<u128>(), any::<u64>()).prop_map(|(x, b)| (Xid::from_u128(x), BranchId::new(b)))
}

fn key() -> impl Strategy<Value = LockKey> {
    (".{0,9}", ".{0,9}", prop::collection::vec(any::<u8>(), 0..9), ".{0,9}")
        .prop_map(|(table, index, key, shown)| LockKey::new(&table, &index, &key, &shown))
}

fn keys() -> impl Strategy<Value = Vec<LockKey>> {
    prop::collection::vec(key(), 0..4)
}

fn resource() -> impl Strategy<Value = Resource> {
    (".*", ".*", any::<u64>(), ".*").prop_map(|(name, primary, lineage, address)| Resource {
        evidence: crate::primaries::Evidence {
            history: vec![primary.clone()],
            unusable: lineage % 2 == 0,
            round: lineage,
        },
        settings: [(name.clone(), primary.clone())].into(),
        name,
        primary,
        lineage: Lineage::new(lineage),
        address,
    })
}

fn columns() -> impl Strategy<Value = Vec<TableColumns>> {
    let table = (".{0,9}", prop::option::of(prop::collection::vec(".{0,9}", 0..3)));
    prop::collection::vec(table.prop_map(|(table, columns)| TableColumns { table, columns }), 1..3)
}

fn undecided_branch() -> impl Strategy<Value = UndecidedBranch> {
    (ids(), any::<Option<[u8; 16]>>(), keys(), keys(), any::<bool>()).prop_map(
        |((xid, id), undo_key, keys, shared, has_more_keys)| UndecidedBranch {
            session: keys.len() as u64,
            xid,
            id,
            status: TxStatus::RollingBack,
            undo_key: undo_key.map(crate::UndoKey),
            keys,
            shared,
            has_more_keys,
        },
    )
}

fn xids() -> impl Strategy<Value = Vec<Xid>> {
    prop::collection::vec(any::<u128>().prop_map(Xid::from_u128), 0..3)
}

fn dependencies() -> impl Strategy<Value = Dependencies> {
    let read = (xids(), ".*", ".*").prop_map(|(writers, resource, statement)| Dependency {
        writer: writers.first().copied(),
        resource,
        statement,
    });
    (ids(), prop::collection::vec(read, 0..3)).prop_map(|((xid, _), reads)| Dependencies { xid, reads })
}

fn await_decisions() -> impl Strategy<Value = AwaitDecisions> {
    let before = prop::sample::select(vec![NextStep::Commit, NextStep::Read, NextStep::ReadWithRowLocks]);
    (xids(), ".*", any::<u64>(), xids(), any::<u32>(), before).prop_map(
        |(own, resource, session, writers, wait_ms, before)| AwaitDecisions {
            xid: own.first().copied(),
            resource,
            session,
            writers,
            wait: Duration::from_millis(wait_ms.into()),
            before,
        },
    )
}

fn message() -> impl Strategy<Value = FromProxy> {
    let time = || any::<u64>().prop_map(Duration::from_millis);
    let outcome = prop_oneof![
        Just(TaskOutcome::Done),
        Just(TaskOutcome::Committed),
        Just(TaskOutcome::Guarded),
        ".*".prop_map(TaskOutcome::Blocked),
        ".*".prop_map(TaskOutcome::Retry),
        (".*", any::<u64>(), prop::option::of(".*"), prop::option::of(".*")).prop_map(
            |(record, more, before, current)| {
                let column = InspectedColumn { name: "v".into(), before, current, ..Default::default() };
                let row = InspectedRow { table: "t".into(), columns: vec![column], ..Default::default() };
                let rows = vec![row];
                TaskOutcome::Inspection(Box::new(Inspection { record, more, rows, ..Default::default() }))
            }
        ),
    ];
    let request = prop_oneof![
        (ids(), ".*", time()).prop_map(|((xid, _), name, timeout)| Request::Begin { xid, name, timeout }),
        (ids(), ".*", any::<u64>(), keys(), keys(), time(), any::<u64>()).prop_map(
            |((xid, branch), resource, lineage, keys, shared, wait, session)| {
                let lineage = Lineage::new(lineage);
                Request::Register(Register {
                    xid,
                    branch,
                    resource,
                    lineage,
                    undo_key: (session % 2 == 0).then_some(crate::UndoKey([7; 16])),
                    keys,
                    shared,
                    wait,
                    session,
                })
            }
        ),
        (
            prop::option::of(ids()),
            ".*",
            keys(),
            keys(),
            prop::array::uniform2(prop::collection::vec(".*", 0..3)),
            any::<bool>(),
            time(),
            any::<u64>()
        )
            .prop_map(
                |(ids, resource, keys, shared, [tables, referred], everything, wait, session)| {
                    let xid = ids.map(|(xid, _)| xid);
                    Request::Check(Check {
                        xid,
                        resource,
                        keys,
                        shared,
                        tables,
                        referred,
                        everything,
                        wait,
                        session,
                    })
                }
            ),
        (
            prop::option::of(ids()),
            ".*",
            prop::collection::vec(".*", 0..3),
            any::<(bool, bool, u64)>(),
            time()
        )
            .prop_map(|(ids, resource, tables, (everything, holds_rows, session), wait)| {
                let xid = ids.map(|(xid, _)| xid);
                Request::CheckRead(CheckRead {
                    xid,
                    resource,
                    tables,
                    everything,
                    wait,
                    session,
                    holds_rows,
                    writers: Vec::from_iter(xid),
                })
            }),
        ids().prop_map(|(xid, branch)| Request::Failed { xid, branch }),
        (ids(), ".*", any::<bool>()).prop_map(|((xid, _), by, only_own)| Request::Commit {
            xid,
            by,
            only_own
        }),
        (ids(), ".*", ".*", time()).prop_map(|((xid, _), reason, by, wait)| Request::Rollback {
            xid,
            reason,
            by,
            wait
        }),
        ids().prop_map(|(xid, _)| Request::StatusOf { xid }),
        ids().prop_map(|(xid, _)| Request::StatusForJoin { xid }),
        dependencies().prop_map(Request::Depend),
        (dependencies(), any::<u64>()).prop_map(|(reads, wait_ms)| Request::DependFirmly(reads, wait_ms)),
        await_decisions().prop_map(Request::AwaitDecisions),
    ];
    prop_oneof![
        (".*", resource(), ".*").prop_map(|(proxy, resource, tenant)| FromProxy::Hello {
            version: VERSION,
            proxy,
            resources: vec![resource],
            tenant,
        }),
        (any::<u64>(), request).prop_map(|(id, request)| FromProxy::Request(id, request)),
        (ids(), ".*", ".*").prop_map(|((xid, branch), resource, primary)| FromProxy::BranchReport {
            xid,
            branch,
            resource,
            primary,
        }),
        resource().prop_map(FromProxy::Primary),
        (ids(), columns()).prop_map(|((xid, branch), tables)| FromProxy::Changes(BranchChanges {
            xid,
            branch,
            tables
        })),
        (".*", any::<u64>(), prop::option::of(ids()), prop::collection::vec(any::<u64>(), 0..3)).prop_map(
            |(resource, session, ids, by)| {
                let xid = ids.map(|(xid, _)| xid);
                FromProxy::RowLockWait(RowLockWait { resource, session, xid, by })
            }
        ),
        (".*", any::<u64>(), prop::option::of(ids())).prop_map(|(resource, session, ids)| {
            FromProxy::Bound(Bound { resource, session, xid: ids.map(|(xid, _)| xid) })
        }),
        (any::<u64>(), outcome, ".*").prop_map(|(task, outcome, primary)| FromProxy::Report {
            task: TaskId(task),
            outcome,
            primary,
        }),
    ]
}

fn answer() -> impl Strategy<Value = Answer> {
    let status = prop::sample::select(vec![
        TxStatus::Active,
        TxStatus::Committed,
        TxStatus::RollingBack,
        TxStatus::Blocked,
        TxStatus::RolledBack,
    ]);
    let refusal = prop_oneof![
        Just(Refusal::Unknown),
        (status.clone(), ".*").prop_map(|(status, reason)| Refusal::Finished { status, reason }),
        (key(), ids(), status.clone(), prop::collection::vec(".*", 0..3)).prop_map(
            |(key, (holder, _), holder_status, deadlock)| {
                Refusal::Conflict { key, holder, holder_status, blocked: deadlock.concat().into(), deadlock }
            }
        ),
        ".*".prop_map(|reason| Refusal::RollbackOnly { reason }),
        Just(Refusal::NotCreator),
        ".*".prop_map(|reason| Refusal::ReadUndone { reason }),
        ".*".prop_map(Refusal::Invalid),
    ];
    prop_oneof![
        any::<u64>().prop_map(Answer::Registered),
        (status, ".*").prop_map(|(status, reason)| Answer::Status(status, reason)),
        refusal.prop_map(Answer::Refused),
        Just(Answer::Done),
        Just(Answer::ReadChecked),
        (xids(), xids(), xids()).prop_map(|(undone, rolling_back, undecided)| {
            Answer::Decisions(Decisions { undone, rolling_back, undecided })
        }),
        ".*".prop_map(Answer::Unavailable),
        ".*".prop_map(Answer::NotLeader),
    ]
}

proptest! {
    #[test]
    fn a_branch_of_the_feed_survives(branch in undecided_branch()) {
        prop_assert_eq!(undecided::branch(branch.clone().into()), Ok(branch));
    }

    #[test]
    fn proxy_messages_round_trip(message in message()) {
        prop_assert_eq!(proxy_from_wire(proxy_to_wire(message.clone())), Ok(message));
    }

    #[test]
    fn answers_round_trip(id: u64, answer in answer()) {
        let message = answer_to_wire(id, answer.clone());
        prop_assert_eq!(message.id, id);
        let Some(coordinator_message::Body::Answer(wire)) = message.body else { panic!("no answer") };
        prop_assert_eq!(answer_from_wire(wire), Ok(answer));
    }
}

#[test]
fn deadlock_requests_round_trip() {
    let resource = "orders".to_owned();
    let query = DeadlockRequest::QueryBindings { resource: resource.clone(), sessions: vec![1, 2] };
    let Some(coordinator_message::Body::QueryBindings(wire)) =
        push_to_wire(ToProxy::DeadlockRequest(query.clone())).body
    else {
        panic!("no question")
    };
    assert_eq!(query_from_wire(wire), query);
    let cycle = vec!["a".to_owned(), "b".to_owned()];
    let victim =
        DeadlockRequest::Interrupt(Interrupt { resource, xid: Xid::from_u128(8), chain: vec![3, 4], cycle });
    let Some(coordinator_message::Body::Interrupt(wire)) =
        push_to_wire(ToProxy::DeadlockRequest(victim.clone())).body
    else {
        panic!("no interrupt")
    };
    assert_eq!(interrupt_from_wire(wire.clone()), Ok(victim));
    assert!(interrupt_from_wire(wire::Interrupt { xid: "x".to_owned(), ..wire }).is_err());
}

#[test]
fn a_malformed_message_is_an_error() {
    assert!(proxy_from_wire(wire::ProxyMessage { id: 1, body: None }).is_err());
    let commit = wire::Commit { only_own: false, xid: "x".to_owned(), by: String::new() };
    let message = wire::ProxyMessage { id: 1, body: Some(proxy_message::Body::Commit(commit)) };
    assert!(proxy_from_wire(message).unwrap_err().to_string().contains("'x'"));
}

#[test]
fn tasks_round_trip() {
    for kind in [
        TaskKind::Resolve,
        TaskKind::RollBack,
        TaskKind::Forget,
        TaskKind::Restore,
        TaskKind::Keep,
        TaskKind::ResolveXa,
        TaskKind::CommitXa,
        TaskKind::RollBackXa,
        TaskKind::Inspect { rows: 20, all: true },
        TaskKind::Operate,
    ] {
        let (id, xid, branch) = (TaskId(7), Xid::from_u128(8), BranchId::new(9));
        let task = Task {
            id,
            xid,
            branch,
            resource: "orders".into(),
            kind,
            undo_key: Some(crate::UndoKey([7; 16])),
            request: (kind == TaskKind::Operate)
                .then(|| Box::new(crate::resolutions::Request::List(Some(xid), 5))),
        };
        let Some(coordinator_message::Body::Task(wire)) = push_to_wire(task.clone().into()).body else {
            panic!("no task")
        };
        assert_eq!(task_from_wire(wire), Ok(task));
    }
}
