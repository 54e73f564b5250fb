//! The HTTP gateway, in front of an application that each request tells what to do.

use crate::deployment::{app, create_shop, run};
use atone_tests::api::Api;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy, ports};
use atone_tests::session::Session;
use atone_tests::wait;
use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::response::Response;
use futures_util::stream::{self, StreamExt};
use http_body_util::{BodyExt, StreamBody};
use hyper::HeaderMap;
use hyper::body::Frame;
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use serde_json::{Value, json};
use std::io;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;

const FOREIGN_XID: &str = "01ARZ3NDEKTSV4RRFFQ69G5FAV";

#[derive(Default)]
struct Application {
    /// The proxy's port for its database.
    database: std::sync::OnceLock<u16>,
    /// It has written, and waits for `resume`.
    paused: Notify,
    resume: Notify,
}

/// Adds 1 to `shop.t` if the header `write` is there. The header `then` says how to answer. The usual answer shows the
/// request as JSON.
async fn respond(State(application): State<Arc<Application>>, mut request: Request) -> Response {
    let headers = request.headers().clone();
    let header = |name| headers.get(name).map_or("", |value| value.to_str().unwrap());
    let (xid, then) = (header("atone-xid"), header("then"));
    if headers.contains_key("write") {
        let mut session = app(Kind::Maria, *application.database.get().unwrap()).await;
        run(&mut session, &format!("SELECT atone_join('{xid}'); UPDATE t SET v = v + 1")).await;
        if then == "roll back" {
            run(&mut session, "SELECT atone_rollback()").await;
        }
    }
    let response = Response::builder();
    match then {
        "pause" => {
            application.paused.notify_one();
            application.resume.notified().await;
        }
        "hang" => std::future::pending().await,
        "large" => return response.body(vec![b'x'; 200_000].into()).unwrap(),
        "break" => {
            let parts = stream::iter([Ok("the start"), Err(io::Error::other("broken"))]);
            let flushed = parts.then(async |part| (tokio::task::yield_now().await, part).1);
            return response.body(Body::from_stream(flushed)).unwrap();
        }
        "stream" => {
            let endless = stream::iter([Ok::<_, io::Error>("the start")]).chain(stream::pending());
            return response.body(Body::from_stream(endless)).unwrap();
        }
        "websocket" => {
            let upgraded = hyper::upgrade::on(&mut request);
            tokio::spawn(async move {
                let (mut from, mut to) = tokio::io::split(TokioIo::new(upgraded.await.unwrap()));
                tokio::io::copy(&mut from, &mut to).await
            });
            let response =
                response.status(101).header("connection", "upgrade").header("upgrade", "websocket");
            return response.body(Body::empty()).unwrap();
        }
        _ => {}
    }
    if let Some(trailer) = then.strip_prefix("grpc-web ") {
        let frame = [&[0x80, 0, 0, 0, trailer.len() as u8 + 2], trailer.as_bytes(), b"\r\n"].concat();
        return response.header("content-type", "application/grpc-web+proto").body(frame.into()).unwrap();
    }
    if let Some(code) = then.strip_prefix("grpc ") {
        let trailers = HeaderMap::from_iter([("grpc-status".parse().unwrap(), code.parse().unwrap())]);
        let frames = [Frame::data(Bytes::from("reply")), Frame::trailers(trailers)];
        return response
            .body(Body::new(StreamBody::new(stream::iter(frames.map(Ok::<_, io::Error>)))))
            .unwrap();
    }
    let mut seen = json!({ "target": request.uri().path_and_query().unwrap().as_str() });
    for (name, value) in &headers {
        seen[name.as_str()] = value.to_str().unwrap().into();
    }
    seen["length"] = request.into_body().collect().await.unwrap().to_bytes().len().into();
    response.status(then.parse().unwrap_or(200)).body(seen.to_string().into()).unwrap()
}

/// A proxy with five gateways to one application.
struct Setup {
    application: Arc<Application>,
    coordinator: Coordinator,
    proxy: Proxy,
    direct: Session,
    plain: u16,
    hasty: u16,
    trusting: u16,
    http2: u16,
    without_upstream: u16,
    _database: Database,
}

struct Reply {
    code: u16,
    /// The headers and the trailers.
    headers: HeaderMap,
    body: Value,
}

impl Reply {
    fn outcome(&self) -> (u16, &str) {
        (self.code, self.headers.get("atone-status").map_or("none", |status| status.to_str().unwrap()))
    }

    fn xid(&self) -> &str {
        self.headers["atone-xid"].to_str().unwrap()
    }
}

fn request(port: u16, line: &str, headers: &[(&str, &str)]) -> Request {
    let (method, path) = line.split_once(' ').unwrap();
    let request = Request::builder().method(method).uri(format!("http://127.0.0.1:{port}{path}"));
    headers
        .iter()
        .fold(request, |request, (name, value)| request.header(*name, *value))
        .body(Body::empty())
        .unwrap()
}

async fn send(request: Request, http2: bool) -> Reply {
    let client = Client::builder(TokioExecutor::new()).http2_only(http2).build_http();
    let (mut head, body) = client.request(request).await.unwrap().into_parts();
    let body = body.collect().await.unwrap();
    head.headers.extend(body.trailers().cloned().unwrap_or_default());
    let body = serde_json::from_slice(&body.to_bytes()).unwrap_or_default();
    Reply { code: head.status.as_u16(), headers: head.headers, body }
}

async fn call(port: u16, line: &str, headers: &[(&str, &str)]) -> Reply {
    send(request(port, line, headers), false).await
}

/// An order that writes.
async fn order(port: u16, then: &str) -> Reply {
    call(port, "POST /orders", &[("write", ""), ("then", then)]).await
}

impl Setup {
    async fn start() -> Self {
        let application = Arc::new(Application::default());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let upstream = listener.local_addr().unwrap().port();
        let router = axum::Router::new().fallback(respond).with_state(application.clone());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (server, service) =
                    (auto::Builder::new(TokioExecutor::new()), TowerToHyperService::new(router.clone()));
                tokio::spawn(async move {
                    server.serve_connection_with_upgrades(TokioIo::new(stream), service).await
                });
            }
        });

        let database = Database::lease(Kind::Maria).unwrap();
        let direct = create_shop(&database).await;
        let [plain, hasty, trusting, http2, without_upstream] = std::array::from_fn(|_| ports::free());
        let sections = [
            (plain, upstream, "max_response_bytes = 100_000"),
            (hasty, upstream, "timeout_ms = 2000"),
            (trusting, upstream, "trust_xid_from = \"127.0.0.0/8\""),
            (http2, upstream, "upstream_http2 = true"),
            (without_upstream, ports::free(), ""),
        ];
        let sections = sections.map(|(listen, upstream, keys)| {
            format!(
                "[[gateway]]\nlisten = {listen}\nupstream = \"http://127.0.0.1:{upstream}\"\n\
                 routes = [\"POST /orders\", \"PUT /orders/*\"]\n{keys}\n"
            )
        });
        let coordinator = Coordinator::start(Profile::Debug).unwrap();
        let proxy =
            Proxy::start_with(Profile::Debug, Some(&coordinator.grpc()), &[&database], &sections.concat())
                .unwrap();
        application.database.set(proxy.port(Kind::Maria)).unwrap();
        let _database = database;
        Self {
            application,
            coordinator,
            proxy,
            direct,
            plain,
            hasty,
            trusting,
            http2,
            without_upstream,
            _database,
        }
    }

    /// How much `shop.t` has grown since the last call.
    async fn growth(&mut self) -> u32 {
        let value: u32 = run(&mut self.direct, "SELECT v FROM shop.t").await.parse().unwrap();
        run(&mut self.direct, "UPDATE shop.t SET v = 10").await;
        value - 10
    }

    fn api(&self) -> Api {
        self.coordinator.api()
    }

    /// Starts an order, and waits until the application has written.
    async fn paused_order(&self) -> tokio::task::JoinHandle<Reply> {
        let pending = tokio::spawn(order(self.plain, "pause"));
        self.application.paused.notified().await;
        pending
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_response_decides_the_transaction() {
    let mut setup = Setup::start().await;
    for (then, code, status, growth) in [
        ("201", 201, "committed", 1),
        ("303", 303, "committed", 1),
        ("404", 404, "rolled_back", 0),
        ("500", 500, "rolled_back", 0),
        ("break", 502, "rolled_back", 0),
        ("large", 502, "rolled_back", 0),
        ("roll back", 409, "rolled_back", 0),
    ] {
        let reply = order(setup.plain, then).await;
        assert_eq!(reply.outcome(), (code, status), "{then}");
        assert_eq!(setup.growth().await, growth, "{then}");
        let (_, transaction) = setup.api().transaction(reply.xid()).unwrap();
        assert_eq!((&transaction["status"], &transaction["name"]), (&json!(status), &json!("POST /orders")));
        if then.parse::<u16>().is_err() {
            assert_eq!((&reply.body["status"], &reply.body["xid"]), (&json!(status), &json!(reply.xid())));
        }
    }
    assert_eq!(call(setup.hasty, "POST /orders", &[("then", "hang")]).await.outcome(), (504, "rolled_back"));
    assert_eq!(order(setup.without_upstream, "").await.outcome(), (502, "rolled_back"));
    assert_eq!(call(setup.without_upstream, "GET /", &[]).await.outcome(), (502, "none"));

    for (trailer, outcome, growth) in [
        ("grpc-status: 0", (200, "committed"), 1),
        ("grpc-status: 9", (200, "rolled_back"), 0),
        ("other: 0", (502, "rolled_back"), 0),
    ] {
        assert_eq!(order(setup.trusting, &format!("grpc-web {trailer}")).await.outcome(), outcome);
        assert_eq!(setup.growth().await, growth);
    }
    for (code, status, growth) in [("0", "committed", 1), ("5", "rolled_back", 0)] {
        let headers = [("write", ""), ("te", "trailers"), ("then", &format!("grpc {code}"))];
        let reply = send(request(setup.http2, "POST /orders", &headers), true).await;
        assert_eq!(reply.outcome(), (200, status));
        assert_eq!(reply.headers["grpc-status"], code);
        assert_eq!(setup.growth().await, growth);
    }

    let (_, metrics) = setup.proxy.http().get_text("/metrics").unwrap();
    for (outcome, count) in
        [("committed", 2), ("rolled_back", 2), ("upstream_failed", 2), ("commit_refused", 1)]
    {
        let labels = format!("gateway=\"127.0.0.1:{}\",outcome=\"{outcome}\"", setup.plain);
        assert!(
            metrics.contains(&format!("atone_proxy_gateway_requests_total{{{labels}}} {count}\n")),
            "{metrics}"
        );
    }

    // A client that disconnects does not leave its transaction undecided.
    setup.paused_order().await.abort();
    let xid = setup.api().locks("").unwrap()[0]["xid"].as_str().unwrap().to_owned();
    setup.application.resume.notify_one();
    wait::until("it is committed", async || match setup.api().status(&xid).unwrap() {
        status if status == "committed" => Ok(()),
        status => Err(status),
    })
    .await;

    // A shutdown waits for the current request.
    let pending = setup.paused_order().await;
    let pid = setup.proxy.pid().unwrap().to_string();
    assert!(std::process::Command::new("kill").arg(pid).status().unwrap().success());
    crate::deployment::until_health(&setup.proxy, "/status", "ending").await;
    setup.application.resume.notify_one();
    assert_eq!(pending.await.unwrap().outcome(), (200, "committed"));
    assert!(setup.proxy.wait_for_end().unwrap().success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_are_forwarded_with_only_the_xids_that_are_trusted() {
    let mut setup = Setup::start().await;
    let (state, baggage) = (format!("atone={FOREIGN_XID},a=b"), format!("atone.xid={FOREIGN_XID},c=d"));
    let trace = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7";
    let parent = format!("{trace}-00");
    let sent =
        [("atone-xid", FOREIGN_XID), ("tracestate", &state), ("baggage", &baggage), ("traceparent", &parent)];

    let seen = call(setup.plain, "GET /orders?a=%20", &sent).await;
    assert_eq!(seen.outcome(), (200, "none"));
    let expected = json!({
        "target": "/orders?a=%20", "host": format!("127.0.0.1:{}", setup.plain), "x-forwarded-for": "127.0.0.1",
        "traceparent": parent, "tracestate": "a=b", "baggage": "c=d", "length": 0,
    });
    assert_eq!(seen.body, expected);

    let seen =
        call(setup.plain, "PUT /orders/7", &[&sent[..], &[("connection", "atone-xid")]].concat()).await;
    assert_ne!(seen.xid(), FOREIGN_XID);
    assert_eq!(seen.body["atone-xid"], seen.xid());
    assert_eq!(seen.body["tracestate"], format!("atone={},a=b", seen.xid()));
    assert_eq!(seen.body["traceparent"], format!("{trace}-01"));

    // A trusted caller decides its own transaction.
    let own = setup.api().begin("outer", 60_000).unwrap();
    let seen = call(setup.trusting, "POST /orders", &[("atone-xid", &own), ("write", "")]).await;
    assert_eq!((seen.outcome(), &seen.body["tracestate"]), ((200, "none"), &json!(format!("atone={own}"))));
    for (status, is_acknowledged) in [("409", true), ("500", false), ("503", false)] {
        let reply = call(setup.trusting, "POST /orders", &[("atone-xid", &own), ("then", status)]).await;
        assert_eq!(reply.headers.contains_key("atone-joined"), is_acknowledged, "{status}");
    }
    assert_eq!(setup.api().rollback(&own).unwrap().1["status"], "rolled_back");
    assert_eq!(setup.growth().await, 0);
    for wrong in [&[("atone-xid", "nonsense")][..], &[("atone-xid", &own), ("baggage", &baggage)]] {
        assert_eq!(call(setup.trusting, "POST /orders", wrong).await.outcome(), (400, "none"));
    }
    assert_eq!(order(setup.trusting, "").await.outcome(), (200, "committed"));

    // HTTP/2 in front of HTTP/1.1, with a body far above the limit for responses.
    let mut upload = request(setup.plain, "POST /orders", &[("cookie", "a=1"), ("cookie", "b=2")]);
    *upload.body_mut() =
        Body::from_stream(stream::iter((0..64).map(|_| Ok::<_, io::Error>(vec![0; 1 << 16]))));
    let seen = send(upload, true).await;
    assert_eq!(seen.outcome(), (200, "committed"));
    assert_eq!((&seen.body["length"], &seen.body["cookie"]), (&json!(64 << 16), &json!("a=1; b=2")));
    assert_eq!(seen.body["host"], format!("127.0.0.1:{}", setup.plain));

    let client = Client::builder(TokioExecutor::new()).build_http();
    let mut endless = client.request(request(setup.plain, "GET /", &[("then", "stream")])).await.unwrap();
    assert_eq!(endless.frame().await.unwrap().unwrap().into_data().unwrap(), "the start");

    let mut socket = TcpStream::connect(("127.0.0.1", setup.plain)).await.unwrap();
    let upgrade =
        "GET / HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nThen: websocket\r\n\r\n";
    socket.write_all(upgrade.as_bytes()).await.unwrap();
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(socket.read_u8().await.unwrap());
    }
    assert!(head.starts_with(b"HTTP/1.1 101"));
    socket.write_u8(42).await.unwrap();
    assert_eq!(socket.read_u8().await.unwrap(), 42);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier"]
async fn without_a_coordinator_the_client_sees_no_success() {
    let mut setup = Setup::start().await;
    let pending = setup.paused_order().await;
    setup.coordinator.kill9();
    setup.application.resume.notify_one();
    let refused = order(setup.plain, "").await;
    assert_eq!((refused.outcome(), &refused.body["status"]), ((503, "not_begun"), &json!("not_begun")));
    assert_eq!(call(setup.plain, "GET /orders", &[]).await.outcome(), (200, "none"));
    let unknown = pending.await.unwrap();
    assert_eq!((unknown.outcome(), &unknown.body["status"]), ((500, "unknown"), &json!("unknown")));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_safe_request_is_sent_again_when_its_connection_closes() {
    let (upstream, port) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), ports::free());
    let section = format!(
        "[[gateway]]\nlisten = \"127.0.0.1:{port}\"\nupstream = \"http://{}\"\nroutes = [\"* /tx/*\"]",
        upstream.local_addr().unwrap()
    );
    tokio::spawn(async move {
        for answers in [false, true].into_iter().cycle() {
            let (mut stream, mut head) = (upstream.accept().await.unwrap().0, Vec::new());
            while !head.ends_with(b"\r\n\r\n") {
                head.push(stream.read_u8().await.unwrap());
            }
            if answers {
                stream.write_all(b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n").await.unwrap();
            }
        }
    });
    let coordinator = Coordinator::start(Profile::Debug).unwrap();
    let _proxy = Proxy::launch(Profile::Debug, Some(&coordinator.grpc()), &[], &section).unwrap();
    assert_eq!(Api::new(port).get_text("/plain").unwrap().0, 204);
    assert_eq!(Api::new(port).post_text("/plain", "").unwrap().0, 502);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_ends_with_its_gateway() {
    let mut setup = Setup::start().await;
    let mut client = TcpStream::connect(("127.0.0.1", setup.plain)).await.unwrap();
    client
        .write_all(b"POST /orders HTTP/1.1\r\nhost: shop\r\nwrite: 1\r\nthen: pause\r\n\r\n")
        .await
        .unwrap();
    setup.application.paused.notified().await;
    let xid = setup.api().locks("").unwrap()[0]["xid"].as_str().unwrap().to_owned();
    let killed = std::time::Instant::now();
    setup.proxy.restart().unwrap();
    crate::modes::until_value(&mut setup.direct, "SELECT v FROM shop.t", "10").await;
    println!("the row was back after {:.1?}", killed.elapsed());
    let (_, shown) = setup.api().transaction(&xid).unwrap();
    assert_eq!(shown["reason"], format!("its owner {} is gone", shown["owner"].as_str().unwrap()));
}
