//! The latency and throughput of messages, and the throughput of sagas. Their target answers at once, over HTTP.

use crate::options::Options;
use atone_tests::bench::lab::{Server, median, run};
use atone_tests::servers::atone::Section;
use atone_tests::servers::{Coordinator, Proxy, database::Durability};
use atone_tests::session::Session;
use atone_tests::{Context, Failure, Result, wait};
use futures_util::future::try_join_all;
use serde_json::json;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// The clients of a throughput measurement.
pub(crate) const CLIENTS: usize = 16;
/// The messages of a latency measurement.
const SAMPLES: usize = 300;
/// The pause before each of them, after which the relay is idle.
const PAUSE: Duration = Duration::from_millis(5);
/// Publishers wait while this many messages are undelivered, so that the rate is one that can be sustained.
const BACKLOG: u64 = 256;

/// The calls that the target has received.
#[derive(Clone, Copy)]
struct Received {
    calls: u64,
    last: Instant,
}

pub(crate) struct Target {
    pub section: String,
    received: watch::Receiver<Received>,
}

impl Target {
    pub(crate) async fn start() -> Result<Self> {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.or_fail("a port")?;
        let address = listener.local_addr().or_fail("a port")?;
        let (sender, received) = watch::channel(Received { calls: 0, last: Instant::now() });
        let sender = Arc::new(sender);
        let count = move |_body: String| async move {
            sender.send_modify(|all| *all = Received { calls: all.calls + 1, last: Instant::now() });
        };
        tokio::spawn(axum::serve(listener, axum::Router::new().fallback(count)).into_future());
        Ok(Self { section: format!("[[target]]\nname = \"sink\"\nurl = \"http://{address}\"\n"), received })
    }

    pub(crate) fn calls(&self) -> u64 {
        self.received.borrow().calls
    }

    /// Waits for this many calls in all. Returns when the last one arrived.
    pub(crate) async fn until(&self, calls: u64) -> Result<Instant> {
        let mut received = self.received.clone();
        let arrived = tokio::time::timeout(wait::TIMEOUT, received.wait_for(|all| all.calls >= calls)).await;
        Ok(arrived.or_fail("waiting for a message")?.or_fail("the target has stopped")?.last)
    }
}

pub(crate) async fn measure(options: &Options) -> Result<()> {
    let (target, time) = (Target::start().await?, Duration::from_secs_f64(options.seconds));
    println!(
        "\n| server | COMMIT sent to delivery, median ms | p99 ms | messages per second, {CLIENTS} clients |"
    );
    println!("|---|---|---|---|");
    for &kind in &options.servers {
        let server = Server::start(kind, Durability::Full).await?;
        let section = Section::new(&server.name(), &server.database.url(), "outbox = true");
        let proxy = Proxy::launch(options.profile, None, &[section], &target.section)?;
        let open = |_| Session::open(kind, proxy.port_of(&server.name()), "shop");
        let mut sessions = try_join_all((0..CLIENTS).map(open)).await?;
        let mut rates = Vec::new();
        for _ in 0..options.rounds {
            rates.push(messages_per_second(&target, &mut sessions, time).await?);
        }
        let latencies = latencies(&target, &mut sessions[0]).await?;
        let [middle, p99] = [50, 99].map(|percent| latencies[SAMPLES * percent / 100].as_secs_f64() * 1e3);
        println!("| {kind:?} | {middle:.1} | {p99:.1} | {:.0} |", median(rates));
    }
    let coordinator = Coordinator::start_with(options.profile, &target.section)?;
    let rates = (0..options.rounds).map(|_| sagas_per_second(&coordinator, time));
    let rate = median(rates.collect::<Result<Vec<_>>>()?);
    println!("\n{rate:.0} two-step sagas per second, {CLIENTS} clients, one coordinator");
    Ok(())
}

/// Each message has its own key.
fn publish() -> String {
    format!("SELECT atone_publish('sink', '{}', '{{\"order\": 7}}')", rand::random::<u64>())
}

/// The times from sending COMMIT to the target's receipt, sorted.
async fn latencies(target: &Target, session: &mut Session) -> Result<Vec<Duration>> {
    let mut latencies = Vec::new();
    for _ in 0..SAMPLES {
        tokio::time::sleep(PAUSE).await;
        run(session, "BEGIN").await?;
        run(session, &publish()).await?;
        let (before, begun) = (target.calls(), Instant::now());
        run(session, "COMMIT").await?;
        latencies.push(target.until(before + 1).await? - begun);
    }
    latencies.sort();
    Ok(latencies)
}

/// Each message is one local transaction. The time ends with the last delivery.
async fn messages_per_second(target: &Target, sessions: &mut [Session], time: Duration) -> Result<f64> {
    let (before, begun, published) = (target.calls(), Instant::now(), std::cell::Cell::new(0_u64));
    let client = async |session: &mut Session| {
        while begun.elapsed() < time {
            target.until((before + published.get()).saturating_sub(BACKLOG)).await?;
            run(session, &publish()).await?;
            published.set(published.get() + 1);
        }
        Ok::<_, Failure>(())
    };
    try_join_all(sessions.iter_mut().map(client)).await?;
    let ended = target.until(before + published.get()).await?;
    Ok(published.get() as f64 / (ended - begun).as_secs_f64())
}

/// Each client waits until its saga is committed.
fn sagas_per_second(coordinator: &Coordinator, time: Duration) -> Result<f64> {
    let step = json!({ "target": "sink", "action": "/do", "compensate": "/undo", "payload": { "order": 7 } });
    let (request, begun) = (json!({ "wait": true, "steps": [step, step] }), Instant::now());
    let client = || {
        let (api, mut sagas) = (coordinator.api(), 0_u32);
        while begun.elapsed() < time {
            let (code, page) = api.post("/v1/sagas", &request)?;
            (code == 200).then_some(()).or_fail(format!("a saga ended as {page}"))?;
            sagas += 1;
        }
        Ok(sagas)
    };
    let sagas: Result<u32> = std::thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS).map(|_| scope.spawn(client)).collect();
        clients.into_iter().map(|client| client.join().expect("no panic")).sum()
    });
    Ok(f64::from(sagas?) / begun.elapsed().as_secs_f64())
}
