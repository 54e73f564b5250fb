//! A view or procedure that is created, together with its table, while a proxy reads the MySQL catalog.
//!
//! The proxy reads the catalog in several queries, which see different states. It must not end up knowing the new object without
//! its table. A write through the object would then seem to reach no table, and would not be checked.

use super::fixture::{EVENT_TABLE, Fixture, is_retryable, roll_back};
use crate::undecided_rows::client::Client;
use crate::undecided_rows::{Checked, Failures, same};
use atone_tests::servers::atone::Section;
use atone_tests::servers::forwarder::Forwarder;
use atone_tests::servers::{Database, Kind, Proxy};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, mpsc};
use tokio::sync::oneshot;

/// The definition of an object, and a write through it. `#` stands for the number of the case.
const OBJECTS: [(&str, &str); 2] = [
    ("CREATE VIEW shelf_# AS SELECT * FROM stock_#", "UPDATE shelf_# SET n = 4 WHERE id = 1"),
    ("CREATE PROCEDURE take_#() UPDATE stock_# SET n = 4 WHERE id = 1", "CALL take_#()"),
];
const TABLE: &str = "CREATE TABLE stock_# (id INT PRIMARY KEY, n INT) | INSERT INTO stock_# VALUES (1, 5)";

/// Holds back one catalog query.
struct Pause {
    query: Vec<u8>,
    reached: oneshot::Sender<()>,
    /// The query is sent on when the other end is dropped.
    resumed: mpsc::Receiver<()>,
}

/// What passes between a proxy and its server.
#[derive(Default)]
struct Traffic {
    catalog_queries: BTreeSet<Vec<u8>>,
    pause: Option<Pause>,
}

/// A proxy whose catalog queries can be held back.
struct ObservedProxy {
    proxy: Proxy,
    server_port: u16,
    traffic: Arc<Mutex<Traffic>>,
    _link: Forwarder,
}

impl ObservedProxy {
    fn start(fixture: &Fixture) -> Self {
        let traffic = Arc::new(Mutex::new(Traffic::default()));
        let shared = traffic.clone();
        let observe = move |packet: Vec<u8>| {
            if String::from_utf8_lossy(&packet).contains("information_schema") {
                let mut traffic = shared.lock().unwrap();
                traffic.catalog_queries.insert(packet.clone());
                let pause = traffic.pause.take_if(|pause| pause.query == packet);
                drop(traffic);
                if let Some(pause) = pause {
                    let _ = pause.reached.send(());
                    let _ = pause.resumed.recv();
                }
            }
            packet
        };
        let link = Forwarder::editing(fixture.database.port(), Arc::new(observe)).unwrap();
        let section = Section::new(fixture.kind.resource(), &Database::url_at(fixture.kind, link.port()), "");
        let proxy = Proxy::serving(Some(&fixture.coordinator), &[section]).unwrap();
        Self { proxy, server_port: fixture.database.port(), traffic, _link: link }
    }

    async fn client(&self) -> Client {
        Client::open(Kind::Maria, self.proxy.port(Kind::Maria)).await
    }

    /// Makes the proxy read the catalog, by writing through a view that it has not met before.
    async fn read_catalog(&self, number: usize) {
        let mut direct = Client::open(Kind::Maria, self.server_port).await;
        direct.must(&format!("CREATE VIEW events_{number} AS SELECT * FROM event_marker")).await;
        self.client().await.must(&format!("DELETE FROM events_{number}")).await;
    }

    /// Runs the work before the proxy sends this query in its next read of the catalog, or after a read without that query.
    async fn read_catalog_around(&self, number: usize, query: &[u8], work: impl Future<Output = ()>) {
        let ((reached, is_reached), (resume, resumed)) = (oneshot::channel(), mpsc::channel());
        self.traffic.lock().unwrap().pause = Some(Pause { query: query.to_vec(), reached, resumed });
        let read = async {
            self.read_catalog(number).await;
            self.traffic.lock().unwrap().pause = None;
        };
        let work = async {
            let _ = is_reached.await;
            work.await;
            drop(resume);
        };
        tokio::join!(read, work);
    }
}

#[tokio::test]
async fn an_object_created_during_a_catalog_read_is_checked() {
    let (fixture, mut direct) = Fixture::start(Kind::Maria, &[EVENT_TABLE]).await;
    let observed = ObservedProxy::start(&fixture);
    observed.traffic.lock().unwrap().catalog_queries.clear();
    observed.read_catalog(0).await;
    let queries = observed.traffic.lock().unwrap().catalog_queries.clone();
    assert!(queries.len() > 2, "the catalog queries were not seen");

    let mut failures = Failures::default();
    let cases = queries.iter().flat_map(|query| OBJECTS.map(|object| (query, object)));
    for (number, (query, (definition, write))) in (1..).zip(cases) {
        let numbered = |sql: &str| sql.replace('#', &number.to_string());
        // The holder's row is hidden before the read ends, so the write comes while the proxy still trusts what it has read.
        let mut holder = None;
        let create = async {
            direct.run(&numbered(&format!("{TABLE} | {definition}"))).await.unwrap();
            holder = Some(fixture.writer(&numbered("DELETE FROM stock_# WHERE id = 1")).await);
        };
        observed.read_catalog_around(number, query, Box::pin(create)).await;

        let mut holder = holder.expect("the work has run");
        let result = check_wait(&fixture, &mut holder, observed.client().await, &numbered(write)).await;
        roll_back(&mut holder).await.unwrap();
        failures.record(format!("{definition}, before {}", String::from_utf8_lossy(&query[5..])), result);
    }
    failures.assert_none();
}

/// Checks that the write waits for the holder, and then finds the restored row or can be retried.
async fn check_wait(fixture: &Fixture, holder: &mut Client, mut client: Client, write: &str) -> Checked {
    match fixture.once_waiting(holder, client.run(write), roll_back).await? {
        Err(error) if is_retryable(&error) => Ok(()),
        other => same("the rows changed", other?.count, 1),
    }
}
