//! Reads that return no row of the changed table as it is: sums, counts, and reads through views and routines.

use super::fixture::{Fixture, IMPATIENT_READS, roll_back};
use super::selection::{self, Servers};
use crate::undecided_rows::client::Client;
use crate::undecided_rows::{Checked, Failures, same};
use atone_tests::servers::atone::Section;
use atone_tests::servers::{Database, Proxy};

const COUNTER: &str = "[[database.counter]]\ntable = \"stock\"\ncolumn = \"n\"\nshared = \"decrease\"";
const TABLES: [&str; 10] = [
    "CREATE TABLE product (id INT PRIMARY KEY, shelf INT, price INT)",
    "INSERT INTO product VALUES (1, 1, 10), (2, 2, 10)",
    "CREATE TABLE job (nr INT PRIMARY KEY, product_id INT)",
    "INSERT INTO job VALUES (5, 1)",
    "CREATE TABLE keyless (id INT, price INT)",
    "INSERT INTO keyless VALUES (1, 10)",
    "CREATE TABLE stock (id INT PRIMARY KEY, n INT)",
    "INSERT INTO stock VALUES (1, 80)",
    "CREATE TABLE quote (id INT PRIMARY KEY, price INT)",
    "CREATE VIEW catalog AS SELECT * FROM product",
];
const MYSQL_ROUTINES: [&str; 3] = [
    "CREATE FUNCTION price_of(wanted INT) RETURNS INT READS SQL DATA RETURN (SELECT price FROM product WHERE id = wanted)",
    "CREATE PROCEDURE get_price(OUT result INT) SELECT price INTO result FROM product WHERE id = 1",
    "CREATE TRIGGER fill BEFORE INSERT ON quote FOR EACH ROW SET NEW.price = (SELECT price FROM product WHERE id = NEW.id)",
];
const POSTGRES_ROUTINES: [&str; 13] = [
    "CREATE FUNCTION price_of(wanted INT) RETURNS INT STABLE LANGUAGE sql AS 'SELECT price FROM product WHERE id = wanted'",
    "CREATE PROCEDURE get_price(INOUT result INT) LANGUAGE sql AS 'SELECT price FROM product WHERE id = 1'",
    "CREATE FUNCTION fill() RETURNS trigger LANGUAGE plpgsql AS \
     'BEGIN NEW.price = (SELECT price FROM product WHERE id = NEW.id); RETURN NEW; END'",
    "CREATE TRIGGER fill BEFORE INSERT ON quote FOR EACH ROW EXECUTE FUNCTION fill()",
    "CREATE OPERATOR ### (FUNCTION = price_of, RIGHTARG = INT)",
    "CREATE TYPE priced AS (price INT)",
    "CREATE FUNCTION to_priced(wanted INT) RETURNS priced STABLE LANGUAGE sql AS 'SELECT price FROM product WHERE id = wanted'",
    "CREATE CAST (INT AS priced) WITH FUNCTION to_priced",
    "CREATE FUNCTION first_price(anyelement) RETURNS INT STABLE LANGUAGE plpgsql AS \
     'DECLARE result INT; BEGIN EXECUTE ''SELECT price FROM product WHERE id = '' || 1 INTO result; RETURN result; END'",
    "CREATE FUNCTION by_operator() RETURNS INT STABLE LANGUAGE plpgsql AS 'BEGIN RETURN ### 1; END'",
    "CREATE FUNCTION by_cast() RETURNS INT STABLE LANGUAGE sql AS 'SELECT (1::priced).price'",
    "CREATE FUNCTION add_price(total INT, wanted INT) RETURNS INT STABLE LANGUAGE sql AS 'SELECT total + price_of(wanted)'",
    "CREATE AGGREGATE total_price(INT) (SFUNC = add_price, STYPE = INT, INITCOND = 0)",
];

const REPRICE: &str = "UPDATE product SET price = 77 WHERE id = 1";

/// The servers, an undecided change, a script, and the last value of its result without that change.
const READS: &[(Servers, &str, &str, &str)] = &[
    (Servers::All, REPRICE, "SELECT price FROM product WHERE shelf = 1", "10"),
    (
        Servers::All,
        REPRICE,
        "SELECT p.price FROM job j JOIN product p ON p.id = j.product_id WHERE j.nr = 5",
        "10",
    ),
    (Servers::All, "UPDATE keyless SET price = 77", "SELECT id, price FROM keyless WHERE id = 1", "10"),
    (Servers::All, REPRICE, "SELECT COUNT(id) FROM product WHERE price = 10", "2"),
    (Servers::All, REPRICE, "SELECT SUM(price) FROM product", "20"),
    (Servers::All, REPRICE, "SELECT id FROM product WHERE price = 10 ORDER BY id DESC", "1"),
    (Servers::All, REPRICE, "SELECT id, price FROM catalog WHERE id = 1", "10"),
    (Servers::All, REPRICE, "SELECT price_of(1)", "10"),
    (
        Servers::All,
        REPRICE,
        "DELETE FROM quote | INSERT INTO quote VALUES (1, 0) | SELECT price FROM quote",
        "10",
    ),
    (Servers::MySqlAndMaria, REPRICE, "CALL get_price(@price) | SELECT @price", "10"),
    (Servers::Postgres, REPRICE, "CALL get_price(NULL)", "10"),
    (
        Servers::All,
        REPRICE,
        "CREATE TABLE copied AS SELECT id, price FROM product WHERE id = 1 | SELECT price FROM copied",
        "10",
    ),
];

/// PostgreSQL: values that read the first product's price through a function that no text calls by name. `r` is a row of the query.
const UNNAMED_READS: [&str; 6] =
    ["### 1", "(1::priced).price", "r.first_price", "by_operator()", "by_cast()", "(SELECT total_price(1))"];
/// Scripts that return such a value, which takes the place of `@`.
const USES_OF_VALUE: [&str; 5] = [
    "SELECT @ FROM (VALUES (1)) r",
    "SELECT @ FROM job r",
    "SELECT @ FROM product r WHERE id = 2",
    "SELECT @ FROM job r FOR UPDATE",
    "CREATE TABLE copied (price INT) | INSERT INTO copied SELECT @ FROM job r | SELECT price FROM copied",
];

/// Each value in the scripts of this run, in autocommit and in a transaction block.
fn unnamed_reads() -> Vec<String> {
    let mut scripts = Vec::new();
    for (number, value) in UNNAMED_READS.into_iter().enumerate() {
        for script in selection::variants(number, &USES_OF_VALUE) {
            let script = script.replace('@', value);
            scripts.push(format!("BEGIN | {script}"));
            scripts.push(script);
        }
    }
    scripts
}

pub(crate) async fn an_indirect_read_gets_committed_values(database: Database) {
    let kind = database.kind();
    let routines: &[&str] = if kind.is_postgres() { &POSTGRES_ROUTINES } else { &MYSQL_ROUTINES };
    let keys = format!("{IMPATIENT_READS}\n{COUNTER}");
    let (fixture, mut direct) = Fixture::on(database, &[&TABLES, routines].concat(), &keys).await;
    let section = Section::of(&fixture.database, &format!("local_writes = \"pass\"\n{keys}"));
    let passing_proxy = Proxy::serving(Some(&fixture.coordinator), &[section]).unwrap();

    let unnamed_reads = unnamed_reads();
    let mut reads = READS.to_vec();
    reads.extend(unnamed_reads.iter().map(|script| (Servers::Postgres, REPRICE, script.as_str(), "10")));

    let mut failures = Failures::default();
    for (name, port) in [("checked", fixture.port(1)), ("passing", passing_proxy.port(kind))] {
        for (_, change, script, expected) in reads.iter().filter(|(servers, ..)| servers.include(kind)) {
            let description = format!("{name} writes: {script}");
            if selection::includes(&description) {
                direct.must("DROP TABLE IF EXISTS copied").await;
                let mut reader = Client::open(kind, port).await;
                let value = Box::pin(last_value(&fixture, change, &mut reader, script)).await;
                reader.must("ROLLBACK").await;
                failures
                    .record(description, value.and_then(|value| same("the value", value.as_str(), expected)));
            }
        }
    }
    failures.record("a counter", Box::pin(check_counter(&fixture)).await);
    failures.assert_none();
}

/// The last value that a script reads beside this change, which is rolled back once the script waits or has ended.
async fn last_value(fixture: &Fixture, change: &str, reader: &mut Client, script: &str) -> Checked<String> {
    let mut writer = fixture.writer(change).await;
    let answer = fixture.beside(&mut writer, reader.run(script), roll_back).await??;
    answer.rows.concat().pop().ok_or_else(|| "it has found no row".to_owned())
}

/// A plain read shows an undecided addition to a counter at once. A locking read waits for it.
async fn check_counter(fixture: &Fixture) -> Checked {
    let mut reader = fixture.client(1).await;
    let mut writer = fixture.writer("UPDATE stock SET n = n - 3 WHERE id = 1").await;
    for read in ["SELECT n FROM stock WHERE id = 1", "SELECT * FROM stock", "SELECT SUM(n) FROM stock"] {
        let answer = fixture.without_wait(&writer, reader.run(read)).await?;
        same(read, answer.rows.concat().pop().as_deref(), Some("77"))?;
    }
    let locked = reader.run("SELECT n FROM stock WHERE id = 1 FOR UPDATE");
    same(
        "the locked value",
        fixture.once_waiting(&mut writer, locked, roll_back).await??.rows[0][0].as_str(),
        "80",
    )
}
