//! A tagged statement by key stays prepared. Its replies equal those of a direct connection, whatever DDL does meanwhile.

use crate::case::schema;
use atone_tests::postgres::script::play_in;
use atone_tests::postgres::{PgFixture, PgSchema, Raw};
use atone_tests::servers::{Kind, Proxy, atone::Section, binaries::Profile};
use std::time::{Duration, Instant};

const TABLES: &str = r#"CREATE TABLE kept_item (id int PRIMARY KEY, n int, note text, list text[], raw bytea);
    INSERT INTO kept_item VALUES (1, 5, 'a "b", (c) \ é', '{"x y",NULL}', '\x00ff'), (2, NULL, '', '{}', ''), (3, 5, 'plain', NULL, NULL);
    CREATE TABLE sale (id serial PRIMARY KEY)"#;
const READ: &str = "SELECT n, i.note AS \"a, b\", list, raw FROM kept_item i WHERE id = $1";

/// A session through the proxy, and a direct one.
struct Sessions {
    app: Raw,
    direct: Raw,
}

impl Sessions {
    async fn open(schema: &PgSchema<'_>) -> Self {
        Self { app: schema.raw(true).await.unwrap().gathering(), direct: schema.raw(false).await.unwrap() }
    }

    async fn new_tag(&mut self) -> String {
        format!("/*atone_xid='{}'*/", self.app.one("SELECT atone_create()").await.unwrap())
    }

    async fn compare(&mut self, script: &str) {
        let expected = play_in(&mut self.direct, script).await.unwrap();
        assert_eq!(play_in(&mut self.app, script).await.unwrap(), expected);
    }

    /// How often statements with this text have run without being planned.
    async fn unplanned_runs(&mut self, text: &str) -> u32 {
        let count = format!(
            "SELECT coalesce(sum(generic_plans), 0) FROM pg_prepared_statements WHERE strpos(statement, '{text}') > 0 \
             AND strpos(statement, 'generic_plans') = 0"
        );
        self.app.one(&count).await.unwrap().parse().unwrap()
    }

    /// Repeats the read until the proxy has looked up its key, and the server has settled on one plan.
    async fn repeat_until_prepared(&mut self) {
        let deadline = Instant::now() + Duration::from_secs(60);
        let before = self.unplanned_runs(READ).await;
        while self.unplanned_runs(READ).await <= before {
            assert!(Instant::now() < deadline, "the read is planned each time");
            let tag = self.new_tag().await;
            self.compare(&read(&tag, "1")).await;
        }
    }
}

fn read(tag: &str, values: &str) -> String {
    format!("P - [23] {tag} {READ}\nB - - {values}\nD P -\nE -\nS")
}

#[tokio::test]
async fn a_read_by_key_is_planned_once_and_replies_as_the_server_does() {
    for kind in Kind::postgres_versions() {
        // The DDL of other tests would have the statement prepared again.
        let fixture = PgFixture::private(kind);
        let schema = fixture.schema(kind, "stand_in_replies", TABLES).await;
        let mut sessions = Sessions::open(&schema).await;
        sessions.repeat_until_prepared().await;
        let before = sessions.unplanned_runs(READ).await;
        let mut runs = 0;
        for (begin, end) in [
            ("", ""),
            ("Q BEGIN", "Q COMMIT"),
            ("Q BEGIN\nQ INSERT INTO sale DEFAULT VALUES @", "Q ROLLBACK"),
        ] {
            for key in ["1", "2", "3", "4", "\\N"] {
                for formats in ["", " > 1", " > 1 0 0 1"] {
                    let tag = sessions.new_tag().await;
                    let read = read(&tag, &format!("{key}{formats}"));
                    sessions.compare(&format!("{}\n{read}\n{end}", begin.replace('@', &tag))).await;
                    runs += 1;
                }
            }
        }
        let tag = sessions.new_tag().await;
        sessions.compare(&format!("P named [23] {READ} {tag}\nS\nB - named 1 > 0 1 1 0\nE -\nS")).await;
        assert_eq!(sessions.unplanned_runs(READ).await, before + runs + 1, "{kind:?}");

        for wrong in ["one", "1 | 2", "1 > 0 1"] {
            let failing = read(&tag, wrong);
            sessions.compare(&format!("{failing}\nQ BEGIN\n{failing}\n{failing}\nQ ROLLBACK")).await;
        }
        for _ in 0..10 {
            sessions
                .compare(&format!("P - [23] SELECT id FROM kept_item WHERE n = $1 {tag}\nB - - 5\nE -\nS"))
                .await;
        }
        assert_eq!(sessions.unplanned_runs("WHERE n =").await, 0, "{kind:?}: it is not by key");
    }
}

#[tokio::test]
async fn ddl_past_the_proxy_changes_no_reply_inside_a_block() {
    for kind in Kind::postgres_versions() {
        for ddl in [
            "ALTER TABLE kept_item ALTER n TYPE numeric(6, 2)",
            "ALTER TABLE kept_item ALTER note TYPE varchar(50)",
            "ALTER TABLE kept_item ALTER id TYPE text",
            "ALTER TABLE kept_item DROP raw",
            "ALTER TABLE kept_item DROP CONSTRAINT kept_item_pkey; INSERT INTO kept_item VALUES (1, 6)",
            "REVOKE ALL ON kept_item FROM CURRENT_USER",
            "CREATE TABLE shop_stand_in_front.kept_item (LIKE kept_item INCLUDING ALL); INSERT INTO shop_stand_in_front.kept_item VALUES (1, 7)",
        ] {
            schema(kind, "stand_in_front", "").await;
            let schema = schema(kind, "stand_in_ddl", TABLES).await;
            let mut sessions = Sessions::open(&schema).await;
            sessions.compare("Q SET search_path = shop_stand_in_front, shop_stand_in_ddl").await;
            sessions.repeat_until_prepared().await;

            let tag = sessions.new_tag().await;
            sessions.compare(&format!("Q BEGIN\nQ INSERT INTO sale DEFAULT VALUES {tag}")).await;
            schema.direct().await.batch_execute(ddl).await.unwrap();
            sessions.compare(&format!("{}\n{}\nQ ROLLBACK", read(&tag, "1 > 1"), read(&tag, "1"))).await;
        }
    }
}

#[tokio::test]
async fn the_statements_of_an_xa_branch_stay_prepared() {
    const STATEMENTS: [&str; 3] = [
        "SELECT n FROM kept_item WHERE id = $1 FOR UPDATE",
        "UPDATE kept_item SET n = n + 1 WHERE id = $1",
        "INSERT INTO sale VALUES ($1 + 100)",
    ];
    for kind in Kind::postgres_versions() {
        let mut fixture = PgFixture::private(kind);
        let section = [Section::new(kind.resource(), &fixture.database(kind).url(), "mode = \"xa\"")];
        fixture.proxy =
            Proxy::launch(Profile::Debug, Some(&fixture.coordinator.grpc()), &section, "").unwrap();
        let schema = fixture.schema(kind, "stand_in_xa", TABLES).await;
        let mut sessions = Sessions::open(&schema).await;
        let branch = |tag: &str, end: &str| {
            let statements = STATEMENTS.map(|sql| format!("P - [23] {sql} {tag}\nB - - 1\nD P -\nE -\nS"));
            format!("Q BEGIN\n{}\nQ {end}", statements.join("\n"))
        };
        let deadline = Instant::now() + Duration::from_secs(60);
        for sql in STATEMENTS {
            while sessions.unplanned_runs(sql).await == 0 {
                assert!(Instant::now() < deadline, "{kind:?} plans this each time: {sql}");
                let tag = sessions.new_tag().await;
                sessions.compare(&branch(&tag, "ROLLBACK")).await;
            }
        }

        sessions.direct.query("ALTER TABLE kept_item ALTER n TYPE numeric(6, 2)").await.unwrap();
        let tag = sessions.new_tag().await;
        sessions.compare(&branch(&tag, "ROLLBACK")).await;
        for (decision, n) in [("rollback", "5.00"), ("commit", "6.00")] {
            let xid = sessions.app.one("SELECT atone_create()").await.unwrap();
            play_in(&mut sessions.app, &branch(&format!("/*atone_xid='{xid}'*/"), "COMMIT")).await.unwrap();
            sessions.app.one(&format!("SELECT atone_{decision}('{xid}')")).await.unwrap();
            assert_eq!(
                sessions.direct.one("SELECT n FROM kept_item WHERE id = 1 FOR UPDATE").await.unwrap(),
                n
            );
        }
    }
}

/// Statements whose rows the proxy captures. Each has one parameter.
const CAPTURED: [&str; 4] = [
    "SELECT i.note FROM kept_item i WHERE id = $1 AND raw IS NOT NULL FOR UPDATE",
    "UPDATE kept_item SET n = n + 1 WHERE id = $1 AND raw IS NOT NULL",
    "INSERT INTO kept_item (id, raw) VALUES ($1 + 100, NULL)",
    "DELETE FROM kept_item WHERE id = $1 + 100 AND raw IS NULL",
];

fn unnamed(tagged: &str, value: &str) -> String {
    format!("P - [23] {tagged}\nB - - {value}\nD P -\nE -\nS")
}

/// Runs each of these statements under a new tag, in a block that rolls back.
async fn run_under_new_tag(sessions: &mut Sessions, statements: &[&str]) -> Vec<String> {
    let tag = sessions.new_tag().await;
    play_in(&mut sessions.app, "Q BEGIN").await.unwrap();
    let mut log = Vec::new();
    for sql in statements {
        log.extend(play_in(&mut sessions.app, &unnamed(&format!("{tag} {sql}"), "1")).await.unwrap());
    }
    play_in(&mut sessions.app, "Q ROLLBACK").await.unwrap();
    assert!(!log.iter().any(|line| line.starts_with("  E")), "{log:#?}");
    log
}

/// The first run finds a statement's table, and the second prepares it for good.
async fn warm_up(sessions: &mut Sessions, statements: &[&str]) {
    for _ in 0..2 {
        run_under_new_tag(sessions, statements).await;
    }
}

#[tokio::test]
async fn a_captured_statement_is_not_parsed_again_under_new_tags() {
    const ROUNDS: usize = 10;
    for kind in Kind::postgres_versions() {
        // The DDL of other tests would have the statements prepared again.
        let fixture = PgFixture::private(kind);
        let schema = fixture.schema(kind, "stand_in_parses", TABLES).await;
        let mut sessions = Sessions::open(&schema).await;
        // The server sends a notice for each text that it analyses.
        sessions.app.query("SET client_min_messages = log; SET debug_print_parse = on").await.unwrap();
        let parses = |log: &[String]| log.iter().filter(|line| line.contains("parse tree:")).count();

        // Only a Parse checks the right to use a schema, so a name with one is parsed each time.
        let qualified = ["UPDATE shop_stand_in_parses.kept_item SET n = 1 WHERE id = $1"];
        for (statements, expected) in [(&CAPTURED[..], 0), (&qualified[..], ROUNDS)] {
            warm_up(&mut sessions, statements).await;
            let mut log = Vec::new();
            for _ in 0..ROUNDS {
                log.extend(run_under_new_tag(&mut sessions, statements).await);
            }
            assert_eq!(parses(&log), expected, "{kind:?}: {statements:?}");
            assert_eq!(log.iter().filter(|line| line.starts_with("  1")).count(), ROUNDS * statements.len());
        }
    }
}

#[tokio::test]
async fn a_statement_that_is_not_parsed_again_replies_as_the_server_does() {
    for kind in Kind::postgres_versions() {
        let fixture = PgFixture::private(kind);
        let schema = fixture.schema(kind, "stand_in_withheld", TABLES).await;
        let mut sessions = Sessions::open(&schema).await;
        for sql in CAPTURED {
            for (value, afterwards) in [
                ("1", "Q ROLLBACK"),
                ("one", "Q ROLLBACK"),
                ("1 | 2", "Q ROLLBACK"),
                ("1", "D S -\nS\nB - - 2\nE -\nS\nB named - 3\nE named\nS\nQ ROLLBACK"),
                ("1", "P end ROLLBACK\nB - end\nE -\nC S end\nS\nD S -\nS"),
                ("1", "C S -\nS\nB - - 2\nE -\nS\nQ ROLLBACK"),
                ("1", "Q ROLLBACK\nB - - 2\nE -\nS"),
            ] {
                warm_up(&mut sessions, &[sql]).await;
                let tag = sessions.new_tag().await;
                let first = unnamed(&format!("{sql} {tag}"), value);
                sessions.compare(&format!("Q BEGIN\n{first}\n{afterwards}")).await;
            }
        }
    }
}

#[tokio::test]
async fn ddl_past_the_proxy_gives_the_error_of_a_parse_at_its_position() {
    for kind in Kind::postgres_versions() {
        let fixture = PgFixture::private(kind);
        for ddl in ["ALTER TABLE kept_item DROP raw", "ALTER TABLE kept_item RENAME TO gone"] {
            for sql in CAPTURED {
                let schema = fixture.schema(kind, "stand_in_position", TABLES).await;
                let mut sessions = Sessions::open(&schema).await;
                warm_up(&mut sessions, &[sql]).await;
                let tag = sessions.new_tag().await;
                sessions.direct.query(ddl).await.unwrap();
                let failing = unnamed(&format!("{tag} {sql}"), "1");
                sessions.compare(&format!("Q BEGIN\n{failing}\n{failing}\nQ ROLLBACK\nB - - 1\nS")).await;
            }
        }
    }
}

#[tokio::test]
async fn a_local_write_is_planned_only_in_its_rewritten_form() {
    const WRITE: &str = "UPDATE kept_item SET n = n + 1 WHERE id = $1";
    const RUNS: u32 = 20;
    for kind in Kind::postgres_versions() {
        let fixture = PgFixture::private(kind);
        let schema = fixture.schema(kind, "stand_in_local", TABLES).await;
        let mut sessions = Sessions::open(&schema).await;
        // A global write enlists the table.
        warm_up(&mut sessions, &[WRITE]).await;
        sessions.compare(&format!("P write {WRITE}\nS")).await;
        for _ in 0..RUNS {
            sessions.compare("B - write 1\nD P -\nE -\nS").await;
        }
        // The client's own statement is bound only when the session looks its table up.
        let plans = "SELECT generic_plans + custom_plans FROM pg_prepared_statements WHERE name = 'write'";
        let planned: u32 = sessions.app.one(plans).await.unwrap().parse().unwrap();
        assert!(planned < RUNS / 2, "{kind:?}: {planned} plans");
        sessions
            .compare("B - write one\nE -\nS\nQ BEGIN\nB - write 1\nE -\nB - write 2\nE -\nS\nQ ROLLBACK")
            .await;
    }
}
