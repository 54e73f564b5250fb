//! No form of statement stores an undecided value that it reads without a lock, as through a function. Nor can its function write
//! past a global lock, or past the undo.
//!
//! Some of these statements wait for every undecided row of their server, so each test has its own.

use atone_tests::fixture::Fixture;
use atone_tests::servers::Kind;
use atone_tests::sql;
use atone_tests::wait::until;
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, InfileData};

const TABLES: &str = "CREATE TABLE prices (id INT PRIMARY KEY, price INT);
INSERT INTO prices VALUES (1, 10);
CREATE TABLE items (id INT PRIMARY KEY, price INT);
CREATE FUNCTION price() RETURNS INT READS SQL DATA BEGIN DECLARE p INT; SELECT price INTO p FROM prices WHERE id = 1; RETURN p; END;
";

/// A statement that stores the price in `items`, in the table `copy`, or in `@price`. `None`: both servers have it.
const FORMS: [(Option<Kind>, &str); 24] = [
    (None, "INSERT INTO items VALUES (2, price())"),
    (None, "REPLACE items SET id = 1, price = price()"),
    (None, "/*!50000 UPDATE items SET price = price() */"),
    (None, "LOAD DATA LOCAL INFILE 'any' INTO TABLE items (id) SET price = price()"),
    (None, "SET @price = price()"),
    (None, "SET @price = REPLACE(price(), 'a', 'b')"),
    (None, "DO @price := INSERT(price(), 9, 1, 'a')"),
    (None, "CREATE TABLE copy SELECT price() AS price"),
    (None, "WITH p AS (SELECT price() v) SELECT v INTO @price FROM p, items FOR UPDATE"),
    (None, "SET @price = (SELECT price() FROM items FOR UPDATE)"),
    (Some(Kind::Maria), "CREATE TABLE copy AS WITH p (price) AS (VALUES (price())) SELECT * FROM p"),
    (None, "SHOW DATABASES WHERE @price := price()"),
    (Some(Kind::MySql), "CREATE TABLE copy AS TABLE prices"),
    (Some(Kind::MySql), "WITH one AS (SELECT 1) UPDATE items SET price = price()"),
    (Some(Kind::MySql), "EXPLAIN ANALYZE SELECT @price := REPLACE(price(), 'a', 'b')"),
    (Some(Kind::Maria), "ANALYZE UPDATE items SET price = price()"),
    (Some(Kind::Maria), "ANALYZE SELECT @price := REPLACE(price(), 'a', 'b')"),
    (Some(Kind::Maria), "SET STATEMENT max_statement_time = 100 FOR UPDATE items SET price = price()"),
    (Some(Kind::Maria), "SET STATEMENT sql_mode = '' FOR UPDATE items SET price = price()"),
    (Some(Kind::Maria), "EXECUTE IMMEDIATE 'UPDATE items SET price = price()'"),
    (Some(Kind::Maria), "BEGIN NOT ATOMIC UPDATE items SET price = price(); END"),
    (Some(Kind::Maria), "BEGIN NOT ATOMIC SELECT price INTO @price FROM prices; END"),
    (Some(Kind::Maria), "IF price() > 10 THEN SET @price = 11; ELSE SET @price = 10; END IF"),
    (Some(Kind::Maria), "FOR one IN (SELECT price FROM prices) DO SET @price = one.price; END FOR"),
];

/// Runs a form in a new session, and returns its error number or the price that it has stored.
async fn stored_price(mut app: Conn, direct: &mut Conn, begin: &str, form: &str) -> Result<String, u16> {
    direct
        .query_drop("DROP TABLE IF EXISTS copy; DELETE FROM items; INSERT INTO items VALUES (1, NULL)")
        .await
        .unwrap();
    app.set_infile_handler(async {
        Ok(Box::pin(futures_util::stream::iter([Ok("2\n".into())])) as InfileData)
    });

    // At this level a write takes no locks on the rows that it only reads.
    app.query_drop("SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED").await.unwrap();
    app.query_drop("SET @atone_lock_wait_ms = 20").await.unwrap();
    for statement in [begin, form, "COMMIT"] {
        let (code, _) = sql::error_of(&mut app, statement).await;
        if code != 0 {
            return Err(code);
        }
    }
    let table = if form.starts_with("CREATE") { "copy" } else { "items" };
    let stored = format!("SELECT CAST(IFNULL(@price, MAX(price)) AS CHAR) FROM {table}");
    Ok(app.query_first(stored).await.unwrap().unwrap())
}

#[tokio::test]
async fn every_form_of_statement_waits_for_what_it_reads() {
    const LOCK_ERRORS: [u16; 2] = [1205, 1213];
    let fixture = Fixture::private();
    for kind in Kind::mysql_servers() {
        let schema = fixture.schema("stored_reads", TABLES).await.impatient();
        let mut direct = schema.direct(kind).await;
        let forms = FORMS.iter().filter(|(only, _)| only.is_none_or(|only| only == kind));
        let cases = Vec::from_iter(forms.flat_map(|(_, form)| [("BEGIN", *form), ("DO 0", *form)]));

        let mut writer = schema.app(kind).await;
        let xid = sql::begin(&mut writer).await.unwrap();
        writer.query_drop("UPDATE prices SET price = 11 WHERE id = 1").await.unwrap();
        let mut wrong = Vec::new();
        for (begin, form) in &cases {
            let stored = stored_price(schema.app(kind).await, &mut direct, begin, form).await;
            if !stored.as_ref().is_err_and(|code| LOCK_ERRORS.contains(code)) {
                wrong.push(format!("{begin}; {form}: {stored:?}"));
            }
        }
        assert!(wrong.is_empty(), "{kind:?}: {wrong:#?}");

        sql::rollback(&mut writer).await.unwrap();
        schema.wait_until_idle(&xid).await;
        for (begin, form) in &cases {
            let stored = stored_price(schema.app(kind).await, &mut direct, begin, form).await;
            assert_eq!(stored, Ok("10".into()), "{kind:?}: {begin}; {form}");
        }
    }
}

/// The tables with a function that also raises the price.
fn with_writing_function() -> String {
    TABLES.replace(
        "READS SQL DATA BEGIN DECLARE p INT;",
        "BEGIN DECLARE p INT; UPDATE raises SET n = n + 1 WHERE id = 1;",
    ) + "CREATE TABLE raises (id INT PRIMARY KEY, n INT);\nINSERT INTO raises VALUES (1, 0);\n"
}

#[tokio::test]
async fn no_form_of_statement_hides_the_write_of_its_function() {
    const RAISES: &str = "SELECT n FROM raises";
    let fixture = Fixture::private();
    for kind in Kind::mysql_servers() {
        let schema = fixture.schema("hidden_writes", &with_writing_function()).await.impatient();
        let mut direct = schema.direct(kind).await;
        let forms = FORMS
            .iter()
            .filter(|(only, form)| only.is_none_or(|only| only == kind) && form.contains("price()"));
        let mut wrong = Vec::new();
        for (begin, form) in forms.flat_map(|(_, form)| [("BEGIN", *form), ("DO 0", *form)]) {
            // Outside a global transaction, it must not write a row that has a global lock.
            let mut holder = schema.app(kind).await;
            let xid = sql::begin(&mut holder).await.unwrap();
            holder.query_drop("UPDATE raises SET n = 100 WHERE id = 1").await.unwrap();
            let result = stored_price(schema.app(kind).await, &mut direct, begin, form).await;
            if direct.query_first(RAISES).await.unwrap() != Some(100) {
                wrong.push(format!("local: {begin}; {form}: {result:?}"));
                direct.query_drop("UPDATE raises SET n = 100").await.unwrap();
            }
            sql::rollback(&mut holder).await.unwrap();
            schema.wait_until_idle(&xid).await;

            // Inside one, it is refused or undone.
            let mut app = schema.app(kind).await;
            let xid = sql::begin(&mut app).await.unwrap();
            let result = stored_price(app, &mut direct, begin, form).await;
            holder.query_drop(format!("SELECT atone_rollback('{xid}')")).await.unwrap();
            schema.wait_until_idle(&xid).await;
            if direct.query_first(RAISES).await.unwrap() != Some(0) {
                wrong.push(format!("global: {begin}; {form}: {result:?}"));
                direct.query_drop("UPDATE raises SET n = 0").await.unwrap();
            }
        }
        assert!(wrong.is_empty(), "{kind:?}: {wrong:#?}");
    }
}

/// The row becomes undecided while the statement runs, so the wait before the statement cannot have seen it.
#[tokio::test]
async fn a_routine_skips_no_row_that_has_just_become_undecided() {
    const LOCK_WAIT_TIMEOUT: u16 = 1205;
    let tables = "CREATE TABLE t (id INT PRIMARY KEY, v INT, w INT); INSERT INTO t VALUES (1, 0, 0);\n";
    let waiters = "SELECT MAX(ID) FROM information_schema.PROCESSLIST WHERE STATE = 'User lock'";
    let fixture = Fixture::private();
    let schema = fixture.schema("skipped_meanwhile", tables).await.impatient();
    let mut wrong = Vec::new();
    for kind in Kind::mysql_servers() {
        let mut gate = schema.direct(kind).await;
        let mut holder = schema.app(kind).await;
        for write in ["INSERT IGNORE INTO t VALUES (2, 0, 0)", "UPDATE t SET w = 1 WHERE v = 0"] {
            let body = format!("DO GET_LOCK('gate', 60), RELEASE_LOCK('gate'); {write};");
            for definition in [
                "DROP FUNCTION IF EXISTS late".to_owned(),
                "DROP PROCEDURE IF EXISTS later".to_owned(),
                format!("CREATE FUNCTION late() RETURNS INT DETERMINISTIC BEGIN {body} RETURN 1; END"),
                format!("CREATE PROCEDURE later() BEGIN {body} END"),
            ] {
                holder.query_drop(definition).await.unwrap();
            }
            for statement in ["SELECT late()", "DO late()", "SET @a = late()", "CALL later()"] {
                let mut app = schema.app(kind).await;
                gate.query_drop("DO GET_LOCK('gate', 60)").await.unwrap();
                let change_meanwhile = async {
                    until("the routine waits at the gate", async || {
                        sql::one(&mut gate, waiters).await.unwrap().ok_or("nobody waits")
                    })
                    .await;
                    sql::begin(&mut holder).await.unwrap();
                    holder.query_drop("INSERT INTO t VALUES (2, 9, 0)").await.unwrap();
                    holder.query_drop("UPDATE t SET v = 5 WHERE id = 1").await.unwrap();
                    gate.query_drop("DO RELEASE_LOCK('gate')").await.unwrap();
                };
                let (error, ()) = tokio::join!(sql::error_of(&mut app, statement), change_meanwhile);
                assert_eq!(sql::rollback(&mut holder).await.unwrap(), "rolled_back");
                if error.0 != LOCK_WAIT_TIMEOUT {
                    wrong.push(format!("{kind:?}: {statement} with {write}: {error:?}"));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}
