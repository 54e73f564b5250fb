//! A cluster with mutual TLS, and redirects of authenticated operators.

use crate::common::certs::{Place, atone, printed, refused};
use crate::common::*;
use atone_protocol::tls;
use atone_protocol::wire::{PeerMessage, peers_client::PeersClient};
use atone_tc_server::Config;
use tonic::transport::Endpoint;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_with_certificates_are_a_cluster() {
    let place = Place::new();
    let tokens = place.path("tokens").display().to_string();
    let token = atone(&["token", "create", "--name", "dba", "--role", "operate", "--file", &tokens]);
    std::fs::write(place.path("dba"), printed(&token)).unwrap();
    let node = |name: &str| {
        let guarded = Config {
            tls: Some(place.files("tc1")),
            tokens_file: Some(place.path("tokens")),
            ..config(&place.path(name))
        };
        atone_tc_server::start(Config { join: true, ..guarded })
    };
    let (one, two) = (node("one").await.unwrap(), node("two").await.unwrap());
    let (authority, dba) = (place.path("authority.pem"), place.path("dba"));
    let url = |node: &atone_tc_server::Running| format!("https://{}", node.http);
    let ask = |node, arguments: &[&str]| {
        let (url, authority, dba) = (url(node), authority.display().to_string(), dba.display().to_string());
        let first = ["--server", &url, "--authority", &authority, "--token-file", &dba];
        atone(&[&first, arguments].concat())
    };
    let address = two.grpc.to_string();
    assert!(printed(&ask(&one, &["cluster", "init", &address])).contains("with 2 nodes"));
    // The follower redirects operators and proxies.
    let xid = printed(&ask(&two, &["tx", "begin"]));
    let proxy = Proxy::with(&address, place.tls("shop"));
    assert!(proxy.client.status(xid.trim().parse().unwrap()).await.unwrap().is_some());
    assert!(printed(&ask(&one, &["--json", "audit"])).contains("\"who\": \"dba"));

    let stranger =
        atone(&["--server", &url(&two), "--authority", &authority.display().to_string(), "cluster", "init"]);
    assert!(refused(&stranger).contains("a token is required"));
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    let mut false_node = PeersClient::new(tls::channel(&endpoint, place.tls("shop")));
    let refusal = false_node.ask(PeerMessage::default()).await.unwrap_err();
    assert!(refusal.message().contains("a node certificate is required"), "{refusal}");
    one.stop().await;
    two.stop().await;
}
