//! Today's programs open what each release has stored, and roll back the transaction that it has left undecided.
//!
//! `tests/stored` has one [`Sample`] for each release. `docs/contributing/formats.md` says how to add one.

mod recording;
mod sample;

use crate::deployment::{admin, app, run};
use atone_tests::api::atone;
use atone_tests::servers::binaries::{Profile, workspace};
use atone_tests::servers::temp_dir::TempDir;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};
use atone_tests::session::Rows;
use atone_tests::wait;
use sample::{KINDS, Sample};

/// The rows before the undecided transaction, with the columns of [`items`].
const RESTORED: [[&str; 5]; 3] = [
    ["1", "lamp", "21.00", "00ff10", "2024-02-29 23:59:59.123456"],
    ["2", "Stühle 椅子", "0.01", "NULL", "1999-12-31 00:00:00.000001"],
    ["3", "desk", "120.00", "", "NULL"],
];

async fn items(database: &Database) -> Rows {
    let query = if database.kind().is_postgres() {
        "SELECT id, name, price, COALESCE(encode(photo, 'hex'), 'NULL'), COALESCE(sold::text, 'NULL') FROM shop.item ORDER BY id"
    } else {
        "SELECT id, name, price, COALESCE(LOWER(HEX(photo)), 'NULL'), COALESCE(sold, 'NULL') FROM shop.item ORDER BY id"
    };
    admin(database).await.query(query).await.unwrap()
}

/// The databases are on other servers than in the recording, so an operator must make those the primaries.
async fn set_primary(coordinator: &Coordinator, database: &Database) {
    let url = database.url();
    let (_, address) = url.split_once('@').unwrap();
    wait::until("the new server is the primary", async || {
        let (code, _, error) =
            atone(&coordinator.url(), &["primary", "set", database.kind().resource(), address]).unwrap();
        if code == 0 { Ok(()) } else { Err(error) }
    })
    .await;
}

async fn open_and_roll_back(sample: &Sample) {
    let xid = sample.xid();
    let databases = Database::each(KINDS, Database::lease).unwrap();
    for database in &databases {
        sample.load_dump(database);
        let ids = Vec::from_iter(items(database).await.into_iter().map(|row| row[0].clone()));
        assert_eq!(ids, ["1", "3", "4"], "the undecided changes are in the dump");
    }

    // Nothing is undone without a proxy, even if the transaction has timed out long ago.
    let mut coordinator = Coordinator::start(Profile::Debug).unwrap();
    coordinator.kill9();
    sample.unpack_data_dir(&coordinator.data());
    coordinator.restart().unwrap();
    let api = coordinator.api();
    wait::until("the coordinator knows the transaction", async || api.status(&xid)).await;
    let locks = api.locks(&format!("xid={xid}")).unwrap();
    for kind in KINDS {
        let own = locks.iter().filter(|lock| lock["resource"] == kind.resource());
        let mut keys = Vec::from_iter(own.map(|lock| lock["key"].as_str().unwrap()));
        keys.sort_unstable();
        keys.dedup();
        assert_eq!(keys, ["1", "2", "3", "4"], "{kind:?}");
    }

    let proxy = Proxy::start(Profile::Debug, Some(&coordinator.grpc()), &databases.each_ref()).unwrap();
    for database in &databases {
        set_primary(&coordinator, database).await;
    }
    api.rollback(&xid).unwrap();
    wait::until("the transaction is rolled back", async || {
        let (_, transaction) = api.transaction(&xid).unwrap();
        if transaction["status"] == "rolled_back" { Ok(()) } else { Err(transaction) }
    })
    .await;
    for database in &databases {
        assert_eq!(items(database).await, RESTORED, "{:?}", database.kind());
    }
    assert!(api.locks("").unwrap().is_empty());
    assert_eq!(api.get("/v1/losses").unwrap().1["losses"], serde_json::json!([]));

    // The old log and the old schema `atone` also take new transactions.
    for database in &databases {
        commit_and_roll_back(&proxy, database.kind()).await;
    }
}

async fn commit_and_roll_back(proxy: &Proxy, kind: Kind) {
    let mut session = app(kind, proxy.port(kind)).await;
    run(&mut session, "SELECT atone_begin(); UPDATE item SET price = 22 WHERE id = 1; SELECT atone_commit()")
        .await;
    run(
        &mut session,
        "SELECT atone_begin(); UPDATE item SET price = 23 WHERE id = 1; SELECT atone_rollback()",
    )
    .await;
    assert_eq!(
        run(&mut session, "SELECT price FROM item WHERE id = 1 FOR UPDATE").await,
        "22.00",
        "{kind:?}"
    );
}

fn stored(release: &str) -> Sample {
    Sample::at(workspace().join("tests/stored").join(release))
}

#[tokio::test]
async fn what_each_release_has_stored_is_rolled_back() {
    let changelog = std::fs::read_to_string(workspace().join("CHANGELOG.md")).unwrap();
    let headings = changelog.lines().filter_map(|line| line.strip_prefix("## "));
    let releases = Vec::from_iter(headings.filter(|release| *release != env!("CARGO_PKG_VERSION")));
    assert_eq!(releases.last(), Some(&"0.1.0"));
    for release in releases {
        println!("release {release}");
        open_and_roll_back(&stored(release)).await;
    }
}

/// With `ATONE_STORE_RELEASE`, it records the programs in that directory, and keeps their sample.
#[tokio::test]
async fn a_new_recording_is_rolled_back() {
    let scratch = TempDir::new("sample").unwrap();
    let (programs, sample) = match std::env::var("ATONE_STORE_RELEASE") {
        Ok(directory) => {
            let programs = Profile::prebuilt(&directory);
            (programs, stored(&recording::release_of(programs)))
        }
        Err(_) => (Profile::Debug, Sample::at(scratch.join("sample"))),
    };
    recording::record(programs, &sample).await;
    open_and_roll_back(&sample).await;
}
