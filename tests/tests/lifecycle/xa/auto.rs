//! `mode = "auto"`: a branch is AT if it can be, and XA otherwise.

use super::{Setup, fails};
use crate::deployment::{roll_back, run};
use atone_tests::api::atone;
use atone_tests::servers::Kind;
use atone_tests::session::Session;
use atone_tests::wait;
use futures_util::StreamExt;
use mysql_async::prelude::Queryable;

/// A write to `special` cannot be captured. It adds 5 to the second row of `t`.
const MYSQL: &[&str] = &[
    "CREATE TABLE special (id INT AUTO_INCREMENT PRIMARY KEY, n INT)",
    "CREATE TRIGGER adds AFTER INSERT ON special FOR EACH ROW UPDATE t SET v = v + 5 WHERE id = 2",
    "CREATE PROCEDURE doubles() BEGIN UPDATE t SET v = v * 2; SELECT 'done'; END",
    "CREATE PROCEDURE commits() BEGIN UPDATE t SET v = 0; COMMIT; END",
    "CREATE PROCEDURE stages() BEGIN CREATE TEMPORARY TABLE s SELECT 7 AS v; UPDATE t, s SET t.v = s.v; DROP TEMPORARY TABLE s; END",
    "CREATE FUNCTION bump() RETURNS INT MODIFIES SQL DATA BEGIN UPDATE t SET v = v + 1; RETURN 1; END",
    "CREATE TABLE unsafe (id INT PRIMARY KEY) ENGINE = MyISAM",
];

const POSTGRES: &[&str] = &[
    "CREATE TABLE special (id serial PRIMARY KEY, n int)",
    "ALTER TABLE special ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY",
    "CREATE POLICY positive ON special FOR INSERT WITH CHECK (n > 0)",
    "CREATE FUNCTION adds() RETURNS trigger AS 'BEGIN UPDATE t SET v = v + 5 WHERE id = 2; RETURN NEW; END' LANGUAGE plpgsql",
    "CREATE TRIGGER adds AFTER INSERT ON special FOR EACH ROW EXECUTE FUNCTION adds()",
    // The undo would fire it too, so AT cannot protect the table.
    "ALTER TABLE special ENABLE ALWAYS TRIGGER adds",
    "CREATE PROCEDURE doubles() AS 'UPDATE t SET v = v * 2' LANGUAGE sql",
    "CREATE PROCEDURE trims() AS 'DELETE FROM t WHERE v > 15' LANGUAGE sql",
    "CREATE PROCEDURE defines() AS 'UPDATE t SET v = 0; CREATE TABLE u ()' LANGUAGE sql",
    "CREATE VIEW seen AS SELECT * FROM t",
    "CREATE UNLOGGED TABLE unsafe (id int PRIMARY KEY)",
];

const SPECIAL: &str = "INSERT INTO special (n) VALUES (1)";
const PLAIN: &str = "UPDATE t SET v = v + 1 WHERE id = 1";

pub(crate) async fn check(setup: &mut Setup) {
    let (proxy, postgres) = (setup.proxy("auto"), setup.kind.is_postgres());
    let (mut session, mut other) = (setup.session(&proxy).await, setup.session(&proxy).await);
    for statement in if postgres { POSTGRES } else { MYSQL } {
        session.query(statement).await.unwrap();
    }
    let (_, report, _) = atone("", &["check", "--config", proxy.config().to_str().unwrap()]).unwrap();
    let failed = Vec::from_iter(report.lines().filter(|line| line.starts_with("FAIL")));
    assert!(matches!(failed[..], [line] if line.contains("shop.unsafe")), "{report}");
    assert!(report.contains("shop.special is written in XA branches"), "{report}");
    let many = (3..=60).map(|id| format!("({id}, 0)")).collect::<Vec<_>>().join(", ");
    let too_many = format!("BEGIN; INSERT INTO t VALUES {many}; DELETE FROM t WHERE id > 1; COMMIT");
    let mut cases = vec![
        ("PLAIN", "at", "11 20"),
        ("BEGIN; SELECT v FROM t; PLAIN; INSERT INTO t VALUES (3, 30); COMMIT", "at", "11 20 30"),
        ("SPECIAL", "xa", "10 25"),
        ("prepared TAG SPECIAL", "xa", "10 25"),
        ("BEGIN; PLAIN; INSERT INTO t VALUES (3, 30); SPECIAL; PLAIN; COMMIT", "xa", "12 25 30"),
        // Both branches write the second row.
        ("UPDATE t SET v = v + 1; SPECIAL", "at xa", "11 26"),
        (&too_many, "xa", "10"),
    ];
    cases.extend(match postgres {
        true => vec![
            ("UPDATE seen SET v = v + 1", "at", "11 21"),
            ("CALL doubles()", "at", "20 40"),
            ("BEGIN ISOLATION LEVEL REPEATABLE READ; CALL doubles(); COMMIT", "at", "20 40"),
            // Under a fixed snapshot, the deleted rows cannot be told from those of other sessions.
            ("BEGIN ISOLATION LEVEL REPEATABLE READ; CALL trims(); COMMIT", "xa", "10"),
        ],
        false => vec![
            ("CALL doubles()", "xa", "20 40"),
            ("BEGIN; INSERT INTO t VALUES (3, 30); prepared CALL doubles(); COMMIT", "xa", "20 40 60"),
            ("SELECT bump()", "xa", "11 21"),
        ],
    });
    cases.extend((setup.kind == Kind::Maria).then_some(("CALL stages()", "xa", "7 7")));
    for (work, kinds, committed) in cases {
        setup
            .both_ways(
                &mut session,
                &work.replace("PLAIN", PLAIN).replace("SPECIAL", SPECIAL),
                kinds,
                committed,
            )
            .await;
    }
    what_cannot_be_rolled_back_is_refused(setup, &mut session).await;
    global_locks_are_checked(setup, &mut session, &mut other).await;
    all_kinds_end_together(setup, &mut session).await;
    if !postgres {
        for mode in ["auto", "xa"] {
            a_join_writes_no_table_without_transactions(setup, mode).await;
        }
        loads_data(setup, &mut session).await;
    }
}

async fn what_cannot_be_rolled_back_is_refused(setup: &mut Setup, session: &mut Session) {
    let xid = run(session, "SELECT atone_begin('', 60000, 'strict=false')").await;
    fails(session, "INSERT INTO unsafe VALUES (1)", "shop.unsafe").await;
    if setup.kind.is_postgres() {
        fails(session, "INSERT INTO special (n) VALUES (0)", "row-level security").await;
        run(session, "BEGIN; CALL defines()").await;
        fails(session, "COMMIT", "system catalog").await;
        fails(session, "DO 'BEGIN UPDATE t SET v = 0; COMMIT; END'", "invalid transaction termination").await;
    } else {
        fails(session, "LOAD DATA LOCAL INFILE 'rows' INTO TABLE unsafe", "shop.unsafe").await;
        fails(session, "CALL commits()", "XAER_RMFAIL").await;
    }
    run(session, "SELECT atone_commit()").await;
    assert_eq!((setup.kinds(&xid), setup.values().await), (String::new(), "10 20".to_owned()));
}

async fn a_join_writes_no_table_without_transactions(setup: &mut Setup, mode: &str) {
    run(&mut setup.direct, "INSERT INTO shop.unsafe VALUES (1)").await;
    let proxy = setup.proxy(mode);
    let session = &mut setup.session(&proxy).await;
    run(session, "SELECT atone_begin()").await;
    for join in
        ["UPDATE unsafe u JOIN t ON t.id = u.id SET u.id = 9", "DELETE u FROM t JOIN unsafe u ON t.id = u.id"]
    {
        fails(session, join, "shop.unsafe").await;
    }
    run(session, "UPDATE t JOIN unsafe u ON t.id = u.id SET t.v = 0").await;
    roll_back(session).await;
    setup.until_finished().await;
    assert_eq!(run(&mut setup.direct, "SELECT id FROM shop.unsafe").await, "1", "{mode}");
    assert_eq!(setup.values().await, "10 20", "{mode}");
    run(&mut setup.direct, "DELETE FROM shop.unsafe").await;
}

async fn global_locks_are_checked(setup: &mut Setup, session: &mut Session, holder: &mut Session) {
    run(holder, "SELECT atone_begin(); UPDATE t SET v = 21 WHERE id = 2").await;
    run(session, "SELECT atone_begin()").await;
    fails(session, SPECIAL, "lock wait timeout").await;
    assert_eq!(setup.prepared().await.len(), 0);
    roll_back(holder).await;
    // The conflict has not doomed the transaction.
    assert_eq!(run(session, &format!("{SPECIAL}; SELECT atone_commit()")).await, "committed");
    assert_eq!(setup.values().await, "10 25");
    setup.reset().await;
}

async fn all_kinds_end_together(setup: &mut Setup, session: &mut Session) {
    for (commit, body) in [(false, "dropped"), (true, "sent")] {
        let xid = run(session, "SELECT atone_begin()").await;
        run(
            session,
            &format!("{PLAIN}; BEGIN; SELECT atone_publish('events', 'k', '{body}'); {SPECIAL}; COMMIT"),
        )
        .await;
        run(session, &format!("SELECT atone_tcc('pay', '/confirm', '/cancel', '{body}')")).await;
        assert_eq!(setup.kinds(&xid), "at messages xa tcc");
        assert_eq!(setup.target.calls("/events").len(), 0);
        if commit {
            assert_eq!(run(session, "SELECT atone_commit()").await, "committed");
            setup.target.until("/events", 1).await;
        } else {
            roll_back(session).await;
        }
        assert_eq!(setup.values().await, if commit { "11 25" } else { "10 20" });
        setup.target.until(if commit { "/pay/confirm" } else { "/pay/cancel" }, 1).await;
        setup.until_finished().await;
        wait::until("the outbox is empty", async || {
            let count = run(&mut setup.direct, "SELECT count(*) FROM atone.outbox").await;
            if count == "0" { Ok(()) } else { Err(count) }
        })
        .await;
    }
    let mut calls: Vec<_> =
        setup.target.calls("/").iter().map(|call| format!("{} {}", call.path, call.body)).collect();
    calls.sort();
    calls.dedup();
    assert_eq!(calls, ["/events sent", "/pay/cancel dropped", "/pay/confirm sent"]);
    setup.reset().await;
}

async fn loads_data(setup: &mut Setup, session: &mut Session) {
    const LOAD: &str = "LOAD DATA LOCAL INFILE 'rows' INTO TABLE t";
    for (begin, commit) in [("DO 0", false), ("BEGIN", false), ("DO 0", true)] {
        run(session, &format!("SELECT atone_begin(); {begin}")).await;
        let Session::MySql(conn) = session else { unreachable!() };
        conn.set_infile_handler(async {
            Ok(futures_util::stream::iter([Ok("3\t30\n4\t40\n".into())]).boxed())
        });
        conn.query_drop(LOAD).await.unwrap();
        assert_eq!(conn.affected_rows(), 2);
        run(session, "COMMIT").await;
        if commit {
            run(session, "SELECT atone_commit()").await;
        } else {
            roll_back(session).await;
        }
        assert_eq!(setup.values().await, if commit { "10 20 30 40" } else { "10 20" });
    }
    setup.reset().await;
    if setup.kind == Kind::Maria {
        run(session, "SELECT atone_begin()").await;
        let Session::MySql(conn) = session else { unreachable!() };
        conn.exec_batch("INSERT INTO special (n) VALUES (?)", [(1,), (2,)]).await.unwrap();
        run(session, "SELECT atone_commit()").await;
        assert_eq!(setup.values().await, "10 30");
    }
}
