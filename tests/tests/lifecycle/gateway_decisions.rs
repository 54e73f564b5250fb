//! The gateway in front of an application that ignores SQL errors, and reports its own with the status 200.

use crate::deployment::{app, create_shop, run};
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::{Database, Kind, Proxy, ports};
use atone_tests::session::Session;
use atone_tests::tier;
use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::response::Response;
use futures_util::future::join_all;
use http_body_util::BodyExt;
use hyper::{HeaderMap, body::Incoming};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

#[derive(Default)]
struct Application {
    database: OnceLock<(Kind, u16)>,
    pool: Mutex<Vec<Session>>,
    calls: AtomicUsize,
    running: AtomicUsize,
    most_running: AtomicUsize,
    /// It has answered a request with an `Idempotency-Key`, and does nothing for the next one.
    has_cached: AtomicBool,
}

/// Adds 1 to each row of the header `rows`, in autocommit. It answers with the request's body, and with each header whose name
/// starts with `reply-`.
async fn respond(State(application): State<Arc<Application>>, headers: HeaderMap, body: Bytes) -> Response {
    application.calls.fetch_add(1, Relaxed);
    let is_cached = headers.contains_key("idempotency-key") && application.has_cached.swap(true, Relaxed);
    if is_cached || !headers.contains_key("rows") {
        return Response::default();
    }
    application.most_running.fetch_max(application.running.fetch_add(1, Relaxed) + 1, Relaxed);
    let (pooled, (kind, port)) =
        (application.pool.lock().unwrap().pop(), *application.database.get().unwrap());
    let mut session = match pooled {
        Some(session) => session,
        None => app(kind, port).await,
    };
    let header = |name| headers[name].to_str().unwrap();
    for row in header("rows").split(' ') {
        let _ = session
            .query(&format!(
                "UPDATE t SET v = v + 1 WHERE id = {row} /*atone_xid='{}'*/",
                header("atone-xid")
            ))
            .await;
    }
    application.pool.lock().unwrap().push(session);
    application.running.fetch_sub(1, Relaxed);
    let replies =
        headers.iter().filter_map(|(name, value)| Some((name.as_str().strip_prefix("reply-")?, value)));
    replies
        .fold(Response::builder(), |response, (name, value)| response.header(name, value))
        .body(body.into())
        .unwrap()
}

struct Setup<const N: usize> {
    application: Arc<Application>,
    gateways: [u16; N],
    direct: Session,
    proxy: Proxy,
    _database: Database,
}

impl<const N: usize> Setup<N> {
    /// One gateway for each set of further keys. The table has the rows 1 to 3.
    async fn start(kind: Kind, keys: [&str; N]) -> Self {
        let (application, database) = (Arc::new(Application::default()), Database::lease(kind).unwrap());
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let upstream = listener.local_addr().unwrap();
        let router = axum::Router::new().fallback(respond).with_state(application.clone());
        tokio::spawn(async move { axum::serve(listener, router).await });
        let mut direct = create_shop(&database).await;
        run(&mut direct, "DELETE FROM shop.t; INSERT INTO shop.t (id, v) VALUES (1, 0), (2, 0), (3, 0)")
            .await;
        let gateways = keys.map(|_| ports::free());
        let sections = gateways.iter().zip(keys).map(|(listen, keys)| {
            format!("[[gateway]]\nlisten = {listen}\nupstream = \"http://{upstream}\"\nroutes = [\"POST /*\"]\n{keys}\n")
        });
        let proxy =
            Proxy::start_with(Profile::Debug, None, &[&database], &sections.collect::<String>()).unwrap();
        application.database.set((kind, proxy.port(kind))).unwrap();
        Self { application, gateways, direct, proxy, _database: database }
    }

    /// The sum of the rows since the last call.
    async fn growth(&mut self) -> usize {
        let sum = run(&mut self.direct, "SELECT sum(v) FROM shop.t").await.parse().unwrap();
        run(&mut self.direct, "UPDATE shop.t SET v = 0").await;
        sum
    }
}

async fn send((port, path): (u16, &str), headers: &[(&str, &str)], body: Body) -> Response<Incoming> {
    let request = Request::post(format!("http://127.0.0.1:{port}{path}"));
    let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
    let client = Client::builder(TokioExecutor::new()).build_http();
    client.request(request.body(body).unwrap()).await.unwrap()
}

/// The status code with `Atone-Status`, and the body.
async fn post(target: (u16, &str), headers: &[(&str, &str)], body: &[u8]) -> (String, Bytes) {
    let (head, body) = send(target, headers, body.to_vec().into()).await.into_parts();
    assert!(!head.headers.contains_key("atone-decision"));
    let outcome = format!("{} {}", head.status.as_u16(), head.headers["atone-status"].to_str().unwrap());
    (outcome, body.collect().await.unwrap().to_bytes())
}

#[tokio::test]
async fn a_header_or_a_rule_rolls_back_under_the_status_200() {
    let rules = "success = [{ pointer = \"/code\", values = [0], routes = [\"POST /rest\"] }, \
        { pointer = \"/errors\", absent = true, routes = [\"POST /graphql\"] }]";
    let mut setup = Setup::start(Kind::Maria, [rules]).await;
    let packed = |json: &[u8]| {
        // Brotli with one uncompressed block of ten bytes.
        [b"\x8b\x04\x80", json, b"\x03"].concat()
    };
    let (plain, brotli) = (("reply-x", ""), ("reply-content-encoding", "br"));
    for (path, header, body, commits) in [
        ("/other", plain, b"not JSON".to_vec(), true),
        ("/other", ("reply-atone-decision", "Rollback"), b"expired".to_vec(), false),
        ("/other", ("reply-atone-decision", "abort"), Vec::new(), false),
        ("/rest", plain, br#"{"code":0}"#.to_vec(), true),
        ("/rest", plain, br#"{"code":5}"#.to_vec(), false),
        ("/rest", brotli, packed(br#"{"code":0}"#), true),
        ("/rest", brotli, packed(br#"{"code":5}"#), false),
        ("/graphql", plain, br#"{"data":{}}"#.to_vec(), true),
        ("/graphql", plain, br#"{"errors":[{}]}"#.to_vec(), false),
        ("/graphql", plain, br#"[{"data":{}},{"errors":[{}]}]"#.to_vec(), false),
        ("/rest", plain, Vec::new(), true),
        ("/rest.json", plain, br#"{"code":5}"#.to_vec(), false),
        ("/rest", plain, b"{\"code\":0,\"msg\":\"\xb3\xc9\xb9\xa6\"}".to_vec(), true),
    ] {
        let reply = post((setup.gateways[0], path), &[("rows", "1"), header], &body).await;
        let expected = if commits { "200 committed" } else { "200 rolled_back" };
        assert_eq!((&*reply.0, &reply.1[..]), (expected, &body[..]), "{path} {header:?}");
        assert_eq!(setup.growth().await, usize::from(commits));
    }

    // A page that the rule cannot read would look like a success.
    let (outcome, body) = post((setup.gateways[0], "/graphql"), &[("rows", "1")], b"<html>").await;
    assert_eq!((&*outcome, setup.growth().await), ("502 rolled_back", 0));
    assert!(String::from_utf8_lossy(&body).contains("the success rule cannot read"));
    assert!(setup.proxy.log().contains("the success rule cannot read a response"));
}

#[tokio::test]
async fn an_error_of_graphql_or_json_rpc_rolls_back_without_a_rule() {
    let rule = "success = [{ pointer = \"/fatal\", absent = true, routes = [\"POST /ruled\"] }]";
    let mut setup = Setup::start(Kind::Maria, [rule]).await;
    let graphql = br#"{"data":{"order":null},"errors":[{"message":"declined"}]}"#.to_vec();
    let partial = br#"{"data":{"order":{"photo":null}},"errors":[{"message":"no photo"}]}"#.to_vec();
    let json_rpc = br#"{"jsonrpc":"2.0","id":1,"error":{"code":1,"message":"declined"}}"#.to_vec();
    // Deflate with one stored block.
    let length = graphql.len() as u16;
    let deflated = [&[1][..], &length.to_le_bytes(), &(!length).to_le_bytes(), &graphql].concat();
    let plain = ("reply-x", "");
    for (path, header, body, commits) in [
        ("/graphql", plain, &graphql, false),
        ("/graphql", ("reply-content-encoding", "deflate"), &deflated, false),
        ("/rpc", plain, &json_rpc, false),
        ("/graphql", plain, &partial, true),
        ("/graphql", ("reply-atone-decision", "commit"), &graphql, true),
        ("/ruled", plain, &graphql, true),
    ] {
        let reply = post((setup.gateways[0], path), &[("rows", "1"), header], body).await;
        let expected = if commits { "200 committed" } else { "200 rolled_back" };
        assert_eq!((&*reply.0, &reply.1[..]), (expected, &body[..]), "{path} {header:?}");
        assert_eq!(setup.growth().await, usize::from(commits));
    }
}

#[tokio::test]
async fn an_untrusted_client_is_refused_while_its_xid_is_in_use() {
    let mut setup = Setup::start(Kind::Maria, [""]).await;
    let target = (setup.gateways[0], "/orders");
    let api = setup.proxy.coordinator_api();
    let xid = api.begin("caller", 60_000).unwrap();
    let state = format!("a=b,atone={xid}");
    let carriers = [("atone-xid", xid.as_str()), ("tx_xid", &xid), ("tracestate", &state)];
    for carrier in carriers {
        let reply = send(target, &[("rows", "1"), carrier], Body::empty()).await;
        assert_eq!(reply.status(), 403, "{carrier:?}");
        let body = reply.collect().await.unwrap().to_bytes();
        assert!(String::from_utf8_lossy(&body).contains("127.0.0.1 is not in the gateway's trust_xid_from"));
    }
    assert_eq!(setup.application.calls.load(Relaxed), 0);

    api.rollback(&xid).unwrap();
    for carrier in carriers.into_iter().chain([("tx_xid", "192.0.2.7:8091:4711")]) {
        assert_eq!(post(target, &[("rows", "1"), carrier], b"").await.0, "200 committed", "{carrier:?}");
        assert_eq!(setup.growth().await, 1);
    }
}

#[tokio::test]
async fn the_gateways_own_error_keeps_the_cors_headers() {
    let setup = Setup::start(Kind::Maria, ["success = [{ pointer = \"/code\", values = [0] }]"]).await;
    let origin = ("reply-access-control-allow-origin", "https://shop.example");
    // The second request's write is refused, so its commit is too.
    for (rows, body, code) in [("1", "<html>", 502), ("1;TRUNCATE\tt", r#"{"code":0}"#, 409)] {
        let headers = [("rows", rows), origin, ("reply-set-cookie", "order=1")];
        let response = send((setup.gateways[0], "/orders"), &headers, body.into()).await;
        assert_eq!(response.status(), code);
        assert_eq!(response.headers()["access-control-allow-origin"], origin.1);
        assert!(!response.headers().contains_key("set-cookie"));
    }
}

#[tokio::test]
async fn a_retry_that_is_answered_from_a_cache_is_no_success() {
    let mut setup = Setup::start(Kind::Maria, ["retries = 2"]).await;
    let mut holder = app(Kind::Maria, setup.proxy.port(Kind::Maria)).await;
    let xid = run(&mut holder, "SELECT atone_create()").await;
    run(&mut holder, &format!("UPDATE t SET v = 7 WHERE id = 2 /*atone_xid='{xid}'*/")).await;
    // The application ignores the lock error of its second write.
    let headers = [("rows", "1 2"), ("idempotency-key", "one")];
    let (outcome, _) = post((setup.gateways[0], "/orders"), &headers, b"").await;
    run(&mut holder, &format!("SELECT atone_rollback('{xid}')")).await;
    assert_eq!((&*outcome, setup.application.calls.load(Relaxed)), ("409 rolled_back", 2));
    assert_eq!(setup.growth().await, 0);
}

#[tokio::test]
async fn a_slow_upload_takes_its_turn_only_at_its_end() {
    let keys = ["max_concurrency = 1", "max_concurrency = 1\nmax_retry_bytes = 2"];
    let mut setup = Setup::start(Kind::Maria, keys).await;
    for gateway in setup.gateways {
        let mut slow = TcpStream::connect(("127.0.0.1", gateway)).await.unwrap();
        let start = "POST /orders HTTP/1.1\r\nHost: shop\r\nRows: 1\r\nContent-Length: 6\r\n\r\nabc";
        slow.write_all(start.as_bytes()).await.unwrap();
        for _ in 0..3 {
            assert_eq!(post((gateway, "/orders"), &[("rows", "2")], b"").await.0, "200 committed");
        }
        slow.write_all(b"def").await.unwrap();
        let mut status = [0; 12];
        slow.read_exact(&mut status).await.unwrap();
        assert_eq!((&status, setup.growth().await), (b"HTTP/1.1 200", 4));
    }
    // Streamed requests still run one at a time.
    assert_eq!(opposite_orders(setup.gateways[1], 24, b"order").await, 24);
    assert_eq!(setup.application.most_running.load(Relaxed), 1);
}

#[tokio::test]
async fn coverage_lists_the_writing_requests_without_a_route() {
    let setup = Setup::start(Kind::Maria, [""]).await;
    let client = Client::builder(TokioExecutor::new()).build_http();
    for (method, path) in
        [("PUT", "/orders/1"), ("PUT", "/orders/2"), ("GET", "/orders/1"), ("POST", "/orders")]
    {
        let uri = format!("http://127.0.0.1:{}{path}", setup.gateways[0]);
        let request = Request::builder().method(method).uri(uri).body(Body::empty()).unwrap();
        assert_eq!(client.request(request).await.unwrap().status(), 200);
    }
    let page = setup.proxy.coordinator_api().get("/v1/coverage").unwrap().1;
    let [only] = &page["unrouted_requests"].as_array().unwrap()[..] else { panic!("{page}") };
    assert_eq!((only["request"].as_str(), only["count"].as_u64()), (Some("PUT /orders/*"), Some(2)));
}

/// Eight users update the same rows in opposite orders. Returns how many requests have committed.
async fn opposite_orders(gateway: u16, requests: usize, body: &[u8]) -> usize {
    let next = AtomicUsize::new(0);
    let user = async |number: usize| {
        let mut committed = 0;
        while next.fetch_add(1, Relaxed) < requests {
            let (outcome, echo) =
                post((gateway, "/orders"), &[("rows", ["1 2 3", "3 2 1"][number % 2])], body).await;
            assert!(outcome == "409 rolled_back" || outcome == "200 committed" && echo == body, "{outcome}");
            committed += usize::from(outcome == "200 committed");
        }
        committed
    };
    join_all((0..8).map(user)).await.into_iter().sum()
}

#[tokio::test]
async fn deadlock_victims_are_sent_again() {
    for kind in tier::pick(vec![Kind::Maria], vec![Kind::MySql, Kind::Pg18]) {
        let keys =
            ["retries = 3", "retries = 3\nmax_retry_bytes = 4", "max_concurrency = 1", "strict = false"];
        let mut setup = Setup::start(kind, keys).await;
        let (application, requests) = (setup.application.clone(), tier::pick(100, 500));
        let committed = opposite_orders(setup.gateways[0], requests, b"order").await;
        let calls = application.calls.swap(0, Relaxed);
        println!("{kind:?}: {committed} of {requests} requests committed, in {calls} attempts");
        assert_eq!(setup.growth().await, 3 * committed, "{kind:?}");
        assert!(
            committed * 100 >= requests * 99 && calls > requests,
            "{kind:?}: {committed} in {calls} attempts"
        );

        // A body over the limit is forwarded once.
        let committed = opposite_orders(setup.gateways[1], 24, b"order").await;
        assert_eq!(
            (setup.growth().await, application.calls.swap(0, Relaxed)),
            (3 * committed, 24),
            "{kind:?}"
        );

        application.most_running.store(0, Relaxed);
        assert_eq!(opposite_orders(setup.gateways[2], 24, b"").await, 24);
        assert_eq!((setup.growth().await, application.most_running.load(Relaxed)), (72, 1), "{kind:?}");

        // Without `strict`, the victims commit without a write.
        assert_eq!(opposite_orders(setup.gateways[3], 24, b"").await, 24);
        assert!(setup.growth().await < 72, "{kind:?}");
    }
}
