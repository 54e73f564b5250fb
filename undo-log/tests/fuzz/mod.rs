//! Runs the checks of the fuzz targets on seeded random input.

mod checks;

use proptest::{collection::vec, prelude::*, sample::select};

/// A mode byte, then a statement's start and words of the fuzzer's dictionary.
fn statement() -> impl Strategy<Value = Vec<u8>> {
    let unquoted = |line: &str| line[1..line.len() - 1].replace("\\\"", "\"").replace("\\\\", "\\");
    let words: Vec<String> = include_str!("sql.dict").lines().map(unquoted).collect();
    let starts =
        ["", "UPDATE t SET v =", "DELETE FROM t WHERE", "INSERT INTO t VALUES (1,", "SELECT * FROM t"];
    let word = prop_oneof![20 => select(words).prop_map(|word| word + " "), 1 => "\\PC{1,3}"];
    (any::<u8>(), select(starts.to_vec()), vec(word, 0..12), select(vec!["", "1", "1)"])).prop_map(
        |(mode, start, words, end)| [&[mode], format!("{start} {}{end}", words.concat()).as_bytes()].concat(),
    )
}

/// Mostly small little-endian numbers, as in a record's body.
fn body() -> impl Strategy<Value = Vec<u8>> {
    let field = prop_oneof![4 => (0..3_u32).prop_map(|number| number.to_le_bytes().to_vec()), 1 => vec(any::<u8>(), 1)];
    (0..16_u8, vec(field, 0..20)).prop_map(|(version, fields)| [vec![version], fields.concat()].concat())
}

/// Checks the start of a MySQL statement with every sequence of up to `more` clauses.
fn with_clauses(start: &str, more: usize) {
    checks::mysql_sql(&[&[0], start.as_bytes()].concat());
    let Some(more) = more.checked_sub(1) else { return };
    let derived = "FROM (SELECT a FROM t LIMIT 1 FOR UPDATE) d";
    for clause in ["FROM t", derived, "WHERE a", "ORDER BY a", "LIMIT 1", "FOR UPDATE"] {
        with_clauses(&format!("{start} {clause}"), more);
    }
}

#[test]
fn writes_with_clauses_in_any_order() {
    for start in ["UPDATE t SET a = 1", "UPDATE IGNORE t SET a = 1", "DELETE", "DELETE QUICK"] {
        with_clauses(start, 4);
    }
}

#[test]
fn reads_with_clauses_in_any_order() {
    with_clauses("SELECT a", 5);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 3_000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn mysql_sql(input in prop_oneof![5 => statement(), 1 => vec(any::<u8>(), 0..60)]) {
        checks::mysql_sql(&input);
    }

    #[test]
    fn postgres_sql(input in prop_oneof![5 => statement(), 1 => vec(any::<u8>(), 0..60)]) {
        checks::postgres_sql(&input);
    }

    #[test]
    fn outline(input in statement()) {
        checks::outline(&input);
    }

    #[test]
    fn undo_record(input in body()) {
        checks::undo_record(&input);
    }
}
