//! A warm statement costs one pass of the lexer and builds no plan. Its plan follows DDL and the session's settings.

use atone_tests::fixture::{Fixture, Schema};
use atone_tests::form::tagged;
use atone_tests::servers::{Kind, Proxy};
use atone_tests::sql;
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row, Value};
use std::ops::Range;

const TABLES: &str = "CREATE TABLE stock (item INT PRIMARY KEY, n INT, note VARCHAR(20));
    INSERT INTO stock WITH RECURSIVE s (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < 999) SELECT i, 100, NULL FROM s;
    CREATE TABLE sale (id INT PRIMARY KEY, item INT, FOREIGN KEY (item) REFERENCES stock (item))";

/// The statements of one branch. Each `?` is the number of the round.
const BRANCH: [&str; 6] = [
    "SELECT n FROM stock WHERE item = ?",
    "SELECT n FROM stock WHERE item = ? FOR UPDATE",
    "UPDATE stock SET n = n + ?, note = 'sold' WHERE item = ?",
    "UPDATE stock SET n = 0 WHERE item = ? + 500 AND n > ?",
    "INSERT INTO sale (id, item) VALUES (?, ?)",
    "DELETE FROM sale WHERE id = ?",
];

/// How a round sends its statements.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Protocol {
    Text,
    /// Each statement is prepared anew, because its tag is new.
    Prepared,
    /// Text without a tag.
    Local,
}

/// The sum of the samples whose names and labels contain all these parts.
fn sum_of(page: &str, parts: &[&str]) -> u64 {
    let samples =
        page.lines().filter(|line| !line.starts_with('#') && parts.iter().all(|part| line.contains(part)));
    let values = Vec::from_iter(samples.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()));
    assert!(!values.is_empty(), "no metric has {parts:?}");
    values.iter().sum()
}

/// The passes of the lexer so far, and the plans and table plans that were built.
fn passes_and_plans(proxy: &Proxy) -> [u64; 2] {
    let page = proxy.http().get_text("/metrics").unwrap().1;
    let built = sum_of(&page, &["atone_proxy_plan_lookups_total", "\"miss\""])
        + sum_of(&page, &["atone_proxy_plan_lookups_total", "\"uncached\""])
        + sum_of(&page, &["atone_proxy_table_plans_total"]);
    [sum_of(&page, &["atone_proxy_lexer_passes_total"]), built]
}

/// Runs [`BRANCH`] once for each round, each time under a new global transaction. Returns the number of statements sent.
async fn run_rounds(app: &mut Conn, protocol: Protocol, rounds: Range<u32>) -> u64 {
    let mut sent = 0;
    for round in rounds {
        let xid = sql::create(app).await.unwrap();
        app.query_drop("BEGIN").await.unwrap();
        for statement in BRANCH {
            let text = statement.replace('?', &round.to_string());
            match protocol {
                Protocol::Text => app.query_drop(tagged(&text, &xid)).await.unwrap(),
                Protocol::Local => app.query_drop(text).await.unwrap(),
                Protocol::Prepared => {
                    let params = vec![round; statement.matches('?').count()];
                    app.exec_drop(tagged(statement, &xid), params).await.unwrap();
                }
            }
        }
        app.query_drop("COMMIT").await.unwrap();
        assert_eq!(sql::commit_xid(app, &xid).await.unwrap(), "committed");
        sent += BRANCH.len() as u64 + 4;
    }
    sent
}

#[tokio::test]
async fn a_warm_statement_is_lexed_once_and_builds_no_plan() {
    let fixture = Fixture::private();
    let schema = fixture.schema("plans_warm", TABLES).await;
    for kind in fixture.kinds() {
        let mut rounds = (1..).step_by(20).map(|first| first..first + 20);
        for protocol in [Protocol::Text, Protocol::Prepared, Protocol::Local] {
            run_rounds(&mut schema.app(kind).await, protocol, rounds.next().unwrap()).await;

            // Another session runs it again, with other values and tags. Its first rounds learn its settings.
            let app = &mut schema.app(kind).await;
            run_rounds(app, protocol, rounds.next().unwrap()).await;
            let before = passes_and_plans(&fixture.proxy);
            let sent = run_rounds(app, protocol, rounds.next().unwrap()).await;
            let after = passes_and_plans(&fixture.proxy);
            let found = [after[0] - before[0], after[1] - before[1]];
            assert_eq!(found, [sent, 0], "{kind:?}, {protocol:?}: passes and plans");
        }
    }
}

#[tokio::test]
async fn a_prepared_statement_has_the_plan_of_the_same_text() {
    let fixture = Fixture::private();
    let schema = fixture.schema("plans_shared", TABLES).await;
    for kind in fixture.kinds() {
        let app = &mut schema.app(kind).await;
        run_rounds(app, Protocol::Text, 1..4).await;
        let [_, before] = passes_and_plans(&fixture.proxy);
        run_rounds(app, Protocol::Prepared, 4..6).await;
        assert_eq!(passes_and_plans(&fixture.proxy)[1], before, "{kind:?}");
    }
}

/// The names and types of the columns that the response to a PREPARE announces.
async fn announced(conn: &mut Conn, query: &str) -> Vec<String> {
    let statement = conn.prep(query).await.unwrap();
    let describe = |column: &mysql_async::Column| format!("{} {:?}", column.name_str(), column.column_type());
    statement.columns().iter().map(describe).collect()
}

#[tokio::test]
async fn a_statement_prepared_under_a_new_tag_has_the_columns_of_now() {
    const CHANGES: [(&str, &str); 4] = [
        ("SELECT * FROM stock", "ALTER TABLE stock ADD price INT"),
        ("SELECT price FROM stock WHERE item = ?", "ALTER TABLE stock MODIFY price DECIMAL(12, 2)"),
        ("SELECT s.* FROM sale l JOIN stock s USING (item)", "ALTER TABLE stock DROP price"),
        ("SELECT * FROM stocked", "ALTER VIEW stocked AS SELECT item, n FROM stock"),
    ];
    for kind in Kind::mysql_servers() {
        let schema = Schema::new(Fixture::shared(), "shop_plans_columns");
        schema.prepare(kind, TABLES).await.unwrap();
        let (app, direct) = (&mut schema.app(kind).await, &mut schema.direct(kind).await);
        app.query_drop("CREATE VIEW stocked AS SELECT item FROM stock").await.unwrap();
        for (query, change) in CHANGES {
            let mut seen = Vec::new();
            for change in [None, None, Some(change)] {
                if let Some(change) = change {
                    schema.app(kind).await.query_drop(change).await.unwrap();
                }
                let xid = sql::create(app).await.unwrap();
                seen.push(announced(app, &tagged(query, &xid)).await);
                sql::commit_xid(app, &xid).await.unwrap();
            }
            assert_ne!(seen[1], seen[2], "{kind:?}: {query}");
            assert_eq!(seen[2], announced(direct, query).await, "{kind:?}: {query}");
        }
    }
}

/// The columns and values of a result.
fn shown(rows: Vec<Row>) -> Vec<Vec<(String, Value)>> {
    let named = |row: Row| {
        let names = Vec::from_iter(row.columns_ref().iter().map(|column| column.name_str().into_owned()));
        names.into_iter().zip(row.unwrap()).collect()
    };
    rows.into_iter().map(named).collect()
}

/// The number of SELECTs that the session has run.
async fn selects(conn: &mut Conn) -> u64 {
    let row: (String, u64) =
        conn.query_first("SHOW SESSION STATUS LIKE 'Com_select'").await.unwrap().unwrap();
    row.1
}

#[tokio::test]
async fn a_locking_read_by_key_is_one_read_that_returns_only_its_own_columns() {
    const WIDE: &str = "CREATE TABLE wide (id INT PRIMARY KEY, a TINYINT, b DOUBLE, c DATETIME, d BLOB, e DECIMAL(8, 2), f TEXT);
        INSERT INTO wide VALUES (1, 1, 1.5, '2020-01-02 03:04:05', 0xfb00, 9.99, NULL), (2, NULL, NULL, NULL, NULL, NULL, 'é')";
    // Six columns fill the first byte of a binary row's bitmap exactly.
    const LISTS: [&str; 4] = ["*", "a", "a, b, c, d, e, f", "f AS id, a + 1"];
    for kind in Kind::mysql_servers() {
        let schema = Schema::new(Fixture::shared(), "shop_plans_one_read");
        schema.prepare(kind, WIDE).await.unwrap();
        let before = schema.dump(kind).await;
        let (app, direct) = (&mut schema.app(kind).await, &mut schema.direct(kind).await);
        for (list, is_prepared) in LISTS.into_iter().flat_map(|list| [(list, false), (list, true)]) {
            let query = format!("SELECT {list} FROM wide WHERE id = ? FOR UPDATE");
            let read = async |conn: &mut Conn, query: &str, id: u32| match is_prepared {
                true => shown(conn.exec(query, (id,)).await.unwrap()),
                false => shown(conn.query(query.replace('?', &id.to_string())).await.unwrap()),
            };
            let mut expected = Vec::new();
            for id in [1, 2, 3] {
                expected.push(read(direct, &query, id).await);
            }

            let xid = sql::create(app).await.unwrap();
            let query = tagged(&query, &xid);
            app.query_drop("BEGIN").await.unwrap();
            let mut found = vec![read(app, &query, 1).await];
            // The session's first write makes sure that no temporary table has this name.
            app.query_drop(tagged("UPDATE wide SET a = 8 WHERE id = 1", &xid)).await.unwrap();
            let selects_before = selects(app).await;
            found.push(read(app, &query, 2).await);
            // The read has also fetched the before image of this write.
            app.query_drop(tagged("UPDATE wide SET a = 9, f = 'new' WHERE id = 2", &xid)).await.unwrap();
            assert_eq!(selects(app).await - selects_before, 1, "{kind:?}: {query}");
            found.push(read(app, &query, 3).await);
            app.query_drop("COMMIT").await.unwrap();
            assert_eq!(found, expected, "{kind:?}: {query}");

            assert_eq!(sql::roll_back_xid(app, &xid).await.unwrap(), "rolled_back");
            assert_eq!(schema.dump(kind).await, before, "{kind:?}: {query}");
        }
    }
}
