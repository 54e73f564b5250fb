//! The outline finds every table of a statement, wherever it stands, or says that it cannot.

use super::describe;
use atone_sql::{
    mysql::{self, sql::SqlMode},
    outline::Outline,
    postgres,
};
use proptest::{prelude::*, sample::select};
use std::{fs, path::Path};

/// The places in which a query `{}` can stand within another query. Each `@` is a further table.
const PLACES: [&str; 22] = [
    "SELECT ({}) FROM @",
    "SELECT a, (({}) + 1) AS b FROM @ x, @ AS y",
    "SELECT f(1, ({})), t.from, t.order FROM @ t",
    "SELECT CASE WHEN EXISTS ({}) THEN 1 END FROM @",
    "SELECT a IS DISTINCT FROM b, EXTRACT(DAY FROM ({})) FROM @",
    "SELECT 1 FROM ({}) d",
    "SELECT 1 FROM (({})) d JOIN @ USING (a)",
    "SELECT 1 FROM (({}) d JOIN @ ON 1 = 1) LEFT JOIN (@ CROSS JOIN @) ON LEFT(a, 1) = b",
    "SELECT 1 FROM @ JOIN @ JOIN @ ON a IN ({}) ON b",
    "SELECT 1 FROM @, LATERAL ({}) d",
    "SELECT 1 FROM @ WHERE a BETWEEN 1 AND ({}) AND b",
    "SELECT 1 FROM @ WHERE a = ANY (({}) UNION SELECT 1 FROM @)",
    "SELECT 1 FROM @ GROUP BY ({}) HAVING 1",
    "SELECT 1 FROM @ GROUP BY a HAVING a > ALL ({})",
    "SELECT sum(a) OVER w FROM @ WINDOW w AS (ORDER BY ({}))",
    "SELECT 1 FROM @ ORDER BY ({}) DESC LIMIT 1 FOR UPDATE",
    "({})",
    "({}) ORDER BY (SELECT 1 FROM @) LIMIT 1",
    "SELECT 1 FROM @ UNION ALL ({}) EXCEPT TABLE @",
    "WITH c AS ({}), d (a) AS (TABLE @) SELECT 1 FROM @",
    "WITH RECURSIVE c AS (SELECT 1) ({})",
    "SELECT 1 FROM (VALUES (({}))) v",
];

/// The statements around a query.
const STATEMENTS: [&str; 9] = [
    "{}",
    "{}; SELECT 1 FROM @",
    "INSERT INTO @ (a) {}",
    "INSERT INTO @ VALUES (1), (({}))",
    "UPDATE @ SET a = ({}), b = 1",
    "WITH c AS ({}) UPDATE @ x SET a = 1 WHERE b",
    "DELETE FROM @ WHERE a IN ({})",
    "EXPLAIN ANALYZE DELETE FROM @ WHERE a IN ({})",
    "SET a = ({})",
];

fn both(sql: &str) -> [Outline<'_>; 2] {
    [mysql::sql::outline(sql, SqlMode::default()).unwrap(), postgres::outline(sql, true).unwrap()]
}

/// The tables, sorted. `None` if a part is unknown.
fn tables(outline: &Outline<'_>) -> Option<Vec<String>> {
    let names = outline.blocks().ok()?.iter().flat_map(|block| {
        let target = block.insert.iter().map(|insert| &insert.table);
        target.chain(block.sources.iter().filter_map(|source| source.table()))
    });
    let mut names = Vec::from_iter(names.map(|name| outline.part(name).text().to_owned()));
    names.sort();
    Some(names)
}

/// A statement with queries in each other, and its tables.
fn nested() -> impl Strategy<Value = (String, Vec<String>)> {
    (select(STATEMENTS.to_vec()), prop::collection::vec(select(PLACES.to_vec()), 0..5)).prop_map(
        |(statement, places)| {
            let pattern = places
                .iter()
                .chain([&"SELECT 1 FROM @"])
                .fold(statement.to_owned(), |outer, inner| outer.replace("{}", inner));
            let names =
                Vec::from_iter((0..pattern.matches('@').count()).map(|number| format!("table{number:02}")));
            (names.iter().fold(pattern, |sql, name| sql.replacen('@', name, 1)), names)
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2_000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn every_table_is_found_in_any_place((sql, names) in nested()) {
        for outline in both(&sql) {
            prop_assert_eq!(tables(&outline), Some(names.clone()), "{}: {:?}", sql, outline.blocks().err());
        }
    }

    /// Syntax that the outline does not know may make it give up, but hides no table.
    #[test]
    fn an_unknown_word_hides_no_table(
        (sql, names) in nested(),
        place in any::<prop::sample::Index>(),
        word in select(vec!["QUALIFY", "FOR PORTION OF", "MINUS", "~", "{ OJ", "APPLY x"]),
    ) {
        let spaces = Vec::from_iter(sql.match_indices(' ').map(|(at, _)| at));
        let at = *place.get(&spaces);
        // Directly before a table, or before the keyword that gives it its place, a word makes the statement mean something else.
        prop_assume!(!["table", "FROM", "INTO"].iter().any(|next| sql[at + 1..].starts_with(next)));
        let changed = format!("{} {word}{}", &sql[..at], &sql[at..]);
        for outline in both(&changed) {
            let Some(found) = tables(&outline) else { continue };
            prop_assert!(names.iter().all(|name| found.contains(name)), "{}: {:?}", changed, found);
        }
    }
}

#[test]
fn a_version_comment_is_read_only_if_every_server_runs_it() {
    for (comment, is_read) in
        [("/*!", true), ("/*!40001", true), ("/*!50700", false), ("/*!100100", false), ("/*M!", false)]
    {
        let sql = format!("SELECT /*!40001 SQL_NO_CACHE */ * FROM a {comment} JOIN b */");
        let found = tables(&mysql::sql::outline(&sql, SqlMode::default()).unwrap());
        assert_eq!(found, is_read.then(|| vec!["a".to_owned(), "b".to_owned()]), "{sql}");
    }
}

/// A reader that recursed, or that looked for each closing parenthesis anew, would not finish these.
#[test]
fn statements_at_the_limits_are_read() {
    let around = |open: &str, inner: &str, close: &str| {
        format!("{}{inner}{}", open.repeat(9_000), close.repeat(9_000))
    };
    for sql in [
        format!("SELECT 1 FROM {}", around("(SELECT 1 FROM ", "t", ") d")),
        format!("SELECT 1 FROM {}", around("(", "t", " JOIN (SELECT 1) d ON 1)")),
        format!("SELECT 1 FROM t WHERE {}", around("(a = 1 AND ", "b", ")")),
        around("(", "SELECT 1 FROM t", " UNION SELECT 1)"),
        around("WITH c AS (", "SELECT 1 FROM t", ") SELECT 1"),
        format!("SELECT 1 FROM t WHERE a{}", " AND b = 1".repeat(100_000)),
    ] {
        for outline in both(&sql) {
            assert_eq!(tables(&outline), Some(vec!["t".to_owned()]), "{}", &sql[..60]);
        }
    }
}

/// Each `golden/outline/<dialect>.sql` has one statement per line, and the `.golden` file beside it says what the analysis makes of it.
#[test]
fn the_analysis_matches_the_golden_scripts() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/outline");
    for (dialect, describe) in
        [("mysql", describe::mysql as fn(&str) -> String), ("postgres", describe::postgres)]
    {
        let script = fs::read_to_string(folder.join(format!("{dialect}.sql"))).unwrap();
        let statements = script.lines().filter(|line| !line.is_empty() && !line.starts_with("--"));
        let made = Vec::from_iter(statements.map(describe)).join("\n");
        let golden = folder.join(format!("{dialect}.golden"));
        if std::env::var("ATONE_GOLDEN").is_ok_and(|value| value == "write") {
            fs::write(&golden, &made).unwrap();
        }
        let expected = fs::read_to_string(&golden).unwrap();
        for (made, expected) in made.split("\n\n").zip(expected.split("\n\n")) {
            assert_eq!(made, expected, "{dialect}");
        }
        assert_eq!(made, expected, "{dialect}");
    }
}
