//! What one account can do to another's transaction, and learn of rows that it may not read.

use crate::deployment::{app, create_shop, port, run, section, start, write_undecided};
use atone_tests::servers::database::SERVICE;
use atone_tests::servers::{Database, Kind, Proxy};
use atone_tests::session::Session;

/// The table `login`, the application's session, and that of an account which may only insert there.
struct Site {
    owner: Session,
    clerk: Session,
    proxy: Proxy,
    database: Database,
}

impl Site {
    async fn start(kind: Kind, keys: &str) -> Self {
        let database = Database::lease(kind).unwrap();
        let mut direct = create_shop(&database).await;
        run(&mut direct, "CREATE TABLE shop.login (token VARCHAR(40) PRIMARY KEY); INSERT INTO shop.login VALUES ('sesame')").await;
        let account = if kind.is_postgres() {
            "CREATE USER clerk PASSWORD 'pw'; GRANT USAGE ON SCHEMA shop TO clerk; GRANT ALL ON shop.login TO app"
        } else {
            "CREATE USER clerk IDENTIFIED BY 'pw'"
        };
        run(&mut direct, &format!("{account}; GRANT INSERT ON shop.login TO clerk")).await;
        let proxy = start(&format!("{keys}\n{}", section(&database.url()))).unwrap();
        let clerk = Session::open_as(("clerk", "pw"), kind, port(&proxy), "shop").await.unwrap();
        Self { owner: app(kind, port(&proxy)).await, clerk, proxy, database }
    }
}

#[tokio::test]
async fn only_its_creator_or_an_operator_commits_a_transaction() {
    for (kind, denied) in [(Kind::Maria, "1142"), (Kind::Pg15, "42501")] {
        let Site { mut owner, mut clerk, mut proxy, database: _database } = Site::start(kind, "").await;
        let commit = |xid: &str| format!("SELECT atone_commit('{xid}')");
        let written = write_undecided(&mut owner, "UPDATE t SET v = 11 WHERE id = 1").await;
        let of_operator = proxy.coordinator_api().begin("", 600_000).unwrap();
        let empty = run(&mut owner, "SELECT atone_create('', 600000)").await;
        for xid in [&empty, &written, &of_operator] {
            assert_eq!(clerk.query(&commit(xid)).await.unwrap_err().0, denied);
        }
        assert_eq!(proxy.coordinator_api().commit(&empty).unwrap().0, 200);
        assert_eq!(run(&mut clerk, &format!("SELECT atone_rollback('{of_operator}')")).await, "rolled_back");

        // The creator is in the log, and binds a proxy without the setting too.
        let config = std::fs::read_to_string(proxy.config()).unwrap();
        std::fs::write(proxy.config(), config.replace("'creator'", "'anyone'")).unwrap();
        proxy.restart().unwrap();
        let mut clerk = Session::open_as(("clerk", "pw"), kind, port(&proxy), "shop").await.unwrap();
        assert_eq!(clerk.query(&commit(&written)).await.unwrap_err().0, denied);
        assert_eq!(run(&mut app(kind, port(&proxy)).await, &commit(&written)).await, "committed");
    }
}

#[tokio::test]
async fn an_account_that_only_inserts_learns_no_key() {
    let mut site = Site::start(Kind::Pg15, "lock_wait_timeout_ms = 500").await;
    write_undecided(&mut site.owner, "INSERT INTO login VALUES ('new')").await;
    run(&mut site.clerk, "INSERT INTO login VALUES ('mine')").await;

    // The proxy cannot read which row this account has inserted, so a freed value makes it wait.
    write_undecided(&mut site.owner, "DELETE FROM login WHERE token = 'sesame'").await;
    let (code, message) = site.clerk.query("INSERT INTO login VALUES ('second')").await.unwrap_err();
    assert_eq!(code, "55P03");
    assert!(
        message.contains("shop.login") && !message.contains("sesame") && !message.contains("'new'"),
        "{message}"
    );
}

#[tokio::test]
async fn statements_without_the_privilege_learn_no_key() {
    let mut site = Site::start(Kind::Maria, "lock_wait_timeout_ms = 500").await;
    write_undecided(&mut site.owner, "UPDATE t SET v = 11 WHERE id = 1").await;
    write_undecided(&mut site.owner, "DELETE FROM login WHERE token = 'sesame'").await;
    for statement in [
        "TRUNCATE t",
        "ALTER TABLE shop.t DROP v",
        "DELETE FROM login WHERE token = 'sesame'",
        "INSERT INTO login SELECT v FROM t WHERE id = 1",
    ] {
        assert_eq!(site.clerk.query(statement).await.unwrap_err().0, "1142", "{statement}");
    }
    let (code, message) = site.clerk.query("TRUNCATE login").await.unwrap_err();
    assert!(code == "1205" && !message.contains("sesame"), "{message}");
}

#[tokio::test]
async fn ddl_without_the_privilege_is_denied_while_the_catalog_cannot_be_read() {
    let mut site = Site::start(Kind::Maria, "lock_wait_timeout_ms = 500").await;
    write_undecided(&mut site.owner, "UPDATE t SET v = 11 WHERE id = 1").await;
    let mut dba = Session::open_as(SERVICE, Kind::Maria, site.database.port(), "shop").await.unwrap();
    run(&mut dba, "ALTER USER CURRENT_USER() ACCOUNT LOCK").await;
    let connections = format!(
        "SELECT id FROM information_schema.processlist WHERE user = '{}' AND id <> CONNECTION_ID()",
        SERVICE.0
    );
    for id in dba.query(&connections).await.unwrap().concat() {
        // The proxy may have closed the connection meanwhile.
        let _ = dba.query(&format!("KILL {id}")).await;
    }

    // The proxy trusts a table's definition for a second.
    tokio::time::sleep(std::time::Duration::from_millis(1500)).await;
    let mut codes = Vec::new();
    for statement in ["TRUNCATE t", "ALTER TABLE shop.t DROP v", "DROP TABLE t"] {
        codes.push(site.clerk.query(statement).await.unwrap_err().0);
    }
    run(&mut dba, "ALTER USER CURRENT_USER() ACCOUNT UNLOCK").await;
    assert_eq!(codes, ["1142"; 3]);
}
