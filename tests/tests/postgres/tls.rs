//! TLS to the client, to PostgreSQL, both or neither, with each authentication method.

use atone_tests::install::run;
use atone_tests::postgres::sql;
use atone_tests::servers::binaries::{Profile, binaries};
use atone_tests::servers::database::{APP, SERVICE};
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::Duration;

/// Whether the server connection uses TLS, or psql's error.
fn leg(server: &Database, port: u16, user: (&str, &str), more: &str) -> Result<String, String> {
    let target = format!("host=127.0.0.1 port={port} user={} dbname=shop {more}", user.0);
    let mut psql = server.client();
    psql.env("PGPASSWORD", user.1).args(["-XqAt", &target]);
    psql.args(["-c", "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()"]);
    run(&mut psql).map(|out| out.trim().to_owned()).map_err(|error| error.to_string())
}

fn with_tls(server: &Database) -> String {
    let file = |name: &str| server.dir().join("data").join(name).display().to_string();
    format!("[tls]\ncertificate = \"{}\"\nkey = \"{}\"\n", file("server.crt"), file("server.key"))
}

#[tokio::test]
async fn each_leg_by_itself() {
    let coordinator = Coordinator::start(Profile::Debug).unwrap();
    for (on, expected) in [(true, "t"), (false, "f")] {
        let kind = Kind::Pg15;
        let settings: &[&str] = if on { &["ssl=on"] } else { &["ssl=off"] };
        let server = Database::start_with_options(kind, settings).unwrap();
        let service = sql::connect(server.port(), SERVICE, None).await.unwrap();
        let md5 = "SET password_encryption = 'md5'; CREATE ROLE old_way LOGIN PASSWORD 'old'";
        service.batch_execute(md5).await.unwrap();
        let proxy =
            Proxy::start_with(Profile::Debug, Some(&coordinator.grpc()), &[&server], &with_tls(&server))
                .unwrap();
        let port = proxy.port(kind);
        for client in ["disable", "require"] {
            let more = format!("sslmode={client} channel_binding=disable");
            assert_eq!(leg(&server, port, APP, &more).unwrap(), expected, "server {on}, {more}");
            let wrong = leg(&server, port, (APP.0, "wrong"), &more).unwrap_err();
            assert!(wrong.contains("password authentication failed"), "server {on}, {more}: {wrong}");
        }
        let could = leg(&server, port, APP, "sslmode=require channel_binding=prefer").unwrap();
        assert_eq!(could, expected, "server {on}");
        // The proxy shows the server's own certificate, so the binding holds from end to end.
        let must = leg(&server, port, APP, "sslmode=require channel_binding=require");
        assert_eq!(
            must.map_err(|error| error.contains("channel binding")),
            if on { Ok("t".into()) } else { Err(true) }
        );
    }
}

/// From release 17 on, libpq encrypts a cancel request, and fails unless TLS is shut down.
#[tokio::test]
async fn tls_is_shut_down_after_a_cancel_request() {
    let server = Database::start_with_options(Kind::Pg15, &["ssl=on"]).unwrap();
    let proxy = Proxy::start_with(Profile::Debug, None, &[&server], &with_tls(&server)).unwrap();
    let address = format!("127.0.0.1:{}", proxy.port(Kind::Pg15));
    let mut client = Command::new("openssl");
    client.args(["s_client", "-quiet", "-msg", "-starttls", "postgres", "-connect", &address]);
    let mut client =
        client.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let request = [16, 80_877_102, 1, 2].map(u32::to_be_bytes).concat();
    client.stdin.take().unwrap().write_all(&request).unwrap();
    let log = String::from_utf8_lossy(&client.wait_with_output().unwrap().stdout).into_owned();
    assert!(log.lines().any(|line| line.starts_with("<<<") && line.contains("close_notify")), "{log}");
}

/// An SSLRequest is answered before further input is read. Direct TLS also works.
#[tokio::test]
async fn what_comes_before_tls() {
    let coordinator = Coordinator::start(Profile::Debug).unwrap();
    let server = Database::start_with_options(Kind::Pg15, &["ssl=on"]).unwrap();
    let plain =
        Proxy::start_with(Profile::Debug, Some(&coordinator.grpc()), &[&server], "[tls]\nenabled = false")
            .unwrap();
    let mut stream = TcpStream::connect(("127.0.0.1", plain.port(Kind::Pg15))).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    let mut answer = [0];
    // A proxy with TLS turned off declines GSSAPI and then TLS, and the session continues.
    for request in [[0, 0, 0, 8, 4, 210, 22, 48], [0, 0, 0, 8, 4, 210, 22, 47]] {
        stream.write_all(&request).unwrap();
        stream.read_exact(&mut answer).unwrap();
        assert_eq!(&answer, b"N");
    }
    stream.write_all(b"\0\0\0\x1b\0\x03\0\0user\0app\0database\0shop\0\0").unwrap();
    stream.read_exact(&mut answer).unwrap();
    assert!(matches!(&answer, b"R" | b"E"), "{answer:?}");

    let proxy =
        Proxy::start_with(Profile::Debug, Some(&coordinator.grpc()), &[&server], &with_tls(&server)).unwrap();
    let mut stream = TcpStream::connect(("127.0.0.1", proxy.port(Kind::Pg15))).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    // A plaintext startup packet sent together with the SSLRequest must not become part of the session.
    stream.write_all(b"\0\0\0\x08\x04\xd2\x16\x2f\0\0\0\x1b\0\x03\0\0user\0app\0database\0shop\0\0").unwrap();
    stream.read_exact(&mut answer).unwrap();
    assert_eq!(&answer, b"S");
    let mut rest = Vec::new();
    // The connection closes, with or without an alert.
    let _ = stream.read_to_end(&mut rest);
    assert!(rest.first().is_none_or(|first| *first == 21), "{rest:?}");
}

/// PostgreSQL's manual makes a self-signed certificate, which is then its own CA.
#[test]
fn a_self_signed_certificate_is_trusted_from_a_file_or_the_systems_roots() {
    let server = Database::start_with_options(Kind::Pg15, &["ssl=on"]).unwrap();
    let certificate = server.dir().join("data/server.crt");
    for root in [certificate.to_str().unwrap(), "system"] {
        let mut doctor = Command::new(binaries(Profile::Debug).unwrap().proxy);
        doctor.current_dir(server.dir()).env("SSL_CERT_FILE", &certificate).env("PASSWORD", SERVICE.1);
        let url = format!(
            "{}?sslmode=verify-full&sslrootcert={root}",
            server.url().replace(SERVICE.1, "${PASSWORD}")
        );
        run(doctor.args(["--check", "--listen=0", "--http=0", "--coordinator-http=0", "--database", &url]))
            .unwrap();
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn tls_that_begins_at_once() {
    let coordinator = Coordinator::start(Profile::Debug).unwrap();
    let server = Database::start_with_options(Kind::Pg18, &["ssl=on"]).unwrap();
    let proxy =
        Proxy::start_with(Profile::Debug, Some(&coordinator.grpc()), &[&server], &with_tls(&server)).unwrap();
    let more = "sslmode=require sslnegotiation=direct channel_binding=disable";
    assert_eq!(leg(&server, proxy.port(Kind::Pg18), APP, more).unwrap(), "t");
}
