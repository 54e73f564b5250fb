//! TLS to the client, to the server, both or neither. Any account that can authenticate directly can do so
//! through the proxy, including with full authentication.

use atone_tests::install::run;
use atone_tests::servers::Release;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::{APP, SERVICE};
use atone_tests::servers::{Database, Kind, Proxy};
use atone_tests::{fixture::Fixture, sql};
use mysql_async::{Conn, prelude::Queryable};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use tokio_rustls::rustls::{self, ClientConfig, ClientConnection, RootCertStore, crypto::aws_lc_rs};

/// MySQL generates a certificate.
fn certificate(of: &Database) -> (String, String) {
    let file = |name: &str| of.dir().join("data").join(name).display().to_string();
    (file("server-cert.pem"), file("server-key.pem"))
}

fn with_tls(of: &Database) -> String {
    let (certificate, key) = certificate(of);
    format!("[tls]\ncertificate = \"{certificate}\"\nkey = \"{key}\"\n")
}

/// Clears the server's password cache, so the next client needs full authentication.
async fn forget_accounts(database: &Database) {
    let mut conn = sql::connect(database.port(), SERVICE, None).await.unwrap();
    conn.query_drop("FLUSH PRIVILEGES").await.unwrap();
}

/// Runs the mysql client. Returns the cipher between proxy and database, or the error.
fn cipher(client: &Database, port: u16, user: (&str, &str), more: &[&str]) -> Result<String, String> {
    let mut command = client.client();
    command.args(["--no-defaults", "--protocol=TCP", "--host=127.0.0.1", "--batch", "--skip-column-names"]);
    command.args([format!("--port={port}"), format!("--user={}", user.0), format!("--password={}", user.1)]);
    command.args(more).args(["--execute", "SHOW SESSION STATUS LIKE 'Ssl_cipher'"]);
    let out = run(&mut command).map_err(|error| error.to_string())?;
    Ok(out.trim().trim_start_matches("Ssl_cipher").trim().to_owned())
}

const PLAIN: [&str; 2] = ["--ssl-mode=DISABLED", "--get-server-public-key"];
const TLS: [&str; 1] = ["--ssl-mode=REQUIRED"];

#[tokio::test]
#[ignore = "extended tier"]
async fn a_plain_client_before_a_database_with_tls() {
    let fixture = Fixture::shared();
    let (orders, port) = (fixture.database(Kind::MySql), fixture.proxy.port(Kind::MySql));
    for _ in 0..2 {
        // Twice: full authentication, then the cached fast path.
        forget_accounts(orders).await;
        assert_ne!(cipher(orders, port, APP, &PLAIN).unwrap(), "", "the database's side is on TLS");
        assert_ne!(cipher(orders, port, APP, &PLAIN).unwrap(), "");
    }
    forget_accounts(orders).await;
    let wrong = cipher(orders, port, (APP.0, "wrong"), &PLAIN).unwrap_err();
    assert!(wrong.contains("ERROR 1045 (28000): Access denied for user 'app'"), "{wrong}");
    let empty = cipher(orders, port, (APP.0, ""), &PLAIN).unwrap_err();
    assert!(empty.contains("ERROR 1045 (28000): Access denied for user 'app'"), "{empty}");
}

/// Without TLS, the stock client refuses full authentication with error 2061.
#[tokio::test]
#[ignore = "extended tier"]
async fn a_stock_client_is_offered_tls_by_default() {
    let fixture = Fixture::shared();
    let port = fixture.proxy.port(Kind::MySql);
    for more in [&[][..], &TLS] {
        forget_accounts(fixture.database(Kind::MySql)).await;
        assert_ne!(cipher(fixture.database(Kind::MySql), port, APP, more).unwrap(), "", "{more:?}");
    }
}

/// From 11.4 on, the client verifies a self-signed certificate through the password, unless the host is its own.
#[tokio::test]
#[ignore = "full tier"]
async fn a_stock_mariadb_11_client_accepts_the_generated_certificate() {
    let server = Database::start_release(Release::Maria118, &[]).unwrap();
    let mut proxy = Proxy::start(Profile::Debug, None, &[&server]).unwrap();
    let config = std::fs::read_to_string(proxy.config()).unwrap();
    std::fs::write(proxy.config(), config.replace("listen = \"127.0.0.1", "listen = \"127.0.0.2")).unwrap();
    proxy.restart().unwrap();
    let mut client = server.client();
    client.args(["--no-defaults", "--host=127.0.0.2", "--user=app", &format!("--password={}", APP.1)]);
    client.args([&format!("--port={}", proxy.port(Kind::Maria)), "--execute", "status"]);
    let status = run(&mut client).unwrap();
    assert!(status.contains("cert is OK"), "{status}");
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_client_with_the_servers_public_key_gets_a_clear_error() {
    let fixture = Fixture::shared();
    let orders = fixture.database(Kind::MySql);
    let flag = format!("--server-public-key-path={}", orders.dir().join("data/public_key.pem").display());
    let mut reported = Ok(String::new());
    // A concurrent login refills the server's cache, which then skips full authentication.
    for _ in 0..20 {
        forget_accounts(orders).await;
        reported = cipher(orders, fixture.proxy.port(Kind::MySql), APP, &["--ssl-mode=DISABLED", &flag]);
        if reported.is_err() {
            break;
        }
    }
    let reported = reported.unwrap_err();
    assert!(reported.contains("atone: ") && reported.contains("get-server-public-key"), "{reported}");
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_user_changed_in_the_middle() {
    let fixture = Fixture::shared();
    forget_accounts(fixture.database(Kind::MySql)).await;
    let options = sql::options(fixture.proxy.port(Kind::MySql), SERVICE, None);
    let mut conn = Conn::new(options).await.unwrap();
    for user in [APP, SERVICE, APP] {
        forget_accounts(fixture.database(Kind::MySql)).await;
        let change =
            mysql_async::ChangeUserOpts::new().with_user(Some(user.0.into())).with_pass(Some(user.1.into()));
        conn.change_user(change).await.unwrap();
        let who = sql::one(&mut conn, "SELECT CURRENT_USER()").await.unwrap().unwrap();
        assert_eq!(who, format!("{}@%", user.0));
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_client_on_tls_before_a_database_without() {
    let fixture = Fixture::shared();
    let bare = Database::start_with_options(Kind::MySql, &["--tls-version="]).unwrap();
    // Another server under the name that the fixture's has: not at its coordinator.
    let proxy =
        Proxy::start_with(Profile::Debug, None, &[&bare], &with_tls(fixture.database(Kind::MySql))).unwrap();
    let port = proxy.port(Kind::MySql);
    for more in [&TLS[..], &PLAIN] {
        forget_accounts(&bare).await;
        assert_eq!(cipher(&bare, port, APP, more).unwrap(), "", "{more:?}: the database's side is bare");
        assert_eq!(cipher(&bare, port, APP, more).unwrap(), "", "{more:?}");
    }
    forget_accounts(&bare).await;
    let wrong = cipher(&bare, port, (APP.0, "wrong"), &TLS).unwrap_err();
    assert!(wrong.contains("ERROR 1045 (28000): Access denied for user 'app'"), "{wrong}");
    // A cleartext password that the client sends unrequested must not be forwarded.
    let clear = ["--ssl-mode=REQUIRED", "--enable-cleartext-plugin", "--default-auth=mysql_clear_password"];
    let reported = cipher(&bare, port, APP, &clear).unwrap_err();
    assert!(reported.contains("clear text"), "{reported}");
}

#[tokio::test]
#[ignore = "extended tier"]
async fn sha256_passwords() {
    let fixture = Fixture::shared();
    let mut conn = sql::connect(fixture.database(Kind::MySql).port(), SERVICE, None).await.unwrap();
    let make = "CREATE USER IF NOT EXISTS old_way@'%' IDENTIFIED WITH sha256_password BY 'old-password'";
    conn.query_drop(make).await.unwrap();
    let user = ("old_way", "old-password");
    let proxy = Proxy::start_with(
        Profile::Debug,
        Some(&fixture.coordinator.grpc()),
        &[fixture.database(Kind::MySql)],
        &with_tls(fixture.database(Kind::MySql)),
    )
    .unwrap();
    for more in [&TLS[..], &PLAIN] {
        assert_ne!(
            cipher(fixture.database(Kind::MySql), proxy.port(Kind::MySql), user, more).unwrap(),
            "",
            "{more:?}"
        );
        let wrong =
            cipher(fixture.database(Kind::MySql), proxy.port(Kind::MySql), ("old_way", "wrong"), more)
                .unwrap_err();
        assert!(wrong.contains("ERROR 1045 (28000): Access denied for user 'old_way'"), "{more:?}: {wrong}");
    }
    let bare = Database::start_with_options(Kind::MySql, &["--tls-version="]).unwrap();
    let mut conn = sql::connect(bare.port(), SERVICE, None).await.unwrap();
    conn.query_drop(make).await.unwrap();
    let proxy =
        Proxy::start_with(Profile::Debug, None, &[&bare], &with_tls(fixture.database(Kind::MySql))).unwrap();
    for more in [&TLS[..], &PLAIN] {
        assert_eq!(cipher(&bare, proxy.port(Kind::MySql), user, more).unwrap(), "", "{more:?}");
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn mariadb_with_tls() {
    let fixture = Fixture::shared();
    let (certificate, key) = certificate(fixture.database(Kind::MySql));
    let flags = [format!("--ssl-cert={certificate}"), format!("--ssl-key={key}")];
    let maria = Database::start_with_options(Kind::Maria, &[&flags[0], &flags[1]]).unwrap();
    let proxy = Proxy::start(Profile::Debug, None, &[&maria]).unwrap();
    let mut conn = sql::connect(proxy.port(Kind::Maria), APP, None).await.unwrap();
    let row: Option<(String, String)> =
        conn.query_first("SHOW SESSION STATUS LIKE 'Ssl_cipher'").await.unwrap();
    assert_ne!(row.unwrap().1, "", "the database's side is on TLS");
}

/// The SSL request and the TLS ClientHello may arrive in one read.
#[tokio::test]
#[ignore = "extended tier"]
async fn a_client_that_does_not_pause_before_the_handshake() {
    let fixture = Fixture::shared();
    let tls = with_tls(fixture.database(Kind::MySql));
    let proxy = Proxy::start_with(
        Profile::Debug,
        Some(&fixture.coordinator.grpc()),
        &[fixture.database(Kind::MySql)],
        &tls,
    )
    .unwrap();
    let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth();
    let name = rustls::pki_types::ServerName::try_from("localhost").unwrap();
    let mut hello = Vec::new();
    ClientConnection::new(Arc::new(config), name).unwrap().write_tls(&mut hello).unwrap();
    let mut stream = TcpStream::connect(("127.0.0.1", proxy.port(Kind::MySql))).unwrap();
    stream.set_read_timeout(Some(std::time::Duration::from_secs(10))).unwrap();
    let mut header = [0; 4];
    stream.read_exact(&mut header).unwrap();
    let mut greeting = vec![0; usize::from(header[0]) | usize::from(header[1]) << 8];
    stream.read_exact(&mut greeting).unwrap();
    // CLIENT_PROTOCOL_41, CLIENT_SSL, CLIENT_SECURE_CONNECTION, CLIENT_PLUGIN_AUTH; the largest packet; utf8mb4.
    let mut request = vec![32, 0, 0, 1];
    request.extend((1_u32 << 9 | 1 << 11 | 1 << 15 | 1 << 19).to_le_bytes());
    request.extend((1_u32 << 24).to_le_bytes());
    request.push(45);
    request.extend([0; 23]);
    request.extend(hello);
    stream.write_all(&request).unwrap();
    let mut answer = [0; 5];
    stream.read_exact(&mut answer).expect("the proxy goes on with the handshake");
    assert_eq!(answer[0], 22, "a handshake record");
}
