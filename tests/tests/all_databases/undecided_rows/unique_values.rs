//! A write waits for the undecided transaction that has taken or freed its unique value, whatever the index, and for no other.

use super::client::{Client, Variant};
use super::cluster::Cluster;
use super::{Checked, Failures, same};
use atone_tests::servers::Kind;

/// `person` is unique by its address in lower case, `member` among those who have not left, and `booking` by room and day.
fn tables(kind: Kind) -> Vec<&'static str> {
    let common: &[&str] = &[
        "CREATE TABLE person (id int PRIMARY KEY, mail varchar(30))",
        "CREATE TABLE member (id int PRIMARY KEY, mail varchar(30), is_gone int DEFAULT 0)",
        "CREATE TABLE booking (id int PRIMARY KEY, room int, day date, UNIQUE (room, day))",
        "CREATE TABLE duty (id int PRIMARY KEY)",
        "INSERT INTO duty VALUES (1), (2)",
        "CREATE TABLE given (person int, duty int, PRIMARY KEY (person, duty))",
    ];
    let own: &[&str] = match kind {
        Kind::Pg15 | Kind::Pg18 => &[
            "CREATE UNIQUE INDEX one_address ON person (lower(mail))",
            "CREATE UNIQUE INDEX live ON member (mail) WHERE is_gone = 0",
        ],
        Kind::MySql => &[
            "CREATE UNIQUE INDEX one_address ON person ((lower(mail)))",
            "CREATE UNIQUE INDEX live ON member ((IF(is_gone = 0, mail, NULL)))",
        ],
        Kind::Maria => &[
            "ALTER TABLE person ADD folded varchar(30) AS (lower(mail)) VIRTUAL INVISIBLE, ADD UNIQUE one_address (folded)",
            "ALTER TABLE member ADD alive int AS (IF(is_gone = 0, 1, NULL)) VIRTUAL INVISIBLE, ADD UNIQUE live (mail, alive)",
        ],
    };
    [common, own].concat()
}

async fn reset(direct: &mut Client) {
    for table in ["person", "member", "booking", "given"] {
        direct.must(&format!("DELETE FROM {table}")).await;
    }
    direct.must("INSERT INTO person VALUES (1, 'ann')").await;
    direct.must("INSERT INTO member VALUES (1, 'ann', 0), (2, 'bo', 1)").await;
    direct.must("INSERT INTO booking VALUES (1, 7, '2030-05-02')").await;
    direct.must("INSERT INTO given VALUES (1, 1)").await;
}

/// Runs a write, in a block if the variant says so. That block has written before, so the proxy cannot begin it again. Returns the
/// write's count, or the code of its error.
async fn write(cluster: &Cluster, variant: Variant, sql: &str) -> Checked<Result<u64, String>> {
    let mut client = cluster.client(variant).await;
    if variant.block {
        client.run("BEGIN | INSERT INTO given VALUES (99, 99)").await?;
    }
    let written = client.send(sql).await.map(|answer| answer.count).map_err(|(code, _)| code);
    if variant.block {
        client.run(if written.is_ok() { "COMMIT" } else { "ROLLBACK" }).await?;
    }
    client.decide(written.is_ok()).await.map(|()| written)
}

fn duplicate(kind: Kind) -> Result<u64, String> {
    Err(if kind.is_postgres() { "23505" } else { "1062" }.to_owned())
}

/// An undecided change that takes a value, and a write that wants that value.
const TAKEN: [(&str, &str); 6] = [
    ("INSERT INTO person VALUES (5, 'Cy')", "INSERT INTO person VALUES ({6}, {'cY'})"),
    ("INSERT INTO person VALUES (5, 'Cy')", "UPDATE person SET mail = {'CY'} WHERE id = {1}"),
    ("INSERT INTO member (id, mail) VALUES (5, 'cy')", "INSERT INTO member (id, mail) VALUES ({6}, {'cy'})"),
    ("INSERT INTO member (id, mail) VALUES (5, 'bo')", "UPDATE member SET is_gone = {0} WHERE id = {2}"),
    (
        "INSERT INTO booking VALUES (5, 7, '2030-05-01')",
        "INSERT INTO booking VALUES ({6}, {7}, '2030-05-01')",
    ),
    (
        "INSERT INTO booking VALUES (5, 7, '2030-05-01')",
        "UPDATE booking SET day = '2030-05-01' WHERE id = {1}",
    ),
];

pub(crate) async fn a_write_waits_for_the_holder_of_its_unique_value(kind: Kind) {
    let (cluster, mut direct) = Cluster::start(kind, &tables(kind)).await;
    let mut failures = Failures::default();
    let taken = TAKEN
        .into_iter()
        .flat_map(|(held, sql)| [(held, sql, false, Ok(1)), (held, sql, true, duplicate(kind))]);
    let (leave, join) =
        ("UPDATE member SET is_gone = 1 WHERE id = 1", "INSERT INTO member (id, mail) VALUES ({6}, {'ann'})");
    let freed = [(leave, join, false, duplicate(kind)), (leave, join, true, Ok(1))];
    for (number, (held, sql, commits, expected)) in taken.chain(freed).enumerate() {
        for variant in Variant::of_case(number) {
            reset(&mut direct).await;
            let holder = cluster.holding(held).await;
            let seen = cluster.beside(holder, commits, write(&cluster, variant, sql)).await;
            let checked = seen
                .and_then(|seen| same("the result, and whether it waited", seen, (expected.clone(), true)));
            failures.record(format!("{held} || {sql}, commits: {commits}, {variant:?}"), checked);
        }
    }
    failures.assert_none();
}

/// The proxy cannot compute these values beforehand, so only the check of the error finds their holder.
pub(crate) async fn a_duplicate_key_error_stands_only_if_the_existing_row_does(kind: Kind) {
    let (cluster, mut direct) = Cluster::start(kind, &tables(kind)).await;
    let mut failures = Failures::default();
    let insert = |mail: &str| format!("INSERT INTO person VALUES (6, reverse('{mail}'))");
    for global in [false, true] {
        let variant = Variant { global, ..Variant::default() };
        for (commits, expected) in [(false, Ok(1)), (true, duplicate(kind))] {
            reset(&mut direct).await;
            let holder = cluster.holding("INSERT INTO person VALUES (5, 'cy')").await;
            let seen = cluster.beside(holder, commits, write(&cluster, variant, &insert("yC"))).await;
            let checked =
                seen.and_then(|seen| same("the result, and whether it waited", seen, (expected, true)));
            failures.record(format!("commits: {commits}, {variant:?}"), checked);
        }

        reset(&mut direct).await;
        let mut holder = cluster.holding("INSERT INTO person VALUES (5, 'cy')").await;
        let seen = cluster.without_wait(write(&cluster, variant, &insert("nnA"))).await;
        failures.record(
            format!("a committed row, {variant:?}"),
            seen.and_then(|seen| same("the result", seen, duplicate(kind))),
        );
        holder.decide(false).await.unwrap();
    }
    failures.assert_none();
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_skipped_insert_waits_only_for_the_row_that_it_has_met() {
    let (cluster, mut direct) = Cluster::start(Kind::Pg15, &tables(Kind::Pg15)).await;
    let mut failures = Failures::default();
    // Each insert skips a committed row and adds one. The first change concerns neither, and the second takes the new row's value.
    let cases = [
        (
            "INSERT INTO person VALUES ({6}, {'ANN'}), ({7}, {'Cy'}) ON CONFLICT DO NOTHING",
            ["INSERT INTO person VALUES (5, 'di')", "INSERT INTO person VALUES (5, 'cy')"],
        ),
        (
            "INSERT INTO person VALUES ({6}, {'ANN'}), ({7}, {'Cy'}) ON CONFLICT (lower(mail)) DO NOTHING",
            ["INSERT INTO person VALUES (5, 'di')", "INSERT INTO person VALUES (5, 'cy')"],
        ),
        (
            "INSERT INTO member (id, mail) VALUES ({6}, {'ann'}), ({7}, {'bo'}) ON CONFLICT (mail) WHERE is_gone = 0 DO NOTHING",
            ["INSERT INTO member VALUES (5, 'di', 0)", "UPDATE member SET is_gone = 0 WHERE id = 2"],
        ),
        (
            "INSERT INTO given SELECT {1}, id FROM duty ON CONFLICT DO NOTHING",
            ["INSERT INTO given VALUES (2, 2)", "INSERT INTO given VALUES (1, 2)"],
        ),
        (
            "INSERT INTO given SELECT 1, k FROM (VALUES (1), (2)) v (k) ORDER BY k ON CONFLICT DO NOTHING",
            ["INSERT INTO given VALUES (2, 2)", "INSERT INTO given VALUES (1, 2)"],
        ),
    ];
    for (number, (sql, [other, rival])) in cases.into_iter().enumerate() {
        for variant in Variant::of_case(number) {
            for (held, waits) in [(other, false), (rival, true)] {
                reset(&mut direct).await;
                let holder = cluster.holding(held).await;
                let seen = cluster.beside(holder, false, write(&cluster, variant, sql)).await;
                let checked =
                    seen.and_then(|seen| same("the result, and whether it waited", seen, (Ok(1), waits)));
                failures.record(format!("{held} || {sql}, {variant:?}"), checked);
            }
        }
    }
    failures.assert_none();
}

/// Neither insert has reserved the value that it skips. The proxy cannot compute the first, and the table has no undecided rows
/// when the second begins.
#[tokio::test]
#[ignore = "extended tier"]
async fn insert_ignore_does_not_skip_a_computed_value_that_is_undone() {
    let kind = Kind::MySql;
    let (cluster, mut direct) = Cluster::start(kind, &tables(kind)).await;
    let mut failures = Failures::default();
    for (global, commits, count) in [(false, false, 1), (false, true, 0), (true, false, 1), (true, true, 0)] {
        let variant = Variant { global, ..Variant::default() };
        reset(&mut direct).await;
        let holder = cluster.holding("INSERT INTO person VALUES (5, 'cy')").await;
        let sql = "INSERT IGNORE INTO person VALUES (6, left(concat('Cy', uuid()), 2))";
        let seen = cluster.beside(holder, commits, write(&cluster, variant, sql)).await;
        let checked =
            seen.and_then(|seen| same("the result, and whether it waited", seen, (Ok(count), true)));
        failures.record(format!("an unknown value, commits: {commits}, {variant:?}"), checked);

        reset(&mut direct).await;
        let mut holder = cluster.holding("BEGIN | INSERT INTO person VALUES (5, 'cy')").await;
        let sql = "INSERT IGNORE INTO person VALUES (6, 'Cy')";
        let mut insert = Box::pin(write(&cluster, variant, sql));
        let is_running =
            format!("SELECT 1 FROM information_schema.processlist WHERE info LIKE '{}%'", &sql[..25]);
        let blocked = async {
            while direct.must(&is_running).await.is_empty() {
                tokio::time::sleep(std::time::Duration::from_millis(10)).await;
            }
        };
        tokio::select! {
            early = &mut insert => panic!("the insert has not waited for the open branch: {early:?}"),
            () = blocked => {}
        }
        holder.must("COMMIT").await;
        let seen = cluster.beside(holder, commits, insert).await;
        let checked =
            seen.and_then(|seen| same("the result, and whether it waited", seen, (Ok(count), true)));
        failures.record(format!("an open branch, commits: {commits}, {variant:?}"), checked);
    }

    // A statement that has skipped nothing waits for nobody.
    reset(&mut direct).await;
    let mut holder = cluster.holding("INSERT INTO person VALUES (5, 'cy')").await;
    for (block, sql) in [
        (false, "INSERT IGNORE INTO person VALUES (6, left(concat('di', uuid()), 2))"),
        (true, "INSERT IGNORE INTO person VALUES (7, left(concat('ed', uuid()), 2))"),
    ] {
        let seen = cluster.without_wait(write(&cluster, Variant { block, ..Variant::default() }, sql)).await;
        failures.record(sql.to_owned(), seen.and_then(|seen| same("the result", seen, Ok(1))));
    }
    holder.decide(false).await.unwrap();
    failures.assert_none();
}
