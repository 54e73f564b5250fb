//! A value that an undo must restore stays locked even if no stored column holds it, or the two sides of a
//! foreign key differ in type.

use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::SERVICE;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};
use atone_tests::session::Session;

/// Tables, and lines of: the global transaction's write, a statement that must wait, and one that must not.
type Case = (String, &'static str);

/// For a parent `p` and a child `c`, whose keys are derived from `n`.
const BY_VALUE: &str = "DELETE FROM c | DELETE FROM p WHERE id = 1 | DELETE FROM p WHERE id = 3
    INSERT INTO p (id, n) VALUES (7, 7) | INSERT INTO c (id, n) VALUES (7, 7) | INSERT INTO p (id, n) VALUES (8, 8)
    UPDATE c SET n = 2 | UPDATE p SET n = 9 WHERE id = 1 | UPDATE p SET n = 10 WHERE id = 8
    UPDATE p SET n = 5 WHERE id = 2 | UPDATE c SET n = 5 | INSERT INTO c (id, n) VALUES (2, 1)";

/// The same, where one lock covers all values.
const AS_A_WHOLE: &str = "DELETE FROM c | DELETE FROM p WHERE id = 1 | UPDATE p SET v = 1
    UPDATE c SET n = 2 | UPDATE p SET n = 9 WHERE id = 1 | UPDATE p SET v = 2
    UPDATE p SET n = 5 WHERE id = 2 | UPDATE c SET n = 5 | UPDATE c SET v = 1";

/// Takes each table's columns other than `id` and `v`, and the foreign key's columns.
fn family(parent: &str, child: &str, (from, to): (&str, &str)) -> String {
    format!(
        "CREATE TABLE p (id INT PRIMARY KEY, v INT, {parent}, UNIQUE ({to}));
        CREATE TABLE c (id INT PRIMARY KEY, v INT, {child}, FOREIGN KEY ({from}) REFERENCES p ({to})); {ROWS}"
    )
}

const ROWS: &str = "INSERT INTO p (id, n) VALUES (1, 1), (2, 2), (3, 3); INSERT INTO c (id, n) VALUES (1, 1)";

fn generated() -> Vec<Case> {
    let mut cases = Vec::new();
    for of in ["INT", "VARCHAR(9)"] {
        let (stored, generated) =
            (format!("n {of}"), format!("n {of}, g {of} GENERATED ALWAYS AS (n) STORED"));
        cases.push((family(&stored, &generated, ("g", "n")), BY_VALUE));
        cases.push((family(&generated, &stored, ("n", "g")), BY_VALUE));
    }
    cases
}

fn of_postgres() -> Vec<Case> {
    let own = "CREATE DOMAIN small AS int2;
        CREATE COLLATION loose (provider = icu, locale = 'und-u-ks-level2', deterministic = false)";
    let typed = |parent, child| format!("{own}; {}", family(parent, child, ("n", "n")));
    let parted = |table: &str, n: &str| {
        format!(
            "CREATE TABLE {table} (id int PRIMARY KEY, v int, n {n}) PARTITION BY RANGE (id);
            CREATE TABLE {table}1 PARTITION OF {table} FOR VALUES FROM (0) TO (99); CREATE TABLE {table}2 PARTITION OF {table} DEFAULT"
        )
    };
    let singly = |rule| {
        let (p, c) = (parted("p", "int"), parted("c", "int"));
        format!(
            "{p}; {c}; ALTER TABLE p1 ADD UNIQUE (n); ALTER TABLE c1 ADD FOREIGN KEY (n) REFERENCES p1 (n) {rule}; {ROWS}"
        )
    };
    let plain = "CREATE TABLE u (id int PRIMARY KEY, v int, n text)";
    let indexed = |before: &str, index| {
        format!("{before}; CREATE UNIQUE INDEX ON {index}; INSERT INTO u VALUES (1, 0, '1')")
    };
    let of_rows = format!("{plain}; CREATE FUNCTION f(u) RETURNS int IMMUTABLE RETURN $1.n::int");
    vec![
        (typed("n int8", "n small"), BY_VALUE),
        (typed("n numeric(9, 2)", "n int"), BY_VALUE),
        (typed("n numeric", "n int8"), "INSERT INTO p VALUES (7, 0, -12300000000.0) | INSERT INTO c VALUES (7, 0, -12300000000) | INSERT INTO p VALUES (8, 0, -12300000000.5)
            INSERT INTO p VALUES (7, 0, 0.00) | INSERT INTO c VALUES (7, 0, 0) | INSERT INTO p VALUES (9, 0, 'NaN')"),
        (typed("n float8", "n int"), AS_A_WHOLE),
        (
            typed("n char(3)", "n text"),
            "INSERT INTO p VALUES (7, 0, 'a') | INSERT INTO c VALUES (7, 0, 'a ') | INSERT INTO c VALUES (8, 0, '2')",
        ),
        (
            typed("n text COLLATE loose", "n text COLLATE loose"),
            "INSERT INTO p VALUES (7, 0, 'a') | INSERT INTO c VALUES (7, 0, 'A') | INSERT INTO c VALUES (8, 0, NULL)",
        ),
        (singly(""), BY_VALUE),
        (singly("ON DELETE CASCADE"), "UPDATE c SET v = 1 | DELETE FROM p WHERE id = 1 | DELETE FROM p WHERE id = 2"),
        (
            indexed(&parted("u", "text"), "u1 ((n::int))"),
            "DELETE FROM u | INSERT INTO u1 VALUES (2, 0, '01') | INSERT INTO u VALUES (100, 0, '1'), (101, 0, 'x')
            DELETE FROM u1 | INSERT INTO u VALUES (2, 0, '01') | INSERT INTO u VALUES (3, 0, '3')",
        ),
        (
            indexed(&format!("{plain}; CREATE TABLE heir (PRIMARY KEY (id)) INHERITS (u); INSERT INTO heir VALUES (9, 0, 'x')"), "u ((n::int))"),
            "DELETE FROM u WHERE id = 1 | INSERT INTO u VALUES (2, 0, '01') | UPDATE u SET v = 1 WHERE id > 1
            DELETE FROM u WHERE id = 1 | INSERT INTO u VALUES (2, 0, '01') | INSERT INTO u VALUES (3, 0, '3')",
        ),
        (indexed(&of_rows, "u (v, f(u))"), "DELETE FROM u | INSERT INTO u VALUES (2, 0, '01') | INSERT INTO u VALUES (3, 1, '1')"),
    ]
}

fn of_mysql() -> Case {
    let tables =
        "CREATE TABLE u (id INT PRIMARY KEY, v INT, n JSON, UNIQUE ((CAST(n->'$' AS UNSIGNED ARRAY))));
        INSERT INTO u VALUES (1, 0, '[1, 2]'), (2, 0, '[3]')";
    let lines = "DELETE FROM u WHERE id = 1 | INSERT INTO u VALUES (3, 0, '[2, 5]') | UPDATE u SET v = 1 WHERE id > 1
        UPDATE u SET n = '[1]' WHERE id = 1 | UPDATE u SET n = '[2]' WHERE id = 2 | UPDATE u SET v = 2, n = '[3]' WHERE id = 2";
    (tables.into(), lines)
}

async fn on(kind: Kind, own: Vec<Case>) {
    let database = Database::lease(kind).unwrap();
    let coordinator = Coordinator::start(Profile::Debug).unwrap();
    let mut proxy = Proxy::start(Profile::Debug, Some(&coordinator.grpc()), &[&database]).unwrap();
    proxy.shorten_lock_wait().unwrap();
    let (home, owner, hurry) = match kind.is_postgres() {
        true => ("public", "AUTHORIZATION app", "SET atone.lock_wait = 0"),
        false => ("mysql", "", "SET @atone_lock_wait_ms = 0"),
    };
    let mut dba = Session::open_as(SERVICE, kind, database.port(), home).await.unwrap();
    let mut wrong = Vec::new();
    for (at, (tables, lines)) in generated().into_iter().chain(own).enumerate() {
        let schema = format!("shop_{at}");
        dba.query(&format!("CREATE SCHEMA {schema} {owner}")).await.unwrap();
        let open = async |port| Session::open(kind, port, &schema).await.unwrap();
        let mut direct = open(database.port()).await;
        for statement in tables.split(';') {
            direct.query(statement).await.expect(statement);
        }
        let (mut holder, mut other) = (open(proxy.port(kind)).await, open(proxy.port(kind)).await);
        other.query(hurry).await.unwrap();
        for line in lines.lines() {
            if let Err(why) = play(&mut holder, &mut other, line).await {
                wrong.push(format!("{schema}: {why}\n{line}\n{tables}"));
                break;
            }
        }
    }
    assert!(wrong.is_empty(), "{kind:?}:\n{}", wrong.join("\n\n"));
}

async fn play(holder: &mut Session, other: &mut Session, line: &str) -> Result<(), String> {
    let [held, waits, free] = line.split('|').collect::<Vec<_>>()[..] else { panic!("{line}") };
    let (begin, done) = (("SELECT atone_begin()", "Ok"), "Ok");
    let (undo, locked) = (("SELECT atone_rollback()", "rolled_back"), "is locked by global transaction");
    hears(holder, &[begin, (held, done)]).await?;
    hears(other, &[begin, (waits, locked), undo, begin, (free, done), undo, (waits, locked), (free, done)])
        .await?;
    hears(holder, &[undo]).await
}

async fn hears(session: &mut Session, script: &[(&str, &str)]) -> Result<(), String> {
    for (step, (sql, words)) in script.iter().enumerate() {
        let reported = format!("{:?}", session.query(sql).await);
        if !reported.contains(words) {
            return Err(format!("step {step}, {sql}: {reported}"));
        }
    }
    Ok(())
}

#[tokio::test]
#[ignore = "extended tier"]
async fn mysql() {
    on(Kind::MySql, vec![of_mysql()]).await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn mariadb() {
    on(Kind::Maria, Vec::new()).await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn postgres() {
    for kind in Kind::postgres_versions() {
        on(kind, of_postgres()).await;
    }
}
