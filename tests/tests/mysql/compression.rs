//! Protocol compression, which ends at the proxy, and optional result-set metadata, which is not offered.

use super::case::schema;
use atone_tests::fixture::{Fixture, Schema};
use atone_tests::servers::database::APP;
use atone_tests::servers::temp_dir::TempDir;
use atone_tests::servers::{Forwarder, Kind};
use atone_tests::{install, sql, tier};
use mysql_async::prelude::Queryable;
use mysql_async::{ChangeUserOpts, Compression, Conn};
use std::sync::Arc;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

const TABLES: &str = "CREATE TABLE t (id INT PRIMARY KEY, v LONGTEXT);
INSERT INTO t VALUES (1, 'one');
";

/// More than 256 compressed packets, so that their numbers wrap.
const MANY_ROWS: &str = "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 600) \
    SELECT i, REPEAT(SHA2(i, 256), 150) FROM n";

const OPTIONAL_METADATA: u32 = 1 << 25;

/// The output of the vendor's client for a script file.
fn client_output(schema: &Schema<'_>, (kind, port): (Kind, u16), options: &str, script: &str) -> String {
    let mut client = schema.fixture.database(kind).client();
    client.args([
        "--no-defaults",
        "--batch",
        "--local-infile",
        "--max-allowed-packet=64M",
        "--host=127.0.0.1",
    ]);
    client.args([format!("--port={port}"), format!("--user={}", APP.0), format!("--password={}", APP.1)]);
    let shell = ["-c", "exec \"$@\" < \"$0\"", script];
    let mut command = std::process::Command::new("sh");
    command.args(shell).arg(client.get_program()).args(client.get_args());
    install::run(command.args(options.split(' ')).arg(&schema.name)).unwrap()
}

#[tokio::test]
#[ignore = "extended tier"]
async fn the_vendors_clients_get_the_same_output_as_directly() {
    // A multi-statement with LOAD DATA LOCAL waits for every undecided row of its server, so no other test may use that.
    let fixture = Fixture::private();
    let schema = fixture.schema("compressed_clients", TABLES).await;
    let dir = TempDir::new("compression").unwrap();
    let (script, file) = (dir.join("script.sql"), dir.join("rows.tsv"));
    std::fs::write(&file, (2..300).map(|id| format!("{id}\t{}\n", "x".repeat(id))).collect::<String>())
        .unwrap();
    // The full tier's statement and row need two frames each.
    let long = "y".repeat(tier::pick(100_000, 17 << 20));
    let text = format!(
        "{MANY_ROWS};\nSELECT '{long}' AS v;\nDELIMITER //\n\
         SELECT 1; DO 2; LOAD DATA LOCAL INFILE '{}' INTO TABLE t; SELECT SUM(LENGTH(v)) FROM t//\n\
         DELETE FROM t WHERE id > 1//\n",
        file.display()
    );
    std::fs::write(&script, text).unwrap();
    for (kind, options) in [
        (Kind::MySql, "--compression-algorithms=zlib --ssl-mode=DISABLED --get-server-public-key"),
        (Kind::MySql, "--compression-algorithms=zstd --ssl-mode=REQUIRED"),
        (Kind::MySql, "--compression-algorithms=zstd,zlib --zstd-compression-level=22"),
        (Kind::Maria, "--compress"),
    ] {
        let [direct, proxied] = [schema.fixture.database(kind).port(), schema.fixture.proxy.port(kind)]
            .map(|port| client_output(&schema, (kind, port), options, script.to_str().unwrap()));
        assert!(direct == proxied && direct.ends_with("44852\n"), "{options}");
    }
}

/// This driver checks the numbers of both packets and frames.
#[tokio::test]
async fn a_strict_driver_runs_global_transactions() {
    let schema = schema("compressed_driver", TABLES).await;
    for kind in Kind::mysql_servers() {
        let options = sql::options(schema.fixture.proxy.port(kind), APP, Some(&schema.name));
        let mut conn = Conn::new(options.compression(Compression::fast())).await.unwrap();
        let before = schema.dump(kind).await;
        sql::begin(&mut conn).await.unwrap();
        let long = "z".repeat(200_000);
        conn.exec_drop("UPDATE t SET v = ? WHERE id = 1", (&long,)).await.unwrap();
        conn.query_drop("INSERT INTO t VALUES (2, 'two'); DO 1; DELETE FROM t WHERE id = 2").await.unwrap();
        assert_eq!(conn.exec_first("SELECT v FROM t", ()).await.unwrap(), Some(long));
        assert_eq!(sql::error_of(&mut conn, "SELECT nothing").await.0, 1054);
        assert_eq!(sql::rollback(&mut conn).await.unwrap(), "rolled_back");
        assert_eq!(schema.dump(kind).await, before);

        let mut results = conn
            .query_iter(format!("SELECT 1, 'a'; DO SLEEP(0.05); {MANY_ROWS}; SELECT 2, 'b'"))
            .await
            .unwrap();
        for rows in [1, 0, 600, 1] {
            assert_eq!(results.collect::<(u32, String)>().await.unwrap().len(), rows, "{kind:?}");
        }
        conn.change_user(ChangeUserOpts::default()).await.unwrap();
        assert_eq!(sql::one(&mut conn, "SELECT v FROM t").await.unwrap().as_deref(), Some("one"));
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn optional_metadata_is_not_offered_and_cannot_be_forced() {
    let schema = schema("optional_metadata", TABLES).await;
    let port = schema.fixture.proxy.port(Kind::MySql);
    let mut greeting = [0; 1024];
    assert!(TcpStream::connect(("127.0.0.1", port)).await.unwrap().read(&mut greeting).await.unwrap() > 4);
    // The upper half of the flags is 19 bytes after the version's terminator.
    let at = 5 + greeting[5..].iter().position(|byte| *byte == 0).unwrap() + 19;
    assert_eq!(u32::from_le_bytes([0, 0, greeting[at], greeting[at + 1]]) & OPTIONAL_METADATA, 0);

    let force = |mut frame: Vec<u8>| {
        // Only the handshake response has this number.
        if frame[3] == 1 {
            frame[7] |= OPTIONAL_METADATA.to_le_bytes()[3];
        }
        frame
    };
    let forcing = Forwarder::editing(port, Arc::new(force)).unwrap();
    let mut conn = sql::connect_app(forcing.port(), &schema.name).await.unwrap();
    assert_eq!(sql::error_of(&mut conn, "SET resultset_metadata = NONE").await.0, 3640);
    assert_eq!(sql::one(&mut conn, "SELECT v FROM t").await.unwrap().as_deref(), Some("one"));
}
