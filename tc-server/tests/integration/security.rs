//! Certificates and tokens from the real CLI against a real coordinator, and the message for each refusal.

use crate::common::certs::{Place, atone, printed, refused};
use crate::common::*;
use atone_protocol::tls::{Files, Tls};
use atone_tc_server::{Config, Running};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

/// Why a proxy with this certificate cannot connect.
async fn trouble(coordinator: &str, tls: Option<Arc<Tls>>) -> String {
    let proxy = Proxy::with(coordinator, tls);
    until("a reason", || async { proxy.client.trouble().filter(|why| !why.is_empty()) }).await
}

#[tokio::test]
async fn a_proxy_of_the_same_authority_is_let_in() {
    let place = Place::new();
    let running = place.coordinator().await;
    let proxy = Proxy::with(&running.grpc.to_string(), place.tls("shop"));
    let xid = begin(&proxy.client).await;
    assert_eq!(proxy.client.register(register(xid, branch(), &[1], Duration::ZERO)).await, Ok(1));
    running.stop().await;
}

#[tokio::test]
async fn a_refused_proxy_gets_the_reason() {
    let (place, elsewhere) = (Place::new(), Place::new());
    let running = place.coordinator().await;
    let grpc = running.grpc.to_string();
    for (tls, why) in [
        (None, "this coordinator requires TLS: a proxy needs [coordinator_tls]"),
        (place.tls("tc1"), "this is a node certificate: use `atone certs proxy`"),
        (elsewhere.tls("shop"), "the peer's certificate is from an unknown CA"),
        (Some(expired(&place)), "rejected our certificate as expired"),
        (Some(of_two(&elsewhere, &place)), "rejected our certificate as from an unknown CA"),
    ] {
        let message = trouble(&grpc, tls).await;
        assert!(message.contains(why), "{message}");
    }
    running.stop().await;
}

#[tokio::test]
async fn a_certificates_tenant_is_that_of_all_its_transactions() {
    let place = Place::new();
    place.certs(&["proxy", "--name", "acme", "--tenant", "acme"]);
    let running = place.coordinator().await;
    let grpc = running.grpc.to_string();
    let xid = begin(&Proxy::with(&grpc, place.tls("acme")).client).await;
    let other = Proxy::with(&grpc, place.tls("shop"));
    assert_eq!(other.client.status(xid).await, Ok(None));
    // A tenant in the certificate overrides the proxy's configuration. Without one, the configuration
    // applies.
    let trusted = Proxy::for_tenant(&grpc, place.tls("shop"), "acme");
    assert!(trusted.client.status(xid).await.unwrap().is_some());
    let liar = Proxy::for_tenant(&grpc, place.tls("acme"), "rival");
    let message = until("a reason", || async { liar.client.trouble().filter(|why| !why.is_empty()) }).await;
    assert!(message.contains("tenant 'rival', but its certificate is for 'acme'"), "{message}");
    running.stop().await;
}

/// The other CA's proxy certificate, trusting this CA.
fn of_two(other: &Place, place: &Place) -> Arc<Tls> {
    Tls::load(&Files { authority: place.path("authority.pem"), ..other.files("shop") }).unwrap()
}

/// A proxy certificate that expired yesterday.
fn expired(place: &Place) -> Arc<Tls> {
    let read = |file| std::fs::read_to_string(place.path(file)).unwrap();
    let issuer = rcgen::KeyPair::from_pem(&read("authority.key")).unwrap();
    let issuer = rcgen::Issuer::from_ca_cert_pem(&read("authority.pem"), issuer).unwrap();
    let mut params = rcgen::CertificateParams::default();
    params.not_after = rcgen::date_time_ymd(2026, 1, 1);
    params.subject_alt_names = vec![rcgen::SanType::URI("atone://proxy".try_into().unwrap())];
    let key = rcgen::KeyPair::generate().unwrap();
    std::fs::write(place.path("old.pem"), params.signed_by(&key, &issuer).unwrap().pem()).unwrap();
    std::fs::write(place.path("old.key"), key.serialize_pem()).unwrap();
    Tls::load(&place.files("old")).unwrap()
}

#[tokio::test]
async fn a_proxy_with_a_certificate_trusts_no_coordinator_without_one() {
    let place = Place::new();
    let plain = start(&place.path("plain")).await;
    let message = trouble(&plain.grpc.to_string(), place.tls("shop")).await;
    assert!(message.contains("does not use TLS"), "{message}");
    plain.stop().await;
    // A coordinator cannot start with a proxy certificate.
    let config = Config { tls: Some(place.files("shop")), ..config(&place.path("false")) };
    let error = atone_tc_server::start(config).await.err().unwrap().to_string();
    assert!(error.starts_with("[tls] certificate = ") && error.contains("`atone certs node`"), "{error}");
}

#[tokio::test]
async fn a_renewed_certificate_is_used_without_a_restart() {
    let (place, elsewhere) = (Place::new(), Place::new());
    let running = place.coordinator().await;
    let grpc = running.grpc.to_string();
    for file in ["tc1.key", "authority.pem", "tc1.pem"] {
        std::fs::copy(elsewhere.path(file), place.path(file)).unwrap();
    }
    begin(&Proxy::with(&grpc, elsewhere.tls("shop")).client).await;
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_embedded_coordinator_is_reached_only_by_http_with_a_token() {
    let place = Place::new();
    let tokens = place.path("tokens");
    std::fs::write(&tokens, "").unwrap();
    let inside = Config { embedded: true, tokens_file: Some(tokens), ..config(&place.path("data")) };
    let running = atone_tc_server::start(Config { tls: Some(place.files("tc1")), ..inside }).await.unwrap();
    let connected = std::net::TcpStream::connect(running.grpc);
    assert_eq!(connected.unwrap_err().kind(), std::io::ErrorKind::ConnectionRefused);
    let url = format!("https://{}", running.http);
    let authority = place.path("authority.pem").display().to_string();
    let message = refused(&atone(&["--server", &url, "--authority", &authority, "tx", "list"]));
    assert!(message.contains("a token is required"), "{message}");
    running.stop().await;
}

#[test]
fn certificates_are_written_once_and_keys_for_their_owner() {
    let place = Place::new();
    for key in ["authority.key", "tc1.key", "shop.key"] {
        let mode = std::fs::metadata(place.path(key)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{key}");
    }
    let said = place.certs(&["proxy", "--name", "acme", "--tenant", "acme"]);
    assert!(
        said.contains("atone://proxy/acme") && said.contains("[coordinator_tls]\ncertificate = "),
        "{said}"
    );
    let before = std::fs::read(place.path("shop.key")).unwrap();
    let dir = place.path("").display().to_string();
    let again = refused(&atone(&["certs", "proxy", "--name", "shop", "--dir", &dir]));
    assert!(again.contains("shop.key already exists"), "{again}");
    assert_eq!(std::fs::read(place.path("shop.key")).unwrap(), before);
    let early = refused(&atone(&["certs", "node", "--host", "tc1", "--dir", &format!("{dir}/none")]));
    assert!(early.contains("create the CA first: atone certs authority"), "{early}");
}

/// A coordinator with TLS and tokens, and one token for each role.
async fn guarded(place: &Place) -> (Running, PathBuf, PathBuf) {
    let file = place.path("tokens");
    let token = |name: &str, role: &str| {
        let file = file.display().to_string();
        let said = atone(&["token", "create", "--name", name, "--role", role, "--file", &file]);
        let path = place.path(name);
        std::fs::write(&path, printed(&said)).unwrap();
        path
    };
    let (viewer, dba) = (token("viewer", "view"), token("dba", "operate"));
    let config =
        Config { tls: Some(place.files("tc1")), tokens_file: Some(file), ..config(&place.path("data")) };
    (atone_tc_server::start(config).await.unwrap(), viewer, dba)
}

/// Fetches the metrics as Prometheus would.
async fn metrics_of(url: &str, authority: &str, token: &Path) -> (u16, String) {
    let pem = std::fs::read(authority).unwrap();
    let root = ureq::tls::Certificate::from_pem(&pem).unwrap();
    let provider = tokio_rustls::rustls::crypto::aws_lc_rs::default_provider().into();
    let tls = ureq::tls::TlsConfig::builder()
        .unversioned_rustls_crypto_provider(provider)
        .root_certs(ureq::tls::RootCerts::new_with_certs(&[root]))
        .build();
    let (url, token) = (format!("{url}/metrics"), std::fs::read_to_string(token).unwrap());
    let ask = move || {
        let agent: ureq::Agent = ureq::Agent::config_builder().tls_config(tls).build().into();
        let bearer = format!("Bearer {}", token.trim());
        let mut answer = agent.get(&url).header("authorization", bearer).call().unwrap();
        (answer.status().as_u16(), answer.body_mut().read_to_string().unwrap())
    };
    tokio::task::spawn_blocking(ask).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_allows_what_its_role_allows() {
    let place = Place::new();
    let (running, viewer, dba) = guarded(&place).await;
    let url = format!("https://localhost:{}", running.http.port());
    let authority = place.path("authority.pem").display().to_string();
    let ask = |token: Option<&Path>, arguments: &[&str]| {
        let mut all = vec!["--server", &url, "--authority", &authority];
        let token = token.map(|path| path.display().to_string());
        all.extend(token.iter().flat_map(|path| ["--token-file", path.as_str()]));
        all.extend(arguments);
        atone(&all)
    };
    assert!(!printed(&ask(None, &["--json", "health"])).contains("proxies"));
    assert!(printed(&ask(Some(&viewer), &["--json", "health"])).contains("proxies"));
    assert!(refused(&ask(None, &["tx", "list"])).contains("a token is required"));
    assert!(printed(&ask(Some(&viewer), &["tx", "list"])).contains("no transactions"));
    let message = refused(&ask(Some(&viewer), &["tx", "begin"]));
    assert!(message.contains("token viewer has the role view, but this needs operate"), "{message}");
    let xid = printed(&ask(Some(&dba), &["tx", "begin", "--by", "oncall"]));
    let audit = printed(&ask(Some(&viewer), &["--json", "audit", "--xid", xid.trim()]));
    assert!(audit.contains("\"who\": \"dba (oncall)\""), "{audit}");
    let (_, metrics) = metrics_of(&url, &authority, &viewer).await;
    assert!(metrics.contains("\natone_certificate_expires_seconds 1"), "{metrics}");
    // Deleting a line revokes its token at once.
    let tokens = std::fs::read_to_string(place.path("tokens")).unwrap();
    std::fs::write(place.path("tokens"), tokens.lines().next().unwrap()).unwrap();
    assert!(refused(&ask(Some(&dba), &["tx", "list"])).contains("unknown or revoked token"));
    assert!(printed(&ask(Some(&viewer), &["tx", "list"])).contains(xid.trim()));
    std::fs::write(place.path("tokens"), "viewer").unwrap();
    assert!(refused(&ask(Some(&viewer), &["tx", "list"])).contains("cannot read its tokens_file"));
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_url_scheme_gets_a_clear_error() {
    let place = Place::new();
    let running = place.coordinator().await;
    let port = running.http.port();
    let ask = |url: String, more: &[&str]| refused(&atone(&[&["--server", &url, "health"], more].concat()));
    let message = ask(format!("http://127.0.0.1:{port}"), &[]);
    assert!(message.contains("this port requires TLS: use https://"), "{message}");
    let message = ask(format!("https://127.0.0.1:{port}"), &[]);
    assert!(message.contains("the peer's certificate is from an unknown CA"), "{message}");
    running.stop().await;
    let plain = start(&place.path("plain")).await;
    let message = ask(format!("https://{}", plain.http), &[]);
    assert!(message.contains("does not use TLS"), "{message}");
    plain.stop().await;
    // A token is not sent unencrypted to another machine.
    let token = place.path("token");
    std::fs::write(&token, "atone_0123456789\n").unwrap();
    let message = ask("http://tc1.example:7091".to_owned(), &["--token-file", &token.display().to_string()]);
    assert!(
        message.contains("refusing to send the token unencrypted") && !message.contains("0123456789"),
        "{message}"
    );
}

#[test]
fn help_prints_no_token() {
    for arguments in [&["--help"][..], &["tx", "list", "--help"], &["token", "create", "--help"]] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_atone"));
        let output = command.args(arguments).env("ATONE_TOKEN", "atone_0123456789").output().unwrap();
        assert!(!printed(&output).contains("0123456789"), "{arguments:?}");
    }
}
