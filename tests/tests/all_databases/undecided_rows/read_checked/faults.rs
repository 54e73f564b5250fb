//! Loads while the reader's proxy has no leader, and of a row whose rollback is blocked.

use super::fixture::{Fixture, ReaderError, commit_globally};
use crate::undecided_rows::client::Client;
use atone_tests::servers::atone::Section;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::{Forwarder, Kind, Proxy, ports};
use atone_tests::wait;

const TABLES: [&str; 3] = [
    "CREATE TABLE product (id INT PRIMARY KEY, price INT, note INT)",
    "INSERT INTO product VALUES (1, 10, 0), (2, 10, 0)",
    "CREATE TABLE report (id INT PRIMARY KEY, total INT)",
];
const REPRICE: &str = "UPDATE product SET price = 77 WHERE id = 1";
const BY_KEY: &str = "SELECT id, price FROM product WHERE id = 1";
const LIST: &str = "SELECT id, price FROM product ORDER BY id LIMIT 1";
const SAVE: &str = "UPDATE product SET price = 77, note = 5 WHERE id = 1";
const STORE: &str = "INSERT INTO report VALUES (1, 77)";

/// A further proxy, whose link to the coordinator can be cut.
struct RemoteProxy {
    kind: Kind,
    proxy: Proxy,
    link: Forwarder,
    coordinator_port: u16,
}

impl RemoteProxy {
    fn start(fixture: &Fixture) -> Self {
        let coordinator_port = fixture.coordinator.grpc().rsplit_once(':').unwrap().1.parse().unwrap();
        let link = Forwarder::to(coordinator_port).unwrap();
        let address = format!("127.0.0.1:{}", link.port());
        let sections = [Section::of(&fixture.database, "")];
        let proxy = Proxy::launch(Profile::Debug, Some(&address), &sections, "").unwrap();
        Self { kind: fixture.kind, proxy, link, coordinator_port }
    }

    async fn client(&self) -> Client {
        Client::open(self.kind, self.proxy.port(self.kind)).await
    }

    /// Cuts or restores the link, and waits until the proxy has noticed.
    async fn set_connected(&self, is_connected: bool) {
        self.link.fail_over(if is_connected { self.coordinator_port } else { ports::free() });
        wait::until("the proxy's health shows its link", async || {
            let (status, health) = self.proxy.http().get("/v1/health").unwrap();
            if (status == 200) == is_connected { Ok(()) } else { Err(health) }
        })
        .await;
    }
}

/// The change comes and goes within the gap, so the reader's proxy never learns of it.
pub(crate) async fn a_load_without_a_leader_is_checked_later(kind: Kind) {
    let (fixture, mut direct) = Fixture::start(kind, &TABLES).await;
    // The first global write to a table would wait for the lease of the proxy that is cut off.
    fixture.writer("UPDATE product SET note = 1 WHERE id = 2").await.decide(true).await.unwrap();
    let remote = RemoteProxy::start(&fixture);
    let mut readers = Vec::new();
    for load in [BY_KEY, LIST] {
        readers.push((remote.client().await, load.to_owned(), SAVE.to_owned()));
        readers.push((remote.client().await, format!("BEGIN | {load}"), format!("COMMIT | {SAVE}")));
        readers.push((remote.client().await, format!("BEGIN | {load}"), format!("{STORE} | COMMIT")));
    }

    remote.set_connected(false).await;
    let mut writer = fixture.writer(REPRICE).await;
    for (reader, load, _) in &mut readers {
        assert_eq!(reader.run(load).await.unwrap().rows, [["1", "77"]]);
    }
    writer.decide(false).await.unwrap();
    remote.set_connected(true).await;

    for (reader, load, write) in &mut readers {
        assert_eq!(ReaderError::Unchecked.check(kind, reader.run(write).await), Ok(()), "{load} | {write}");
        // The application's retry succeeds.
        reader
            .run(&format!("{BY_KEY} | UPDATE product SET price = 10, note = 5 WHERE id = 1"))
            .await
            .unwrap();
    }
    assert!(direct.must("SELECT id FROM report").await.is_empty());
}

/// Another proxy could commit the transaction, so the load must not succeed before the leader knows its dependency.
pub(crate) async fn a_tagged_load_without_a_leader_ends_its_connection(kind: Kind) {
    let (fixture, _) = Fixture::start(kind, &TABLES).await;
    let mut writer = fixture.writer(REPRICE).await;
    let remote = RemoteProxy::start(&fixture);
    let mut reader = remote.client().await;
    reader.begin_global().await;
    reader.run("SELECT price FROM product WHERE id = 2").await.unwrap();
    remote.set_connected(false).await;
    reader.send(BY_KEY).await.expect_err("the load fails");
    let (code, message) = reader.send("SELECT 1").await.unwrap_err();
    assert_eq!(code, "", "the connection is still open: {message}");
    writer.decide(false).await.unwrap();
}

/// No retry can succeed before an operator has resolved the rollback, so the error must name it.
pub(crate) async fn a_reader_learns_that_a_rollback_is_blocked(kind: Kind) {
    let (fixture, mut direct) = Fixture::start(kind, &TABLES).await;
    let mut writer = fixture.writer("UPDATE product SET price = 77 WHERE id <= 2").await;
    direct.must("UPDATE product SET price = 5 WHERE id = 2").await;
    let rollback = format!("SELECT atone_rollback('{}')", writer.xid.take().unwrap());
    assert_eq!(writer.must(&rollback).await, [["blocked"]]);

    for (proxy, is_global) in [(0, false), (0, true), (1, false), (1, true)] {
        let mut reader = fixture.client(proxy).await;
        if is_global {
            reader.begin_global().await;
        }
        let stored = async {
            reader.transaction(&format!("{BY_KEY} | {STORE}")).await?;
            commit_globally(&mut reader).await
        };
        assert_eq!(
            ReaderError::Blocked.check(kind, stored.await),
            Ok(()),
            "proxy {proxy}, global: {is_global}"
        );
        reader.decide(false).await.unwrap();
    }
    assert!(direct.must("SELECT id FROM report").await.is_empty());
}
