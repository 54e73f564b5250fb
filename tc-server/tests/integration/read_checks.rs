//! Read-committed checks over real gRPC.

use crate::common::*;
use atone_protocol::{CheckRead, LockKey, Refusal, Task, TaskKind, TaskOutcome, TxStatus, Xid};
use atone_proxy_coordinator_client::{CallError, Client};
use atone_tc_server::Running;
use std::time::Duration;
use tokio::task::JoinHandle;

const WAIT: Duration = Duration::from_secs(3);
const ITEM: &str = "shop.item";

type Checked = Result<(), CallError>;

fn read(tables: &[&str], writers: &[Xid]) -> CheckRead {
    CheckRead {
        xid: None,
        resource: "orders".into(),
        tables: tables.iter().map(|t| (*t).to_owned()).collect(),
        everything: false,
        wait: WAIT,
        session: 0,
        holds_rows: false,
        writers: writers.to_vec(),
    }
}

fn ask(client: &Client, check: CheckRead) -> JoinHandle<Checked> {
    let client = client.clone();
    tokio::spawn(async move { client.check_read(check).await })
}

async fn waiting(running: &Running, count: usize) {
    let wanted = format!("atone_lock_waiters {count}");
    until("so many wait", || async {
        let (_, page) = http("GET", format!("http://{}/metrics", running.http), None).await;
        page.lines().any(|line| line == wanted).then_some(())
    })
    .await;
}

fn done(task: &Task) -> TaskOutcome {
    match task.kind {
        TaskKind::Resolve => TaskOutcome::Committed,
        _ => TaskOutcome::Done,
    }
}

fn proxy(running: &Running) -> Proxy {
    Proxy::new(&running.grpc.to_string(), &["orders"], "p1")
}

async fn write(client: &Client, keys: &[u64]) -> Xid {
    let xid = begin(client).await;
    client.register(register(xid, branch(), keys, WAIT)).await.unwrap();
    xid
}

fn conflict(checked: Checked) -> (LockKey, Xid, TxStatus, Vec<String>) {
    match checked {
        Err(CallError::Refused(Refusal::Conflict { key, holder, holder_status, deadlock, .. })) => {
            (key, holder, holder_status, deadlock)
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_read_waits_for_its_writers_but_not_for_others() {
    let directory = tempfile::tempdir().unwrap();
    let running = start(directory.path()).await;
    let client = proxy(&running).answering(done).0;
    let first = write(&client, &[1]).await;
    let one = ask(&client, read(&[ITEM], &[first]));
    let all = ask(&client, CheckRead { everything: true, ..read(&[], &[first]) });
    waiting(&running, 2).await;
    let later = write(&client, &[2]).await;
    // A read does not wait for other tables or other databases.
    assert_eq!(client.check_read(read(&["shop.other"], &[first])).await, Ok(()));
    let elsewhere = CheckRead { resource: "accounts".into(), ..read(&[ITEM], &[first]) };
    assert_eq!(client.check_read(elsewhere).await, Ok(()));
    assert_eq!(client.commit(first).await, Ok(TxStatus::Committed));
    assert_eq!(one.await.unwrap(), Ok(()));
    assert_eq!(all.await.unwrap(), Ok(()));
    // A read may keep the trace of a transaction that has committed, but not of one that has rolled back.
    let own = CheckRead { xid: Some(later), ..read(&[ITEM], &[first]) };
    assert_eq!(client.check_read(own.clone()).await, Ok(()));
    assert_eq!(client.commit(later).await, Ok(TxStatus::Committed));
    assert_eq!(client.check_read(own.clone()).await, Ok(()));
    let undone = write(&client, &[3]).await;
    assert_eq!(client.rollback(undone, "asked", WAIT).await, Ok(TxStatus::RolledBack));
    let over = client.check_read(CheckRead { xid: Some(undone), ..own }).await;
    assert!(matches!(over, Err(CallError::Refused(Refusal::Finished { .. }))), "{over:?}");
    running.stop().await;
}

#[tokio::test]
async fn a_void_read_does_not_wait_for_its_other_writers() {
    let directory = tempfile::tempdir().unwrap();
    let running = start(directory.path()).await;
    let client = proxy(&running).answering(done).0;
    let undone = write(&client, &[1]).await;
    let reader = ask(&client, read(&[ITEM], &[undone]));
    waiting(&running, 1).await;
    assert_eq!(client.rollback(undone, "asked", WAIT).await, Ok(TxStatus::RolledBack));
    assert_eq!(reader.await.unwrap(), Ok(()));
    let whole = write(&client, &[1]).await;
    assert_eq!(client.commit(whole).await, Ok(TxStatus::Committed));
    let split = write(&client, &[1]).await;
    client.register(register(split, branch(), &[2], WAIT)).await.unwrap();
    assert_eq!(client.commit(split).await, Ok(TxStatus::Committed));

    let undecided = write(&client, &[3]).await;
    let check =
        |ended| client.check_read(CheckRead { wait: Duration::ZERO, ..read(&[ITEM], &[ended, undecided]) });
    assert_eq!(check(undone).await, Ok(()));
    assert_eq!(check(split).await, Ok(()));
    assert_eq!(conflict(check(whole).await).1, undecided);
    running.stop().await;
}

#[tokio::test]
async fn a_read_waits_for_an_undo_unless_it_holds_rows_or_the_undo_is_blocked() {
    let directory = tempfile::tempdir().unwrap();
    let running = start(directory.path()).await;
    let mut proxy = proxy(&running);
    let client = proxy.client.clone();
    let writer = write(&client, &[1]).await;
    let mut holding = CheckRead { holds_rows: true, ..read(&[ITEM], &[writer]) };
    let held = ask(&client, holding.clone());
    waiting(&running, 1).await;
    assert_eq!(client.rollback(writer, "asked", Duration::ZERO).await, Ok(TxStatus::RollingBack));
    // It fails when the rollback is decided, and a later check fails at once.
    for checked in [held.await.unwrap(), client.check_read(holding.clone()).await] {
        let (key, holder, status, _) = conflict(checked);
        assert_eq!((key.table(), holder, status), (ITEM, writer, TxStatus::RollingBack));
    }
    holding.holds_rows = false;
    let reader = ask(&client, holding.clone());
    waiting(&running, 1).await;
    let task = proxy.task().await;
    client.report(task.id, TaskOutcome::Blocked("somebody wrote".into()), "p1");
    for checked in [reader.await.unwrap(), client.check_read(holding).await] {
        assert_eq!(conflict(checked).2, TxStatus::Blocked);
    }
    running.stop().await;
}

#[tokio::test]
async fn a_read_timeout_names_the_holder_and_a_cancelled_read_leaves() {
    let directory = tempfile::tempdir().unwrap();
    let running = start(directory.path()).await;
    let client = proxy(&running).client;
    let writer = write(&client, &[7]).await;
    for wait in [Duration::ZERO, Duration::from_millis(50)] {
        let checked = client.check_read(CheckRead { wait, ..read(&[ITEM], &[writer]) }).await;
        let (key, holder, status, deadlock) = conflict(checked);
        assert_eq!((key.shown(), holder, status), ("7", writer, TxStatus::Active));
        assert!(deadlock.is_empty());
    }
    let gone = ask(&client, read(&[ITEM], &[writer]));
    waiting(&running, 1).await;
    gone.abort();
    waiting(&running, 0).await;
    running.stop().await;
}

#[tokio::test]
async fn the_reader_is_the_deadlock_victim() {
    let directory = tempfile::tempdir().unwrap();
    let running = start(directory.path()).await;
    let client = proxy(&running).answering(done).0;
    let mut both = [begin(&client).await, begin(&client).await];
    both.sort();
    // The reader is older, so it would otherwise win.
    let [reader, writer] = both;
    client.register(register(writer, branch(), &[1], WAIT)).await.unwrap();
    let mut other = register(reader, branch(), &[2], WAIT);
    let row = &other.keys[0];
    other.keys[0] = LockKey::new("shop.other", row.index(), row.value(), row.shown());
    client.register(other.clone()).await.unwrap();
    let reading = ask(&client, CheckRead { xid: Some(reader), ..read(&[ITEM], &[writer]) });
    waiting(&running, 1).await;
    (other.xid, other.branch) = (writer, branch());
    let waiter = {
        let client = client.clone();
        tokio::spawn(async move { client.register(other).await })
    };
    let (_, holder, _, deadlock) = conflict(reading.await.unwrap());
    assert_eq!((holder, deadlock.len()), (writer, 2));
    assert_eq!(client.rollback(reader, "yields", WAIT).await, Ok(TxStatus::RolledBack));
    drop(waiter);
    running.stop().await;
}
