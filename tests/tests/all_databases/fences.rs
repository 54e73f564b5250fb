//! A self-committing statement outside a global transaction never writes a row that is globally locked, even
//! if the lock is taken while it runs.
//!
//! Uses dedicated servers, because some fences cover a whole database.

use atone_tests::api::atone;
use atone_tests::mysql::{self, raw::Capabilities};
use atone_tests::postgres::{Raw, message, script::play};
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::{APP, SERVICE};
use atone_tests::servers::postgres::SHOP;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};
use atone_tests::session::{ServerError, Session};
use atone_tests::wait;

/// Name and body. `slow` blocks while the row of `gate` is locked.
const PROCEDURES: [(&str, &str); 6] = [
    ("commits", "UPDATE t SET v = v + 1 WHERE id = 1; COMMIT;"),
    ("calls", "CALL commits();"),
    ("rolls_back", "ROLLBACK; UPDATE tv SET v = v + 1 WHERE id = 1;"),
    ("cascades", "DELETE FROM parent; COMMIT;"),
    ("elsewhere", "UPDATE other SET v = v + 1; COMMIT;"),
    ("slow", "COMMIT; UPDATE gate SET v = v + 1; UPDATE t SET v = v + 1 WHERE id = 1; COMMIT;"),
];

const TABLES: &str = "CREATE TABLE parent (id INT PRIMARY KEY)
    INSERT INTO parent VALUES (1)
    CREATE TABLE t (id INT PRIMARY KEY, v INT, p INT, FOREIGN KEY (p) REFERENCES parent (id) ON DELETE CASCADE)
    INSERT INTO t VALUES (1, 10, 1)
    CREATE VIEW tv AS SELECT id, v FROM t
    CREATE TABLE other (id INT PRIMARY KEY, v INT)
    INSERT INTO other VALUES (1, 0)
    CREATE TABLE gate (id INT PRIMARY KEY, v INT)
    INSERT INTO gate VALUES (1, 0)";

struct Place {
    kind: Kind,
    postgres: bool,
    database: Database,
    coordinator: Coordinator,
    proxy: Proxy,
}

impl Place {
    /// Creates the same objects in two schemas.
    async fn new(kind: Kind) -> Self {
        let database = Database::lease(kind).unwrap();
        let postgres = kind.is_postgres();
        let (home, owner) = if postgres { ("public", "AUTHORIZATION app") } else { ("mysql", "") };
        let mut dba = Session::open_as(SERVICE, kind, database.port(), home).await.unwrap();
        for schema in ["shop", "shop_two"] {
            dba.query(&format!("CREATE SCHEMA {schema} {owner}")).await.unwrap();
            let mut app = Session::open(kind, database.port(), schema).await.unwrap();
            run(&mut app, &TABLES.replace('\n', " | ")).await.unwrap();
            let (open, close) = if postgres { ("LANGUAGE plpgsql AS $$", "$$") } else { ("", "") };
            for (name, body) in PROCEDURES {
                app.query(&format!("CREATE PROCEDURE {name}() {open}BEGIN {body} END{close}")).await.unwrap();
            }
        }
        if postgres {
            let compiled = "CREATE PROCEDURE shop.compiled() LANGUAGE internal AS 'pg_backend_pid'";
            dba.query(compiled).await.unwrap();
        }
        let coordinator = Coordinator::start(Profile::Debug).unwrap();
        let mut proxy = Proxy::start(Profile::Debug, Some(&coordinator.grpc()), &[&database]).unwrap();
        proxy.lose_reservations().unwrap();
        Self { kind, postgres, database, coordinator, proxy }
    }

    async fn app(&self, script: &str) -> Session {
        let mut app = Session::open(self.kind, self.proxy.port(self.kind), "shop").await.unwrap();
        run(&mut app, script).await.unwrap();
        app
    }

    async fn direct(&self) -> Session {
        Session::open(self.kind, self.database.port(), "shop").await.unwrap()
    }

    async fn value(&self) -> String {
        self.direct().await.query("SELECT v FROM t").await.unwrap().concat().concat()
    }

    /// Waits until the holder of the fence on `t` differs from this one, and returns it. Empty means no
    /// fence.
    async fn fence_but(&self, before: &str) -> String {
        wait::until("the fence is another's", async || {
            let locks = self.coordinator.api().locks("table=shop.t").map_err(|error| error.to_string())?;
            let fence = locks.iter().find(|lock| lock["index"] == "*");
            let holder = fence.and_then(|lock| lock["xid"].as_str()).unwrap_or_default().to_owned();
            if holder == before { Err(holder) } else { Ok(holder) }
        })
        .await
    }

    async fn rows_that_are_held_are_not_written(&self) {
        let mut holder = self.app("SELECT atone_begin('holder', 600000) | UPDATE t SET v = 5").await;
        let own: &[&str] = match self.postgres {
            true => &[
                // The proxy cannot analyze its body.
                "CALL compiled()",
                "DO $$BEGIN CALL compiled(); END$$",
                "DO $$BEGIN UPDATE t SET v = 0; COMMIT; END$$",
                "DO $$BEGIN EXECUTE 'UPDATE ' || chr(116) || ' SET v = 0'; COMMIT; END$$",
                "DO $$BEGIN EXECUTE format('ALTER INDEX %s_pkey RENAME TO k', chr(116)); END$$",
                "SET search_path = shop_two | DO $$BEGIN UPDATE shop.t SET v = 0; COMMIT; END$$",
            ],
            false => &[
                "BEGIN | UPDATE t SET v = 0 | CALL elsewhere()",
                "CREATE FUNCTION zero() RETURNS INT DETERMINISTIC BEGIN UPDATE t SET v = 0; RETURN 0; END | CREATE TABLE made SELECT zero()",
                "CREATE TABLE made SELECT v FROM t FOR UPDATE",
                "SET autocommit = 0 | CALL commits()",
                "PREPARE a FROM 'TRUNCATE t' | EXECUTE a",
                "PREPARE a FROM 'DROP DATABASE shop' | EXECUTE a",
                "SET @a = 'TRUNCATE t' | PREPARE a FROM @a | EXECUTE a",
                "PREPARE a FROM 'SELECT 1' | EXECUTE a; /*!50000 DELETE FROM t */",
                "/*!50000 UPDATE t SET v = 0 */; COMMIT",
                "CREATE PROCEDURE more() BEGIN SELECT 1; END; UPDATE t SET v = 0",
            ],
        };
        for script in
            ["CALL commits()", "CALL calls()", "CALL rolls_back()", "CALL cascades()"].iter().chain(own)
        {
            let reported = run(&mut self.app("SELECT 1").await, script).await;
            assert_eq!(self.value().await, "5", "{script}");
            says(reported, "is locked by global transaction");
        }
        if !self.postgres {
            self.what_is_prepared_is_not_mistaken().await;
        }
        let mut app = self.app("CALL elsewhere()").await;
        says(app.execute("CALL commits()").await, "is locked by global transaction");
        if self.postgres {
            // It would also commit the statements before it in a pipeline.
            let options = [("options", "-c search_path=shop")];
            let connect = async || Raw::connect(self.proxy.port(self.kind), APP, SHOP, &options).await;
            let script = "P - UPDATE t SET v = 0\nB - -\nE -\nP - CALL elsewhere()\nB - -\nE -\nS";
            play(script, connect).await.unwrap();
        } else {
            let mut xa = self.app("XA START 'a' | UPDATE t SET v = 0").await;
            for script in ["CALL elsewhere()", "COMMIT", "XA END 'a' | XA COMMIT 'a' ONE PHASE"] {
                says(run(&mut xa, script).await, "is locked by global transaction");
            }
        }
        assert_eq!(self.value().await, "5");
        let mut two =
            self.app(if self.postgres { "SET search_path = shop_two" } else { "USE shop_two" }).await;
        two.query("CALL calls()").await.unwrap();
        two.execute("CALL calls()").await.unwrap();
        assert_eq!(holder.query("SELECT atone_rollback()").await.unwrap(), [["rolled_back"]]);
        app.execute("CALL commits()").await.unwrap();
        run(&mut app, "CALL calls() | SELECT 1").await.unwrap();
        assert_eq!(self.value().await, "12");
    }

    /// MariaDB can prepare from any expression. If the text is not a statement, the name keeps its previous
    /// meaning.
    async fn what_is_prepared_is_not_mistaken(&self) {
        for (mode, second) in
            [("", "'UPDATE ' 't SET v = 0'"), ("", "'SELECT 1' and so on"), ("ANSI_QUOTES", "\"SELECT 1\"")]
        {
            let first = format!("PREPARE a FROM 'UPDATE t SET v = 0' | SET sql_mode = '{mode}'");
            let mut app = self.app(&first).await;
            let prepared = app.query(&format!("PREPARE a FROM {second}")).await;
            let reported = run(&mut app, "EXECUTE a").await;
            assert_eq!(self.value().await, "5", "{second}: {prepared:?}");
            says(reported, "is locked by global transaction");
        }
    }

    /// Statements that are too large to parse while relaying, or are not valid text. Each adds one.
    async fn unusual_commands(&self) -> Vec<String> {
        let (port, mut reported) = (self.proxy.port(self.kind), Vec::new());
        if self.postgres {
            let mut raw = Raw::connect(port, APP, SHOP, &[("options", "-c search_path=shop")]).await.unwrap();
            // At `read_committed`, a fast-path call of a user's function is refused.
            raw.query("SET atone.isolation = 'read_uncommitted'").await.unwrap();
            let oid: u32 = raw.one("SELECT 'adds'::regproc::oid").await.unwrap().parse().unwrap();
            let call = message::message(b'F', &[&oid.to_be_bytes()[..], &[0; 6]].concat());
            let large = format!("UPDATE t SET v = v + 1 -- {}\0", "x".repeat(64 << 20));
            // The large statement is slow and behaves the same on all versions.
            let large = (self.kind == Kind::Pg15).then(|| message::message(b'Q', large.as_bytes()));
            for command in [call].into_iter().chain(large) {
                raw.send(&command).await.unwrap();
                reported.push(message::line(&raw.until(b'Z').await.unwrap()));
            }
            raw.query("SELECT 'the fence is gone'").await.unwrap();
            return reported;
        }
        let mut raw = mysql::raw::Raw::connect(port, APP, "shop", Capabilities::Old).await.unwrap();
        for (text, size) in [("UPDATE t SET v = v + 1; COMMIT", 64 << 20), ("CALL commits()", 16 << 20)] {
            raw.command(format!("\x03{text} -- {}", "x".repeat(size)).as_bytes()).await.unwrap();
            let answer = raw.message().await.unwrap().remove(0);
            assert_eq!(usize::from(answer.number), 1 + (size >> 24));
            if answer.body[0] == 0 && text.contains(';') {
                raw.message().await.unwrap();
            }
            reported.push(String::from_utf8_lossy(&answer.body).into_owned());
        }
        raw.command(b"\x03DO 'the fence is gone'").await.unwrap();
        raw.message().await.unwrap();
        reported
    }

    async fn nor_by_unusual_commands(&self) {
        if self.postgres {
            self.app("CREATE FUNCTION adds() RETURNS void LANGUAGE sql AS 'UPDATE t SET v = v + 1'").await;
        } else {
            let mut dba = Session::open_as(SERVICE, self.kind, self.database.port(), "shop").await.unwrap();
            dba.query("SET GLOBAL max_allowed_packet = 100000000").await.unwrap();
        }
        let mut holder = self.app("SELECT atone_begin('holder', 600000) | UPDATE t SET v = 0").await;
        for reported in self.unusual_commands().await {
            assert!(reported.contains("is locked by global transaction"), "{reported}");
        }
        assert_eq!(self.value().await, "0");
        assert_eq!(holder.query("SELECT atone_commit()").await.unwrap(), [["committed"]]);
        let reported = self.unusual_commands().await;
        assert_eq!(self.value().await, reported.len().to_string(), "{reported:?}");
    }

    /// This also holds if the coordinator crashes and the fence is renewed.
    async fn nobody_comes_to_hold_a_row_meanwhile(&mut self) {
        let (mut gate, mut app) = (self.direct().await, self.app("UPDATE t SET v = 20").await);
        run(&mut gate, "BEGIN | UPDATE gate SET v = 0").await.unwrap();
        let call = tokio::spawn(async move { run(&mut app, "CALL slow() | SELECT 1").await });
        let first = self.fence_but("").await;
        self.fence_but(&first).await;
        self.coordinator.kill9();
        self.coordinator.restart().unwrap();
        let mut global = self.app("SELECT atone_begin() | UPDATE other SET v = 7").await;
        says(run(&mut global, "UPDATE t SET v = 5").await, "while a procedure or DDL runs");
        self.app("UPDATE t SET v = 30").await;
        // It waits at the fence while it holds a row that the procedure needs.
        let patient =
            if self.postgres { "SET atone.lock_wait = 3000" } else { "SET @atone_lock_wait_ms = 3000" };
        run(&mut global, &format!("{patient} | BEGIN | UPDATE t SET v = 5")).await.unwrap();
        gate.query("COMMIT").await.unwrap();
        says(run(&mut global, "COMMIT").await, "deadlock");
        call.await.unwrap().unwrap();
        run(&mut global, "ROLLBACK | UPDATE t SET v = 5").await.unwrap();
        assert_eq!(global.query("SELECT atone_rollback()").await.unwrap(), [["rolled_back"]]);
        assert_eq!(self.value().await, "31");
    }

    async fn a_statement_ends_with_its_fence(&self) {
        let (mut gate, mut app) = (self.direct().await, self.app("SELECT 1").await);
        run(&mut gate, "BEGIN | UPDATE gate SET v = 0").await.unwrap();
        let call = tokio::spawn(async move {
            let reported = run(&mut app, "CALL slow()").await;
            // The reply comes when the fence is released. Do not confuse that fence with the next one.
            app.query("SELECT 1").await.unwrap();
            reported
        });
        let holder = self.fence_but("").await;
        self.coordinator.api().rollback(&holder).unwrap();
        says(call.await.unwrap(), if self.postgres { "canceling statement" } else { "interrupted" });
        if self.postgres {
            // A fence also ends with its statement.
            let mut failed = self.app("BEGIN").await;
            failed.query("ALTER SCHEMA shop RENAME TO shop_two").await.unwrap_err();
            self.app("SELECT atone_begin() | UPDATE t SET v = 5 | SELECT atone_rollback()").await;
        }
    }

    /// PostgreSQL continues to run the statement.
    async fn a_fence_stands_without_its_client(&self) {
        let (mut gate, port) = (self.direct().await, self.proxy.port(self.kind));
        run(&mut gate, "BEGIN | UPDATE gate SET v = 0").await.unwrap();
        let mut raw = Raw::connect(port, APP, SHOP, &[("options", "-c search_path=shop")]).await.unwrap();
        raw.send(&message::message(b'Q', b"CALL slow()\0")).await.unwrap();
        let first = self.fence_but("").await;
        let second = self.fence_but(&first).await;
        drop(raw);
        let third = self.fence_but(&second).await;
        assert_ne!(third, "");
        gate.query("COMMIT").await.unwrap();
        assert_eq!(self.fence_but(&third).await, "");
    }

    /// Kills a session while its procedure waits at the gate. On PostgreSQL, the procedure survives the cancel request.
    async fn a_fence_outlasts_its_killed_session(&self) {
        let mut gate = self.direct().await;
        let mut app = self.app("SELECT 1").await;
        let mut procedure = "slow";
        if self.postgres {
            procedure = "stubborn";
            let body = "BEGIN UPDATE gate SET v = v + 1; EXCEPTION WHEN query_canceled THEN UPDATE gate SET v = v + 1; END; \
                UPDATE t SET v = v + 1 WHERE id = 1; COMMIT;";
            let create =
                format!("CREATE PROCEDURE stubborn() LANGUAGE plpgsql AS $$BEGIN COMMIT; {body} END$$");
            app.query(&create).await.unwrap();
        }
        let own_id = if self.postgres { "SELECT pg_backend_pid()" } else { "SELECT CONNECTION_ID()" };
        let id = app.query(own_id).await.unwrap().concat().concat();
        run(&mut gate, "BEGIN | UPDATE gate SET v = 0").await.unwrap();
        let call = tokio::spawn(async move { app.query(&format!("CALL {procedure}()")).await });

        // After one renewal of the fence, the procedure has reached the gate.
        let first = self.fence_but("").await;
        let mut holder = self.fence_but(&first).await;
        let kill = ["sessions", "kill", self.kind.resource(), &id];
        assert_eq!(atone(&self.coordinator.url(), &kill).unwrap().0, 0);
        call.await.unwrap().unwrap_err();
        if self.postgres {
            holder = self.fence_but(&holder).await;
            assert_ne!(holder, "");
            gate.query("COMMIT").await.unwrap();
        }
        assert_eq!(self.fence_but(&holder).await, "");
    }

    async fn a_fence_of_a_dead_proxy_can_be_ended(&mut self) {
        let (mut gate, mut app) = (self.direct().await, self.app("SELECT 1").await);
        run(&mut gate, "BEGIN | UPDATE gate SET v = 0").await.unwrap();
        let call = tokio::spawn(async move { app.query("CALL slow()").await });
        let holder = self.fence_but("").await;
        self.proxy.kill9();
        call.await.unwrap().unwrap_err();
        self.proxy.restart().unwrap();
        assert_eq!(self.coordinator.api().rollback(&holder).unwrap().0, 200);
        assert_eq!(self.fence_but(&holder).await, "");
    }
}

/// Runs statements separated by `|`, up to the first error.
async fn run(session: &mut Session, script: &str) -> Result<(), ServerError> {
    for statement in script.split(" | ") {
        session.query(statement).await?;
    }
    Ok(())
}

#[track_caller]
fn says(reported: Result<(), ServerError>, words: &str) {
    assert!(reported.as_ref().is_err_and(|(_, sentence)| sentence.contains(words)), "{words}: {reported:?}");
}

async fn on(kind: Kind) {
    let mut place = Place::new(kind).await;
    place.rows_that_are_held_are_not_written().await;
    place.nor_by_unusual_commands().await;
    place.nobody_comes_to_hold_a_row_meanwhile().await;
    place.a_statement_ends_with_its_fence().await;
    if kind == Kind::Pg18 {
        place.a_fence_stands_without_its_client().await;
    }
    place.a_fence_of_a_dead_proxy_can_be_ended().await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn mysql() {
    on(Kind::MySql).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn mariadb() {
    on(Kind::Maria).await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn postgres_15() {
    on(Kind::Pg15).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn postgres_18() {
    on(Kind::Pg18).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn a_fence_outlasts_its_killed_session() {
    for kind in [Kind::Pg15, Kind::Maria] {
        Place::new(kind).await.a_fence_outlasts_its_killed_session().await;
    }
}
