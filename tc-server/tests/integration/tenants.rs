//! Tenants that share a coordinator cannot see each other's transactions.

use crate::common;
use crate::common::*;
use atone_protocol::{Refusal, TxStatus};
use atone_proxy_coordinator_client::CallError;
use std::time::Duration;

#[tokio::test]
async fn a_transaction_is_there_for_its_own_tenant_alone() {
    let directory = tempfile::tempdir().unwrap();
    let running = start(directory.path()).await;
    let grpc = running.grpc.to_string();
    let acme = Proxy::for_tenant(&grpc, None, "acme").client;
    let xid = begin(&acme).await;
    let branch = branch();
    assert_eq!(acme.register(register(xid, branch, &[1], Duration::ZERO)).await, Ok(1));
    let unknown = CallError::Refused(Refusal::Unknown);
    for tenant in ["rival", ""] {
        let other = Proxy::for_tenant(&grpc, None, tenant).client;
        assert_eq!(other.status(xid).await, Ok(None), "{tenant}");
        assert_eq!(other.begin(xid, "", LONG).await, Err(unknown.clone()), "{tenant}");
        let joining = other.register(register(xid, common::branch(), &[2], Duration::ZERO)).await;
        assert_eq!(joining, Err(unknown.clone()), "{tenant}");
        assert_eq!(other.failed(xid, branch).await, Err(unknown.clone()), "{tenant}");
        assert_eq!(other.commit(xid).await, Err(unknown.clone()), "{tenant}");
        assert_eq!(other.rollback(xid, "", Duration::ZERO).await, Err(unknown.clone()), "{tenant}");
        // A false branch report would allow an incomplete commit.
        other.report_committed(xid, branch, "orders", "p1");
    }
    assert_eq!(acme.status(xid).await.unwrap().unwrap().0, TxStatus::Active);
    let (_, page) = get(&running, &format!("/v1/transactions/{xid}")).await;
    assert_eq!((&page["tenant"], page["branches"].as_array().unwrap().len()), (&"acme".into(), 1));
    running.stop().await;
}

#[tokio::test]
async fn operators_begin_transactions_for_a_tenant() {
    let directory = tempfile::tempdir().unwrap();
    let running = start(directory.path()).await;
    let (code, page) = post(&running, "/v1/transactions", r#"{"tenant":"acme"}"#).await;
    assert_eq!(code, 201, "{page}");
    let xid = page["xid"].as_str().unwrap().parse().unwrap();
    let acme = Proxy::for_tenant(&running.grpc.to_string(), None, "acme").client;
    assert_eq!(acme.commit(xid).await, Ok(TxStatus::Committed));
    assert_eq!(post(&running, "/v1/transactions", r#"{"tenant":"a b"}"#).await.0, 400);
    running.stop().await;
}
