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
use hyper::HeaderMap;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock};

#[derive(Default)]
struct Application {
    database: OnceLock<(Kind, u16)>,
    pool: Mutex<Vec<Session>>,
    calls: AtomicUsize,
    running: AtomicUsize,
    most_running: AtomicUsize,
}

/// Adds 1 to each row of the header `rows`, in autocommit. It answers with the request's body, and with each header whose name
/// starts with `reply-`.
async fn respond(State(application): State<Arc<Application>>, headers: HeaderMap, body: Bytes) -> Response {
    application.calls.fetch_add(1, Relaxed);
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

/// The status code with `Atone-Status`, and the body.
async fn post((port, path): (u16, &str), headers: &[(&str, &str)], body: &[u8]) -> (String, Bytes) {
    let request = Request::post(format!("http://127.0.0.1:{port}{path}"));
    let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
    let client = Client::builder(TokioExecutor::new()).build_http();
    let (head, body) =
        client.request(request.body(Body::from(body.to_vec())).unwrap()).await.unwrap().into_parts();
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
        ("/graphql", plain, b"<html>".to_vec(), false),
    ] {
        let reply = post((setup.gateways[0], path), &[("rows", "1"), header], &body).await;
        let expected = if commits { "200 committed" } else { "200 rolled_back" };
        assert_eq!((&*reply.0, &reply.1[..]), (expected, &body[..]), "{path} {header:?}");
        assert_eq!(setup.growth().await, usize::from(commits));
    }
    assert!(setup.proxy.log().contains("the success rule cannot read a response"));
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
