//! Reads that the server answers from before images. `histories` has the generated test of their results.

use super::client::Client;
use super::loads::fixture::{Fixture, commit_globally, is_retryable, roll_back};
use atone_tests::servers::{Database, Kind, database::SERVICE};
use atone_tests::{session::Session, tier};

const TABLES: [&str; 4] = [
    "CREATE TABLE bill (id int PRIMARY KEY, due int, note int)",
    "INSERT INTO bill VALUES (1, 10, 0), (2, 20, 0)",
    "CREATE VIEW debt AS SELECT SUM(due) AS due FROM bill",
    "CREATE VIEW debt_twice AS SELECT due * 2 AS due FROM debt",
];
const RAISE: &str = "UPDATE bill SET due = 99 WHERE id = 1";
const LOAD: &str = "SELECT due, note FROM bill WHERE id = 1";
const SAVE: &str = "UPDATE bill SET due = 11, note = 1 WHERE id = 1";

async fn start(kind: Kind, read_wait_ms: u32) -> (Fixture, Client) {
    let keys = format!("read_wait_ms = {read_wait_ms}");
    Fixture::on(Database::lease(kind).unwrap(), &TABLES, &keys).await
}

pub(crate) async fn a_read_sees_a_commit_that_comes_within_its_wait(kind: Kind) {
    let (fixture, _) = start(kind, 600_000).await;
    let mut reader = fixture.client(1).await;
    let mut writer = fixture.writer(RAISE).await;
    let other_column = fixture.without_wait(&writer, reader.run("SELECT note FROM bill ORDER BY id")).await;
    assert_eq!(other_column.unwrap().rows, [["0"], ["0"]]);

    let read = fixture.once_waiting(&mut writer, reader.run(LOAD), commit_globally).await.unwrap();
    assert_eq!(read.unwrap().rows, [["99", "0"]]);
}

/// Only some servers have these functions built in.
pub(crate) async fn a_read_with_a_function_of_its_server_uses_images(kind: Kind) {
    let (fixture, _) = start(kind, 0).await;
    let mut reader = fixture.client(1).await;
    let writer = fixture.writer(RAISE).await;
    let zeros: &[&str] = match kind {
        Kind::Maria => &["SLEEP(0)"],
        Kind::MySql => &["SLEEP(0)", "ISNULL(UUID_TO_BIN(UUID()))"],
        Kind::Pg15 | Kind::Pg18 => &["0 FROM pg_sleep(0)"],
    };
    for zero in zeros {
        for table in ["bill", "debt"] {
            let read = format!("SELECT SUM(due) + (SELECT {zero}) FROM {table}");
            assert_eq!(
                fixture.without_wait(&writer, reader.run(&read)).await.unwrap().rows,
                [["30"]],
                "{read}"
            );
        }
    }
}

/// The view shows one table, and only its condition reads the changed one.
pub(crate) async fn a_subquery_in_a_views_condition_reads_committed_rows(kind: Kind) {
    let conditions = [
        "id IN (SELECT id FROM bill WHERE due < 50)",
        "EXISTS (SELECT 1 FROM bill WHERE bill.id = payer.id AND due < 50)",
        "(SELECT SUM(due) FROM bill) < 50",
        "(SELECT due FROM debt) < 50",
    ];
    let views = conditions.iter().enumerate();
    let views = Vec::from_iter(views.map(|(number, condition)| {
        format!("CREATE VIEW solvent_{number} AS SELECT id FROM payer WHERE {condition}")
    }));
    let payers = ["CREATE TABLE payer (id int PRIMARY KEY)", "INSERT INTO payer VALUES (1), (2)"];
    let tables = Vec::from_iter(TABLES.into_iter().chain(payers).chain(views.iter().map(String::as_str)));
    let (fixture, _) = Fixture::on(Database::lease(kind).unwrap(), &tables, "read_wait_ms = 600000").await;
    let mut reader = fixture.client(1).await;
    for (number, condition) in conditions.iter().enumerate() {
        let mut writer = fixture.writer(RAISE).await;
        let read = format!("SELECT id FROM solvent_{number} ORDER BY id");
        let answer = fixture.once_waiting(&mut writer, reader.run(&read), roll_back).await.expect(condition);
        assert_eq!(answer.unwrap().rows, [["1"], ["2"]], "{condition}");
    }
}

pub(crate) async fn two_writers_read_each_others_rows_without_a_deadlock(kind: Kind) {
    let (fixture, _) = start(kind, 600_000).await;
    let mut one = fixture.writer("INSERT INTO bill VALUES (3, 30, 0)").await;
    let mut other = fixture.writer("DELETE FROM bill WHERE id = 2").await;
    let sum_and_roll_back = async |client: &mut Client| {
        let sum = client.run("SELECT SUM(due) FROM bill").await;
        roll_back(client).await.unwrap();
        sum.unwrap().rows.concat()
    };
    let sums = tokio::join!(sum_and_roll_back(&mut one), sum_and_roll_back(&mut other));
    assert_eq!([sums.0, sums.1], [["60"], ["10"]]);
}

pub(crate) async fn a_stale_read_does_not_overwrite_a_commit(kind: Kind) {
    let (fixture, mut direct) = start(kind, 0).await;
    // What the reader does between the writer's decision and the save, whether the writer commits, and whether the save fails.
    for (between, commits, fails) in [
        (
            "UPDATE bill SET due = due + 1 WHERE id = 1 | UPDATE bill SET note = 5 WHERE id = 1 | UPDATE bill SET due = 5 WHERE id = 2",
            true,
            true,
        ),
        ("SELECT note FROM bill WHERE id = 1 | SELECT due FROM bill WHERE id = 2", true, true),
        (LOAD, true, false),
        ("SELECT 1", false, false),
    ] {
        direct.must("UPDATE bill SET due = 10, note = 0").await;
        let mut reader = fixture.client(1).await;
        let mut writer = fixture.writer(RAISE).await;
        assert_eq!(reader.must(LOAD).await, [["10", "0"]]);
        writer.decide(commits).await.unwrap();
        reader.run(between).await.unwrap();
        if fails {
            let error = reader.run(SAVE).await.unwrap_err();
            assert!(is_retryable(&error) && error.contains("may overwrite"), "{between}: {error}");
            assert_ne!(direct.must(LOAD).await, [["11", "1"]]);
        }
        reader.run(SAVE).await.unwrap();
    }
}

pub(crate) async fn a_stale_read_fails_a_save_on_another_connection_of_its_transaction(kind: Kind) {
    let (fixture, _) = start(kind, 0).await;
    let (mut reader, mut saver) = (fixture.client(1).await, fixture.client(1).await);
    let mut writer = fixture.writer(RAISE).await;
    reader.begin_global().await;
    assert_eq!(reader.run(LOAD).await.unwrap().rows, [["10", "0"]]);
    writer.decide(true).await.unwrap();
    saver.xid = reader.xid.clone();
    let error = saver.run(SAVE).await.unwrap_err();
    assert!(error.contains("may overwrite"), "{error}");
}

pub(crate) async fn a_failed_wait_says_why_images_did_not_serve(kind: Kind) {
    let (fixture, _) = start(kind, 0).await;
    let mut reader = fixture.client(1).await;
    reader.set_lock_wait(200).await;
    let mut writer = fixture.writer(RAISE).await;
    let error = reader.run("WITH one AS (SELECT 1) SELECT due FROM debt").await.unwrap_err();
    assert!(
        error.contains("is locked by global transaction") && error.contains("because it may use a view"),
        "{error}"
    );
    roll_back(&mut writer).await.unwrap();
}

/// An account that may read only the view must wait, because the expanded read would have its own privileges.
pub(crate) async fn a_view_is_expanded_for_an_account_that_may_read_its_tables(kind: Kind) {
    let (fixture, _) = start(kind, 0).await;
    let open =
        async |account, port| Client::over(Session::open_as(account, kind, port, "shop").await.unwrap());
    let account = match kind.is_postgres() {
        true => {
            "CREATE ROLE auditor LOGIN PASSWORD 'secret' | GRANT USAGE ON SCHEMA shop TO auditor | GRANT SELECT ON debt TO auditor"
        }
        false => {
            "CREATE USER auditor IDENTIFIED BY 'secret' | GRANT SELECT, SHOW VIEW ON shop.debt TO auditor"
        }
    };
    open(SERVICE, fixture.database.port()).await.run(account).await.unwrap();
    let mut writer = fixture.writer(RAISE).await;

    let mut reader = fixture.client(1).await;
    for script in [
        "SELECT due FROM debt_twice",
        "BEGIN | UPDATE bill SET note = 1 WHERE id = 2 | SELECT d.due * 2 FROM debt d",
    ] {
        let answer = fixture.without_wait(&writer, reader.run(script)).await;
        assert_eq!(answer.unwrap().rows, [["60"]], "{script}");
    }
    reader.must("ROLLBACK").await;

    let mut auditor = open(("auditor", "secret"), fixture.port(1)).await;
    let answer = fixture.once_waiting(&mut writer, auditor.run("SELECT due FROM debt"), roll_back).await;
    assert_eq!(answer.unwrap().unwrap().rows, [["30"]]);
}

pub(crate) async fn a_temporary_table_gets_no_image_of_its_namesake(kind: Kind) {
    let (fixture, _) = start(kind, 0).await;
    let mut reader = fixture.client(1).await;
    reader.must("CREATE TEMPORARY TABLE bill (id int PRIMARY KEY, due int, note int)").await;
    reader.must("INSERT INTO bill VALUES (1, 7, 7)").await;
    let mut writer = fixture.writer(RAISE).await;
    let read = fixture.beside(&mut writer, reader.run(LOAD), roll_back).await.unwrap();
    assert_eq!(read.unwrap().rows, [["7", "7"]]);
}

/// MySQL has the images in the statement's text, which the account could see in the process list.
#[tokio::test]
async fn the_server_gets_no_image_of_a_column_that_the_account_may_not_read() {
    let kind = Kind::Maria;
    let (fixture, _) = start(kind, 0).await;
    let open =
        async |account, port| Client::over(Session::open_as(account, kind, port, "shop").await.unwrap());
    let mut admin = open(SERVICE, fixture.database.port()).await;
    admin.run("CREATE USER image_clerk IDENTIFIED BY 'secret' | GRANT SELECT (id, note) ON shop.bill TO image_clerk").await.unwrap();
    let mut clerk = open(("image_clerk", "secret"), fixture.port(1)).await;
    clerk.set_lock_wait(200).await;
    let mut writer = fixture.writer("UPDATE bill SET due = 99, note = 1 WHERE id = 1").await;
    assert_eq!(clerk.must("SELECT note FROM bill WHERE id = 1").await, [["0"]]);
    let error = clerk.run("SELECT note AS due FROM bill WHERE id = 1").await.unwrap_err();
    assert!(error.contains("because its account may not read"), "{error}");
    roll_back(&mut writer).await.unwrap();
}

/// Tries the collations of the server's catalog, each in a column whose rows are deleted or changed.
async fn text_from_an_image_compares_in_its_columns_collation(kind: Kind) {
    const COLLATIONS: &str = "SELECT COLLATION_NAME FROM information_schema.COLLATIONS \
        WHERE CHARACTER_SET_NAME IN ('utf8mb4', 'utf8mb3', 'latin1') ORDER BY COLLATION_NAME LIKE '%bin' DESC, CRC32(COLLATION_NAME)";
    const CONDITIONS: [&str; 7] = [
        "s <> 'A'",
        "s = 'ss'",
        "s < 'a'",
        "s IN ('a')",
        "s NOT LIKE 'b'",
        "s NOT IN ('b', 's')",
        "s = UPPER(s)",
    ];
    let (fixture, mut direct) = start(kind, 0).await;
    let mut reader = fixture.client(1).await;
    let collations = direct.must(COLLATIONS).await.concat();
    for (number, collation) in collations.iter().take(tier::pick(10, usize::MAX)).enumerate() {
        let table = format!("word{number}");
        reader
            .must(&format!("CREATE TABLE {table} (id int PRIMARY KEY, s varchar(9) COLLATE {collation})"))
            .await;
        reader
            .must(&format!(
                "INSERT INTO {table} VALUES (1, 'a'), (2, '\u{df}'), (3, 'B'), (4, NULL), (5, 'z')"
            ))
            .await;
        let reads =
            CONDITIONS.map(|condition| format!("SELECT id, s FROM {table} WHERE {condition} ORDER BY s, id"));
        let changes =
            [format!("DELETE FROM {table} WHERE id < 5"), format!("UPDATE {table} SET s = 'y' WHERE id < 5")];
        for (change, own) in
            changes.iter().flat_map(|change| ["general_ci", "unicode_520_ci"].map(|own| (change, own)))
        {
            reader.must(&format!("SET NAMES utf8mb4 COLLATE utf8mb4_{own}")).await;
            let mut committed = Vec::new();
            for read in &reads {
                committed.push(reader.must(read).await);
            }
            let mut writer = fixture.writer(change).await;
            for (read, committed) in reads.iter().zip(committed) {
                let answer = fixture.without_wait(&writer, reader.run(read)).await.map(|answer| answer.rows);
                assert_eq!(
                    answer,
                    Ok(committed),
                    "{read}, in {collation} and a session of {own}, beside {change}"
                );
            }
            roll_back(&mut writer).await.unwrap();
        }
    }
}

#[tokio::test]
async fn collations_on_mariadb() {
    text_from_an_image_compares_in_its_columns_collation(Kind::Maria).await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn collations_on_mysql() {
    text_from_an_image_compares_in_its_columns_collation(Kind::MySql).await;
}

/// A BIGINT column converts a fraction to an integer, but an expression of that type is converted to a double.
#[tokio::test]
async fn a_bigint_compares_as_its_column_wherever_the_literal_stands() {
    let (fixture, _) = start(Kind::Maria, 0).await;
    let mut reader = fixture.client(1).await;
    reader.must("CREATE TABLE big (id int PRIMARY KEY, n bigint)").await;
    reader.must("INSERT INTO big VALUES (1, 9007199254740993)").await;
    for literal in ["9007199254740993e0", "9007199254740992.0", "'9007199254740992'"] {
        for condition in ["# < n", "n > #", "(# < n)", "NOT # >= n", "n NOT BETWEEN 0 AND #"] {
            let read = format!("SELECT id FROM big WHERE {}", condition.replace('#', literal));
            let committed = reader.must(&read).await;
            let mut writer = fixture.writer("DELETE FROM big").await;
            let answer = fixture.beside(&mut writer, reader.run(&read), roll_back).await.unwrap();
            assert_eq!(answer.unwrap().rows, committed, "{read}");
        }
    }
}

/// Beside many undecided rows, MySQL's query first tests whether a row may be one of them.
async fn many_images_are_found_by_each_kind_of_key(kind: Kind) {
    let keys = [
        ("k int", "k", "i - 9"),
        ("k bigint unsigned", "k", "18446744073709551500 + i"),
        ("k varchar(9) COLLATE utf8mb4_general_ci", "k", "CONCAT('É', i)"),
        ("k varchar(9) COLLATE utf8mb4_bin", "k", "CONCAT(IF(i % 2, 'a', 'A'), i DIV 2)"),
        ("k char(9) CHARACTER SET latin1", "k", "CONCAT('é', i)"),
        ("k binary(4)", "k", "i"),
        ("k decimal(4, 2)", "k", "i / 4"),
        ("k int", "k, i", "i % 4"),
    ];
    let (fixture, _) = start(kind, 0).await;
    let mut reader = fixture.client(1).await;
    for (number, (column, key, value)) in keys.into_iter().enumerate() {
        let table = format!("keyed{number}");
        let numbers = |first: usize, last: usize| {
            format!(
                "WITH RECURSIVE r AS (SELECT {first} AS i UNION ALL SELECT i + 1 FROM r WHERE i < {last})"
            )
        };
        let insert =
            |first, last| format!("INSERT INTO {table} {} SELECT {value}, i, i FROM r", numbers(first, last));
        reader.must(&format!("CREATE TABLE {table} ({column}, i int, n int, PRIMARY KEY ({key}))")).await;
        reader.must(&insert(1, 30)).await;
        let reads =
            [format!("SELECT SUM(n), COUNT(*) FROM {table}"), format!("SELECT i, n FROM {table} ORDER BY i")];
        let changes = [
            format!("UPDATE {table} SET n = NULLIF(0, i % 2) WHERE i % 3 = 0"),
            format!("DELETE FROM {table} WHERE i % 3 = 0"),
            insert(31, 40),
        ];
        for change in changes {
            let committed = [reader.must(&reads[0]).await, reader.must(&reads[1]).await];
            let mut writer = fixture.writer(&change).await;
            for (read, committed) in reads.iter().zip(committed) {
                let answer = fixture.without_wait(&writer, reader.run(read)).await.map(|answer| answer.rows);
                assert_eq!(answer, Ok(committed), "{read} beside {change}");
            }
            roll_back(&mut writer).await.unwrap();
        }
    }
}

#[tokio::test]
async fn many_images_on_mariadb() {
    many_images_are_found_by_each_kind_of_key(Kind::Maria).await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn many_images_on_mysql() {
    many_images_are_found_by_each_kind_of_key(Kind::MySql).await;
}

/// A column must keep its type although an image has NULL in it. Otherwise the other rows' values lose digits, or become negative.
async fn an_image_with_null_leaves_a_column_unsigned(kind: Kind) {
    let tables = [
        "CREATE TABLE meter (id int PRIMARY KEY, big bigint unsigned, small int unsigned, tiny tinyint unsigned)",
        "INSERT INTO meter VALUES (1, 9007199254740993, 0, 0), (2, NULL, NULL, NULL)",
    ];
    let (fixture, _) = Fixture::on(Database::lease(kind).unwrap(), &tables, "read_wait_ms = 0").await;
    let mut reader = fixture.client(1).await;
    for change in
        ["DELETE FROM meter WHERE id = 2", "UPDATE meter SET big = 5, small = 5, tiny = 5 WHERE id = 2"]
    {
        let mut writer = fixture.writer(change).await;
        let digits = fixture.without_wait(&writer, reader.run("SELECT MAX(HEX(big)) FROM meter")).await;
        assert_eq!(digits.unwrap().rows, [["20000000000001"]], "beside {change}");
        roll_back(&mut writer).await.unwrap();

        // The server rejects the subtraction, and a read with an error waits for the decision. It must not return -1.
        for column in ["small", "tiny"] {
            let mut writer = fixture.writer(change).await;
            let read = format!("SELECT MIN({column} - 1) FROM meter");
            let error = fixture
                .once_waiting(&mut writer, reader.run(&read), roll_back)
                .await
                .unwrap()
                .expect_err(&read);
            assert!(error.contains("1690"), "{read} beside {change}: {error}");
        }
    }
}

#[tokio::test]
async fn null_in_an_unsigned_column_on_mariadb() {
    an_image_with_null_leaves_a_column_unsigned(Kind::Maria).await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn null_in_an_unsigned_column_on_mysql() {
    an_image_with_null_leaves_a_column_unsigned(Kind::MySql).await;
}

/// MySQL writes the type of a binary value into JSON, as in `base64:type254:…`, and an image has another type than its column.
#[tokio::test]
#[ignore = "extended tier"]
async fn json_has_the_type_of_a_binary_column() {
    let tables = [
        "CREATE TABLE file (id int PRIMARY KEY, tag binary(4), body blob)",
        "INSERT INTO file VALUES (1, 'a', 'a'), (2, 'b', 'b')",
    ];
    let (fixture, mut direct) =
        Fixture::on(Database::lease(Kind::MySql).unwrap(), &tables, "read_wait_ms = 0").await;
    let mut reader = fixture.client(1).await;
    for value in ["JSON_ARRAY(tag)", "JSON_OBJECT('body', body)", "CAST(tag AS JSON)"] {
        let read = format!("SELECT CAST({value} AS CHAR) FROM file ORDER BY id");
        let committed = direct.must(&read).await;
        let mut writer = fixture.writer("UPDATE file SET tag = 'c', body = 'c' WHERE id = 2").await;
        let answer = fixture.once_waiting(&mut writer, reader.run(&read), roll_back).await.expect(value);
        assert_eq!(answer.unwrap().rows, committed, "{value}");
    }
}
