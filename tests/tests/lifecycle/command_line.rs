//! A start without a configuration file, with secrets from the environment, and `atone init`.

use crate::deployment::{self, admin, url_as};
use atone_tests::install::run;
use atone_tests::servers::binaries::{Profile, binaries};
use atone_tests::servers::database::{APP, SERVICE};
use atone_tests::servers::process::Process;
use atone_tests::servers::temp_dir::TempDir;
use atone_tests::servers::{Database, Forwarder, Kind};
use atone_tests::{postgres, sql};
use mysql_async::prelude::Queryable;
use std::os::unix::fs::PermissionsExt;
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
    assert_eq!(&xid[10..12], "ZZ", "the transaction is strict");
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
        ("--database mysql://u:hidden@localhost --defaults 0.9", "unknown defaults '0.9'"),
        ("--database mysql://u:hidden@localhost --defaults 0.6", "strict = false"),
        ("--config f --defaults 0.7", "cannot be used with"),
        ("--database u:hidden@localhost", "must be mysql://"),
        ("--database mysql://u:hidden@localhost?ssl-mod=x", "unknown parameter 'ssl-mod'"),
        ("--database mysql://u:hidden@localhost:1 --database mysql://u:hidden@localhost:2", "NAME=URL"),
        ("--database mysql://u:hidden@localhost --listen 1 --listen 2", "once for each"),
    ] {
        let error = run(proxy(&dir).args(arguments.split_whitespace())).unwrap_err().to_string();
        assert!(error.contains(named) && !error.contains("hidden"), "{arguments}: {error}");
    }
}

fn atone(dir: &TempDir, arguments: &[&str]) -> atone_tests::Result<String> {
    run(Command::new(binaries(Profile::Debug).unwrap().atone).current_dir(dir.path()).args(arguments))
}

#[tokio::test]
async fn init_writes_a_file_and_prints_the_grants_that_make_it_work() {
    for kind in [Kind::Maria, Kind::MySql, Kind::Pg15] {
        let (database, dir) = (Database::lease(kind).unwrap(), TempDir::new("init").unwrap());
        let mut admin = admin(&database).await;
        let password = if kind.is_postgres() { "PASSWORD" } else { "IDENTIFIED BY" };
        admin.query(&format!("CREATE USER bare {password} 'secret'")).await.unwrap();
        let url = format!("shop={}", url_as(&database, "bare"));
        let printed = atone(&dir, &["init", &url]).unwrap();
        let file = dir.join("proxy.toml");
        assert!(!printed.contains("secret"), "{printed}");
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        for grant in printed.lines().filter(|line| line.starts_with("  ")) {
            admin.query(grant).await.expect(grant);
        }
        let again = atone(&dir, &["init", &url, "--config", "second.toml"]).unwrap();
        assert!(printed.contains("GRANT") && again.contains("has all grants"), "{printed}{again}");

        // Other tests may use the default ports. The keys in comments must be valid too.
        let text = std::fs::read_to_string(&file).unwrap();
        let own_ports = text.replace(":13306", ":0").replace(":15432", ":0").replace(":7092", ":0");
        let all_keys =
            own_ports.replace("# http", "coordinator_http = 0\nhttp").replace("# exclude", "exclude");
        std::fs::write(dir.join("free.toml"), all_keys).unwrap();
        atone(&dir, &["doctor", "--config", "free.toml"]).unwrap();

        let refused = atone(&dir, &["init", "mysql://u:p@127.0.0.1:1"]).unwrap_err().to_string();
        assert!(refused.contains("proxy.toml already exists"), "{refused}");
        assert_eq!(std::fs::read_to_string(&file).unwrap(), text);
    }
}

#[tokio::test]
async fn the_grants_for_an_empty_database_cover_its_owners_first_tables() {
    let (database, dir) = (Database::lease(Kind::Pg15).unwrap(), TempDir::new("init").unwrap());
    let mut admin = admin(&database).await;
    let name = deployment::run(&mut admin, "SELECT current_database()").await;
    let setup = format!(
        "CREATE USER bare PASSWORD 'secret'; CREATE ROLE migrator; ALTER DATABASE {name} OWNER TO migrator"
    );
    deployment::run(&mut admin, &setup).await;
    let printed = atone(&dir, &["init", &url_as(&database, "bare")]).unwrap();
    for grant in printed.lines().filter(|line| line.starts_with("  ")) {
        admin.query(grant).await.expect(grant);
    }
    assert!(printed.contains("pg_dump fails") && printed.contains("--exclude-schema=atone"), "{printed}");
    deployment::run(&mut admin, "SET ROLE migrator; CREATE TABLE public.t (id int PRIMARY KEY); RESET ROLE")
        .await;
    let report = atone(&dir, &["check", "--config", "proxy.toml"]).unwrap();
    assert!(report.contains("1 of 1 tables are fully protected"), "{report}");
}

/// On RDS, the members of `rds_iam` cannot log in with a password.
#[tokio::test]
async fn init_prints_no_grant_that_locks_its_account_out() {
    let (database, dir) = (Database::lease(Kind::Pg15).unwrap(), TempDir::new("init").unwrap());
    let mut admin = admin(&database).await;
    for statement in [
        "CREATE USER bare PASSWORD 'secret'",
        "CREATE ROLE rds_iam",
        "CREATE ROLE with_token IN ROLE rds_iam",
        "CREATE ROLE indirect IN ROLE with_token",
        "CREATE ROLE with_password",
    ] {
        admin.query(statement).await.unwrap();
    }
    for owner in ["with_token", "indirect", "with_password"] {
        admin.query(&format!("CREATE TABLE of_{owner} (id int PRIMARY KEY)")).await.unwrap();
        admin.query(&format!("ALTER TABLE of_{owner} OWNER TO {owner}")).await.unwrap();
    }
    let printed = atone(&dir, &["init", &url_as(&database, "bare")]).unwrap();
    for grant in printed.lines().filter(|line| line.starts_with("  ")) {
        admin.query(grant).await.expect(grant);
    }
    let roles = "SELECT pg_has_role('bare', 'rds_iam', 'MEMBER')::text, pg_has_role('bare', 'with_password', 'MEMBER')::text";
    assert_eq!(admin.query(roles).await.unwrap(), [["false", "true"]], "{printed}");
    assert!(printed.contains("that role has rds_iam"), "{printed}");
}

#[test]
fn doctor_fails_a_file_without_a_database_and_names_the_line_of_a_syntax_error() {
    let dir = TempDir::new("doctor").unwrap();
    for (name, text, said) in [
        ("proxy.toml", "", "no [[database]]"),
        ("shop.toml", "defaults = \"0.7\"", "no [[database]]"),
        ("shop.toml", "# é\r\n[[database]]\r\nurl = \"mysql://u:hidden@localhost\r\n", "line 3: "),
    ] {
        std::fs::write(dir.join(name), text).unwrap();
        let error = atone(&dir, &["doctor", "--config", name]).unwrap_err().to_string();
        assert!(error.contains(said) && !error.contains("hidden"), "{text}: {error}");
    }
}

#[test]
fn init_keeps_the_file_of_a_database_that_it_cannot_reach() {
    let dir = TempDir::new("init").unwrap();
    let invalid = atone(&dir, &["init", "u:hidden@localhost"]).unwrap_err().to_string();
    assert!(invalid.contains("must be mysql://") && !dir.join("proxy.toml").exists(), "{invalid}");
    let error = atone(&dir, &["init", "mysql://u:hid\"den@127.0.0.1:1"]).unwrap_err().to_string();
    assert!(error.contains("atone doctor --config proxy.toml") && !error.contains("den@"), "{error}");
    let doctor = atone(&dir, &["doctor", "--config", "proxy.toml"]).unwrap_err().to_string();
    assert!(doctor.contains("the configuration is valid"), "{doctor}");
}

#[tokio::test]
async fn init_limits_the_service_account_to_the_schema_of_an_applications_url() {
    for (kind, ending) in [
        (Kind::Maria, "/shop?rewriteBatchedStatements=true"),
        (Kind::Pg15, "?schema=shop&connection_limit=5"),
    ] {
        let database = Database::lease(kind).unwrap();
        let dir = TempDir::new("init").unwrap();
        let mut admin = deployment::create_shop(&database).await;
        let password = if kind.is_postgres() { "PASSWORD" } else { "IDENTIFIED BY" };
        let setup = format!(
            "CREATE USER bare {password} 'secret'; CREATE SCHEMA payroll; CREATE TABLE payroll.t (id INT PRIMARY KEY)"
        );
        deployment::run(&mut admin, &setup).await;
        let printed = atone(&dir, &["init", &format!("shop={}{ending}", url_as(&database, "bare"))]).unwrap();
        assert!(printed.contains("left out parameters"), "{printed}");
        for grant in printed.lines().filter(|line| line.starts_with("  ")) {
            admin.query(grant).await.expect(grant);
        }

        // `doctor` asks for nothing more, and notes each safe setting that a file lacks.
        let text = std::fs::read_to_string(dir.join("proxy.toml"))
            .unwrap()
            .replace(":13306", ":0")
            .replace(":15432", ":0");
        std::fs::write(dir.join("free.toml"), format!("http = 0\ncoordinator_http = 0\n{text}")).unwrap();
        let report = atone(&dir, &["doctor", "--config", "free.toml"]).unwrap();
        for word in
            ["GRANT", "pg_hba_file_rules", "defaults", "commit_by", "tokens_file", "strict", "isolation"]
        {
            assert!(!report.contains(word), "{report}");
        }
        let section = &text[text.find("[[database]]").unwrap()..];
        assert!(!text.contains("defaults"), "{text}");
        let weakened =
            format!("commit_by = 'anyone'\n{section}strict = false\nisolation = 'read_uncommitted'\n");
        let report = deployment::doctor(&weakened);
        for words in ["strict = false", "commit_by", "coordinator_tokens_file", "read_uncommitted"] {
            report.has("note", words);
        }

        // The account cannot write the other schema, so no global transaction may.
        let proxy = deployment::start(section).unwrap();
        let port = deployment::port(&proxy);
        deployment::rollback_works(&mut deployment::app(kind, port).await).await;
        let insert = "INSERT INTO payroll.t VALUES (1)";
        let open = atone_tests::session::Session::open_as;
        assert!(
            open(("bare", "secret"), kind, database.port(), "shop")
                .await
                .unwrap()
                .query(insert)
                .await
                .is_err()
        );
        let mut session = open(atone_tests::servers::database::SERVICE, kind, port, "shop").await.unwrap();
        let xid = deployment::run(&mut session, "SELECT atone_create()").await;
        let (code, message) = session.query(&format!("{insert} /*atone_xid='{xid}'*/")).await.unwrap_err();
        assert_eq!(code, if kind.is_postgres() { "0A000" } else { "1235" }, "{message}");
    }
}

/// Percona XtraDB Cluster refuses the function. Here a relay misspells it.
#[test]
fn doctor_tries_get_lock() {
    let database = Database::lease(Kind::Maria).unwrap();
    let misspell = |mut packet: Vec<u8>| {
        if let Some(at) = packet.windows(8).position(|word| word == b"GET_LOCK") {
            packet[at] = b'X';
        }
        packet
    };
    let relay = Forwarder::editing(database.port(), std::sync::Arc::new(misspell)).unwrap();
    let report = |port| deployment::doctor(&deployment::section(&Database::url_at(Kind::Maria, port)));
    report(database.port()).has("ok", "it allows GET_LOCK");
    report(relay.port()).has("note", "it refuses GET_LOCK");
}
