//! How often uncontended work waits for the coordinator, while two proxies hold leases.
//!
//! The coordinator's messages to the proxies are held back. Each time that the work has stalled, the test delivers those that are
//! waiting, and counts one wait. A busy machine can only raise that count, so the lowest of several runs of each step is exact.

use super::Checked;
use super::client::Client;
use super::cluster::create_schema;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// Work counts as stalled after this long. A lease outlasts several such pauses.
const STALLED: Duration = Duration::from_millis(200);
const MAX_RUNS: u32 = 40;

/// Whether the coordinator's messages pass.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Gate {
    Open,
    /// A message passes once the test has counted another wait. This is the count so far.
    Closed(u32),
}

/// Starts a relay to the coordinator, and returns its address.
async fn relay(coordinator: String, gate: watch::Receiver<Gate>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((near, _)) = listener.accept().await {
            let far = TcpStream::connect(&coordinator).await.unwrap();
            near.set_nodelay(true).and(far.set_nodelay(true)).unwrap();
            let ((mut from_proxy, mut to_proxy), (mut from_leader, mut to_leader)) =
                (near.into_split(), far.into_split());
            let mut gate = gate.clone();
            tokio::spawn(async move { tokio::io::copy(&mut from_proxy, &mut to_leader).await });
            tokio::spawn(async move {
                let mut buffer = vec![0; 1 << 20];
                while from_leader.peek(&mut buffer).await? > 0 {
                    if *gate.borrow_and_update() != Gate::Open && gate.changed().await.is_err() {
                        break;
                    }
                    let length = from_leader.read(&mut buffer).await?;
                    to_proxy.write_all(&buffer[..length]).await?;
                }
                std::io::Result::Ok(())
            });
        }
    });
    address
}

/// Runs the work, and returns how often it has waited.
async fn count_waits<T>(gate: &watch::Sender<Gate>, work: impl Future<Output = Checked<T>>) -> u32 {
    let mut work = std::pin::pin!(work);
    for waits in 0.. {
        gate.send_replace(Gate::Closed(waits));
        if let Ok(result) = tokio::time::timeout(STALLED, &mut work).await {
            gate.send_replace(Gate::Open);
            result.unwrap();
            return waits;
        }
    }
    unreachable!("the range has no end")
}

/// For each step of some work, the fewest waits in any run.
#[derive(Default)]
struct Lowest(Vec<u32>);

impl Lowest {
    fn add_run(&mut self, waits: Vec<u32>) {
        self.0.resize(waits.len(), u32::MAX);
        for (lowest, waits) in self.0.iter_mut().zip(waits) {
            *lowest = waits.min(*lowest);
        }
    }

    fn total(&self) -> u32 {
        self.0.iter().sum()
    }
}

/// The 15 statements of an order for five items, from this id on.
fn order(first: u32) -> String {
    let line = |id| {
        format!(
            "SELECT n FROM stock WHERE id = {id} FOR UPDATE | UPDATE stock SET n = 49 WHERE id = {id} | INSERT INTO line VALUES ({id})"
        )
    };
    Vec::from_iter((first..first + 5).map(line)).join(" | ")
}

async fn uncontended_work_waits_at_most_five_times(kind: Kind) {
    let database = Database::lease(kind).unwrap();
    let rows = Vec::from_iter((0..1_000).map(|id| format!("({id}, 50)"))).join(", ");
    let fill = format!("INSERT INTO stock VALUES {rows}");
    create_schema(
        &database,
        &["CREATE TABLE stock (id int PRIMARY KEY, n int)", &fill, "CREATE TABLE line (id int PRIMARY KEY)"],
    )
    .await;
    let coordinator = Coordinator::start(Profile::Debug).unwrap();
    let gate = watch::Sender::new(Gate::Open);
    let address = relay(coordinator.grpc(), gate.subscribe()).await;
    let proxies = [(); 2].map(|()| Proxy::start(Profile::Debug, Some(&address), &[&database]).unwrap());
    let open = async |proxy: usize| Client::open(kind, proxies[proxy].port(kind)).await;
    let (mut holder, mut writer, mut reader, mut neighbor) =
        (open(0).await, open(0).await, open(0).await, open(1).await);
    let setting = if kind.is_postgres() { "atone.isolation" } else { "@atone_isolation" };
    reader.must(&format!("SET {setting} = 'read_committed'")).await;
    holder.begin_global().await;
    holder.run("UPDATE stock SET n = 0 WHERE id = 999 | INSERT INTO line VALUES (999)").await.unwrap();

    let mut local = Lowest::default();
    let mut global = Lowest::default();
    for first in (0..MAX_RUNS).map(|run| run * 20) {
        // Both proxies check locks, and so hold leases.
        writer.transaction(&order(first)).await.unwrap();
        neighbor.transaction(&order(first + 5)).await.unwrap();

        let mut waits = Vec::new();
        let script =
            format!("BEGIN | {} | COMMIT | UPDATE stock SET n = 1 WHERE id = 997", order(first + 10));
        for sql in script.split(" | ") {
            waits.push(count_waits(&gate, writer.run(sql)).await);
        }
        waits.push(count_waits(&gate, reader.run("SELECT n FROM stock WHERE id = 998")).await);
        local.add_run(waits);

        let begin = async {
            writer.begin_global().await;
            Ok(())
        };
        let mut waits = vec![count_waits(&gate, begin).await];
        for sql in format!("BEGIN | {} | COMMIT", order(first + 15)).split(" | ") {
            waits.push(count_waits(&gate, writer.run(sql)).await);
        }
        waits.push(count_waits(&gate, writer.decide(true)).await);
        global.add_run(waits);
        if first > 0 && local.total() == 0 && global.total() <= 5 {
            break;
        }
    }
    holder.decide(false).await.unwrap();
    assert_eq!(local.total(), 0, "the waits of local work and reads: {:?}", local.0);
    assert!((1..=5).contains(&global.total()), "the waits of a global transaction: {:?}", global.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn on_mariadb() {
    uncontended_work_waits_at_most_five_times(Kind::Maria).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn on_postgresql() {
    uncontended_work_waits_at_most_five_times(Kind::Pg15).await;
}
