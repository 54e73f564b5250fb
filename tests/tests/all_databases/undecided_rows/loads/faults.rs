//! Loads while the reader's proxy has no leader, and of a row whose rollback is blocked.

use super::fixture::{Fixture, IMPATIENT_READS, commit_globally};
use crate::undecided_rows::client::Client;
use atone_tests::servers::atone::Section;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::{Database, Forwarder, Kind, Proxy, ports};
use atone_tests::wait;

const TABLES: [&str; 3] = [
    "CREATE TABLE product (id INT PRIMARY KEY, price INT, note INT)",
    "INSERT INTO product VALUES (1, 10, 0), (2, 10, 0)",
    "CREATE TABLE report (id INT PRIMARY KEY, total INT)",
];
const REPRICE: &str = "UPDATE product SET price = 77 WHERE id = 1";
const BY_KEY: &str = "SELECT id, price FROM product WHERE id = 1";
const LIST: &str = "SELECT id, price FROM product ORDER BY id LIMIT 1";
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

/// The change comes within the gap, so the reader's proxy cannot know whether it has committed.
pub(crate) async fn a_load_of_an_unknown_change_fails_without_a_leader(kind: Kind) {
    let (fixture, _) = Fixture::start(kind, &TABLES).await;
    // The first global write to a table would wait for the lease of the proxy that is cut off.
    fixture.writer("UPDATE product SET note = 1 WHERE id = 2").await.decide(true).await.unwrap();
    let remote = RemoteProxy::start(&fixture);
    let mut readers = [remote.client().await, remote.client().await];
    // A strict transaction gets its error only once the coordinator has recorded the failure.
    let create = "SELECT atone_create('reader', 600000, 'strict=false')";
    readers[1].xid = Some(readers[1].must(create).await.concat().concat());

    remote.set_connected(false).await;
    let mut writer = fixture.writer(REPRICE).await;
    for (reader, load) in readers.iter_mut().zip([BY_KEY, LIST]) {
        let error = reader.run(load).await.unwrap_err();
        assert!(error.contains("cannot check whether the rows read are committed"), "{load}: {error}");
        assert_eq!(reader.run("SELECT price FROM product WHERE id = 2").await.unwrap().rows, [["10"]]);
    }
    writer.decide(false).await.unwrap();
    for reader in &mut readers {
        assert_eq!(reader.run(BY_KEY).await.unwrap().rows, [["1", "10"]]);
    }
    remote.set_connected(true).await;
    readers[1].decide(true).await.unwrap();
}

/// The rows stay undecided until an operator has resolved the rollback.
pub(crate) async fn a_blocked_rollback_does_not_hold_up_readers(kind: Kind) {
    let (fixture, mut direct) = Fixture::on(Database::lease(kind).unwrap(), &TABLES, IMPATIENT_READS).await;
    let mut writer = fixture.writer("UPDATE product SET price = 77 WHERE id <= 2").await;
    direct.must("UPDATE product SET price = 5 WHERE id = 2").await;
    let rollback = format!("SELECT atone_rollback('{}')", writer.xid.take().unwrap());
    assert_eq!(writer.must(&rollback).await, [["blocked"]]);

    for (proxy, is_global) in [(0, false), (0, true), (1, false), (1, true)] {
        let mut reader = fixture.client(proxy).await;
        if is_global {
            reader.begin_global().await;
        }
        let loaded = reader.transaction(&format!("{STORE} | {BY_KEY}")).await;
        assert_eq!(loaded.unwrap().rows, [["1", "10"]], "proxy {proxy}, global: {is_global}");
        commit_globally(&mut reader).await.unwrap();
        assert_eq!(direct.run("DELETE FROM report").await.unwrap().count, 1);
    }
}
