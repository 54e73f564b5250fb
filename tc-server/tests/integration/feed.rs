//! The feed of the global locks, the proxies' leases on their views, and reservations that stay in the proxy.

use crate::common::*;
use crate::stored_forms::{T0, golden, image};
use atone_protocol::Xid;
use atone_protocol::feed::{Releases, Subscription};
use atone_protocol::primaries::Progress;
use atone_protocol::reservations::Reserve;
use atone_protocol::targets::TargetRequest;
use atone_proxy_coordinator_client::Client;
use atone_proxy_coordinator_client::client::{DatabaseView, Reserving};
use atone_proxy_coordinator_client::view::Database;
use atone_tc_server::raft::Image;
use atone_tc_server::state::{Command, Entry};
use std::time::Duration;

/// The view of a proxy, once it holds a lease.
async fn leased(client: &Client) -> DatabaseView {
    let view = client.view("orders");
    until("the proxy has a lease", async || view.read_leased(|_| ())).await;
    view
}

fn reservation(client: &Client, xid: Xid, session: u64, row: u64) -> Reserve {
    Reserve {
        ticket: client.ticket(),
        xid: Some(xid),
        resource: "orders".into(),
        session,
        keys: vec![key(row)],
        shared: Vec::new(),
        parents: Vec::new(),
        keeps_turn: false,
        wait: LONG,
    }
}

#[tokio::test]
async fn a_register_is_answered_only_when_every_leased_view_has_the_branch() {
    let directory = tempfile::tempdir().unwrap();
    let running = start(directory.path()).await;
    let [writer, reader] = [(); 2].map(|()| Proxy::new(&running.grpc.to_string(), &["orders"], "p1"));
    let views = [leased(&writer.client).await, leased(&reader.client).await];
    for row in 0..50 {
        let (xid, branch) = (begin(&writer.client).await, branch());
        writer.client.register(register(xid, branch, &[row], Duration::ZERO)).await.unwrap();
        for view in &views {
            assert_ne!(view.read_leased(|view| view.has_branch(xid, branch)), Some(false), "row {row}");
        }
    }

    // A dead holder's lease runs out, and the Register goes on.
    reader.kill();
    let xid = begin(&writer.client).await;
    assert_eq!(writer.client.register(register(xid, branch(), &[99], Duration::ZERO)).await, Ok(1));
    running.stop().await;
}

#[tokio::test]
async fn the_views_of_its_tenant_have_an_xa_branch_from_its_registration_to_the_decision() {
    let directory = tempfile::tempdir().unwrap();
    let running = start(directory.path()).await;
    let proxy = |tenant| Proxy::for_tenant(&running.grpc.to_string(), None, tenant);
    let [writer, reader, stranger] = ["acme", "acme", "rival"].map(proxy);
    let view = leased(&reader.client).await;
    let strangers_view = leased(&stranger.client).await;
    let xid = begin(&writer.client).await;
    let known = |view: &Database| view.xa_writes(xid).filter(|writes| *writes == b"rows").count();
    for count in 1..=30 {
        let request = TargetRequest::Xa {
            xid,
            branch: branch(),
            resource: "orders".into(),
            lineage: None,
            session: 1,
            writes: b"rows".into(),
        };
        writer.client.add_branch(request).await.unwrap();
        assert!(view.read_leased(known).is_none_or(|known| known == count), "branch {count}");
    }
    assert_eq!(view.read_confirmed(known).await, Ok(30));
    assert_eq!(strangers_view.read_confirmed(known).await, Ok(0));

    // A new stream has them in its snapshot.
    let newcomer = proxy("acme").client.view("orders");
    assert_eq!(newcomer.read_confirmed(known).await, Ok(30));
    assert_eq!(proxy("rival").client.view("orders").read_confirmed(known).await, Ok(0));

    writer.client.rollback(xid, "", Duration::ZERO).await.unwrap();
    for view in [view, newcomer] {
        assert_eq!(view.read_confirmed(known).await, Ok(0));
    }
    running.stop().await;
}

#[tokio::test]
async fn a_lease_outlasts_the_news_of_a_databases_progress() {
    let directory = tempfile::tempdir().unwrap();
    let running = start(directory.path()).await;
    let [writer, reader] = [(); 2].map(|()| Proxy::new(&running.grpc.to_string(), &["orders"], "p1"));
    let mut kept = 0;
    for time in 1..=10 {
        let view = leased(&reader.client).await;
        until("the other proxy knows the time", async || {
            let report = Progress { resource: "orders".into(), server: "p1".into(), time, is_lost: false };
            writer.client.report_progress(report);
            (reader.client.known_progress("orders") == time).then_some(())
        })
        .await;
        kept += u32::from(view.read_leased(|_| ()).is_some());
    }
    // On a busy machine, a lease may also run out by itself.
    assert!(kept > 5, "the lease was kept {kept} times of 10");
    running.stop().await;
}

#[tokio::test]
async fn a_new_stream_starts_with_the_locks_that_are_held() {
    let directory = tempfile::tempdir().unwrap();
    let running = start(directory.path()).await;
    let writer = Proxy::new(&running.grpc.to_string(), &["orders"], "p1");
    let (xid, branch) = (begin(&writer.client).await, branch());
    writer.client.register(register(xid, branch, &[1], Duration::ZERO)).await.unwrap();
    let late = Proxy::new(&running.grpc.to_string(), &["orders"], "p1");
    assert_eq!(
        late.client.view("orders").read_confirmed(|view| view.has_branch(xid, branch)).await,
        Ok(true)
    );
    running.stop().await;
}

#[tokio::test]
async fn a_key_is_awaited_only_if_another_session_of_any_proxy_wants_it() {
    let directory = tempfile::tempdir().unwrap();
    let running = start(directory.path()).await;
    let [one, other] = [(); 2].map(|()| Proxy::new(&running.grpc.to_string(), &["orders"], "p1"));
    let (view, other_view) = (leased(&one.client).await, leased(&other.client).await);
    let (first, second) = (begin(&one.client).await, begin(&one.client).await);
    let held = reservation(&one.client, first, 1, 7);
    let ticket = held.ticket;
    assert!(matches!(view.reserve(held), Reserving::Held));
    assert!(matches!(view.reserve(reservation(&one.client, second, 2, 8)), Reserving::Held));

    // The other proxy learns of the hold from its feed.
    let wanted = reservation(&other.client, second, 3, 7);
    let is_contended = || other_view.peek(|view| view.is_contended(&wanted));
    until("the other proxy knows of the hold", async || is_contended().filter(|is| *is)).await;

    // A rival in the same proxy queues behind it at the leader.
    let Reserving::Contended(rival) = view.reserve(reservation(&one.client, second, 2, 7)) else {
        panic!("the key is held");
    };
    let release = async {
        let is_waiting =
            async || get(&running, "/v1/waits").await.1.to_string().contains("shop.item").then_some(());
        until("the rival waits", is_waiting).await;
        one.client.release(vec![ticket]);
    };
    assert_eq!(tokio::join!(one.client.reserve(rival), release).0, Ok(true));
    running.stop().await;
}

#[test]
fn view_leases_in_version_8_are_read_for_ever() {
    let [kept, ended] = [1, 2].map(|stream| Subscription { proxy: 7, stream });
    let mut entries = vec![Entry::Upgrade { format: 8 }];
    let changes = [(kept, true), (ended, true), (ended, false)];
    entries.extend(changes.map(|(holder, is_held)| Entry::ViewLease { holder, is_held }));
    let sample = golden("entries-v8-view-leases.hex", &postcard::to_stdvec(&entries).unwrap());
    assert_eq!(postcard::from_bytes::<Vec<Entry>>(&sample).unwrap(), entries);
    // Besides the effect of those entries, the sample has the counts of one database.
    let state = Image::decode(&golden("snapshot-v8-view-leases.hex", &[])).unwrap().state;
    assert_eq!(*state.view_leases(), [kept].into());
    assert_eq!(state.view_leases(), image(&[Command { at: T0, entries }]).state.view_leases());
    assert_eq!(*state.releases(), [("shop".to_owned(), Releases { all: 3, undone: 1 })].into());
    assert_eq!(state.format(), 8);
}
