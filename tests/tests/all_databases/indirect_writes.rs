//! Statements that reach a row indirectly or with unusual syntax respect global locks like an UPDATE.
//!
//! Uses dedicated servers, because some statements wait for all locks of a database.

use crate::lock_waits::Tagged;
use crate::shop::Shop;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::SERVICE;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};
use atone_tests::session::{ServerError, Session};
use atone_tests::sql;
use mysql_async::prelude::Queryable;

const LOCKED: &str = "is locked by global transaction";

/// Replaces `#` in the scripts.
const WRITE: &str = "UPDATE t SET v = 0";

const TABLES: &str = "CREATE TABLE t (id INT PRIMARY KEY, v INT) | INSERT INTO t VALUES (1, 10) \
    | CREATE TABLE o (id INT PRIMARY KEY) | INSERT INTO o VALUES (1)";

const MYSQL_ROUTINES: &str = "CREATE FUNCTION z() RETURNS INT DETERMINISTIC BEGIN #; RETURN 1; END \
    | CREATE PROCEDURE saves() SAVEPOINT a | CREATE PROCEDURE prepares() PREPARE s FROM '#'";

/// Each script changes or removes the value 10 in `t`.
const MYSQL: &[&str] = &[
    "SET @a = z(), autocommit = 1",
    "SET autocommit = 0 | SET autocommit = z()",
    "/*!40101 SET @a = z() */",
    "BEGIN | SAVEPOINT a | # | /*!SAVEPOINT a */ | ROLLBACK TO a | COMMIT",
    "BEGIN | SAVEPOINT a | # | CALL saves() | ROLLBACK TO a | COMMIT",
    "PREPARE r FROM 'CALL prepares()' | PREPARE s FROM 'SELECT 1' | EXECUTE r | hold | EXECUTE s",
    "SET character_set_results = utf16 | #",
];

const MARIADB: &[&str] =
    &["CREATE TABLE x AS VALUES (z())", "CREATE OR REPLACE SEQUENCE t", "CREATE OR REPLACE DATABASE shop"];

/// The planner runs `folded` and `steady`.
const POSTGRES_ROUTINES: &str = "CREATE FUNCTION z() RETURNS int LANGUAGE plpgsql AS 'BEGIN #; RETURN 1; END' \
    | CREATE FUNCTION folded() RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN z(); END' \
    | CREATE FUNCTION steady() RETURNS int STABLE LANGUAGE plpgsql AS 'BEGIN RETURN shop.z(); END' \
    | CREATE FUNCTION fires() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN #; RETURN NULL; END' \
    | CREATE VIEW sly AS SELECT z() | CREATE VIEW planned AS SELECT folded()";

const POSTGRES: &[&str] = &[
    "; #",
    "BEGIN | # | ;COMMIT",
    "SELECT folded()",
    "EXPLAIN SELECT * FROM o WHERE id = steady()",
    "EXPLAIN SELECT folded() FROM o FOR UPDATE",
    "TABLE U&\"\\0073ly\"",
    "PREPARE s (int) AS SELECT $1 | EXECUTE s (z())",
    "DECLARE c CURSOR WITH HOLD FOR SELECT z()",
    "BEGIN | DECLARE c CURSOR WITH HOLD FOR TABLE sly | COMMIT",
    "CREATE TABLE x AS VALUES (z())",
    "CREATE TABLE x AS TABLE sly",
    "ALTER FUNCTION z SET search_path = shop | CREATE MATERIALIZED VIEW m AS SELECT z()",
    "ALTER FUNCTION z SET search_path = shop | CREATE MATERIALIZED VIEW m AS TABLE sly WITH NO DATA | REFRESH MATERIALIZED VIEW m",
    "ALTER TABLE o ADD a int DEFAULT z()",
    "CREATE TABLE x (a int) PARTITION BY LIST (a) | CREATE TABLE y PARTITION OF x FOR VALUES IN (z())",
    "CREATE DOMAIN d AS int CHECK (z() = 1) | CREATE DOMAIN e AS d[] | SELECT '{1}'::text::e",
    "CREATE DOMAIN d AS int CHECK (z() = 1) | CREATE TABLE x (a int) | ALTER TABLE x ADD b d[] | hold | SELECT '(1,{1})'::text::x",
    "CREATE TRIGGER g AFTER TRUNCATE ON o EXECUTE FUNCTION fires() | TRUNCATE o",
    "BEGIN | SAVEPOINT a | # | SAVEPOINT U&\"\\0061\" | ROLLBACK TO a | COMMIT",
    "SET standard_conforming_strings = off | SELECT '\\'', z() --'",
];

struct Place {
    kind: Kind,
    postgres: bool,
    database: Database,
    _coordinator: Coordinator,
    proxy: Proxy,
}

impl Place {
    fn new(kind: Kind) -> Self {
        let database = Database::lease(kind).unwrap();
        let coordinator = Coordinator::start(Profile::Debug).unwrap();
        let mut proxy = Proxy::start(Profile::Debug, Some(&coordinator.grpc()), &[&database]).unwrap();
        proxy.shorten_lock_wait().unwrap();
        Self { kind, postgres: kind.is_postgres(), database, _coordinator: coordinator, proxy }
    }

    async fn dba(&self) -> Session {
        let home = if self.postgres { "public" } else { "mysql" };
        Session::open_as(SERVICE, self.kind, self.database.port(), home).await.unwrap()
    }

    async fn app(&self, script: &str) -> Session {
        let mut app = Session::open(self.kind, self.proxy.port(self.kind), "shop").await.unwrap();
        run(&mut app, script, false).await.expect(script);
        app
    }

    /// A session with a zero lock wait, in a reset schema.
    async fn afresh(&self) -> Session {
        let (all, owner, routines, wait) = match self.postgres {
            true => ("CASCADE", "AUTHORIZATION app", POSTGRES_ROUTINES, "atone.lock_wait"),
            false => ("", "", MYSQL_ROUTINES, "@atone_lock_wait_ms"),
        };
        let schema = format!("DROP SCHEMA IF EXISTS shop {all} | CREATE SCHEMA shop {owner}");
        run(&mut self.dba().await, &schema, false).await.unwrap();
        self.app(&format!("{TABLES} | {routines} | SELECT 'they are known'")).await;
        self.app(&format!("SET {wait} = 0")).await
    }

    async fn holder(&self) -> Session {
        self.app("SELECT atone_begin() | UPDATE t SET v = 5").await
    }

    /// Empty if the row no longer exists.
    async fn value(&self) -> String {
        self.dba().await.query("SELECT v FROM shop.t").await.unwrap_or_default().concat().concat()
    }

    /// The row is locked from the start, or from the marked point in the script. Returns the failure, if any.
    async fn waits(&self, script: &str, prepared: bool) -> Option<String> {
        let (before, held) = script.split_once(" | hold | ").unwrap_or(("SELECT 1", script));
        let mut app = self.afresh().await;
        run(&mut app, before, prepared).await.expect(before);
        let mut holder = self.holder().await;
        let reported = run(&mut app, held, prepared).await;
        drop(app);
        let value = self.value().await;
        holder.query("SELECT atone_commit()").await.unwrap();
        if value != "5" || !reported.as_ref().is_err_and(|reported| reported.1.contains(LOCKED)) {
            return Some(format!("{script}: {reported:?}, and the row is '{value}'"));
        }
        let free = run(&mut self.afresh().await, &format!("{before} | {held}"), prepared).await;
        (free.is_err() || self.value().await == "10")
            .then(|| format!("{script}, when nothing is held: {free:?}"))
    }

    async fn all_wait(&self, scripts: &[&str], prepared: bool) {
        let mut wrong = Vec::new();
        for script in scripts {
            wrong.extend(self.waits(script, prepared).await);
        }
        assert!(wrong.is_empty(), "{:?}, prepared: {prepared}\n{}", self.kind, wrong.join("\n"));
    }

    /// Statements in other character sets, and under a mode that the same query sets.
    async fn what_is_read_in_another_way_is_found(&self) {
        self.afresh().await;
        let mut holder = self.holder().await;
        for (first, text) in [
            ("SET NAMES latin1", &b"UPDATE\xa0t SET v = 1 WHERE id = 1"[..]),
            ("SET NAMES gbk", b"SELECT '\xd5\\'; DELETE FROM t WHERE id = 1; -- '"),
            ("DO 0", br"SET sql_mode = 'NO_BACKSLASH_ESCAPES'; SELECT '\'; DELETE FROM t WHERE id = 1; -- '"),
        ] {
            let mut writer = sql::connect_app(self.proxy.port(self.kind), "shop").await.unwrap();
            writer.query_drop(first).await.unwrap();
            let place = String::from_utf8_lossy(text);
            assert_ne!(sql::errno(&writer.query_drop(text.to_vec()).await), 0, "{place}");
            assert_eq!(self.value().await, "5", "{place}");
        }
        assert_eq!(holder.query("SELECT atone_rollback()").await.unwrap(), [["rolled_back"]]);
    }

    async fn new_tables_get_no_rows_that_are_held(&self) {
        for read in ["CREATE TABLE x AS SELECT v FROM t FOR UPDATE", "SELECT v INTO x FROM t FOR SHARE"] {
            let (mut app, mut holder) = (self.afresh().await, self.holder().await);
            let reported = app.query(read).await;
            assert!(
                reported.as_ref().is_err_and(|reported| reported.1.contains(LOCKED)),
                "{read}: {reported:?}"
            );
            holder.query("SELECT atone_rollback()").await.unwrap();
            app.query(read).await.unwrap();
            assert_eq!(app.query("TABLE x").await.unwrap(), [["10"]], "{read}");
        }
    }

    /// Runs as the first statement of a local transaction in a global one. A write hidden in a read is
    /// refused.
    async fn what_the_planner_writes_is_undone(&self, prepared: bool) {
        for (read, passes) in [
            ("SELECT folded()", true),
            ("EXPLAIN SELECT folded()", true),
            ("EXPLAIN SELECT folded() FROM o FOR UPDATE", true),
            ("TABLE planned", false),
        ] {
            let mut app = self.afresh().await;
            app.query("SELECT atone_begin()").await.unwrap();
            let reported = run(&mut app, read, prepared).await;
            assert_eq!(app.query("SELECT atone_rollback()").await.unwrap(), [["rolled_back"]]);
            assert_eq!(
                (reported.is_ok(), self.value().await.as_str()),
                (passes, "10"),
                "{read}: {reported:?}"
            );
        }
    }
}

/// Runs statements separated by `|`, up to the first error.
async fn run(session: &mut Session, script: &str, prepared: bool) -> Result<(), ServerError> {
    for statement in script.replace('#', WRITE).split(" | ") {
        match prepared {
            true => session.execute(statement).await?,
            false => drop(session.query(statement).await?),
        }
    }
    Ok(())
}

#[tokio::test]
#[ignore = "extended tier"]
async fn mysql_and_mariadb() {
    for (kind, own) in [(Kind::Maria, MARIADB), (Kind::MySql, &[])] {
        let place = Place::new(kind);
        place.all_wait(&[MYSQL, own].concat(), false).await;
        place.what_is_read_in_another_way_is_found().await;
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn postgres() {
    for kind in Kind::postgres_versions() {
        let place = Place::new(kind);
        for prepared in [false, true] {
            place.all_wait(POSTGRES, prepared).await;
            place.what_the_planner_writes_is_undone(prepared).await;
        }
        place.new_tables_get_no_rows_that_are_held().await;
    }
}

/// The condition fails on the undecided row alone, without matching it.
#[tokio::test]
async fn an_error_of_a_write_through_a_view_stands_only_if_its_cause_commits() {
    for kind in Kind::mysql_servers() {
        let shop = Shop::start(kind).await;
        shop.direct().await.query("CREATE VIEW part AS SELECT * FROM t WHERE v > 0").await.unwrap();
        for decision in ["rollback", "commit"] {
            let mut holder = Tagged::holding(&shop, "INSERT INTO t VALUES (3, 30, '')").await;
            let mut app = Tagged::open(&shop, false).await;
            let api = shop.proxy.coordinator_api();
            let xid = holder.xid.clone();
            let decide = async {
                api.await_waiters(&xid, 1).await;
                holder.decide(decision).await;
                std::future::pending().await
            };
            let written = tokio::select! {
                written = app.run("UPDATE part SET v = v + 1 WHERE 100 / (v - 30) = 7") => written,
                never = decide => never,
            };
            let expected = if decision == "commit" { Err("1365".to_owned()) } else { Ok(()) };
            assert_eq!(written.map(drop).map_err(|(code, _)| code), expected, "{kind:?}, {decision}");
        }
    }
}
