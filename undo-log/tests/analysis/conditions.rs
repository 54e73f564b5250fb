//! What statements say of their rows, in both dialects.

use atone_sql::condition::PLAIN_COLLATIONS;
use atone_sql::{
    condition::Conditions,
    mysql::sql::SqlMode,
    postgres,
    table::{Column, ColumnKind, Key, Table},
};
use atone_undo_log::images;

pub(crate) fn table() -> Table {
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
    [images::mysql::conditions(sql, SqlMode::default()), postgres::conditions(sql, true)]
}

/// The predicate of each use of `t`.
fn of_t(conditions: &Conditions) -> String {
    let uses = conditions.uses().filter(|one| one.path().last().is_some_and(|name| name == "t"));
    Vec::from_iter(uses.map(|one| one.restriction().predicate.to_string())).join("; ")
}

#[test]
fn a_table_gets_the_comparisons_that_its_rows_must_pass() {
    for (sql, expected) in [
        ("UPDATE s.t SET a = 1 WHERE a = 2 AND (b IS NULL AND s.t.id > 3)", "a = 2 AND b IS NULL AND id > 3"),
        ("DELETE FROM t WHERE a BETWEEN 1 AND 2 AND 1 <= b", "a BETWEEN 1 AND 2 AND b >= 1"),
        (
            "DELETE FROM t WHERE (a = 1 AND f(b) OR id IN (2, 3)) AND NOT b",
            "(a = 1 AND ? OR id IN (2, 3)) AND b = FALSE",
        ),
        ("DELETE FROM t WHERE a = 1 AND b = 1 OR f(id)", "?"),
        ("DELETE FROM t WHERE NOT (a = 1) AND NOT a = 1 AND a NOT IN (1) AND a = b AND a = 1 IS NULL", "?"),
        ("DELETE FROM t WHERE CASE WHEN a = 1 AND b = 1 OR a = 2 THEN 1 END = 1", "?"),
        ("DELETE FROM t WHERE (a, b) IN ((1, 2), (3, 4))", "a IN (1, 3) AND b IN (2, 4)"),
        ("DELETE FROM t", "TRUE"),
        ("SELECT id FROM t x WHERE x.a = 1 ORDER BY x.b DESC LIMIT 2 FOR UPDATE", "a = 1 AND ?"),
        (
            "SELECT 1 FROM t JOIN u ON u.a = t.a AND t.b = 1 WHERE t.id = 2 AND u.b = 3",
            "id = 2 AND ? AND b = 1",
        ),
        // In the first ON, `a` is a column of `u` or `v`.
        ("SELECT 1 FROM u JOIN v ON a = 1 JOIN t ON b = 2", "b = 2 AND ?"),
        ("SELECT 1 FROM u JOIN t USING (a) WHERE a = 1 AND t.b = 2", "? AND b = 2"),
        ("SELECT 1 FROM u LEFT JOIN t ON t.a = 1 WHERE t.id IS NULL", "? AND a = 1"),
        ("SELECT 1 FROM u LEFT JOIN t ON true WHERE t.a = 1 OR t.a IS NULL", "?"),
        ("SELECT 1 FROM t LEFT JOIN u ON t.a = 1 WHERE t.b IS NULL", "b IS NULL AND ?"),
        ("SELECT 1 FROM t RIGHT JOIN u ON t.a = 1 WHERE t.b = 2 AND t.id IS NULL", "b = 2 AND ?"),
        ("SELECT 1 FROM u RIGHT JOIN t ON t.a = 1", "?"),
        ("SELECT 1 FROM t x, t y WHERE x.a = 1 AND y.b = 2", "a = 1 AND ?; ? AND b = 2"),
        (
            "DELETE FROM t WHERE b = 1 AND id IN (SELECT id FROM t WHERE a = 1 LIMIT 5)",
            "b = 1 AND ?; a = 1 AND ?",
        ),
        ("INSERT INTO u SELECT * FROM (SELECT id FROM t WHERE a = 1) d WHERE id = 2", "a = 1"),
        ("WITH t AS (SELECT 1 AS a FROM t) SELECT 1 FROM t WHERE a = 1", "?; ?"),
    ] {
        for conditions in both(sql) {
            assert_eq!(of_t(&conditions.expect(sql)), expected, "{sql}");
        }
    }
}

#[test]
fn the_forms_of_postgres_have_comparisons_too() {
    for (sql, expected) in [
        ("DELETE FROM t WHERE a = ANY ($1) AND b = ANY (ARRAY[1, 2])", "a = ANY ($1) AND b IN (1, 2)"),
        ("SELECT 1 FROM u FULL JOIN t ON t.a = 1", "?"),
        ("MERGE INTO t USING (SELECT $1 AS k) s ON t.a = s.k WHEN MATCHED THEN DELETE", "a = $1"),
        (
            "MERGE INTO t USING (VALUES (1, 2), (3, 4)) s (j, k) ON t.a = s.k WHEN MATCHED THEN DELETE",
            "a IN (2, 4)",
        ),
        ("MERGE INTO t USING u ON t.a = 1 WHEN NOT MATCHED BY SOURCE THEN DELETE", "?"),
        ("MERGE INTO u USING t ON t.a = 1 WHEN NOT MATCHED THEN INSERT DEFAULT VALUES", "?"),
    ] {
        assert_eq!(of_t(&postgres::conditions(sql, true).expect(sql)), expected, "{sql}");
    }
}

#[test]
fn a_table_of_a_join_counts_as_read_unless_the_write_names_it() {
    for (sql, expected) in [
        ("UPDATE u y RIGHT JOIN t x ON y.id = x.a SET x.b = 1", vec!["t"]),
        ("UPDATE u, t SET b = 1", vec![]),
        ("DELETE x FROM u, t x", vec!["t"]),
        ("UPDATE t, (SELECT 1) d SET b = 1", vec!["t"]),
    ] {
        let conditions = images::mysql::conditions(sql, SqlMode::default()).unwrap();
        assert_eq!(
            Vec::from_iter(conditions.uses().filter(|one| one.is_target()).map(|one| one.text())),
            expected,
            "{sql}"
        );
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
        ("DELETE FROM t WHERE invisible = 1", None),
        ("DELETE FROM t WHERE t.is_open", None),
        ("SELECT * FROM t ORDER BY 2 LIMIT 1", None),
        ("SELECT id FROM t NATURAL JOIN u", None),
        ("SELECT 1 FROM (SELECT id, b AS c FROM t WHERE a = 1) d WHERE c = 1", Some("id a b")),
        ("SELECT 1 FROM (SELECT * FROM t) d WHERE a = 1", None),
    ] {
        for conditions in both(sql) {
            let columns = conditions
                .unwrap()
                .uses()
                .next()
                .unwrap()
                .restriction()
                .mentions
                .columns(&table(), &["invisible"]);
            assert_eq!(columns.map(|columns| columns.join(" ")).as_deref(), expected, "{sql}");
        }
    }
}

#[test]
fn no_prefix_of_a_statement_panics() {
    let sql = "WITH c (x) AS (SELECT 1) UPDATE ONLY s.t AS x SET a = 1 FROM (SELECT 1) d LEFT JOIN t ON (t.a = 1 AND ()) , f(1) \
        WHERE x.a BETWEEN 1 AND 2 AND x.b IN (SELECT b FROM t WHERE a[1] = 1 ORDER BY b FETCH FIRST 1 ROWS ONLY) ORDER BY a LIMIT 1";
    for end in 0..=sql.len() {
        for text in [&sql[..end], &sql[end..]] {
            both(text).iter().flatten().for_each(|conditions| drop(of_t(conditions)));
            drop(postgres::code_of_body(text, &["a".into()]));
        }
    }
}

/// The test of the servers' collations reads the manual's list.
#[test]
fn the_manual_lists_the_plain_collations() {
    let manual = include_str!("../../../docs/contributing/isolation-rules.md");
    let is_collation = |word: &&str| ["_ci", "_cs", "_bin"].iter().any(|end| word.ends_with(end));
    assert_eq!(Vec::from_iter(manual.split('`').filter(is_collation)), PLAIN_COLLATIONS);
}
