//! A client that calls a coordinator in its own process, without gRPC.

use crate::common::{LONG, begin, branch, key, register, start, until, xid};
use atone_protocol::open_branches::OpenBranch;
use atone_protocol::reservations::Reserve;
use atone_protocol::{Lineage, Resource, TaskKind, TxStatus, Xid};
use atone_proxy_coordinator_client::client::Call;
use atone_proxy_coordinator_client::{Client, ClientOptions, Tasks};
use atone_tc_server::Running;
use std::time::Duration;

fn orders() -> Resource {
    Resource { lineage: Lineage::new(7), ..crate::common::probed("p1") }
}

async fn connect(running: &Running) -> (Client, Tasks) {
    let options = ClientOptions {
        // Nothing connects to this address.
        coordinators: vec!["embedded".into()],
        proxy: "proxy".into(),
        resources: vec![orders()],
        tls: None,
        tenant: String::new(),
    };
    let (client, tasks, _, connection) = Client::new(options);
    client.set_embedded(running.embedded());
    tokio::spawn(connection);
    until("the client is connected", async || client.connected().then_some(())).await;
    (client, tasks)
}

fn reservation(client: &Client, xid: Xid, session: u64) -> Reserve {
    Reserve {
        ticket: client.ticket(),
        xid: Some(xid),
        resource: "orders".into(),
        session,
        keys: vec![key(1)],
        shared: Vec::new(),
        parents: Vec::new(),
        keeps_turn: false,
        wait: LONG,
    }
}

#[tokio::test]
async fn a_free_key_is_reserved_without_a_wait_and_a_taken_one_after_its_release() {
    let dir = tempfile::tempdir().unwrap();
    let running = start(dir.path()).await;
    let (client, _tasks) = connect(&running).await;
    let first = reservation(&client, begin(&client).await, 1);
    let second = reservation(&client, begin(&client).await, 2);

    assert!(matches!(client.start_reserve(first.clone()), Call::Answered(Ok(false))));
    let Call::Waiting(mut waiting) = client.start_reserve(second) else { panic!("the key is taken") };
    assert!(tokio::time::timeout(Duration::from_millis(50), &mut waiting).await.is_err());
    client.release(vec![first.ticket]);
    assert_eq!(waiting.await, Ok(true));
    running.stop().await;
}

#[tokio::test]
async fn a_request_that_keeps_its_turn_precedes_an_earlier_one() {
    let dir = tempfile::tempdir().unwrap();
    let running = start(dir.path()).await;
    let (client, _tasks) = connect(&running).await;
    let holder = reservation(&client, begin(&client).await, 1);
    let newcomer = reservation(&client, begin(&client).await, 2);
    let senior = Reserve { keeps_turn: true, ..reservation(&client, begin(&client).await, 3) };

    client.reserve(holder.clone()).await.unwrap();
    let Call::Waiting(mut later) = client.start_reserve(newcomer) else { panic!("the key is taken") };
    let Call::Waiting(sooner) = client.start_reserve(senior.clone()) else { panic!("the key is taken") };
    client.release(vec![holder.ticket]);
    tokio::select! {
        biased;
        _ = &mut later => panic!("the newcomer has got the key first"),
        answer = sooner => assert!(answer.is_ok(), "{answer:?}"),
    }
    client.release(vec![senior.ticket]);
    assert_eq!(later.await, Ok(true));
    running.stop().await;
}

#[tokio::test]
async fn a_waiting_request_is_repeated_on_the_next_stream() {
    let dir = tempfile::tempdir().unwrap();
    let running = start(dir.path()).await;
    let (client, _tasks) = connect(&running).await;
    let first = reservation(&client, begin(&client).await, 1);
    let second = reservation(&client, begin(&client).await, 2);
    client.reserve(first).await.unwrap();
    let waiting = client.start_reserve(second);

    // The first reservation ends with its stream.
    client.serve(&[orders()]);
    waiting.result().await.unwrap();
    running.stop().await;
}

#[tokio::test]
async fn a_commit_goes_on_without_its_caller_and_waits_for_an_open_branch() {
    let dir = tempfile::tempdir().unwrap();
    let running = start(dir.path()).await;
    let (client, mut tasks) = connect(&running).await;
    let xid = xid();
    client.begin_pipelined(xid, "test", LONG).await.unwrap();
    let open = OpenBranch { key: (xid, branch()), resource: "orders".into(), session: 1 };
    client.open_branch(open.clone()).await.unwrap();

    assert!(tokio::time::timeout(Duration::from_millis(50), client.commit(xid)).await.is_err());
    let id = branch();
    client.register(register(xid, id, &[1], LONG)).await.unwrap();
    client.report_committed(xid, id, "orders", "p1");
    client.complete_branch(open.key);

    let task = tokio::time::timeout(LONG, tasks.next()).await.unwrap().unwrap();
    assert_eq!((task.kind, task.xid, task.branch), (TaskKind::Forget, xid, id));
    assert_eq!(client.status(xid).await.unwrap().unwrap().0, TxStatus::Committed);
    running.stop().await;
}
