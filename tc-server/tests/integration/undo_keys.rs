//! The coordinator keeps the key of a branch's undo record, and gives it only to the proxy that undoes the branch.

use crate::common::*;
use atone_protocol::{Register, TaskKind, TaskOutcome, TxStatus, UndoKey};
use std::time::Duration;

#[tokio::test]
async fn a_key_survives_a_restart_and_comes_with_the_task() {
    let directory = tempfile::tempdir().unwrap();
    let running = start(directory.path()).await;
    let first = Proxy::new(&running.grpc.to_string(), &["orders"], "p1");
    let (xid, signed, unsigned) = (begin(&first.client).await, branch(), branch());
    let undo_key = Some(UndoKey([0xab; 16]));
    first
        .client
        .register(Register { undo_key, ..register(xid, signed, &[1], Duration::ZERO) })
        .await
        .unwrap();
    first.client.register(register(xid, unsigned, &[2], Duration::ZERO)).await.unwrap();
    let shown = get(&running, &format!("/v1/transactions/{xid}")).await.1.to_string();
    assert!(shown.contains(&signed.to_string()) && !shown.contains("undo_key"), "{shown}");
    first.kill();
    running.stop().await;

    let running = start(directory.path()).await;
    let (client, mut tasks) =
        Proxy::new(&running.grpc.to_string(), &["orders"], "p1").answering(|_| TaskOutcome::Done);
    assert_eq!(client.rollback(xid, "", LONG).await, Ok(TxStatus::RolledBack));
    let undone: Vec<_> = std::iter::from_fn(|| tasks.try_recv().ok())
        .filter(|task| task.kind == TaskKind::RollBack)
        .map(|task| (task.branch, task.undo_key))
        .collect();
    assert_eq!(undone.first(), Some(&(unsigned, None)));
    assert_eq!(undone.last(), Some(&(signed, undo_key)));
    running.stop().await;
}
