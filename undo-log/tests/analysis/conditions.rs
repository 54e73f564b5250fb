//! What statements and routines say of their rows, in both dialects.

use atone_undo_log::{
    condition::{Conditions, Routine},
    mysql::{self, sql::SqlMode},
    postgres,
    table::{Column, ColumnKind, Key, Table},
};

fn table() -> Table {
    let column = |name: &str| Column { name: name.into(), kind: ColumnKind::Number };
    Table {
        schema: "s".into(),
        name: "t".into(),
        columns: ["id", "a", "b"].map(column).into(),
        key: Key::whole_row(),
        uniques: Vec::new(),
        derived: Vec::new(),
        referenced: Vec::new(),
        parents: Vec::new(),
        auto_increment: None,
        insert_order: ["id", "a", "b", "generated"].map(String::from).into(),
        defaults: Vec::new(),
        storage: Vec::new(),
        only: true,
        builtins: Default::default(),
    }
}

fn both(sql: &str) -> [Option<Conditions>; 2] {
    [mysql::capture::conditions(sql, SqlMode::default(), &[]), postgres::conditions(sql, true)]
}

/// The restriction of each use of `t`. A `~` marks one that is not exact.
fn of_t(conditions: &Conditions) -> String {
    let uses = conditions.uses().filter(|one| one.path().last().is_some_and(|name| name == "t"));
    let shown = uses.map(|one| {
        let found = one.restriction(&table());
        let parts = [found.filter, found.first, (!found.is_exact).then(|| "~".to_owned())];
        Vec::from_iter(parts.into_iter().flatten()).join(" ")
    });
    Vec::from_iter(shown).join("; ")
}

#[test]
fn a_table_gets_the_conjuncts_that_concern_it_alone() {
    for (sql, expected) in [
        (
            "UPDATE t SET a = 1 WHERE a = 2 AND (b IS NULL AND s.t.id > 3)",
            "(a = 2) AND (b IS NULL) AND (id > 3)",
        ),
        ("DELETE FROM t WHERE a BETWEEN 1 AND 2 AND b = 1", "(a BETWEEN 1 AND 2) AND (b = 1)"),
        ("DELETE FROM t WHERE a = 1 AND b = 1 OR f(id)", "~"),
        (
            "DELETE FROM t WHERE CASE WHEN a = 1 AND b = 1 THEN 1 END = 1",
            "(CASE WHEN a = 1 AND b = 1 THEN 1 END = 1)",
        ),
        ("DELETE FROM t", ""),
        (
            "SELECT 1 FROM t, u WHERE day = 1 AND a < now() - INTERVAL '1' DAY",
            "(a < now() - INTERVAL '1' DAY) ~",
        ),
        ("DELETE FROM t WHERE a = 1 AND f(b) AND generated = 1 AND RAND() < 1 AND random() < 1", "(a = 1) ~"),
        (
            "SELECT id FROM t x WHERE x.a = 1 ORDER BY x.b DESC LIMIT 2 FOR UPDATE",
            "(a = 1) ORDER BY b DESC LIMIT 2",
        ),
        ("SELECT id FROM t WHERE a = 1 ORDER BY b LIMIT 2 OFFSET 1", "(a = 1) ~"),
        ("SELECT id FROM t WHERE a = 1 ORDER BY 1 LIMIT 2", "(a = 1) ~"),
        ("SELECT MAX(id) FROM t WHERE a = 1 LIMIT 1", "(a = 1) ~"),
        (
            "SELECT 1 FROM t JOIN u ON u.a = t.a AND t.b = 1 WHERE t.id = 2 AND u.b = 3 AND c = 4",
            "(b = 1) AND (id = 2) ~",
        ),
        ("SELECT 1 FROM u LEFT JOIN t ON t.a = 1 AND t.b = u.b WHERE t.id IS NULL", "(a = 1) ~"),
        ("SELECT 1 FROM t LEFT JOIN u ON t.a = 1 WHERE t.b = 2", "(b = 2) ~"),
        ("SELECT 1 FROM t RIGHT JOIN u ON t.a = 1 WHERE t.b = 2", "(b = 2) ~"),
        ("SELECT 1 FROM t x, t y WHERE x.a = 1 AND y.b = 2", "(a = 1) ~; (b = 2) ~"),
        (
            "DELETE FROM t WHERE b = 1 AND id IN (SELECT id FROM t WHERE a = 1 LIMIT 5)",
            "(b = 1) ~; (a = 1) LIMIT 5",
        ),
        ("INSERT INTO u SELECT * FROM (SELECT id FROM t WHERE a = 1) d WHERE id = 2", "(a = 1)"),
        ("SELECT a FROM t WHERE a = 1 UNION SELECT b FROM t WHERE b = 1 LIMIT 1", "(a = 1); (b = 1) ~"),
        ("WITH t AS (SELECT 1 AS a FROM t) SELECT 1 FROM t WHERE a = 1", "; "),
    ] {
        for conditions in both(sql) {
            assert_eq!(of_t(&conditions.expect(sql)), expected, "{sql}");
        }
    }
}

#[test]
fn a_statement_that_may_hide_a_table_has_no_conditions() {
    for sql in ["SELECT 1 FROM t x (b, a, id)", "SELECT 1 FROM t FOR SYSTEM_TIME ALL, u"] {
        assert!(both(sql).iter().all(Option::is_none), "{sql}");
    }
}

#[test]
fn nested_joins_and_the_keyword_table_hide_no_table() {
    for (sql, tables) in [
        ("SELECT 1 FROM (t JOIN u ON true)", 2),
        ("SELECT 1 FROM ((SELECT 1) d JOIN t ON true)", 1),
        ("SELECT 1 FROM u JOIN v JOIN t ON true ON true", 3),
        ("SELECT 1 FROM u WHERE a IN (TABLE t)", 2),
    ] {
        assert_eq!(both(sql).map(|conditions| Some(conditions?.uses().count())), [Some(tables); 2], "{sql}");
    }
}

#[test]
fn the_choice_of_rows_depends_on_the_columns_of_all_conditions() {
    for (sql, expected) in [
        ("UPDATE t SET b = 1 WHERE f(a)", Some("a")),
        ("UPDATE t SET b = a", Some("")),
        ("DELETE FROM t ORDER BY b LIMIT 1", Some("b")),
        ("SELECT b FROM t JOIN u USING (id)", Some("id")),
        ("DELETE FROM t WHERE generated = 1", None),
    ] {
        for conditions in both(sql) {
            let columns = conditions.unwrap().uses().next().unwrap().restriction(&table()).depends_on;
            assert_eq!(columns.map(|columns| columns.join(" ")).as_deref(), expected, "{sql}");
        }
    }
}

#[test]
fn a_routine_depends_on_the_columns_of_its_searches() {
    for (body, expected) in [
        (
            "BEGIN IF x THEN UPDATE s.`T` SET b = ';' WHERE a = x; END IF; DELETE FROM t ORDER BY id; END",
            &["a", "id"][..],
        ),
        ("SELECT b INTO x FROM u JOIN t ON t.id = u.x FOR UPDATE", &["id"]),
        ("SELECT a FROM t WHERE b = 1; UPDATE u SET a = 1", &[]),
        ("INSERT INTO t VALUES (1) ON DUPLICATE KEY UPDATE a = 1", &[]),
        ("SELECT id FROM t WHERE a = 1 FOR UPDATE SKIP LOCKED", &[]),
    ] {
        let searches =
            Routine::searches([&mysql::capture::routine(body, SqlMode::default(), &[])], |_| Vec::new());
        let of_t = searches.iter().filter(|search| search.uses("t"));
        let columns = of_t.map(|search| search.restriction(&table(), |_| None).depends_on.unwrap().join(" "));
        let mut columns = Vec::from_iter(columns);
        columns.sort();
        assert_eq!(columns, expected, "{body}");
    }
}

#[test]
fn a_search_gets_the_arguments_that_stay_constant() {
    let mode = SqlMode::default();
    let outer = mysql::capture::routine("CALL p(x + 1, x)", mode, &["x".into()]);
    for (call, body, expected) in [
        (
            "CALL p(1, 'x')",
            "UPDATE t SET b = 1 WHERE t.id = x AND y = a AND b >= x",
            "(id = 1) AND (a = 'x')",
        ),
        (
            "SELECT p(-1, @v)",
            "DELETE FROM t WHERE id = x AND a = y AND b = 2 LIMIT 1",
            "(id = -1) AND (b = 2)",
        ),
        ("CALL outer_p(?)", "SELECT 1 FROM t WHERE id = x AND a = y FOR UPDATE", "(a = 7)"),
        ("CALL p(1, 2)", "SET x = 5; DELETE FROM t WHERE id = x AND a = y", "(a = 2)"),
        ("CALL p(1, 2)", "SELECT 1, 2 INTO z, y; DELETE FROM t WHERE id = x AND a = y", "(id = 1)"),
        ("CALL p(1, 2)", "DECLARE a INT; DELETE FROM t WHERE a = x AND NEW.b = y", ""),
        ("CALL p(1, 2)", "DELETE FROM t WHERE id = x OR a = y", ""),
        ("CALL p(1, 2)", "DELETE FROM t WHERE id <= x AND a = y + 1 AND NOT b = y", ""),
        ("CALL p(1, 2)", "UPDATE t, u SET a = 1 WHERE u.id = x", ""),
        ("CALL p(UNHEX('ab'), 2)", "DELETE FROM t WHERE id = x AND a = UNHEX(y)", "(id = UNHEX('ab'))"),
        ("CALL p(1, 2)", "DELETE FROM t WHERE id = UNHEX('ab') + 1 AND a = shop.UNHEX('ab')", ""),
    ] {
        let routine = mysql::capture::routine(body, mode, &["x".into(), "y".into()]);
        let named = |name: &str| {
            Vec::from_iter(
                [("p", &routine), ("outer_p", &outer)]
                    .into_iter()
                    .filter(|(own, _)| *own == name)
                    .map(|(_, found)| found),
            )
        };
        let calls = mysql::capture::calls(call, mode, &["7".into()]);
        let searches = Routine::searches([&calls], named);
        let filters = searches.iter().map(|search| {
            search
                .restriction(&table(), |sql| mysql::capture::conditions(sql, mode, &[]))
                .filter
                .unwrap_or_default()
        });
        assert_eq!(Vec::from_iter(filters), [expected], "{call}: {body}");
    }
}

#[test]
fn no_prefix_of_a_statement_panics() {
    let sql = "WITH c (x) AS (SELECT 1) UPDATE ONLY s.t AS x SET a = 1 FROM (SELECT 1) d LEFT JOIN t ON (t.a = 1 AND ()) , f(1) \
        WHERE x.a BETWEEN 1 AND 2 AND x.b IN (SELECT b FROM t WHERE a[1] = 1 ORDER BY b FETCH FIRST 1 ROWS ONLY) ORDER BY a LIMIT 1";
    for end in 0..=sql.len() {
        for text in [&sql[..end], &sql[end..]] {
            both(text).iter().flatten().for_each(|conditions| drop(of_t(conditions)));
            drop(mysql::capture::routine(text, SqlMode::default(), &["a".into()]));
        }
    }
}
