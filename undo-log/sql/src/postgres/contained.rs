//! Recognizes a self-contained write: it names one table, that table's columns, and built-in functions and types.
//!
//! Such a write runs no code of its own, so on a table without triggers or cascades its RETURNING shows all that it changes. The
//! proxy then need not read the server's counts of changed rows.

use crate::token::{Cursor, Kind};
use std::{
    collections::{BTreeSet, HashSet},
    sync::LazyLock,
};

/// With more distinct names a statement is not examined.
const MOST_NAMES: usize = 400;

/// Words through which a statement reaches other tables, cursors, types or operators.
const REACHING: [&str; 7] = ["select", "table", "from", "using", "current", "cast", "operator"];

/// Keywords of plain writes, and the built-in types.
const KEYWORDS: &str = "all and any array as between case conflict current_date current_timestamp default distinct do else \
    end escape excluded false ilike in insert into is like localtimestamp not nothing null on only or overriding \
    precision returning set system then true update value values varying when where with without zone";
const TYPES: &str = "bigint bool boolean bytea char character date decimal double float float4 float8 inet int int2 int4 \
    int8 integer interval json jsonb numeric real smallint text time timestamp timestamptz uuid varchar";

static KEYWORD: LazyLock<HashSet<&str>> = LazyLock::new(|| KEYWORDS.split_ascii_whitespace().collect());
static TYPE: LazyLock<HashSet<&str>> = LazyLock::new(|| TYPES.split_ascii_whitespace().collect());

/// The names that must be columns of the written table for the write to be self-contained. `None` if it is not self-contained in
/// any case. `rest` is the statement after the table's name, and `reference` is the name or alias that qualifies its columns. The
/// caller checks the function calls.
pub(super) fn column_names(rest: Cursor<'_>, reference: Option<String>) -> Option<Vec<String>> {
    let mut names = BTreeSet::new();
    for at in rest.indexes().filter(|at| rest.is_name(*at)) {
        let name = rest.name(at)?;
        let is_word = rest.kind(at) == Some(Kind::Word);
        let qualified = rest.follows_punct(at, b'.');
        let among = |words: &HashSet<&str>| is_word && !qualified && words.contains(&*name);
        // A type stands after `::`, or before a literal as in `date '2024-01-01'`. A user's type may run that user's code.
        let is_type =
            rest.follows_punct(at, b':') || rest.kind(at + 1) == Some(Kind::String) && !among(&KEYWORD);
        if is_word && REACHING.contains(&&*name) || is_type && !among(&TYPE) || names.len() > MOST_NAMES {
            return None;
        }

        // Any other name must be a column. Otherwise it could be a function of the row, since `t.f` may call `f(t)`.
        let is_table = reference.as_ref() == Some(&name) && !qualified;
        if !(is_table || among(&KEYWORD) || among(&TYPE) || rest.is_call(at)) {
            names.insert(name);
        }
    }
    Some(names.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use crate::postgres::{Class, classify};

    fn names(sql: &str) -> Option<String> {
        let Class::Write(write) = classify(sql.as_bytes(), true) else { panic!("not a write: {sql}") };
        write.contained.map(|names| names.join(" "))
    }

    #[test]
    fn a_self_contained_write_lists_what_must_be_columns() {
        for (sql, expected) in [
            ("UPDATE s.t SET v = v + 1 WHERE id = $1", "id v"),
            (
                "UPDATE t x SET \"V\" = lower('a'::text) WHERE x.id IN (1, 2) AND x.f > date '2020-01-01'",
                "V f id",
            ),
            ("DELETE FROM t WHERE t.name LIKE 'a%' RETURNING *", "name"),
            ("INSERT INTO t (a, b) VALUES (1, DEFAULT) ON CONFLICT (a) DO UPDATE SET b = excluded.b", "a b"),
            ("UPDATE t SET v = t.text", "text v"),
        ] {
            assert_eq!(names(sql).as_deref(), Some(expected), "{sql}");
        }
    }

    #[test]
    fn a_write_that_reaches_further_is_not_self_contained() {
        for sql in [
            "UPDATE t SET v = f(1)",
            "UPDATE t SET v = (SELECT 1)",
            "UPDATE t SET v = 1 FROM v",
            "DELETE FROM t USING v",
            "INSERT INTO t TABLE v",
            "WITH v AS (VALUES (1)) UPDATE t SET v = 1",
            "UPDATE t SET v = 1::v",
            "UPDATE t SET v = v '1'",
            "UPDATE t SET v = CAST(1 AS v)",
            "DELETE FROM t WHERE CURRENT OF v",
        ] {
            assert_eq!(names(sql), None, "{sql}");
        }
    }
}
