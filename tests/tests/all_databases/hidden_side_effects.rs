//! A statement that looks like a plain read but writes or locks rows respects global locks.
//!
//! Uses dedicated servers: routine and view names apply across schemas, and the order of view creation
//! matters.

use atone_tests::mysql::raw as mysql;
use atone_tests::postgres::{Raw, message, script::play};
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::{APP, SERVICE};
use atone_tests::servers::postgres::SHOP;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};
use atone_tests::session::Session;
use atone_tests::wait;

const LOCKED: &str = "is locked by global transaction";

#[track_caller]
fn assert_unsupported((code, message): &(String, String)) {
    assert!(
        ["1235", "0A000"].contains(&code.as_str()) && message.starts_with("atone: "),
        "{code}: {message}"
    );
}

/// `bump` updates the given row of `t`.
const SIDE_EFFECTS: &str = "CREATE FUNCTION bump(int) RETURNS int LANGUAGE sql AS 'UPDATE t SET v = v + 1 WHERE id = $1 RETURNING 1';
    CREATE TABLE one (id int PRIMARY KEY, v int); INSERT INTO one VALUES (1, 1), (2, 1);
    CREATE VIEW sly1 AS SELECT bump(1); CREATE VIEW sly2 AS SELECT bump(2);
    CREATE VIEW \"Above 1\" AS TABLE sly1; CREATE VIEW \"Above 2\" AS TABLE sly2;
    CREATE OPERATOR @@@ (FUNCTION = bump, RIGHTARG = int);
    CREATE FUNCTION upper(int) RETURNS int STABLE LANGUAGE plpgsql AS 'BEGIN RETURN bump($1); END';
    CREATE FUNCTION initcap(int) RETURNS int BEGIN ATOMIC UPDATE t SET v = v + 1 WHERE id = $1 RETURNING 1; END;
    CREATE FUNCTION bumped(one) RETURNS int RETURN bump($1.id);
    CREATE DOMAIN bumping AS int CHECK (bump(VALUE) = 1);
    CREATE TABLE ruled AS TABLE one; ALTER TABLE ruled ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
    CREATE POLICY bumps ON ruled USING (bump(current_setting('app.row')::int) = 1)";

/// Each writes row #.
const WRITES: [&str; 19] = [
    "Q SELECT * FROM sly#",
    "Q TABLE shop.\"Above #\"",
    "Q SELECT @@@ #",
    "Q SELECT upper(#)",
    "Q SELECT initcap(#)",
    "Q SELECT one.bumped FROM one WHERE id = #",
    "Q SELECT #::bumping",
    "Q SET app.row = #\nQ COPY ruled TO STDOUT",
    "Q UPDATE one SET v = @@@ # WHERE id = 1",
    "Q SELECT @@@ # FROM one WHERE id = 1 FOR UPDATE",
    "Q BEGIN\nQ DECLARE c CURSOR FOR TABLE sly#\nQ FETCH c\nQ COMMIT",
    "P s TABLE sly#\nS\nB - s\nE -\nS",
    "P s TABLE sly#\nS\nQ EXECUTE s",
    "Q PREPARE s AS TABLE sly#\nQ EXECUTE s",
    "Q PREPARE s AS TABLE sly#\nB - s\nE -\nS",
    "Q BEGIN\nQ CREATE TEMP VIEW own AS SELECT bump(#)\nQ TABLE own\nQ DROP VIEW own\nQ COMMIT",
    "Q CREATE TEMP VIEW own AS SELECT bump(#); TABLE own; DROP VIEW own",
    "Q CREATE TEMP VIEW late AS SELECT 1 AS bump\nP s TABLE late\nS\nQ CREATE OR REPLACE TEMP VIEW late AS TABLE sly#\nB - s\nE -\nS",
    "Q CREATE CAST (one AS int) WITH FUNCTION bumped\nQ SELECT one::int FROM one WHERE id = #\nQ DROP CAST (one AS int)",
];

/// Routines, and statements that lock row 1 through or alongside them.
const POSTGRES_LOCKS: (&str, &[&str]) = (
    "CREATE FUNCTION price() RETURNS int LANGUAGE sql AS 'SELECT v FROM t WHERE id = 1 FOR SHARE'
    CREATE FUNCTION cost() RETURNS int RETURN (SELECT v FROM t WHERE id = 1 FOR UPDATE)
    CREATE PROCEDURE tells(INOUT n int) LANGUAGE plpgsql AS 'BEGIN n := price(); END'
    CREATE FUNCTION takes() RETURNS int LANGUAGE sql AS 'SELECT FROM t WHERE id = 1 FOR UPDATE; UPDATE t SET v = v WHERE id = 1 RETURNING v'
    CREATE VIEW priced AS SELECT price()",
    &[
        "SELECT price()",
        "SELECT * FROM cost()",
        "TABLE priced",
        "CALL tells(0)",
        "SELECT takes()",
        "UPDATE one SET v = price() WHERE id = 2 RETURNING v",
        "UPDATE one SET v = (SELECT v FROM t WHERE id = 1 FOR SHARE) WHERE id = 2",
        "DO 'BEGIN PERFORM FROM t FOR UPDATE; END'",
        "WITH a AS (SELECT v FROM t FOR UPDATE) SELECT sum(v) FROM a",
    ],
);

const MYSQL_LOCKS: (&str, &[&str]) = (
    "CREATE FUNCTION price() RETURNS INT DETERMINISTIC RETURN (SELECT v FROM t WHERE id = 1 FOR UPDATE)
    CREATE FUNCTION twice(n INT) RETURNS INT DETERMINISTIC RETURN 2 * n
    CREATE PROCEDURE tells() SELECT price()",
    &["SELECT price()", "CALL tells()", "SELECT twice(v) FROM t WHERE id = 1 FOR UPDATE"],
);

struct Place {
    kind: Kind,
    database: Database,
    _coordinator: Coordinator,
    proxy: Proxy,
}

impl Place {
    /// Also starts a global transaction that has changed row 1 from 10 to 5.
    async fn new(kind: Kind) -> (Self, Session) {
        let database = Database::lease(kind).unwrap();
        let (home, owner) = if kind.is_postgres() { ("public", "AUTHORIZATION app") } else { ("mysql", "") };
        let mut dba = Session::open_as(SERVICE, kind, database.port(), home).await.unwrap();
        dba.query(&format!("CREATE SCHEMA shop {owner}")).await.unwrap();
        let coordinator = Coordinator::start(Profile::Debug).unwrap();
        let mut proxy = Proxy::start(Profile::Debug, Some(&coordinator.grpc()), &[&database]).unwrap();
        proxy.shorten_lock_wait().unwrap();
        let place = Self { kind, database, _coordinator: coordinator, proxy };
        place.direct("CREATE TABLE t (id INT PRIMARY KEY, v INT)").await;
        place.direct("INSERT INTO t VALUES (1, 10), (2, 20)").await;
        let mut holder = place.app().await;
        holder.query("SELECT atone_begin('holder', 600000)").await.unwrap();
        holder.query("UPDATE t SET v = 5 WHERE id = 1").await.unwrap();
        (place, holder)
    }

    async fn app(&self) -> Session {
        Session::open(self.kind, self.proxy.port(self.kind), "shop").await.unwrap()
    }

    async fn direct(&self, sql: &str) -> String {
        let mut session = Session::open(self.kind, self.database.port(), "shop").await.unwrap();
        session.query(sql).await.unwrap().concat().concat()
    }

    async fn value(&self, row: u8) -> String {
        self.direct(&format!("SELECT v FROM t WHERE id = {row}")).await
    }

    async fn raw(&self, through_the_proxy: bool) -> atone_tests::Result<Raw> {
        let port = if through_the_proxy { self.proxy.port(self.kind) } else { self.database.port() };
        Raw::connect(port, APP, SHOP, &[("options", "-c search_path=shop -c atone.lock_wait=0")]).await
    }

    /// The proxy notices objects that were created without it, even if its clients only read.
    async fn comes_to_wait(&self, read: &str) -> Session {
        let mut app = self.app().await;
        let refused =
            async || app.query(read).await.err().filter(|reported| reported.1.contains(LOCKED)).ok_or(read);
        wait::until("the read waits", refused).await;
        app
    }

    async fn views_that_lock(&self, mut holder: Session) {
        self.direct("CREATE VIEW held AS SELECT * FROM t FOR UPDATE").await;
        self.direct("CREATE VIEW further AS SELECT v FROM held WHERE id = 1").await;
        let read = "SELECT v FROM further";
        let mut app = self.comes_to_wait(read).await;
        assert!(app.execute(read).await.unwrap_err().1.contains(LOCKED));
        let prepared = if self.kind.is_postgres() { format!("AS {read}") } else { format!("FROM '{read}'") };
        app.query(&format!("PREPARE s {prepared}")).await.unwrap();
        for read in [read, "EXECUTE s"] {
            app.query("BEGIN").await.unwrap();
            assert!(app.query(read).await.unwrap_err().1.contains(LOCKED), "{read}");
            app.query("ROLLBACK").await.unwrap();
        }
        self.routines_that_lock(&mut holder).await;
        // The locked rows cannot be determined.
        assert_unsupported(&holder.query(read).await.unwrap_err());
        assert_eq!(holder.query("SELECT atone_rollback()").await.unwrap(), [["rolled_back"]]);
        assert_eq!(app.query(read).await.unwrap(), [["10"]]);
        self.routines_give_what_is_free().await;
    }

    /// No row is sent before the error, and the error is not deferred to COMMIT.
    async fn routines_that_lock(&self, holder: &mut Session) {
        let postgres = self.kind.is_postgres();
        let (routines, reads) = if postgres { POSTGRES_LOCKS } else { MYSQL_LOCKS };
        let mut app = self.app().await;
        for routine in routines.lines() {
            app.query(routine).await.expect(routine);
        }
        app.query(if postgres { "SET atone.lock_wait = 0" } else { "SET @atone_lock_wait_ms = 0" })
            .await
            .unwrap();
        app.query("CREATE TABLE o (id INT PRIMARY KEY, v INT)").await.unwrap();
        let copies = "INSERT INTO o VALUES (1, (SELECT v FROM t WHERE id = 1 FOR UPDATE))";
        let (_, message) = app.query(copies).await.unwrap_err();
        assert!(message.contains(LOCKED), "{message}");
        assert_unsupported(&holder.query(copies).await.unwrap_err());
        holder
            .query("UPDATE o SET v = 1 WHERE id = (SELECT id FROM (SELECT id FROM o LIMIT 1 FOR UPDATE) a)")
            .await
            .unwrap();
        for read in reads {
            for begin in ["SELECT 1", "BEGIN"] {
                for prepared in [false, true] {
                    app.query(begin).await.unwrap();
                    let reported =
                        if prepared { app.execute(read).await } else { app.query(read).await.map(drop) };
                    assert!(
                        reported.as_ref().is_err_and(|reported| reported.1.contains(LOCKED)),
                        "{begin}; {read}: {reported:?}"
                    );
                    app.query("ROLLBACK").await.unwrap();
                }
            }
            if !postgres {
                let mut raw =
                    mysql::Raw::connect(self.proxy.port(self.kind), APP, "shop", mysql::Capabilities::Old)
                        .await
                        .unwrap();
                raw.command(format!("\x03{read}").as_bytes()).await.unwrap();
                assert_eq!(raw.message().await.unwrap()[0].body[0], 0xff, "{read}");
            }
            holder.query("BEGIN").await.unwrap();
            let inside = holder.query(read).await;
            // `takes` writes the rows that it locks, so it holds their global locks. `twice` locks nothing itself.
            let is_accepted = read.contains("takes") || read.contains("twice");
            assert_eq!(inside.is_ok(), is_accepted, "{read}: {inside:?}");
            holder.query("ROLLBACK").await.unwrap();
        }
        if !postgres {
            // A locking read that calls such a function takes global locks like any other.
            app.query("INSERT INTO o VALUES (7, 4)").await.unwrap();
            let locked = holder.query("SELECT twice(v) FROM o WHERE id = 7 FOR UPDATE").await.unwrap();
            assert_eq!(locked, [["8"]]);
            let (_, message) = app.query("UPDATE o SET v = 0 WHERE id = 7").await.unwrap_err();
            assert!(message.contains(LOCKED), "{message}");
        }
    }

    /// The same statements when no row is locked.
    async fn routines_give_what_is_free(&self) {
        let (_, reads) = if self.kind.is_postgres() { POSTGRES_LOCKS } else { MYSQL_LOCKS };
        let mut app = self.app().await;
        for read in reads {
            let right = self.direct(read).await;
            for begin in ["SELECT 1", "BEGIN"] {
                app.query(begin).await.unwrap();
                assert_eq!(app.query(read).await.unwrap().concat().concat(), right, "{read}");
                app.execute(read).await.unwrap();
                app.query("COMMIT").await.unwrap();
            }
        }
    }

    async fn reads_that_write(&self) {
        let mut dba = self.app().await;
        dba.query(SIDE_EFFECTS).await.unwrap();
        dba.query("SELECT 'they are known'").await.unwrap();
        for script in WRITES {
            let run = async |row, through| {
                // At `read_committed`, some of these reads would wait for the held row too.
                let connect = async || {
                    let mut raw = self.raw(through).await?;
                    raw.query("SET atone.isolation = 'read_uncommitted'").await?;
                    Ok(raw)
                };
                play(&script.replace('#', row), connect).await.unwrap()
            };
            let held = run("1", true).await.join("\n");
            assert!(held.contains("55P03") && self.value(1).await == "5", "{held}");
            let (right, before) = (run("2", false).await, self.value(2).await);
            let from_first = |log: Vec<String>| {
                log.into_iter().skip_while(|line| !line.starts_with('1')).collect::<Vec<_>>()
            };
            assert_eq!(from_first(run("2", true).await), from_first(right));
            assert_ne!(self.value(2).await, before, "{script}");
        }
    }

    /// The second byte of this character is a backslash.
    async fn texts_in_shift_jis(&self) {
        for around in [
            "UPDATE t SET v = v + 1 WHERE id = # RETURNING E'_'",
            "SELECT E'_', bump(#) -- '",
            "SELECT E'_'; SELECT bump(#), '_'",
        ] {
            let run = async |row, through| {
                let text = format!("{}\0", around.replace('#', row));
                let text = text.split('_').map(str::as_bytes).collect::<Vec<_>>().join(&b"\x95\\"[..]);
                let mut raw = self.raw(through).await.unwrap();
                raw.query("SET client_encoding = SJIS").await.unwrap();
                raw.send(&message::message(b'Q', &text)).await.unwrap();
                message::line(&raw.until(b'Z').await.unwrap())
            };
            let held = run("1", true).await;
            assert!(held.contains("55P03") && self.value(1).await == "5", "{around}: {held}");
            assert_eq!(run("2", true).await, run("2", false).await);
        }
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn postgres() {
    for kind in Kind::postgres_versions() {
        let (place, holder) = Place::new(kind).await;
        place.reads_that_write().await;
        place.texts_in_shift_jis().await;
        place.views_that_lock(holder).await;
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn mariadb() {
    let (place, holder) = Place::new(Kind::Maria).await;
    place.views_that_lock(holder).await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn mysql() {
    let (place, mut holder) = Place::new(Kind::MySql).await;
    // This server drops the locking clause from views.
    place.direct("CREATE VIEW held AS SELECT * FROM t FOR UPDATE").await;
    assert!(!place.direct("SHOW CREATE VIEW held").await.to_lowercase().contains("update"));
    place
        .direct("CREATE FUNCTION bump() RETURNS INT DETERMINISTIC BEGIN UPDATE t SET v = 5; RETURN 1; END")
        .await;
    place.direct("CREATE VIEW sly AS SELECT bump()").await;
    place.comes_to_wait("SELECT * FROM sly").await;
    place.routines_that_lock(&mut holder).await;
    holder.query("SELECT atone_rollback()").await.unwrap();
    place.routines_give_what_is_free().await;
}
