//! Nodes that show each other certificates, and people who are sent on from one to another with their tokens.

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
    let token = atone(&["token", "create", "--name", "ada", "--role", "operate", "--file", &tokens]);
    std::fs::write(place.path("ada"), printed(&token)).unwrap();
    let node = |name: &str| {
        let guarded = Config {
            tls: Some(place.files("tc1")),
            tokens_file: Some(place.path("tokens")),
            ..config(&place.path(name))
        };
        atone_tc_server::start(Config { join: true, ..guarded })
    };
    let (one, two) = (node("one").await.unwrap(), node("two").await.unwrap());
    let (authority, ada) = (place.path("authority.pem"), place.path("ada"));
    let url = |node: &atone_tc_server::Running| format!("https://{}", node.http);
    let ask = |node, arguments: &[&str]| {
        let (url, authority, ada) = (url(node), authority.display().to_string(), ada.display().to_string());
        let first = ["--server", &url, "--authority", &authority, "--token-file", &ada];
        atone(&[&first, arguments].concat())
    };
    let address = two.grpc.to_string();
    assert!(printed(&ask(&one, &["cluster", "init", &address])).contains("with 2 nodes"));
    // The other node sends people on, and proxies too.
    let xid = printed(&ask(&two, &["tx", "begin"]));
    let proxy = Proxy::with(&address, place.tls("shop"));
    assert!(proxy.client.status(xid.trim().parse().unwrap()).await.unwrap().is_some());
    assert!(printed(&ask(&one, &["--json", "audit"])).contains("\"who\": \"ada"));

    let stranger =
        atone(&["--server", &url(&two), "--authority", &authority.display().to_string(), "cluster", "init"]);
    assert!(refused(&stranger).contains("a token is required"));
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    let mut false_node = PeersClient::new(tls::channel(&endpoint, place.tls("shop")));
    let told = false_node.ask(PeerMessage::default()).await.unwrap_err();
    assert!(told.message().contains("a node certificate is required"), "{told}");
    one.stop().await;
    two.stop().await;
}
