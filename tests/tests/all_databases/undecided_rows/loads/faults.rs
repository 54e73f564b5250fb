//! Loads while the reader's proxy has no leader, and of a row whose rollback is blocked.

use super::fixture::{Fixture, IMPATIENT_READS, await_deletions, commit_globally, service_client};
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

/// Moves 3 from product 1 to product 2, in two branches.
const TRANSFER: [&str; 2] = [
    "UPDATE product SET price = price - 3 WHERE id = 1",
    "UPDATE product SET price = price + 3 WHERE id = 2",
];
const TOTAL: &str = "SELECT SUM(price) FROM product";

/// A read of the total of 20 may fail without a leader, but must not give another one.
async fn assert_whole_or_refused(reader: &mut Client, case: &str) {
    match reader.run(TOTAL).await {
        Ok(total) => assert_eq!(total.rows, [["20"]], "{case}"),
        Err(error) => {
            assert!(error.contains("cannot check whether the rows read are committed"), "{case}: {error}")
        }
    }
}

/// The snapshot has the first branch. The transaction is complete and gone before the reader's proxy lists the undo table.
pub(crate) async fn a_commit_during_a_read_without_a_leader_is_not_shown_in_part(kind: Kind) {
    let (fixture, _) = Fixture::start(kind, &TABLES).await;
    let mut admin = service_client(&fixture).await;
    // The first global write to a table would wait for the lease of the proxy that is cut off.
    fixture.writer("UPDATE product SET note = 1 WHERE id = 2").await.decide(true).await.unwrap();
    await_deletions(&mut admin).await;
    let mut remote = RemoteProxy::start(&fixture);
    remote.proxy.restart_with_hold_at("proxy.before_check_read").unwrap();
    let mut reader = remote.client().await;
    remote.set_connected(false).await;
    assert_eq!(reader.must(TOTAL).await, [["20"]]);

    let mut writer = fixture.writer(TRANSFER[0]).await;
    remote.proxy.hold();
    let (total, ()) = tokio::join!(reader.must(TOTAL), async {
        remote.proxy.await_held(1).await;
        writer.run(TRANSFER[1]).await.unwrap();
        writer.decide(true).await.unwrap();
        await_deletions(&mut admin).await;
        remote.proxy.release();
    });
    assert_eq!(total, [["20"]]);
}

/// A transaction commits while the reader's proxy is cut off. Its undo records are deleted one by one, so the test keeps one of them.
pub(crate) async fn a_commit_that_the_proxy_has_missed_is_not_hidden_in_part(kind: Kind) {
    let (fixture, _) = Fixture::start(kind, &TABLES).await;
    let mut admin = service_client(&fixture).await;
    let remote = RemoteProxy::start(&fixture);
    let mut reader = remote.client().await;

    // The proxy knows the first branch, and perhaps the second.
    for known_branches in [1, 2] {
        let mut writer = fixture.writer(TRANSFER[0]).await;
        admin.must("CREATE TABLE kept AS SELECT * FROM atone.undo_log").await;
        if known_branches == 2 {
            writer.run(TRANSFER[1]).await.unwrap();
        }
        assert_eq!(reader.must(TOTAL).await, [["20"]]);
        remote.set_connected(false).await;
        if known_branches == 1 {
            // This read waits until the proxy takes the loss for an outage.
            assert_whole_or_refused(&mut reader, "before the second branch").await;
            writer.run(TRANSFER[1]).await.unwrap();
        }
        writer.decide(true).await.unwrap();
        await_deletions(&mut admin).await;
        admin.run("INSERT INTO atone.undo_log SELECT * FROM kept | DROP TABLE kept").await.unwrap();

        assert_whole_or_refused(&mut reader, &format!("{known_branches} known branches")).await;
        admin.must("DELETE FROM atone.undo_log").await;
        assert_eq!(reader.must(TOTAL).await, [["20"]]);
        remote.set_connected(true).await;
    }
}

/// The coordinator dies just after a commit, of which one proxy has not heard. Another has deleted one of the two undo records.
pub(crate) async fn a_commit_just_before_an_outage_is_not_hidden_in_part(kind: Kind) {
    let (mut fixture, _) = Fixture::on(Database::lease(kind).unwrap(), &TABLES, IMPATIENT_READS).await;
    let mut admin = service_client(&fixture).await;
    let mut reader = fixture.client(1).await;
    let _writer = fixture.writer(&TRANSFER.join(" | ")).await;
    assert_eq!(reader.must(TOTAL).await, [["20"]]);
    fixture.coordinator.kill9();
    assert_eq!(reader.must(TOTAL).await, [["20"]]);

    admin.must("CREATE TABLE kept AS SELECT * FROM atone.undo_log").await;
    for branch in admin.must("SELECT branch_id FROM kept").await.concat() {
        admin.must(&format!("DELETE FROM atone.undo_log WHERE branch_id = {branch}")).await;
        assert_whole_or_refused(&mut reader, &format!("without the record of branch {branch}")).await;
        admin
            .must(&format!("INSERT INTO atone.undo_log SELECT * FROM kept WHERE branch_id = {branch}"))
            .await;
    }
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
