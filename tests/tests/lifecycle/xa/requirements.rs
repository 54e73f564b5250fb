//! What XA branches need from the server and the service account, and an application's own XA transactions.

use super::{Setup, fails};
use crate::deployment::{admin, app, doctor, port, run, section, start, start_error, url_as};
use atone_tests::install::{self, drivers};
use atone_tests::servers::database::SERVICE;
use atone_tests::servers::temp_dir::TempDir;
use atone_tests::servers::{Database, Kind};

fn xa(url: &str) -> String {
    section(url) + "mode = \"xa\"\n"
}

#[tokio::test]
async fn postgres_must_allow_prepared_transactions() {
    let database = Database::start_with_options(Kind::Pg15, &["max_prepared_transactions=0"]).unwrap();
    doctor(&section(&database.url())).passes();
    doctor(&xa(&database.url())).has("FAIL", "max_prepared_transactions is 0");
    assert!(start_error(&xa(&database.url())).contains("max_prepared_transactions is 0"));
    doctor(&xa(&database.url()).replace("\"xa\"", "\"2pc\"")).has("FAIL", "");
}

#[tokio::test]
async fn postgres_prepares_only_what_the_service_account_can_finish() {
    let mut setup = Setup::new(Database::lease(Kind::Pg15).unwrap()).await;
    let roles = "pg_read_all_data, pg_write_all_data, pg_read_all_stats, pg_signal_backend";
    let create = format!("CREATE ROLE weak LOGIN PASSWORD '{}' IN ROLE {roles}", SERVICE.1);
    run(&mut setup.direct, &format!("{create}; GRANT CREATE ON DATABASE shop TO weak")).await;
    let (section, grant) = (xa(&url_as(&setup.database, "weak")), r#"GRANT "app" TO "weak""#);
    doctor(&section).passes().has("note", grant).has("note", "max_prepared_transactions is 5");
    let proxy = start(&section).unwrap();
    let mut session = app(setup.kind, port(&proxy)).await;
    run(&mut session, atone_tests::form::BEGIN_NOT_STRICT).await;
    fails(&mut session, "UPDATE t SET v = 0", grant).await;
    run(&mut setup.direct, grant).await;
    doctor(&section).has("ok", "can finish XA branches");
    assert_eq!(run(&mut session, "UPDATE t SET v = v + 1; SELECT atone_commit()").await, "committed");
    setup.until_finished().await;
    assert_eq!(setup.values().await, "11 21");
}

#[tokio::test]
async fn mysql_must_let_the_service_account_list_prepared_transactions() {
    let database = Database::lease(Kind::MySql).unwrap();
    let (mut direct, section) = (admin(&database).await, xa(&url_as(&database, "weak")));
    let needed = "SELECT, INSERT, UPDATE, DELETE, TRIGGER, PROCESS, SHOW VIEW, CREATE";
    run(&mut direct, &format!("CREATE USER weak IDENTIFIED BY '{}'", SERVICE.1)).await;
    run(&mut direct, &format!("GRANT {needed} ON *.* TO weak WITH GRANT OPTION")).await;
    doctor(&section).has("FAIL", "GRANT XA_RECOVER_ADMIN");
    run(&mut direct, "GRANT XA_RECOVER_ADMIN ON *.* TO weak").await;
    doctor(&section).passes().has("ok", "can finish XA branches");
}

/// Narayana moves 1 from MySQL to PostgreSQL, and rolls a second transfer back after both have been prepared.
#[tokio::test]
#[ignore = "full tier"]
async fn narayana_passes_through() {
    let mut program = drivers::narayana().unwrap();
    let mut mysql = Setup::new(Database::lease(Kind::MySql).unwrap()).await;
    let mut postgres = Setup::new(Database::lease(Kind::Pg15).unwrap()).await;
    let proxies = [mysql.proxy("auto"), postgres.proxy("auto")];
    // Narayana keeps its log in the working directory.
    let dir = TempDir::new("narayana").unwrap();
    let out = install::run(
        program.current_dir(dir.path()).args(proxies.iter().map(|proxy| port(proxy).to_string())),
    )
    .unwrap();
    assert!(out.trim().ends_with("ok"), "{out}");
    assert_eq!([mysql.values().await, postgres.values().await], ["9 20", "11 20"]);
    assert_eq!(mysql.prepared().await.len() + postgres.prepared().await.len(), 0);
}
