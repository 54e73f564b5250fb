//! Adding a coordinator over a link that fails.

use atone_tests::api::atone;
use atone_tests::servers::{Coordinator, binaries::Profile};
use atone_tests::wait;
use tokio::io::{AsyncReadExt, copy};
use tokio::net::{TcpListener, TcpStream};

/// Enough for the first messages to a new node, but not for the log.
const BYTES_PER_CONNECTION: u64 = 4_000;

/// The port of a link whose connections stall after their first bytes.
async fn stalling_link(target: String) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((mut near, _)) = listener.accept().await {
            let Ok(mut far) = TcpStream::connect(&target).await else { continue };
            tokio::spawn(async move {
                let (from_near, mut to_near) = near.split();
                let (mut from_far, mut to_far) = far.split();
                let mut first_bytes = from_near.take(BYTES_PER_CONNECTION);
                tokio::try_join!(copy(&mut first_bytes, &mut to_far), copy(&mut from_far, &mut to_near))
            });
        }
    });
    port
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_dies_before_it_has_caught_up_has_no_vote_and_can_be_removed() {
    let first = Coordinator::start(Profile::Debug).unwrap();
    let commit_one = || {
        let xid = first.api().begin(&"order ".repeat(40), 60_000).unwrap();
        assert_eq!(first.api().commit(&xid).unwrap().0, 200);
    };
    (0..100).for_each(|_| commit_one());
    let mut second = Coordinator::start_with(Profile::Debug, "join = true").unwrap();
    let address = format!("127.0.0.1:{}", stalling_link(second.grpc()).await);
    let url = first.url();
    let adding = std::thread::spawn(move || atone(&url, &["cluster", "add", &address]).unwrap().0);
    let role = || first.api().get("/v1/cluster").unwrap().1["nodes"][1]["role"].as_str().map(str::to_owned);
    wait::until("it is a member", async || role().ok_or(())).await;
    (0..20).for_each(|_| commit_one());
    second.kill9();
    commit_one();
    assert_eq!(role().as_deref(), Some("learner"));
    assert_eq!(atone(&first.url(), &["cluster", "remove", "2"]).unwrap().0, 0);
    assert_eq!(adding.join().unwrap(), 1);
    assert_eq!(role(), None);
}
