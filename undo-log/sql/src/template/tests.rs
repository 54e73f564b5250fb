//! Which literals become markers, which statements have no template, and how positions map back to the text.

use super::*;
use crate::{mysql, postgres};

fn lex(sql: &str, dialect: Dialect) -> Lexed {
    let sql = sql.as_bytes();
    if dialect == Dialect::MYSQL {
        Lexed::of(sql, mysql::sql::stream(sql, mysql::sql::SqlMode::default()), dialect)
    } else {
        Lexed::of(sql, postgres::stream(sql, true), dialect)
    }
}

fn template(sql: &str, dialect: Dialect) -> Option<String> {
    lex(sql, dialect).template.map(|template| String::from_utf8(template).unwrap())
}

#[test]
fn operands_become_markers() {
    for (sql, expected) in [
        ("/*tag*/ UPDATE t SET n = n - 1 WHERE id = 'a' -- x", "UPDATE t SET n = n - ? WHERE id = ?"),
        ("UPDATE t SET n = n - ? /* why */ WHERE id = -5;", "UPDATE t SET n = n - ? WHERE id = ?;"),
        (
            "INSERT INTO t VALUES (1, NULL, -2.5),(x'00', DEFAULT, _binary'a')",
            "INSERT INTO t VALUES (?, ?, ?),(?, DEFAULT, _binary?)",
        ),
        ("INSERT INTO t SELECT 1, 'a' FROM DUAL", "INSERT INTO t SELECT ?, ? FROM DUAL"),
        (
            "SELECT a FROM t WHERE b IN (1, 2) AND c BETWEEN 3 AND 4 LIMIT 5, 6",
            "SELECT a FROM t WHERE b IN (?, ?) AND c BETWEEN ? AND ? LIMIT ?, ?",
        ),
        (
            "DELETE FROM t WHERE at < NOW() - INTERVAL 3 DAY",
            "DELETE FROM t WHERE at < NOW() - INTERVAL ? DAY",
        ),
        ("COMMIT; /*tag*/", "COMMIT; /**/"),
    ] {
        assert_eq!(template(sql, Dialect::MYSQL).as_deref(), Some(expected));
    }
    let sql = "UPDATE t SET a = $2, b = '2020-01-01'::date WHERE id = $1 OR c LIKE'x' OR d = $2";
    let expected = "UPDATE t SET a = $1, b = $2::date WHERE id = $3 OR c LIKE'x' OR d = $4";
    assert_eq!(template(sql, Dialect::POSTGRES).as_deref(), Some(expected));
    let kinds = Vec::from_iter(lex(sql, Dialect::POSTGRES).values.iter().map(|value| value.kind));
    let parameter = ValueKind::Parameter;
    assert_eq!(kinds, [parameter(1), ValueKind::String, parameter(0), parameter(1)]);
}

#[test]
fn other_literals_are_kept() {
    for sql in [
        "SELECT 1, 'a', b AS 'c' FROM t ORDER BY 1, 2",
        "SELECT a FROM (SELECT a, 1 FROM t GROUP BY a, 2) s",
        "SELECT CAST(a AS DECIMAL(10, 2)), doc->'$.a', doc->>'$.b' FROM t WHERE a IS NOT NULL",
        "UPDATE /*+ SET_VAR(sql_mode = '') */ t SET a = b",
        "SELECT a FROM t WHERE b = \"atone\"",
        "SET autocommit = 1",
    ] {
        assert_eq!(template(sql, Dialect::MYSQL).as_deref(), Some(sql));
    }
}

#[test]
fn some_statements_have_no_template_and_still_show_their_comments() {
    let long_list = format!("SELECT a FROM t WHERE b IN ({}1)", "1, ".repeat(MAX_VALUES));
    let long_text = format!("SELECT {}a", "a, ".repeat(MAX_LENGTH));
    for sql in [
        "UPDATE t SET a = 1; UPDATE t SET a = 2",
        "UPDATE t SET a = /*!50000 1 */",
        "UPDATE t SET a = 'b' 'c'",
        "CREATE USER u IDENTIFIED BY 'secret'",
        &long_list,
        &long_text,
    ] {
        let sql = format!("{sql} /*tag*/");
        let lexed = lex(&sql, Dialect::MYSQL);
        assert_eq!((&lexed.template, &lexed.values[..]), (&None, &[][..]), "{sql}");
        assert!(sql[lexed.comments.last().unwrap().source.clone()].ends_with("/*tag*/"));
    }
    assert!(lex("SELECT 'a", Dialect::MYSQL).error.is_some());
}

#[test]
fn ranges_of_the_template_map_to_the_text() {
    let sql = " /*a*/ UPDATE t /* b */ SET n = 1234 WHERE id = 'x' /*c*/";
    let lexed = lex(sql, Dialect::POSTGRES);
    let template = template(sql, Dialect::POSTGRES).unwrap();
    assert_eq!(template, "UPDATE t SET n = $1 WHERE id = $2");
    for (part, expected) in [
        ("UPDATE t", "UPDATE t"),
        ("SET n = $1", "SET n = 1234"),
        ("$2", "'x'"),
        ("t SET", "t /* b */ SET"),
        (&template, &sql[lexed.body.clone()]),
    ] {
        let start = template.find(part).unwrap();
        assert_eq!(&sql[lexed.source_of(start..start + part.len())], expected);
    }
    assert_eq!(lexed.source_of(template.len()..template.len()), lexed.body.end..lexed.body.end);
}
