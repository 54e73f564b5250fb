//! A commit and a rollback with drivers of other languages and the vendors' clients. Only host and port
//! change.

use atone_tests::fixture::{Fixture, Schema};
use atone_tests::install::{self, drivers, run};
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::{Kind, Proxy, database::APP};
use std::process::Command;

const TABLES: &str = "CREATE TABLE driver (id INT AUTO_INCREMENT PRIMARY KEY, v INT, s BLOB);
INSERT INTO driver VALUES (1, 10, NULL);
";

/// Runs a check program against both servers.
async fn check(name: &str, program: impl Fn() -> atone_tests::Result<Command>) {
    let schema = Fixture::shared_with_mysql().schema(name, TABLES).await;
    for kind in Kind::MYSQL_FAMILY {
        let mut command = program().unwrap();
        command.args(["127.0.0.1", &schema.fixture.proxy.port(kind).to_string(), &schema.name]);
        let out = run(&mut command).unwrap_or_else(|error| panic!("{name} on {kind:?}: {error}"));
        assert_eq!(out.trim(), "ok", "{name} on {kind:?}");
    }
}

#[tokio::test]
#[ignore = "full tier"]
async fn pymysql() {
    check("python", drivers::python).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn node_mysql2() {
    check("node", drivers::node).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn go_sql_driver() {
    check("go", drivers::go).await;
}

/// The output of one client session, one line per row, without the xid.
const SESSION: &str = "SELECT LENGTH(IFNULL(NULL, 'before')); \
    SELECT atone_begin('command line'); UPDATE driver SET v = v + 1 WHERE id = 1; SELECT atone_commit(); \
    SELECT v FROM driver WHERE id = 1; \
    SELECT atone_begin(); BEGIN; UPDATE driver SET v = 99 WHERE id = 1; DELETE FROM driver WHERE id = 5; COMMIT; \
    SELECT v FROM driver WHERE id = 1; SELECT atone_rollback(); SELECT v FROM driver WHERE id = 1; \
    SELECT atone_xid();";

fn session(client: &mut Command, port: u16, schema: &Schema<'_>, more: &[&str]) {
    client.args(["--no-defaults", "--protocol=TCP", "--host=127.0.0.1", "--batch", "--skip-column-names"]);
    client.args([format!("--port={port}"), format!("--user={}", APP.0), format!("--password={}", APP.1)]);
    client.args(more).args(["--execute", SESSION, &schema.name]);
    let out = run(client).unwrap();
    let lines: Vec<&str> = out.lines().filter(|line| line.len() != 26).collect();
    let before: i32 = lines[2].parse().expect("a number");
    let after = before.to_string();
    assert_eq!(lines, ["6", "committed", &after, "99", "rolled_back", &after, "NULL"], "{client:?}");
}

#[tokio::test]
async fn mariadb_command_line() {
    let schema = Fixture::shared_with_mysql().schema("mariadb_cli", TABLES).await;
    let client = install::server(Kind::Maria).unwrap().client;
    session(&mut Command::new(client), schema.fixture.proxy.port(Kind::Maria), &schema, &[]);
}

#[tokio::test]
async fn mysql_command_line() {
    let schema = Fixture::shared_with_mysql().schema("mysql_cli", TABLES).await;
    // Without TLS and with an empty password cache, this client requests the server's key only if the option
    // is set.
    let port = schema.fixture.proxy.port(Kind::MySql);
    session(&mut schema.fixture.database(Kind::MySql).client(), port, &schema, &["--get-server-public-key"]);
}

#[tokio::test]
async fn command_lines_with_tls() {
    let schema = Fixture::shared_with_mysql().schema("tls", TABLES).await;
    let fixture = schema.fixture;
    // MySQL generates a certificate. A second proxy for the same databases presents it to clients.
    let data = fixture.database(Kind::MySql).dir().join("data");
    let tls = format!(
        "[tls]\ncertificate = \"{0}/server-cert.pem\"\nkey = \"{0}/server-key.pem\"\n",
        data.display()
    );
    let databases = [fixture.database(Kind::MySql), fixture.database(Kind::Maria)];
    let proxy = Proxy::start_with(Profile::Debug, Some(&fixture.coordinator.grpc()), &databases, &tls)
        .expect("a second proxy");
    session(
        &mut fixture.database(Kind::MySql).client(),
        proxy.port(Kind::MySql),
        &schema,
        &["--ssl-mode=REQUIRED"],
    );
    session(&mut fixture.database(Kind::Maria).client(), proxy.port(Kind::Maria), &schema, &["--ssl"]);
}
