//! Servers that are set up like a managed service: they require TLS, and their administrator is no superuser. The
//! service account gets the grants of `docs/service-account.md`.

use crate::deployment::{admin, create_shop, doctor, port, run, section, start, url_as};
use crate::everyday;
use atone_tests::servers::binaries::workspace;
use atone_tests::servers::certificates::Certificates;
use atone_tests::servers::database::APP;
use atone_tests::servers::postgres::SHOP;
use atone_tests::servers::{Database, Kind, Release};
use atone_tests::session::Session;
use atone_tests::{postgres, sql, wait};
use mysql_async::{Conn, SslOpts};
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::{CertificateDer, pem::PemObject};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

pub(crate) const ADMIN: (&str, &str) = ("master", "secret");

/// What the master user of Amazon RDS has on both MySQL and MariaDB.
pub(crate) const ADMIN_PRIVILEGES: &str = "SELECT, INSERT, UPDATE, DELETE, CREATE, DROP, RELOAD, PROCESS, REFERENCES, INDEX, ALTER, \
    SHOW DATABASES, CREATE TEMPORARY TABLES, LOCK TABLES, EXECUTE, REPLICATION CLIENT, CREATE VIEW, SHOW VIEW, \
    CREATE ROUTINE, ALTER ROUTINE, CREATE USER, EVENT, TRIGGER, REPLICATION SLAVE";

const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];

/// Runs the manual's block of grants that starts with these words. Only optional ones may fail.
async fn grant_as_documented(administrator: &mut Session, start: &str) {
    let page = std::fs::read_to_string(workspace().join("docs/service-account.md")).unwrap();
    let block = page.split("```sql\n").find(|block| block.starts_with(start)).unwrap();
    for grant in block.lines().take_while(|line| *line != "```") {
        let granted = administrator.query(&grant.replace("ledger", SHOP)).await;
        assert!(granted.is_ok() || grant.contains("-- optional"), "{grant}: {granted:?}");
    }
}

/// The URL for the documented account, by the name in the server's certificate.
fn verified_url(database: &Database, parameters: &str) -> String {
    format!("{}?{parameters}", url_as(database, "atone").replace("127.0.0.1", "localhost"))
}

async fn mysql_session(port: u16, user: (&str, &str)) -> Session {
    atone_tests::servers::certificates::install_provider();
    let tls =
        SslOpts::default().with_danger_accept_invalid_certs(true).with_danger_skip_domain_validation(true);
    Session::MySql(Box::new(Conn::new(sql::options(port, user, Some("shop")).ssl_opts(tls)).await.unwrap()))
}

async fn mysql_family(release: Release, options: &[&str], restrictions: &str) {
    let certificates = Certificates::new().unwrap();
    let tls =
        ["--ssl-cert=CERTS/server.crt", "--ssl-key=CERTS/server.key"].map(|flag| certificates.fill(flag));
    let options = [options, &["--log-bin", "--binlog-format=ROW", &tls[0], &tls[1]]].concat();
    let database = Database::start_release(release, &options).unwrap();
    let set_up = format!(
        "CREATE USER master IDENTIFIED BY 'secret'; GRANT {ADMIN_PRIVILEGES} ON *.* TO master WITH GRANT OPTION; \
         GRANT ALL ON shop.* TO app; {restrictions}SET GLOBAL require_secure_transport = ON"
    );
    run(&mut create_shop(&database).await, &set_up).await;
    let mut master = mysql_session(database.port(), ADMIN).await;
    run(&mut master, "CREATE USER atone IDENTIFIED BY 'secret' REQUIRE SSL").await;
    grant_as_documented(&mut master, "GRANT SELECT, INSERT").await;

    let section =
        section(&verified_url(&database, &certificates.fill("ssl-mode=VERIFY_IDENTITY&ssl-ca=CERTS/ca.crt")));
    doctor(&section).passes().has("note", "GRANT CONNECTION");
    let proxy = start(&section).unwrap();
    let port = port(&proxy);
    assert!(sql::connect_app(port, "shop").await.is_err(), "a client without TLS is refused");
    everyday::transactions(mysql_session(port, APP).await, mysql_session(port, APP).await).await;
    everyday::mysql_client(database.client(), port, APP);
}

#[tokio::test]
#[ignore = "full tier"]
async fn mysql() {
    let options = [
        "--partial-revokes=ON",
        "--gtid-mode=ON",
        "--enforce-gtid-consistency=ON",
        "--sql-require-primary-key=ON",
    ];
    mysql_family(
        Release::MySql84,
        &options,
        "REVOKE INSERT, UPDATE, DELETE, CREATE, DROP ON mysql.* FROM master; ",
    )
    .await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn mariadb() {
    mysql_family(Release::Maria118, &[], "").await;
}

/// A session over TLS with a server whose certificate is, or is signed by, the one in `trusted`.
async fn postgres_session(port: u16, user: (&str, &str), trusted: &str) -> Session {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(trusted).unwrap()).unwrap();
    atone_tests::servers::certificates::install_provider();
    let config = ClientConfig::builder().with_root_certificates(roots).with_no_client_auth();
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    stream.write_all(&SSL_REQUEST).await.unwrap();
    assert_eq!(stream.read_u8().await.unwrap(), b'S');
    let stream =
        TlsConnector::from(Arc::new(config)).connect("localhost".try_into().unwrap(), stream).await.unwrap();
    let config = postgres::sql::config(port, user, Some("shop"));
    let (client, connection) = config.connect_raw(stream, tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    Session::Postgres(client)
}

#[tokio::test]
#[ignore = "full tier"]
async fn postgres() {
    for kind in Kind::POSTGRES {
        let certificates = Certificates::new().unwrap();
        let files =
            ["ssl_cert_file=CERTS/server.crt", "ssl_key_file=CERTS/server.key"].map(|s| certificates.fill(s));
        let database = Database::start_with_options(kind, &["ssl=on", &files[0], &files[1]]).unwrap();
        create_shop(&database).await;
        let mut superuser = admin(&database).await;
        std::fs::write(database.dir().join("data/pg_hba.conf"), "hostssl all all all scram-sha-256\n")
            .unwrap();
        run(
            &mut superuser,
            "CREATE ROLE master LOGIN CREATEROLE CREATEDB PASSWORD 'secret'; ALTER DATABASE shop OWNER TO master; \
             GRANT pg_read_all_data, pg_write_all_data, pg_monitor, pg_read_all_stats, pg_signal_backend, app \
             TO master WITH ADMIN OPTION; SELECT pg_reload_conf()",
        )
        .await;
        let plaintext =
            async |port| postgres::sql::connect(port, APP, None).await.map(drop).err().ok_or("admitted");
        wait::until("the server requires TLS", async || plaintext(database.port()).await).await;
        let mut master = postgres_session(database.port(), ADMIN, &certificates.path("ca.crt")).await;
        run(&mut master, "CREATE USER atone PASSWORD 'secret'").await;
        grant_as_documented(&mut master, "GRANT pg_read_all_data").await;

        let section = section(&verified_url(
            &database,
            &certificates.fill("sslmode=verify-full&sslrootcert=CERTS/ca.crt"),
        ));
        doctor(&section).passes();
        let proxy = start(&section).unwrap();
        let (port, own) = (port(&proxy), proxy.config().with_file_name("data").join("proxy-cert.pem"));
        assert!(plaintext(port).await.is_ok(), "a client without TLS is refused");
        let session = async || postgres_session(port, APP, own.to_str().unwrap()).await;
        everyday::transactions(session().await, session().await).await;
        everyday::psql(database.client(), port, APP);
    }
}
