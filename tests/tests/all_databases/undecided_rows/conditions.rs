//! A statement waits for an undecided change unless the proxy can prove that the row fails its condition before and after it.
//! Its answer and the tables must then be as on a direct connection that ran only the committed statements.

use super::client::{Client, Variant};
use super::cluster::Cluster;
use super::{Checked, Failures, same};
use atone_tests::servers::Kind;
use atone_tests::session::Rows;
use atone_tests::wait;

const TABLES: [&str; 4] = [
    "CREATE TABLE bill (id INT PRIMARY KEY, nr VARCHAR(20), state VARCHAR(9), customer INT, carrier INT)",
    "CREATE INDEX by_nr ON bill (nr)",
    "CREATE TABLE new_order (d INT, o INT, PRIMARY KEY (d, o))",
    "CREATE TABLE report (id INT PRIMARY KEY, customer INT)",
];
const RESET: &str = "DELETE FROM bill | DELETE FROM new_order | DELETE FROM report \
    | INSERT INTO bill VALUES (1, 'A1', 'open', 10, NULL), (2, 'A2', 'open', 20, NULL), (3, 'A3', 'paid', 30, 5) \
    | INSERT INTO new_order VALUES (1, 1), (1, 2), (1, 3), (2, 1) | INSERT INTO report VALUES (0, 0) \
    | DELETE FROM offer | INSERT INTO offer VALUES (1, 'small', '2020-01-01 15:00:00', 1.50, 0.1, 0)";
const OFFER_ON_MYSQL: [&str; 1] = [
    "CREATE TABLE offer (id INT PRIMARY KEY, size ENUM('small', 'big'), due TIMESTAMP NULL, price DECIMAL(8, 2), rate DOUBLE, n INT)",
];
const OFFER_ON_POSTGRES: [&str; 2] = [
    "CREATE TYPE size AS ENUM ('small', 'big')",
    "CREATE TABLE offer (id INT PRIMARY KEY, size size, due TIMESTAMPTZ, price DECIMAL(8, 2), rate FLOAT8, n INT)",
];

const CANCEL: &str = "UPDATE bill SET state = 'void' WHERE nr = 'A1' AND state = 'open'";
const PAY: &str = "UPDATE bill SET state = 'paid' WHERE nr = {'A1'} AND state = {'open'}";
const DELIVER: &str = "DELETE FROM new_order WHERE d = 1 AND o = 1";
const MOVE: &str = "UPDATE bill SET customer = 40 WHERE id = 2";
const DELETE: &str = "DELETE FROM bill WHERE id = 2";
const INSERT: &str = "INSERT INTO bill VALUES (4, 'A4', 'open', 40, NULL)";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Expect {
    WaitsForUndo,
    WaitsForCommit,
    NoWait,
}
use Expect::{NoWait, WaitsForCommit, WaitsForUndo};

/// The undecided branches, and the statement that meets them.
type Case = (&'static str, &'static str, Expect);

const HIDDEN: &[Case] = &[
    (CANCEL, PAY, WaitsForUndo),
    (CANCEL, PAY, WaitsForCommit),
    (CANCEL, "UPDATE bill SET state = 'paid' WHERE id = {1} AND state = {'open'}", WaitsForUndo),
    (
        "UPDATE bill SET carrier = 7 WHERE id = 1",
        "UPDATE bill SET state = 'held' WHERE carrier IS NULL",
        WaitsForUndo,
    ),
    (DELIVER, "SELECT o FROM new_order WHERE d = {1} ORDER BY o LIMIT 1 FOR UPDATE", WaitsForUndo),
    (DELIVER, "SELECT o FROM new_order WHERE d = {1} ORDER BY o LIMIT 1 FOR UPDATE", WaitsForCommit),
    // The change is only in the column that orders the rows.
    (MOVE, "SELECT id FROM bill ORDER BY customer LIMIT 2 FOR UPDATE", WaitsForUndo),
    (MOVE, "DELETE FROM bill WHERE customer BETWEEN {15} AND {25}", WaitsForUndo),
    (DELETE, "UPDATE bill SET carrier = 1", WaitsForUndo),
    (
        DELETE,
        "SELECT id FROM bill WHERE nr LIKE {'A%'} AND customer < {25} ORDER BY id FOR UPDATE",
        WaitsForUndo,
    ),
    (INSERT, "UPDATE bill SET carrier = 1 WHERE state = {'open'}", WaitsForUndo),
    // Only the first branch has the committed row.
    (
        "UPDATE bill SET customer = 40 WHERE id = 2 | UPDATE bill SET customer = 50 WHERE id = 2",
        "UPDATE bill SET carrier = 1 WHERE customer = {20}",
        WaitsForUndo,
    ),
    (CANCEL, "UPDATE bill SET state = 'paid' WHERE nr = {'A2'} AND state = {'open'}", NoWait),
    (DELIVER, "SELECT o FROM new_order WHERE d = {2} ORDER BY o LIMIT 1 FOR UPDATE", NoWait),
];

const HIDDEN_ON_MYSQL: &[Case] = &[
    // The column's collation ignores case.
    (CANCEL, "UPDATE bill SET state = 'paid' WHERE nr = {'a1'} AND state = {'OPEN'}", WaitsForUndo),
    (CANCEL, "UPDATE bill SET carrier = 1 WHERE state = {'open'} ORDER BY id LIMIT 1", WaitsForUndo),
    (DELETE, "SELECT id FROM bill WHERE customer = {20} LOCK IN SHARE MODE", WaitsForUndo),
    (
        MOVE,
        "UPDATE bill b JOIN report r ON r.id = 0 SET b.carrier = r.id WHERE b.customer = {20}",
        WaitsForUndo,
    ),
];

const HIDDEN_ON_POSTGRES: &[Case] = &[
    (CANCEL, "UPDATE bill SET state = 'paid' WHERE lower(nr) = {'a1'} AND state = {'open'}", WaitsForUndo),
    (
        CANCEL,
        "UPDATE bill SET carrier = 1 WHERE id = (SELECT id FROM bill WHERE state = {'open'} ORDER BY id LIMIT 1 FOR UPDATE)",
        WaitsForUndo,
    ),
    (DELETE, "SELECT id FROM bill WHERE customer = {20} FOR SHARE", WaitsForUndo),
    (
        MOVE,
        "UPDATE bill b SET carrier = r.id FROM report r WHERE r.id = 0 AND b.customer = {20}",
        WaitsForUndo,
    ),
];

const PAY_BILL: &str = "UPDATE bill SET state = 'paid' WHERE nr = which AND state = 'open'";
const IN_ROUTINES: &[Case] = &[
    (CANCEL, "CALL pay('A1')", WaitsForUndo),
    (CANCEL, "CALL settle('A1')", WaitsForUndo),
    (CANCEL, "CALL pay('A1')", WaitsForCommit),
    (DELETE, "CALL pay('A2')", WaitsForUndo),
    (CANCEL, "CALL pay('A2')", NoWait),
    (CANCEL, "CALL settle({'A2'})", NoWait),
    (CANCEL, "CALL settle({'A1'})", WaitsForUndo),
    (CANCEL, "CALL pay_job('A1')", WaitsForUndo),
    (MOVE, "CALL pay('A1')", NoWait),
    (INSERT, "CALL pay('A1')", NoWait),
];
const IN_TRIGGERS: &[Case] = &[
    (CANCEL, "INSERT INTO payment VALUES ('A1')", WaitsForUndo),
    (CANCEL, "INSERT INTO payment VALUES ('A2'), ({'A1'})", WaitsForUndo),
    (CANCEL, "INSERT INTO payment (nr) VALUES ({'A2'})", NoWait),
    (DELETE, "INSERT INTO payment VALUES ('A1'), ('A3')", NoWait),
];
const UNPARSED_ON_POSTGRES: &[Case] = &[
    (
        CANCEL,
        "DO $$BEGIN UPDATE bill SET state = 'paid' WHERE nr = 'A1' AND state = 'open'; END$$",
        WaitsForUndo,
    ),
    (CANCEL, "DO $$BEGIN UPDATE bill SET state = 'paid' WHERE nr = 'A2' AND state = 'open'; END$$", NoWait),
    (
        CANCEL,
        "DO $$BEGIN EXECUTE 'UPDATE bill SET carrier = 1 WHERE state = ' || quote_literal('open'); END$$",
        WaitsForUndo,
    ),
    (
        DELETE,
        "WITH paid AS (UPDATE bill SET state = 'paid' WHERE id = {1} RETURNING id) SELECT id FROM paid",
        NoWait,
    ),
    (
        CANCEL,
        "WITH paid AS (UPDATE bill SET state = 'paid' WHERE nr = 'A1' AND state = 'open' RETURNING id) SELECT id FROM paid",
        WaitsForUndo,
    ),
    (
        CANCEL,
        "MERGE INTO bill b USING report r ON r.id = 0 AND b.state = 'open' WHEN MATCHED THEN UPDATE SET carrier = 1",
        WaitsForUndo,
    ),
];

const WITHDRAW: &str = "DELETE FROM offer WHERE id = 1";
/// The proxy compares none of these types itself, so only a key rules the row out. The statements run in another time zone than the change.
const TYPES: &[Case] = &[
    (WITHDRAW, "UPDATE offer SET n = 1 WHERE size = 'small'", WaitsForUndo),
    (WITHDRAW, "UPDATE offer SET n = 1 WHERE size = 'big'", WaitsForUndo),
    (WITHDRAW, "UPDATE offer SET n = 1 WHERE due = '2020-01-01 15:00:00'", WaitsForUndo),
    (WITHDRAW, "UPDATE offer SET n = 1 WHERE due < '2020-01-01 14:00:00'", WaitsForUndo),
    (WITHDRAW, "UPDATE offer SET n = 1 WHERE due < NOW()", WaitsForUndo),
    (WITHDRAW, "UPDATE offer SET n = 1 WHERE price = 1.5 AND rate = 0.1", WaitsForUndo),
    (WITHDRAW, "UPDATE offer SET n = 1 WHERE price > 1.5", WaitsForUndo),
    (WITHDRAW, "UPDATE offer SET n = 1 WHERE price = 1.5 AND id > 1", NoWait),
];

const READ_COMMITTED: &[Case] = &[
    (MOVE, "SELECT customer FROM bill WHERE id = {1}", NoWait),
    (MOVE, "SELECT customer FROM bill WHERE id = {2}", WaitsForUndo),
    (MOVE, "SELECT id FROM bill WHERE customer = {10}", NoWait),
    (MOVE, "SELECT id FROM bill WHERE customer = {20}", WaitsForUndo),
    (MOVE, "SELECT id FROM bill WHERE customer = {40}", WaitsForUndo),
    (MOVE, "SELECT id FROM bill WHERE customer = {40}", WaitsForCommit),
    (DELETE, "SELECT MAX(id) FROM bill WHERE customer IN ({10}, {30})", NoWait),
    (DELETE, "SELECT MAX(id) FROM bill WHERE customer <= {20}", WaitsForUndo),
    (INSERT, "SELECT o FROM bill b JOIN new_order n ON n.d = b.id WHERE b.customer = {20}", NoWait),
    (INSERT, "SELECT id FROM bill ORDER BY id", WaitsForUndo),
    (INSERT, "INSERT INTO report SELECT id, customer FROM bill", WaitsForUndo),
    (INSERT, "INSERT INTO report SELECT id, customer FROM bill WHERE customer = {10}", NoWait),
    (DELETE, "INSERT INTO report SELECT id, customer FROM bill WHERE customer = {20}", WaitsForUndo),
    (
        MOVE,
        "UPDATE report SET customer = (SELECT customer FROM bill WHERE id = {2}) WHERE id = 0",
        WaitsForUndo,
    ),
];

async fn start(kind: Kind, more: &[&str]) -> (Cluster, Client) {
    let offer: &[&str] = if kind.is_postgres() { &OFFER_ON_POSTGRES } else { &OFFER_ON_MYSQL };
    Cluster::start(kind, &[&TABLES, offer, more].concat()).await
}

fn procedure(kind: Kind, name: &str, body: &str) -> String {
    let [open, close] = if kind.is_postgres() { ["LANGUAGE plpgsql AS $$", "$$"] } else { ["", ""] };
    format!("CREATE PROCEDURE {name}(which VARCHAR(20)) {open} BEGIN {body}; END {close}")
}

/// The cancellation commits locally while the procedure waits for a row lock, and is then rolled back.
pub(crate) async fn a_routine_does_not_miss_a_row_that_is_hidden_while_it_runs(kind: Kind) {
    let pay = procedure(kind, "pay", &format!("UPDATE report SET customer = 1 WHERE id = 0; {PAY_BILL}"));
    let (cluster, mut direct) = start(kind, &[&pay]).await;
    let running = match kind.is_postgres() {
        true => "SELECT count(*) FROM pg_locks WHERE NOT granted",
        false => "SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE INFO LIKE 'UPDATE report%'",
    };
    for (block, is_undone_first) in [(false, false), (true, false), (false, true), (true, true)] {
        direct.run(RESET).await.unwrap();
        let mut client = cluster.client(Variant::default()).await;
        client.set_level("READ COMMITTED").await;
        direct.run("BEGIN | UPDATE report SET customer = 2 WHERE id = 0").await.unwrap();
        let call = async {
            if block {
                client.transaction("CALL pay('A1')").await
            } else {
                client.run("CALL pay('A1')").await
            }
        };
        let cancel = async {
            wait::until("the procedure runs", async || {
                same("waiters", direct.must(running).await.concat().concat(), "1".into())
            })
            .await;
            let mut holder = cluster.holding(CANCEL).await;
            if is_undone_first {
                holder.decide(false).await.unwrap();
            }
            direct.must("ROLLBACK").await;
            holder
        };
        let mut call = std::pin::pin!(call);
        let holder = tokio::select! {
            holder = cancel => holder,
            early = &mut call => panic!("the procedure did not wait: {early:?}"),
        };
        let result = if is_undone_first {
            call.await
        } else {
            cluster.beside(holder, false, call).await.map(|(answer, _)| answer)
        };
        let state = direct.must("SELECT state FROM bill WHERE id = 1").await.concat().concat();
        match result {
            Ok(_) => assert_eq!(state, "paid", "in a block: {block}"),
            // Only MySQL repeats a procedure, and only in autocommit.
            Err(error) => {
                let code = if kind.is_postgres() { "error 40001" } else { "error 1213" };
                assert!(error.starts_with(code) && (block || kind.is_postgres()), "{error}");
                assert_eq!(state, "open");
            }
        }
    }
}

pub(crate) async fn routines_wait_for_hidden_rows(kind: Kind) {
    let claim = format!(
        "DELETE FROM report WHERE id IN (SELECT * FROM (SELECT id FROM report FOR UPDATE SKIP LOCKED) job); {PAY_BILL}"
    );
    let procedures = [("pay", PAY_BILL), ("settle", "CALL pay(which)"), ("pay_job", &claim)]
        .map(|(name, body)| procedure(kind, name, body));
    let mut definitions = Vec::from_iter(procedures.iter().map(String::as_str));
    definitions.push("CREATE TABLE payment (nr VARCHAR(20))");
    if kind.is_postgres() {
        definitions.push("CREATE FUNCTION paid() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN CALL pay(NEW.nr); RETURN NULL; END $$");
        definitions.push("CREATE TRIGGER paid AFTER INSERT ON payment FOR EACH ROW EXECUTE FUNCTION paid()");
    } else {
        definitions.push("CREATE TRIGGER paid AFTER INSERT ON payment FOR EACH ROW CALL pay(NEW.nr)");
    }
    let (cluster, mut direct) = start(kind, &definitions).await;
    let own = if kind.is_postgres() { UNPARSED_ON_POSTGRES } else { &[] };
    // In a global transaction, only PostgreSQL runs procedures, and only inside BEGIN … COMMIT.
    let adjust = |variant: Variant| Variant {
        global: variant.global && variant.block && kind.is_postgres(),
        ..variant
    };
    check_variants(&cluster, &mut direct, &[IN_ROUTINES, IN_TRIGGERS, own].concat(), None, adjust)
        .await
        .assert_none();
}

pub(crate) async fn conditions_compare_as_in_the_session(kind: Kind) {
    let zone = if kind.is_postgres() { "SET TIME ZONE 5" } else { "SET time_zone = '+05:00'" };
    let (cluster, mut direct) = start(kind, &[]).await;
    direct.must(zone).await;
    check_all(&cluster, &mut direct, TYPES, Some(zone)).await.assert_none();
}

pub(crate) async fn statements_wait_for_hidden_rows(kind: Kind) {
    let own = if kind.is_postgres() { HIDDEN_ON_POSTGRES } else { HIDDEN_ON_MYSQL };
    let (cluster, mut direct) = start(kind, &[]).await;
    let mut failures = check_all(&cluster, &mut direct, &[HIDDEN, own].concat(), None).await;
    let nowait = "SELECT id FROM bill WHERE customer = {20} FOR UPDATE NOWAIT";
    for variant in Variant::of_case(0) {
        direct.run(RESET).await.unwrap();
        let (holder, mut client) = (cluster.holding(MOVE).await, cluster.client(variant).await);
        let refused = async {
            let code = client.send(nowait).await.map_err(|(code, _)| code);
            let expected = ["55P03", "3572", "1205"].map(|code| Err(code.to_owned()));
            if expected.contains(&code) { Ok(()) } else { Err(format!("{code:?}, expected a lock error")) }
        };
        let result = cluster.beside(holder, false, refused).await;
        let result = result.and_then(|((), waited)| same("it waited", waited, false));
        failures.record(format!("{nowait}, {variant:?}"), result.and(client.decide(false).await));
    }
    failures.assert_none();
}

pub(crate) async fn read_committed_waits_by_row(kind: Kind) {
    let name = if kind.is_postgres() { "atone.isolation" } else { "@atone_isolation" };
    let (cluster, mut direct) = start(kind, &[]).await;
    let setting = format!("SET {name} = 'read_committed'");
    check_all(&cluster, &mut direct, READ_COMMITTED, Some(&setting)).await.assert_none();
}

async fn check_all(
    cluster: &Cluster,
    direct: &mut Client,
    cases: &[Case],
    setting: Option<&str>,
) -> Failures {
    check_variants(cluster, direct, cases, setting, |variant| variant).await
}

async fn check_variants(
    cluster: &Cluster,
    direct: &mut Client,
    cases: &[Case],
    setting: Option<&str>,
    adjust: impl Fn(Variant) -> Variant,
) -> Failures {
    let mut failures = Failures::default();
    for (number, &(held, sql, expect)) in cases.iter().enumerate() {
        let commits = expect == WaitsForCommit;
        direct.run(RESET).await.unwrap();
        if commits {
            direct.run(held).await.unwrap();
        }
        let (right_answer, right_rows) = (direct.run(sql).await.unwrap(), dump(direct).await);
        for mut variant in Variant::of_case(number).map(&adjust) {
            // Inside a transaction, a plain read may fail instead, because its snapshot outlasts the undo.
            variant.block &= setting.is_none() || !sql.starts_with("SELECT");
            direct.run(RESET).await.unwrap();
            let (holder, mut client) = (cluster.holding(held).await, cluster.client(variant).await);
            if let Some(setting) = setting {
                client.must(setting).await;
            }
            let work =
                async { if variant.block { client.transaction(sql).await } else { client.run(sql).await } };
            let result = cluster.beside(holder, commits, work).await;
            let (decided, rows) = (client.decide(result.is_ok()).await, dump(direct).await);
            let result: Checked = result.and_then(|(answer, waited)| {
                same("the answer", &answer, &right_answer)?;
                same("the tables", &rows, &right_rows)?;
                same("it waited", waited, expect != NoWait)
            });
            failures.record(format!("{sql}\n    beside {held}, {variant:?}"), result.and(decided));
        }
    }
    failures
}

async fn dump(direct: &mut Client) -> Vec<String> {
    let mut rows = Rows::new();
    for table in ["bill", "new_order", "report", "offer"] {
        rows.extend(direct.must(&format!("SELECT * FROM {table} ORDER BY 1, 2")).await);
    }
    rows.iter().map(|row| row.join(" ")).collect()
}
