//! A fence keeps new transactions out of a table, and blocks nothing else.

use crate::common::*;
use atone_protocol::{Check, EXISTENCE, FENCE, LockKey, Refusal, Register, Xid};
use atone_proxy_coordinator_client::{CallError, Client};
use std::time::Duration;

/// The transaction that blocks these keys, if any.
async fn takes(client: &Client, xid: Xid, keys: &[LockKey], shared: &[LockKey]) -> Option<Xid> {
    let none = register(xid, branch(), &[], Duration::ZERO);
    match client.register(Register { keys: keys.to_vec(), shared: shared.to_vec(), ..none }).await {
        Ok(_) => None,
        Err(CallError::Refused(Refusal::Conflict { holder, .. })) => Some(holder),
        Err(other) => panic!("{other}"),
    }
}

#[tokio::test]
async fn a_fence_blocks_only_new_transactions() {
    let directory = tempfile::tempdir().unwrap();
    let running = start(directory.path()).await;
    let proxy = Proxy::new(&running.grpc.to_string(), &[], "");
    let client = &proxy.client;
    let (within, fence, new) = (begin(client).await, begin(client).await, begin(client).await);
    let of = |table: &str, index: &str| [LockKey::new(table, index, key(1).value(), "1")];
    assert_eq!(takes(client, within, &of("a", "i"), &[]).await, None);
    let around = [LockKey::fence("a", false), LockKey::fence("b", false), LockKey::fence("parent", true)];
    assert_eq!(takes(client, fence, &[], &around).await, None);
    assert_eq!(takes(client, begin(client).await, &[], &around).await, None, "fences stand side by side");
    assert_eq!(takes(client, within, &of("b", "i"), &[]).await, None);
    assert!(takes(client, new, &of("a", "j"), &[]).await.is_some());
    assert!(takes(client, new, &[], &of("a", "j")).await.is_some());
    assert_eq!(takes(client, new, &of("parent", "i"), &of("parent", EXISTENCE)).await, None);
    assert!(takes(client, new, &of("parent", EXISTENCE), &[]).await.is_some());
    assert_eq!(takes(client, new, &of("c", "i"), &[]).await, None);
    assert_eq!(takes(client, fence, &[], &[LockKey::fence(FENCE, false)]).await, None);
    assert_eq!(takes(client, begin(client).await, &of("d", "i"), &[]).await, Some(fence));
    running.stop().await;
}

#[tokio::test]
async fn waiters_wake_when_the_last_fence_ends() {
    let directory = tempfile::tempdir().unwrap();
    let running = start(directory.path()).await;
    let proxy = Proxy::new(&running.grpc.to_string(), &[], "");
    let client = &proxy.client;
    let fence = async || {
        let (xid, branch, shared) =
            (begin(client).await, branch(), vec![LockKey::fence(key(1).table(), false)]);
        client.register(Register { shared, ..register(xid, branch, &[], Duration::ZERO) }).await.unwrap();
        (xid, branch)
    };
    let first = fence().await;
    // Local writers are not affected.
    for everything in [false, true] {
        let (resource, tables) = ("orders".to_owned(), vec![key(1).table().to_owned()]);
        let (xid, keys, shared, referred, wait, session) = Default::default();
        let check = Check { xid, resource, keys, shared, tables, referred, everything, wait, session };
        client.check(check).await.unwrap();
    }
    let asks = register(begin(client).await, branch(), &[1], Duration::from_secs(3));
    let waits = async || {
        let look =
            || async { (get(&running, "/v1/locks").await.1["locks"][0]["waiting"] == 1).then_some(()) };
        until("somebody waits", look).await;
    };
    let renewed = async {
        waits().await;
        let second = fence().await;
        client.failed(first.0, first.1).await.unwrap();
        waits().await;
        client.failed(second.0, second.1).await.unwrap();
    };
    assert_eq!(tokio::join!(client.register(asks), renewed).0, Ok(1));
    running.stop().await;
}
