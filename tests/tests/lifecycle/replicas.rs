//! Calls of routines on a section with `read_only = true`.

use crate::deployment::{admin, app, create_shop, run, section, start};
use crate::manual::shell;
use atone_tests::servers::atone::Section;
use atone_tests::servers::{Database, Kind, Proxy};

/// The routines of one dialect, and the statements that use them.
struct Calls {
    definitions: &'static [&'static str],
    reads: &'static [&'static str],
    writes: &'static [&'static str],
}

const MYSQL: Calls = Calls {
    definitions: &[
        "CREATE FUNCTION total() RETURNS INT READS SQL DATA RETURN (SELECT SUM(v) FROM t)",
        "CREATE FUNCTION twice() RETURNS INT READS SQL DATA BEGIN DECLARE n INT; SELECT v INTO n FROM t; RETURN n + total(); END",
        "CREATE VIEW totals AS SELECT total() AS n",
        "CREATE PROCEDURE report() SELECT v, total() FROM t",
        // The server does not enforce this declaration.
        "CREATE FUNCTION bump() RETURNS INT READS SQL DATA BEGIN UPDATE t SET v = v + 1; RETURN 1; END",
        "CREATE PROCEDURE bump_later() SELECT bump()",
    ],
    reads: &[
        "SELECT total()",
        "SELECT id, twice() FROM t WHERE v = shop.total()",
        "SELECT n FROM totals",
        "SET @n = total()",
        "DO total()",
        "SELECT total(); SELECT twice()",
        "CALL report()",
        "EXECUTE named",
    ],
    writes: &[
        "SELECT bump()",
        "SELECT total(), bump()",
        "SELECT total(); SELECT bump()",
        "CALL bump_later()",
    ],
};

const POSTGRES: Calls = Calls {
    definitions: &[
        "CREATE FUNCTION total() RETURNS bigint LANGUAGE sql STABLE AS 'SELECT sum(v) FROM t'",
        "CREATE FUNCTION twice() RETURNS bigint LANGUAGE plpgsql AS 'BEGIN RETURN 2 * total(); END'",
        "CREATE VIEW totals AS SELECT total() AS n",
        "CREATE PROCEDURE report(INOUT n bigint) LANGUAGE sql AS 'SELECT total()'",
        "CREATE FUNCTION bump() RETURNS int LANGUAGE sql AS 'UPDATE t SET v = v + 1 RETURNING 1'",
        "CREATE PROCEDURE bump_later() LANGUAGE sql AS 'SELECT bump()'",
    ],
    reads: &[
        "SELECT total()",
        "SELECT id, twice() FROM t WHERE v = shop.total()",
        "SELECT * FROM total()",
        "SELECT n FROM totals",
        "SELECT total(); SELECT twice()",
        "CALL report(NULL)",
        "DO 'BEGIN PERFORM total(); END'",
        "EXECUTE named",
    ],
    writes: &[
        "SELECT bump()",
        "SELECT total(), bump()",
        "SELECT total(); SELECT bump()",
        "CALL bump_later()",
        "DECLARE batch CURSOR WITH HOLD FOR SELECT bump()",
    ],
};

/// Reads give what the replica gives, and writes change nothing. Unless `is_standby`, the server itself would accept them.
async fn check_calls(kind: Kind, is_standby: bool) {
    let calls = if kind.is_postgres() { POSTGRES } else { MYSQL };
    let mut primary = Database::start(kind).unwrap();
    create_shop(&primary).await;
    let mut owner = app(kind, primary.port()).await;
    for definition in calls.definitions {
        owner.query(definition).await.unwrap();
    }
    drop(start(&section(&primary.url())).unwrap());
    run(&mut admin(&primary).await, "DELETE FROM atone.coordinators").await;
    let mut replica = primary.fork().unwrap();
    if is_standby {
        let data = run(&mut admin(&replica).await, "SHOW data_directory").await;
        shell(&format!("install -m 666 /dev/null {data}/standby.signal")).unwrap();
        replica.reboot().unwrap();
    }
    let sections = [
        Section::new("shop", &primary.url(), ""),
        Section::new("reports", &replica.url(), "read_only = true"),
    ];
    let proxy = Proxy::serving(None, &sections).unwrap();
    let mut direct = app(kind, replica.port()).await;
    let mut reader = app(kind, proxy.port_of("reports")).await;
    let prepare = if kind.is_postgres() {
        "PREPARE named AS SELECT total()"
    } else {
        "PREPARE named FROM 'SELECT total()'"
    };
    run(&mut direct, prepare).await;
    run(&mut reader, prepare).await;

    let xid = proxy.coordinator_api().begin("", 600_000).unwrap();
    for tag in [String::new(), format!("/*atone_xid='{xid}'*/")] {
        for read in calls.reads {
            let sql = format!("{read} {tag}");
            let expected = Ok(direct.query(read).await.unwrap());
            assert_eq!(reader.query(&sql).await, expected, "{sql}");
            run(&mut reader, "BEGIN").await;
            assert_eq!(reader.query(&sql).await, expected, "after BEGIN: {sql}");
            assert_eq!(reader.query("COMMIT").await, Ok(Vec::new()), "after {sql}");
        }
        assert_eq!(reader.execute(&format!("SELECT total() {tag}")).await, Ok(()), "prepared {tag}");
        if kind.is_postgres() {
            run(&mut reader, &format!("DECLARE batch CURSOR WITH HOLD FOR SELECT v FROM t {tag}")).await;
            assert_eq!(run(&mut reader, &format!("FETCH 2 batch {tag}")).await, "10");
            run(&mut reader, &format!("CLOSE batch {tag}")).await;
        }
        for write in calls.writes {
            let sql = format!("{write} {tag}");
            let mut writer = app(kind, proxy.port_of("reports")).await;
            // The driver reports only the first result's error, so the rows decide.
            let result = writer.query(&sql).await;
            assert!(result.is_err() || write.contains(';'), "{sql}");
            let _ = writer.query("COMMIT").await;
            assert_eq!(run(&mut direct, "SELECT v FROM t").await, "10", "{sql}");
        }
    }

    // Replication replaces a routine without the proxy.
    if !is_standby {
        let replaced = if kind.is_postgres() {
            "CREATE OR REPLACE FUNCTION total() RETURNS bigint LANGUAGE sql AS 'SELECT bump()::bigint'"
        } else {
            "CREATE OR REPLACE FUNCTION total() RETURNS INT READS SQL DATA RETURN bump()"
        };
        run(&mut direct, replaced).await;
        reader.query(&format!("SELECT total() /*atone_xid='{xid}'*/")).await.unwrap_err();
        app(kind, proxy.port_of("reports")).await.query("SELECT total()").await.unwrap_err();
        assert_eq!(run(&mut direct, "SELECT v FROM t").await, "10");
    }
}

#[tokio::test]
async fn a_mariadb_replica_runs_the_routines_that_only_read() {
    check_calls(Kind::Maria, false).await;
}

#[tokio::test]
async fn a_postgres_standby_runs_the_routines_that_only_read() {
    check_calls(Kind::Pg15, true).await;
}

#[tokio::test]
async fn a_writable_postgres_copy_runs_only_the_routines_that_read() {
    check_calls(Kind::Pg15, false).await;
}
