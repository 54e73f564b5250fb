//! The reads that the manual's table "Which reads are protected" lists as unprotected. Each of those rows has cases here.
//!
//! Such a read shows an undecided change, and its transaction commits a write without a wait. With the remedy, it waits.

use super::fixture::{Fixture, commit_globally, is_retryable, roll_back};
use super::selection::{self, Servers};
use crate::undecided_rows::client::Client;
use crate::undecided_rows::{Checked, Failures, same};
use atone_tests::servers::atone::Section;
use atone_tests::servers::binaries::workspace;
use atone_tests::servers::{Database, Kind, Proxy};
use atone_tests::wait;

const COUNTER: &str = "[[database.counter]]\ntable = \"stock\"\ncolumn = \"n\"\nshared = \"decrease\"";
const TABLES: [&str; 11] = [
    "CREATE TABLE product (id INT PRIMARY KEY, shelf INT, price INT)",
    "INSERT INTO product VALUES (1, 1, 10), (2, 2, 10)",
    "CREATE TABLE job (nr INT PRIMARY KEY, product_id INT)",
    "INSERT INTO job VALUES (5, 1)",
    "CREATE TABLE keyless (id INT, price INT)",
    "INSERT INTO keyless VALUES (1, 10)",
    "CREATE TABLE stock (id INT PRIMARY KEY, n INT)",
    "INSERT INTO stock VALUES (1, 80)",
    "CREATE TABLE quote (id INT PRIMARY KEY, price INT)",
    "CREATE TABLE report (nr INT PRIMARY KEY)",
    "CREATE VIEW catalog AS SELECT * FROM product",
];
const MYSQL_ROUTINES: [&str; 3] = [
    "CREATE FUNCTION price_of(wanted INT) RETURNS INT READS SQL DATA RETURN (SELECT price FROM product WHERE id = wanted)",
    "CREATE PROCEDURE get_price(OUT result INT) SELECT price INTO result FROM product WHERE id = 1",
    "CREATE TRIGGER fill BEFORE INSERT ON quote FOR EACH ROW SET NEW.price = (SELECT price FROM product WHERE id = NEW.id)",
];
const POSTGRES_ROUTINES: [&str; 4] = [
    "CREATE FUNCTION price_of(wanted INT) RETURNS INT STABLE LANGUAGE sql AS 'SELECT price FROM product WHERE id = wanted'",
    "CREATE PROCEDURE get_price(INOUT result INT) LANGUAGE sql AS 'SELECT price FROM product WHERE id = 1'",
    "CREATE FUNCTION fill() RETURNS trigger LANGUAGE plpgsql AS \
     'BEGIN NEW.price = (SELECT price FROM product WHERE id = NEW.id); RETURN NEW; END'",
    "CREATE TRIGGER fill BEFORE INSERT ON quote FOR EACH ROW EXECUTE FUNCTION fill()",
];
const STORE: &str = "INSERT INTO report VALUES (1)";

/// The first words of each row of the manual, and its cases.
const ROWS: &[(&str, &[Read])] = &[
    (
        "Neither names nor returns a key",
        &[
            Read::of("SELECT price FROM product WHERE shelf = 1")
                .with_remedy(Remedy::Statement("SELECT id, price FROM product WHERE shelf = 1")),
            Read::of("SELECT p.price FROM job j JOIN product p ON p.id = j.product_id WHERE j.nr = 5")
                .with_remedy(Remedy::Statement(
                    "SELECT p.id, p.price FROM job j JOIN product p ON p.id = j.product_id WHERE j.nr = 5",
                )),
        ],
    ),
    (
        "Reads a table without a primary key",
        &[Read::of("SELECT id, price FROM keyless WHERE id = 1").beside("UPDATE keyless SET price = 77")],
    ),
    (
        "Counts, sums, or finds that no further row matches",
        &[
            Read::of("SELECT COUNT(id) FROM product WHERE price = 10").showing("1"),
            Read::of("SELECT SUM(price) FROM product").showing("87"),
            Read::of("SELECT id FROM product WHERE price = 10 ORDER BY id DESC").showing("2"),
        ],
    ),
    (
        "Goes through a view or a function",
        &[
            Read::of("SELECT id, price FROM catalog WHERE id = 1"),
            Read::of("SELECT price_of(1)"),
            Read::of("INSERT INTO quote VALUES (1, 0) | SELECT price FROM quote")
                .with_remedy(Remedy::Untested),
            Read::of("CALL get_price(@price) | SELECT @price")
                .on(Servers::MySqlAndMaria)
                .with_remedy(Remedy::Untested),
            Read::of("CALL get_price(NULL)").on(Servers::Postgres).with_remedy(Remedy::Untested),
        ],
    ),
    (
        "Sees a counter update",
        &[Read::of("SELECT id, n FROM stock WHERE id = 1")
            .beside("UPDATE stock SET n = n - 3 WHERE id = 1")
            .with_remedy(Remedy::Statement("SELECT id, n FROM stock WHERE id = 1 FOR UPDATE"))],
    ),
    (
        "Runs on a replica, in a saga's step, or without an xid under `local_writes = \"pass\"`",
        &[Read::of("SELECT id, price FROM product WHERE id = 1")
            .through(Route::LocalWritesPass)
            .with_remedy(Remedy::GlobalStatement("SELECT id, price FROM product WHERE id = 1 FOR UPDATE"))],
    ),
    (
        "Fills a new table with `CREATE TABLE … AS SELECT`",
        &[Read {
            servers: Servers::MySqlAndMaria,
            ..Read::of("CREATE TABLE copied AS SELECT id, price FROM product WHERE id = 1 | SELECT price FROM copied")
                .with_remedy(Remedy::Untested)
        }],
    ),
];

#[derive(Clone, Copy)]
struct Read {
    servers: Servers,
    change: &'static str,
    script: &'static str,
    /// The last value of its result, if it has seen the change.
    changed_value: &'static str,
    route: Route,
    remedy: Remedy,
}

/// The reader's proxy.
#[derive(Clone, Copy)]
enum Route {
    Usual,
    LocalWritesPass,
}

#[derive(Clone, Copy)]
enum Remedy {
    /// The same read at Atone's `read_committed`.
    ReadCommitted,
    Statement(&'static str),
    /// A statement in a global transaction.
    GlobalStatement(&'static str),
    /// The application must read in another way, which other tests cover.
    Untested,
}

impl Read {
    const fn of(script: &'static str) -> Self {
        Self {
            servers: Servers::All,
            change: "UPDATE product SET price = 77 WHERE id = 1",
            script,
            changed_value: "77",
            route: Route::Usual,
            remedy: Remedy::ReadCommitted,
        }
    }

    const fn on(self, servers: Servers) -> Self {
        Self { servers, ..self }
    }

    const fn beside(self, change: &'static str) -> Self {
        Self { change, ..self }
    }

    const fn showing(self, changed_value: &'static str) -> Self {
        Self { changed_value, ..self }
    }

    const fn through(self, route: Route) -> Self {
        Self { route, ..self }
    }

    const fn with_remedy(self, remedy: Remedy) -> Self {
        Self { remedy, ..self }
    }
}

#[test]
fn each_unprotected_read_of_the_manual_has_a_case() {
    let page = std::fs::read_to_string(workspace().join("docs/guarantees.md")).unwrap();
    let (_, section) = page.split_once("# Which reads are protected\n").expect("the page has the section");
    let table =
        section.lines().skip_while(|line| !line.starts_with('|')).take_while(|line| line.starts_with('|'));
    let mut listed = Vec::new();
    for row in table.skip(2) {
        let cells = Vec::from_iter(row.split('|').skip(1).map(str::trim));
        if !cells[1].starts_with("Yes") {
            listed.push(cells[0].replace(['[', ']'], ""));
        }
    }

    let mut failures = Failures::default();
    for read in &listed {
        let has_cases = ROWS.iter().any(|(first_words, _)| read.starts_with(first_words));
        failures.record(read, same("this row of the manual has cases", has_cases, true));
    }
    for (first_words, _) in ROWS {
        let rows = listed.iter().filter(|read| read.starts_with(first_words)).count();
        failures.record(first_words, same("the manual's rows that start so", rows, 1));
    }
    failures.assert_none();
}

pub(crate) async fn an_unprotected_read_makes_no_dependency(database: Database) {
    let kind = database.kind();
    let routines: &[&str] = if kind.is_postgres() { &POSTGRES_ROUTINES } else { &MYSQL_ROUTINES };
    let (fixture, mut direct) = Fixture::on(database, &[&TABLES, routines].concat(), COUNTER).await;
    let section = Section::of(&fixture.database, &format!("local_writes = \"pass\"\n{COUNTER}"));
    let passing_proxy = Proxy::serving(Some(&fixture.coordinator), &[section]).unwrap();

    let mut failures = Failures::default();
    for (first_words, reads) in ROWS {
        for read in reads.iter().filter(|read| read.servers.include(kind)) {
            let description = format!("{first_words}: {}", read.script);
            if !selection::includes(&description) {
                continue;
            }
            let port = match read.route {
                Route::Usual => fixture.port(1),
                Route::LocalWritesPass => passing_proxy.port(kind),
            };
            direct.must("DELETE FROM report").await;
            failures.record(&description, Box::pin(read.check_no_dependency(&fixture, port)).await);
            direct.must("DELETE FROM report").await;
            failures.record(
                format!("the remedy for {description}"),
                Box::pin(read.check_remedy(&fixture, port)).await,
            );
        }
    }
    failures.assert_none();
}

impl Read {
    async fn check_no_dependency(self, fixture: &Fixture, port: u16) -> Checked {
        let mut reader = Client::open(fixture.kind, port).await;
        reader.set_lock_wait(wait::SHORT_LOCK_WAIT_MS).await;
        let mut writer = fixture.writer(self.change).await;
        let stored = fixture.without_wait(&writer, read_and_store(&mut reader, self.script)).await;
        roll_back(&mut writer).await?;
        same("the value that it has read", stored?.as_str(), self.changed_value)
    }

    /// The transaction must wait. After the rollback it fails, or has not seen the change.
    async fn check_remedy(self, fixture: &Fixture, port: u16) -> Checked {
        let mut reader = Client::open(fixture.kind, port).await;
        let script = match self.remedy {
            Remedy::Untested => return Ok(()),
            Remedy::Statement(statement) => statement,
            Remedy::GlobalStatement(statement) => {
                reader.begin_global().await;
                statement
            }
            Remedy::ReadCommitted => {
                reader.must(&set_read_committed(fixture.kind)).await;
                self.script
            }
        };
        let mut writer = fixture.writer(self.change).await;
        let stored = fixture.once_waiting(&mut writer, read_and_store(&mut reader, script), roll_back).await;
        // A reader that has not waited leaves the writer undecided.
        roll_back(&mut writer).await?;
        reader.decide(false).await?;
        match stored? {
            Ok(value) => same("it has stored the undone value", value == self.changed_value, false),
            Err(error) if is_retryable(&error) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

/// Runs the script and a write in one transaction. Returns the last value that the script has read.
async fn read_and_store(reader: &mut Client, script: &str) -> Checked<String> {
    reader.must("BEGIN").await;
    let mut values = reader.run(script).await?.rows.concat();
    reader.run(&format!("{STORE} | COMMIT")).await?;
    commit_globally(reader).await?;
    values.pop().ok_or_else(|| "it has found no row".to_owned())
}

fn set_read_committed(kind: Kind) -> String {
    let setting = if kind.is_postgres() { "atone.isolation" } else { "@atone_isolation" };
    format!("SET {setting} = 'read_committed'")
}
