//! The ways in which rows reach a client.
//!
//! Each read returns row 2 of its table, and not row 3. It runs beside an undecided change of each, which is rolled back once the read
//! waits or has ended. It must not show the change, and must not fail.
//! The scripts are those of `atone_tests::{mysql, postgres}::script`.

use super::connection::Connection;
use super::fixture::{Fixture, IMPATIENT_READS, commit_globally, roll_back};
use crate::undecided_rows::client::Client;
use crate::undecided_rows::{Checked, Failures, same};
use atone_tests::mysql::raw::Capabilities;
use atone_tests::servers::{Database, Kind};
use atone_tests::tier;

const TABLES: [&str; 6] = [
    "CREATE TABLE product (id INT PRIMARY KEY, shelf INT, label VARCHAR(20), successor INT)",
    "INSERT INTO product VALUES (1, 1, 'old', 2), (2, 1, 'old', NULL), (3, 2, 'old', NULL)",
    // Row 3 shares each part of its key with a returned row.
    "CREATE TABLE stock (depot SMALLINT, article BIGINT, id INT, shelf INT, label VARCHAR(20), PRIMARY KEY (depot, article))",
    "INSERT INTO stock VALUES (1, -5, 1, 1, 'old'), (2, -6, 2, 1, 'old'), (1, -6, 3, 2, 'old')",
    "CREATE TABLE report (id INT PRIMARY KEY, total INT)",
    "INSERT INTO report VALUES (1, 0)",
];
const MYSQL_OBJECTS: [&str; 3] = [
    "CREATE TABLE parted (id INT PRIMARY KEY, shelf INT, label VARCHAR(20)) PARTITION BY HASH (id) PARTITIONS 2",
    "CREATE PROCEDURE on_shelf(wanted INT) BEGIN SELECT 1; SELECT * FROM product WHERE shelf = wanted; END",
    FILL_PARTITIONS,
];
const POSTGRES_OBJECTS: [&str; 5] = [
    "CREATE TABLE parted (id INT PRIMARY KEY, shelf INT, label VARCHAR(20)) PARTITION BY RANGE (id)",
    "CREATE TABLE low PARTITION OF parted FOR VALUES FROM (0) TO (2)",
    // Its columns have other numbers than the parent's.
    "CREATE TABLE high (label VARCHAR(20), shelf INT, id INT NOT NULL)",
    "ALTER TABLE parted ATTACH PARTITION high DEFAULT",
    FILL_PARTITIONS,
];
const FILL_PARTITIONS: &str = "INSERT INTO parted SELECT id, shelf, label FROM product";
/// The label that the writer sets. It has the same bytes in text and binary rows.
const NEW_LABEL: &str = "undecided";

#[derive(Clone, Copy, Debug)]
struct Read {
    /// The table that the writer names.
    table: &'static str,
    /// The script that runs before the writer's change.
    before: &'static str,
    script: &'static str,
    /// Whether a global transaction may run it.
    may_be_global: bool,
}

impl Read {
    const fn of(table: &'static str, script: &'static str) -> Self {
        Self { table, before: "", script, may_be_global: true }
    }

    const fn after(self, before: &'static str) -> Self {
        Self { before, ..self }
    }

    const fn only_local(self) -> Self {
        Self { may_be_global: false, ..self }
    }
}

const COMMON_READS: &[Read] = &[
    Read::of("parted", "Q SELECT * FROM parted WHERE shelf = 1"),
    // Self-joins, with the changed row on either side.
    Read::of(
        "product",
        "Q SELECT a.id, a.label, b.id, b.label FROM product a JOIN product b ON b.id = a.successor",
    ),
    Read::of("product", "Q SELECT b.*, a.* FROM product a JOIN product b ON b.id = a.successor"),
    // Composite keys: returned, partly fixed by the condition, and in a self-join.
    Read::of("stock", "Q SELECT label, article, depot FROM stock WHERE shelf = 1"),
    Read::of("stock", "Q SELECT article, label FROM stock WHERE depot = 2"),
    Read::of("stock", "Q SELECT a.*, b.* FROM stock a JOIN stock b ON b.id = a.id + 1 AND b.shelf = a.shelf"),
    Read::of("product", "Q SELECT label FROM product WHERE shelf = 1 AND CURRENT_DATE > '2020-01-01'"),
    // The changed row comes after more than 1 MiB.
    Read::of("product", "Q SELECT REPEAT('x', 700000), id, label FROM product WHERE shelf = 1 ORDER BY id"),
    Read::of("product", "Q SELECT 1; SELECT * FROM product WHERE shelf = 1").only_local(),
];
/// MariaDB lacks this clause.
const UNLOCKED_TABLE: Read = Read::of(
    "product",
    "Q SELECT r.id, p.id, p.label FROM report r JOIN product p ON p.shelf = r.id FOR UPDATE OF r",
);

const MYSQL_PREPARE: &str =
    "P s SELECT successor, label, id FROM product WHERE shelf = ? ORDER BY id \n E s 9";
const MYSQL_READS: &[Read] = &[
    Read::of("product", "A s 9 \n A s 1 \n A s 9").after(MYSQL_PREPARE),
    Read::of(
        "stock",
        "P s SELECT NULL, NOW(), 1.5e0, label, article, depot FROM stock WHERE shelf = ? \n E s 1",
    ),
    Read::of("product", "O s 1 \n F s 1 \n Q SELECT 1 \n F s 1").after(MYSQL_PREPARE),
    Read::of("product", "Q SELECT * FROM product ORDER BY id LIMIT 2"),
    Read::of("product", "Q CALL on_shelf(1)"),
    Read::of("product", "P s CALL on_shelf(?) \n E s 1"),
    Read::of("product", "Q COMMIT \n Q EXECUTE s \n Q BEGIN")
        .after("Q PREPARE s FROM 'SELECT * FROM product WHERE shelf = 1'")
        .only_local(),
];

const NEVER_DESCRIBED: &str =
    "P s SELECT successor, label, id FROM product WHERE shelf = $1 ORDER BY id \n B - s 9 \n E - \n S";
const ONCE_DESCRIBED: &str =
    "P s SELECT * FROM product WHERE shelf = $1 ORDER BY id \n D S s \n B - s 9 \n E - \n S";
const POSTGRES_READS: &[Read] = &[
    Read::of("product", "B - s 9 \n E - \n S \n B - s 1 \n E - \n S").after(NEVER_DESCRIBED),
    Read::of("product", "B - s 9 \n E - \n B - s 1 > 1 \n E - \n B - s 9 \n E - \n S").after(ONCE_DESCRIBED),
    Read::of(
        "stock",
        "P - SELECT label, article, depot FROM stock WHERE shelf = $1 \n B - - 1 > 0 1 0 \n E - \n S",
    ),
    // The name of a described statement gets another text.
    Read::of(
        "product",
        "C S s \n P s SELECT shelf, label, id FROM product WHERE shelf = 1 \n B - s \n E - \n S",
    )
    .after(ONCE_DESCRIBED),
    // Row limits and cursors.
    Read::of("product", "B p s 1 \n E p 1 \n S \n Q SELECT 1 \n E p 1 \n S").after(NEVER_DESCRIBED),
    Read::of("product", "P - SELECT * FROM product ORDER BY id \n B - - \n D P - \n E - 2 \n S"),
    Read::of(
        "product",
        "Q DECLARE c CURSOR FOR SELECT * FROM product WHERE shelf = 1 ORDER BY id \n Q FETCH 1 FROM c \n Q FETCH 1 FROM c",
    ),
    Read::of(
        "product",
        "Q DECLARE c BINARY CURSOR FOR SELECT * FROM product WHERE shelf = 1 ORDER BY id \n Q FETCH 2 FROM c",
    ),
    Read::of(
        "product",
        "Q DECLARE c CURSOR FOR SELECT * FROM product WHERE shelf = 1 ORDER BY id \n P - FETCH 2 FROM c \n B - - \n E - \n S",
    ),
    Read::of("product", "Q EXECUTE s(1)").after("Q PREPARE s(int) AS SELECT * FROM product WHERE shelf = $1"),
    // One names the partition, and the other its parent.
    Read::of("parted", "Q SELECT * FROM high WHERE shelf = 1"),
    Read::of("high", "Q SELECT * FROM parted WHERE shelf = 1"),
];

pub(crate) async fn a_row_is_committed_however_it_arrives(kind: Kind) {
    let objects: &[&str] = if kind.is_postgres() { &POSTGRES_OBJECTS } else { &MYSQL_OBJECTS };
    let (fixture, mut direct) =
        Fixture::on(Database::lease(kind).unwrap(), &[&TABLES[..], objects].concat(), IMPATIENT_READS).await;
    let mut reads = [COMMON_READS, if kind.is_postgres() { POSTGRES_READS } else { MYSQL_READS }].concat();
    if kind != Kind::Maria {
        reads.push(UNLOCKED_TABLE);
    }
    let mut failures = Failures::default();
    for (number, read) in reads.into_iter().enumerate() {
        let scopes: &[bool] = if read.may_be_global { &[false, true] } else { &[false] };
        for is_global in tier::sample(&[number % 2 == 1], scopes) {
            for is_returned in [true, false] {
                let case = Case { read, is_global, is_returned };
                failures.record(format!("{case:?}"), Box::pin(case.check(&fixture, &mut direct)).await);
            }
        }
    }
    failures.assert_none();
}

#[derive(Debug)]
struct Case {
    read: Read,
    is_global: bool,
    /// Whether the read returns the changed row.
    is_returned: bool,
}

impl Case {
    async fn check(&self, fixture: &Fixture, direct: &mut Client) -> Checked {
        direct.must("UPDATE report SET total = 0").await;
        // This connection begins and decides the reader's global transaction.
        let mut initiator = fixture.client(1).await;
        if self.is_global {
            initiator.begin_global().await;
        }
        let xid = initiator.xid.clone();
        let capabilities = if self.is_global { Capabilities::New } else { Capabilities::Old };
        let mut reader = Connection::open(fixture, capabilities).await;
        reader.play(self.read.before, xid.as_deref()).await?;

        let row = if self.is_returned { 2 } else { 3 };
        let mut writer = fixture
            .writer(&format!("UPDATE {} SET label = '{NEW_LABEL}' WHERE id = {row}", self.read.table))
            .await;
        let script = format!("Q BEGIN \n {}", self.read.script);
        let received = fixture.beside(&mut writer, reader.play(&script, xid.as_deref()), roll_back).await?;
        let stored =
            match reader.play("Q UPDATE report SET total = 1 WHERE id = 1 \n Q COMMIT", xid.as_deref()).await
            {
                Ok(_) => commit_globally(&mut initiator).await,
                Err(why) => Err(why),
            };
        reader.play("Q ROLLBACK", None).await?;
        initiator.decide(false).await?;

        let received = received?;
        same(
            "the read shows the old label, and the new one",
            [received.contains("old"), received.contains(NEW_LABEL)],
            [true, false],
        )?;
        stored?;
        same("the stored reports", direct.must("SELECT id FROM report WHERE total = 1").await.len(), 1)
    }
}
