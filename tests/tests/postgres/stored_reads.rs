//! No form of statement stores an undecided value that it reads without a lock, as through a function. Nor can its function write
//! past a global lock, or past the undo.
//!
//! Some of these statements wait for every undecided row of their server, so each test has its own.

use crate::case::error_in;
use atone_tests::postgres::message::{message, texts};
use atone_tests::postgres::{PgFixture, PgSchema, Raw};
use atone_tests::servers::Kind;

const PRICES: &str = "CREATE TABLE prices (id int PRIMARY KEY, price int);
    INSERT INTO prices VALUES (1, 10);
    CREATE FUNCTION price() RETURNS int LANGUAGE sql AS 'SELECT price FROM prices';
    CREATE FUNCTION set_price() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.price = price(); RETURN NEW; END'";

/// Each case has these objects of its own. `#` stands for the name of its table.
const ITEMS: &str = "CREATE TABLE # (id int PRIMARY KEY, price int); INSERT INTO # VALUES (1);
    CREATE TABLE #_other (id int PRIMARY KEY);
    CREATE FUNCTION #_copy() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN UPDATE # SET price = price(); RETURN NULL; END';
    CREATE PROCEDURE #_store(value int) LANGUAGE plpgsql AS 'BEGIN UPDATE # SET price = value; END'";
const DEFAULT: &str = "ALTER TABLE # ALTER price SET DEFAULT price()";
const TRIGGER: &str = "CREATE TRIGGER priced BEFORE INSERT ON # FOR EACH ROW EXECUTE FUNCTION set_price()";

/// A definition, and a statement that then stores the price in the relation `#`.
const FORMS: [(&str, &str); 29] = [
    ("", "INSERT INTO # VALUES (2, price())"),
    (DEFAULT, "INSERT INTO # VALUES (2)"),
    (DEFAULT, "UPDATE # SET price = DEFAULT"),
    (DEFAULT, "COPY # (id) FROM STDIN"),
    (TRIGGER, "INSERT INTO # VALUES (2)"),
    (TRIGGER, "COPY # (id) FROM STDIN"),
    ("", "WITH changed AS (UPDATE # SET price = price()) SELECT 1"),
    ("", "MERGE INTO # USING prices ON true WHEN MATCHED THEN UPDATE SET price = prices.price"),
    ("", "EXPLAIN ANALYZE UPDATE # SET price = price()"),
    ("", "COPY (UPDATE # SET price = price() RETURNING id) TO STDOUT"),
    ("", "PREPARE one AS UPDATE # SET price = $1; EXECUTE one(price())"),
    (TRIGGER, "PREPARE one AS INSERT INTO # VALUES ($1); EXECUTE one(2)"),
    (DEFAULT, "PREPARE one AS INSERT INTO # VALUES (2); EXECUTE one"),
    (
        "",
        "PREPARE one (int) AS SELECT set_config('a.b', $1::text, false); EXECUTE one(price()); UPDATE # SET price = current_setting('a.b')::int",
    ),
    ("", "PREPARE one AS UPDATE # SET price = price(); EXPLAIN ANALYZE EXECUTE one"),
    ("DROP TABLE #", "PREPARE one AS TABLE prices; CREATE TABLE # AS EXECUTE one"),
    ("DROP TABLE #", "PREPARE one (int) AS SELECT price() + $1 AS price; CREATE TABLE # AS EXECUTE one(0)"),
    ("DROP TABLE #", "PREPARE one AS TABLE prices; EXPLAIN ANALYZE CREATE TABLE # AS EXECUTE one"),
    ("", "DO 'BEGIN UPDATE # SET price = price(); END'"),
    ("", "CALL #_store(price())"),
    ("DROP TABLE #", "CREATE TABLE # AS TABLE prices"),
    ("DROP TABLE #", "SELECT price INTO # FROM prices"),
    ("DROP TABLE #", "CREATE MATERIALIZED VIEW # AS TABLE prices"),
    ("DROP TABLE #; CREATE MATERIALIZED VIEW # AS TABLE prices WITH NO DATA", "REFRESH MATERIALIZED VIEW #"),
    ("DROP TABLE #", "EXPLAIN ANALYZE CREATE TABLE # AS TABLE prices"),
    ("ALTER TABLE # DROP price", "ALTER TABLE # ADD price int DEFAULT price()"),
    ("", "ALTER TABLE # ALTER price TYPE int USING price()"),
    ("CREATE TRIGGER priced AFTER TRUNCATE ON #_other EXECUTE FUNCTION #_copy()", "TRUNCATE #_other"),
    (
        "CREATE CONSTRAINT TRIGGER priced AFTER INSERT ON #_other INITIALLY DEFERRED \
         FOR EACH ROW EXECUTE FUNCTION #_copy()",
        "INSERT INTO #_other VALUES (1)",
    ),
];

/// Runs a statement in a new session, and returns its SQLSTATE or the price that it has stored in the table.
async fn stored_price(schema: &PgSchema<'_>, case: &Case) -> Result<String, String> {
    stored_price_in(schema.raw(true).await.unwrap(), schema, case).await
}

async fn stored_price_in(mut app: Raw, schema: &PgSchema<'_>, case: &Case) -> Result<String, String> {
    for statement in ["SET atone.lock_wait = 20", case.begin, &case.statement, "COMMIT"] {
        let mut messages = message(b'Q', &texts(&[statement]));
        if statement.ends_with("STDIN") {
            // The server ignores these if the COPY has failed.
            messages.extend([message(b'd', b"2\n"), message(b'c', b"")].concat());
        }
        app.send(&messages).await.unwrap();
        let (code, _) = error_in(&app.until(b'Z').await.unwrap());
        if !code.is_empty() {
            return Err(code);
        }
    }
    let mut direct = schema.raw(false).await.unwrap();
    Ok(direct.one(&format!("SELECT max(price) FROM {}", case.table)).await.unwrap())
}

#[derive(Debug)]
struct Case {
    table: String,
    begin: &'static str,
    statement: String,
}

/// Each form with and without a transaction block, and the definitions that they need after these first ones.
fn cases(first: &str) -> (String, Vec<Case>) {
    let mut definitions = first.to_owned();
    let mut cases = Vec::new();
    for (definition, form) in FORMS {
        for begin in ["BEGIN", "SELECT"] {
            let table = format!("items{}", cases.len());
            definitions += &format!("; {ITEMS}; {definition}").replace('#', &table);
            cases.push(Case { begin, statement: form.replace('#', &table), table });
        }
    }
    (definitions, cases)
}

#[tokio::test]
async fn every_form_of_statement_waits_for_what_it_reads() {
    const LOCK_NOT_AVAILABLE: &str = "55P03";
    let (definitions, cases) = cases(PRICES);
    for kind in Kind::postgres_versions() {
        let fixture = PgFixture::private(kind);
        let schema = fixture.schema(kind, "stored_reads", &definitions).await.impatient();
        let mut writer = schema.raw(true).await.unwrap();
        writer.one("SELECT atone_begin('writer', 600000)").await.unwrap();
        writer.one("UPDATE prices SET price = 11 RETURNING id").await.unwrap();
        let mut wrong = Vec::new();
        for case in &cases {
            let stored = stored_price(&schema, case).await;
            if stored != Err(LOCK_NOT_AVAILABLE.into()) {
                wrong.push(format!("{case:?}: {stored:?}"));
            }
        }
        assert_eq!(writer.one("SELECT atone_rollback()").await.unwrap(), "rolled_back");
        assert!(wrong.is_empty(), "{kind:?}: {wrong:#?}");

        for case in &cases {
            assert_eq!(stored_price(&schema, case).await, Ok("10".into()), "{kind:?}: {case:?}");
        }
    }
}

#[tokio::test]
async fn no_form_of_statement_hides_the_write_of_its_function() {
    const RAISES: &str = "SELECT n FROM raises";
    let writing =
        PRICES.replace("AS 'SELECT price", "AS 'UPDATE raises SET n = n + 1 WHERE id = 1; SELECT price");
    let (definitions, cases) = cases(&format!(
        "CREATE TABLE raises (id int PRIMARY KEY, n int); INSERT INTO raises VALUES (1, 0); {writing}"
    ));
    for kind in Kind::postgres_versions() {
        let fixture = PgFixture::private(kind);
        let schema = fixture.schema(kind, "hidden_writes", &definitions).await.impatient();
        let mut direct = schema.raw(false).await.unwrap();
        let mut holder = schema.raw(true).await.unwrap();
        let mut wrong = Vec::new();
        for case in &cases {
            // Inside a global transaction, it is refused or undone.
            let mut app = schema.raw(true).await.unwrap();
            let xid = app.one("SELECT atone_begin('hidden')").await.unwrap();
            let result = stored_price_in(app, &schema, case).await;
            holder.one(&format!("SELECT atone_rollback('{xid}')")).await.unwrap();
            schema.wait_until_idle(&xid).await;
            if direct.one(RAISES).await.unwrap() != "0" {
                wrong.push(format!("global: {case:?}: {result:?}"));
                direct.one("UPDATE raises SET n = 0 RETURNING n").await.unwrap();
            }

            // Outside one, it must not write a row that has a global lock.
            let xid = holder.one("SELECT atone_begin('holder')").await.unwrap();
            holder.one("UPDATE raises SET n = 100 WHERE id = 1 RETURNING n").await.unwrap();
            let result = stored_price(&schema, case).await;
            if direct.one(RAISES).await.unwrap() != "100" {
                wrong.push(format!("local: {case:?}: {result:?}"));
                direct.one("UPDATE raises SET n = 100 RETURNING n").await.unwrap();
            }
            holder.one("SELECT atone_rollback()").await.unwrap();
            schema.wait_until_idle(&xid).await;
        }
        assert!(wrong.is_empty(), "{kind:?}: {wrong:#?}");
    }
}

/// The proxy finds a table's rules and triggers by its name, so a write also follows those of a namesake in another schema.
#[tokio::test]
async fn code_that_names_its_schema_waits_for_no_table_of_another() {
    const TABLE: &str = "CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 10)";
    for code in [
        "CREATE RULE kept AS ON UPDATE TO t DO INSTEAD NOTHING",
        "CREATE FUNCTION total() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.v = (SELECT sum(v) FROM shop_coded.t); RETURN NEW; END';
         CREATE TRIGGER totals BEFORE UPDATE ON t FOR EACH ROW EXECUTE FUNCTION total()",
    ] {
        let fixture = PgFixture::private(Kind::Pg15);
        fixture.schema(Kind::Pg15, "coded", &format!("{TABLE}; {code}")).await;
        let mut holder = fixture.schema(Kind::Pg15, "held", TABLE).await.raw(true).await.unwrap();
        holder.one("SELECT atone_begin('holder')").await.unwrap();
        holder.one("UPDATE t SET v = 11 WHERE id = 1 RETURNING v").await.unwrap();

        let mut writer = fixture.schema(Kind::Pg15, "written", TABLE).await.impatient().raw(true).await.unwrap();
        let answer = writer.query("UPDATE t SET v = 12 WHERE id = 1").await.unwrap();
        assert_eq!(error_in(&answer), Default::default(), "{code}");
    }
}

/// A cursor runs its query's functions at each FETCH, so they may meet a change that is newer than the cursor.
#[tokio::test]
async fn a_cursor_returns_no_undecided_value_however_it_was_opened() {
    const LOCK_NOT_AVAILABLE: &str = "55P03";
    let opener = "CREATE FUNCTION opened() RETURNS text LANGUAGE plpgsql AS
        $$DECLARE c refcursor = 'c'; BEGIN OPEN c FOR SELECT price() FROM generate_series(1, 2); RETURN c; END$$";
    let forms = [
        ("SELECT", "SELECT opened()"),
        ("SELECT", "DO 'BEGIN PERFORM opened(); END'"),
        ("PREPARE one AS SELECT opened()", "EXECUTE one"),
        ("PREPARE one (text) AS SELECT $1", "EXECUTE one(opened())"),
        ("PREPARE one AS VALUES (opened())", "EXPLAIN ANALYZE EXECUTE one"),
        ("PREPARE one AS UPDATE notes SET note = opened() RETURNING id", "EXECUTE one"),
    ];
    let notes = "CREATE TABLE notes (id int PRIMARY KEY, note text); INSERT INTO notes VALUES (1)";
    for kind in Kind::postgres_versions() {
        let fixture = PgFixture::private(kind);
        let schema = fixture.schema(kind, "late_cursors", &format!("{PRICES}; {opener}; {notes}")).await;
        let mut wrong = Vec::new();
        for (prepare, open) in forms {
            let mut reader = schema.raw(true).await.unwrap();
            for statement in ["SET atone.lock_wait = 20", prepare, "BEGIN", open] {
                assert_eq!(error_in(&reader.query(statement).await.unwrap()).0, "", "{statement}");
            }
            let mut writer = schema.raw(true).await.unwrap();
            writer.one("SELECT atone_begin('writer', 600000)").await.unwrap();
            writer.one("UPDATE prices SET price = 11 RETURNING id").await.unwrap();
            let (code, _) = error_in(&reader.query("FETCH c").await.unwrap());
            if code != LOCK_NOT_AVAILABLE {
                wrong.push(format!("{prepare}; {open}: '{code}'"));
            }
            reader.query("ROLLBACK").await.unwrap();
            assert_eq!(writer.one("SELECT atone_rollback()").await.unwrap(), "rolled_back");
        }
        assert!(wrong.is_empty(), "{kind:?}: {wrong:#?}");
    }
}
