//! A compact suite on the further releases of MySQL and MariaDB.

use crate::deployment::{app, create_shop, doctor, port, rollback_works, run, section, start};
use crate::everyday;
use atone_tests::servers::database::APP;
use atone_tests::servers::{Database, Release};

async fn check(release: Release, version: &str) {
    let (kind, database) = (release.kind(), Database::start_release(release, &[]).unwrap());
    create_shop(&database).await;
    let section = section(&database.url());
    doctor(&section).passes().has("ok", &format!("version {version}"));
    let proxy = start(&section).unwrap();
    let port = port(&proxy);
    everyday::transactions(app(kind, port).await, app(kind, port).await).await;
    everyday::mysql_client(database.client(), port, APP);

    // The server's identity is queried on the session's connection, in its character set.
    for charset in ["latin1", "ascii", "cp1251", "binary"] {
        let mut session = app(kind, port).await;
        run(&mut session, &format!("SET NAMES {charset}")).await;
        rollback_works(&mut session).await;
    }
    let mut session = app(kind, port).await;
    run(&mut session, "SET NAMES gbk; SELECT atone_begin(); SELECT atone_commit()").await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn mysql_8_0() {
    check(Release::MySql80, "8.0.").await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn mysql_8_4() {
    check(Release::MySql84, "8.4.").await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn mariadb_11_8() {
    check(Release::Maria118, "11.8.").await;
}
