//! A start without a configuration file, with secrets from the environment.

use atone_tests::install::run;
use atone_tests::servers::binaries::{Profile, binaries};
use atone_tests::servers::database::{APP, SERVICE};
use atone_tests::servers::process::Process;
use atone_tests::servers::temp_dir::TempDir;
use atone_tests::servers::{Database, Kind};
use atone_tests::{postgres, sql};
use mysql_async::prelude::Queryable;
use std::process::Command;

const PASSWORD: &str = "a#b/c?d@e%";

fn proxy(dir: &TempDir) -> Command {
    let mut command = Command::new(binaries(Profile::Debug).unwrap().proxy);
    command.current_dir(dir.path());
    command
}

#[tokio::test]
async fn urls_on_the_command_line_are_enough() {
    let [maria, pg] = Database::each([Kind::Maria, Kind::Pg15], Database::lease).unwrap();
    let mut admin = sql::connect(maria.port(), SERVICE, None).await.unwrap();
    let create =
        format!("CREATE USER odd IDENTIFIED BY '{PASSWORD}'; GRANT ALL ON *.* TO odd WITH GRANT OPTION");
    admin.query_drop(create).await.unwrap();
    let dir = TempDir::new("command-line").unwrap();
    let mut command = proxy(&dir);
    command.args([
        "--database",
        &format!("mariadb://odd:{PASSWORD}@localhost:{}?charset=utf8mb4", maria.port()),
    ]);
    command.args(["--database", "ledger=${LEDGER}", "--listen", "localhost:0", "--listen", "0"]);
    command.args(["--http", "0", "--coordinator-http", "0"]);
    command.env("LEDGER", pg.url().replace(":secret", "")).env("PGPASSWORD", SERVICE.1);
    let mut process = Process::start("atone-proxy", &mut command, &dir.join("log")).unwrap();
    let ready =
        || std::fs::read_to_string(dir.join("log")).ok().filter(|log| log.contains("atone-proxy ready"));
    let log = process.until("its ready line", ready).unwrap();
    let port = |name: &str| {
        let prefix = format!("{name}=127.0.0.1:");
        log.split_whitespace().find_map(|word| word.strip_prefix(&prefix)?.parse().ok()).expect(&log)
    };
    let xid = sql::begin(&mut sql::connect(port("mysql"), APP, None).await.unwrap()).await.unwrap();
    postgres::sql::join(&postgres::sql::connect(port("ledger"), APP, None).await.unwrap(), &xid)
        .await
        .unwrap();
    assert!(!process.log().contains(PASSWORD) && !process.log().contains(SERVICE.1));

    // A client can pin the generated certificate.
    let pinned = dir.join("atone-data/proxy-cert.pem");
    let target = format!("host=localhost port={} user=app dbname=shop sslmode=verify-full", port("ledger"));
    run(pg
        .client()
        .env("PGPASSWORD", APP.1)
        .env("PGSSLROOTCERT", pinned)
        .args(["-X", &target, "-c", "SELECT"]))
    .unwrap();
}

#[test]
fn mistakes_on_the_command_line_are_named() {
    let dir = TempDir::new("command-line").unwrap();
    for (arguments, named) in [
        ("", "--config"),
        ("--config f --database mysql://u:hidden@localhost", "cannot be used with"),
        ("--database u:hidden@localhost", "must be mysql://"),
        ("--database mysql://u:hidden@localhost?ssl-mod=x", "unknown parameter 'ssl-mod'"),
        ("--database mysql://u:hidden@localhost:1 --database mysql://u:hidden@localhost:2", "NAME=URL"),
        ("--database mysql://u:hidden@localhost --listen 1 --listen 2", "once for each"),
    ] {
        let error = run(proxy(&dir).args(arguments.split_whitespace())).unwrap_err().to_string();
        assert!(error.contains(named) && !error.contains("hidden"), "{arguments}: {error}");
    }
}
