//! A service account as a hosted server has it: an administrator who is no superuser gives its rights, and its password changes.

use crate::deployment::{admin, app, create_shop, port, run, start, until_health, url_as, write_undecided};
use crate::managed::{ADMIN, ADMIN_PRIVILEGES};
use crate::manual::shell;
use crate::modes::until_value;
use atone_tests::servers::{Database, Kind, binaries::workspace, temp_dir::TempDir};
use atone_tests::session::Session;

/// What `atone init` has produced for the account `hosted`.
pub(crate) struct Initialized {
    /// The `[[database]]` section, on a free port.
    pub section: String,
    grants: Vec<String>,
}

/// Has an administrator run each grant that `atone init` prints. Only optional ones may fail.
pub(crate) async fn initialize(database: &Database, options: &str) -> Initialized {
    let kind = database.kind();
    let accounts = if kind.is_postgres() {
        "CREATE USER hosted PASSWORD 'secret'; CREATE USER master CREATEROLE PASSWORD 'secret'; ALTER DATABASE shop OWNER TO master; \
         GRANT pg_read_all_data, pg_monitor, pg_signal_backend, app TO master WITH ADMIN OPTION".to_owned()
    } else {
        format!(
            "CREATE USER hosted IDENTIFIED BY 'secret', master IDENTIFIED BY 'secret'; GRANT {ADMIN_PRIVILEGES} ON *.* TO master WITH GRANT OPTION"
        )
    };
    run(&mut admin(database).await, &accounts).await;
    let dir = TempDir::new("hosted").unwrap();
    let printed = shell(&format!(
        "cd {} && atone init 'shop={}' {options}",
        dir.path().display(),
        url_as(database, "hosted")
    ))
    .unwrap();
    let grants =
        Vec::from_iter(printed.lines().filter_map(|line| line.strip_prefix("  ")).map(str::to_owned));
    let mut master = Session::open_as(ADMIN, kind, database.port(), "shop").await.unwrap();
    for grant in &grants {
        let granted = master.query(grant).await;
        assert!(granted.is_ok() || grant.contains("-- optional"), "{grant}: {granted:?}");
    }
    let file = std::fs::read_to_string(dir.join("proxy.toml")).unwrap();
    let section = file[file.find("[[database]]").unwrap()..].replace(":13306", ":0").replace(":15432", ":0");
    Initialized { section, grants }
}

const WRITE: &str = "UPDATE t SET v = v + 1 WHERE id = 1";

async fn undo(session: &mut Session, xid: &str) {
    until_value(session, &format!("SELECT atone_rollback('{xid}')"), "rolled_back").await;
    assert_eq!(run(session, "SELECT v FROM t WHERE id = 1").await, "10");
}

#[tokio::test]
async fn the_printed_grants_suffice_and_the_manual_has_each() {
    let manual = std::fs::read_to_string(workspace().join("docs/service-account.md")).unwrap();
    for kind in [Kind::MySql, Kind::Pg18] {
        for options in ["", "--schema shop"] {
            let database = Database::lease(kind).unwrap();
            create_shop(&database).await;
            let Initialized { section, grants } = initialize(&database, options).await;
            for grant in grants {
                let shown = grant
                    .replace(['`', '"'], "")
                    .replace("@%", "")
                    .replace("hosted", "atone")
                    .replace("DATABASE shop", "DATABASE ledger");
                assert!(manual.lines().any(|line| line == shown), "service-account.md lacks: {shown}");
            }
            crate::deployment::doctor(&section).passes();
            let proxy = start(&section).unwrap();
            let mut session = app(kind, port(&proxy)).await;
            let xid = write_undecided(&mut session, WRITE).await;
            undo(&mut session, &xid).await;
        }
    }
}

#[tokio::test]
async fn a_right_that_the_catalog_does_not_show_is_found_by_trying() {
    let database = Database::lease(Kind::Pg18).unwrap();
    let mut superuser = create_shop(&database).await;
    let Initialized { section, .. } = initialize(&database, "").await;
    run(
        &mut superuser,
        "CREATE TRIGGER same BEFORE UPDATE ON shop.t FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger(); \
         ALTER FUNCTION has_parameter_privilege(text, text) RENAME TO original; \
         CREATE FUNCTION pg_catalog.has_parameter_privilege(text, text) RETURNS bool RETURN false",
    ).await;
    crate::deployment::doctor(&section).has("note", "session_replication_role");
    run(&mut superuser, "GRANT SET ON PARAMETER session_replication_role TO hosted").await;
    let proxy = start(&section).unwrap();
    let mut session = app(Kind::Pg18, port(&proxy)).await;
    let xid = write_undecided(&mut session, WRITE).await;
    undo(&mut session, &xid).await;
}

#[tokio::test]
async fn writes_are_refused_until_the_file_has_the_new_password() {
    for kind in [Kind::Maria, Kind::Pg15] {
        let database = Database::lease(kind).unwrap();
        let mut superuser = create_shop(&database).await;
        let dir = TempDir::new("password").unwrap();
        let file = dir.join("password");
        std::fs::write(&file, "secret").unwrap();
        let section = initialize(&database, "").await.section.replace(":secret@", "@");
        let proxy =
            start(&section.replace("\nurl", &format!("\npassword_file = \"{}\"\nurl", file.display())))
                .unwrap();
        let mut session = app(kind, port(&proxy)).await;
        let xid = write_undecided(&mut session, WRITE).await;
        let insert = format!("INSERT INTO t VALUES (2, 0) /*atone_xid='{xid}'*/");
        run(&mut session, &format!("BEGIN; {insert}")).await;

        let (rotate, disconnect) = if kind.is_postgres() {
            (
                "ALTER USER hosted PASSWORD 'new'",
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'hosted'",
            )
        } else {
            ("ALTER USER hosted IDENTIFIED BY 'new'", "KILL USER hosted")
        };
        run(&mut superuser, rotate).await;
        until_health(&proxy, "/status", "a service account cannot log in").await;
        for statement in ["COMMIT", &insert] {
            session.query(statement).await.expect_err(statement);
        }
        assert_eq!(run(&mut session, "SELECT count(*) FROM t").await, "1");

        run(&mut superuser, disconnect).await;
        std::fs::write(&file, "new\n").unwrap();
        until_health(&proxy, "/status", "ready").await;
        undo(&mut session, &xid).await;
        let xid = write_undecided(&mut session, WRITE).await;
        undo(&mut session, &xid).await;
    }
}
