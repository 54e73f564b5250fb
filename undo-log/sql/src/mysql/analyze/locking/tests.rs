//! Tests of the analysis of locking reads.

use super::*;

fn of(sql: &str) -> Locks {
    locks(sql.as_bytes(), SqlMode::default())
}

#[test]
fn locked_tables_are_reported() {
    for (sql, tables, exclusive) in [
        ("SELECT * FROM t FOR UPDATE", "t:t", true),
        ("select a from s.t as x where a = ? lock in share mode", "s.t:x", false),
        (
            "SELECT 1 FROM a LEFT JOIN b ON a.x = b.x JOIN c USING (y) FOR UPDATE OF a, C NOWAIT",
            "a:a c:c",
            true,
        ),
        ("SELECT a, b FROM t FORCE INDEX (i) ORDER BY a LIMIT 1 FOR SHARE SKIP LOCKED;", "t:t", false),
        ("SELECT a AS v FROM `t` x, u ORDER BY x.v DESC LIMIT 2 FOR UPDATE", "t:x u:u", true),
        ("SELECT a AS v, NOW() FROM t ORDER BY a LIMIT 1 OFFSET 2 FOR UPDATE", "t:t", true),
        ("SELECT * FROM t FETCH FIRST 1 ROWS ONLY FOR UPDATE", "t:t", true),
        ("SELECT * FROM a.b, b.a FOR UPDATE OF a", "b.a:b.a", true),
        ("SELECT * FROM a LEFT JOIN b ON a.x = b.x LIMIT 1 FOR UPDATE OF a SKIP LOCKED", "a:a", true),
        ("SELECT COUNT(*) FROM t WHERE a IN (1, 2) FOR UPDATE WAIT 5", "t:t", true),
        (
            "SELECT uuid, next, count, t.order FROM t WHERE rand = now ORDER BY max LIMIT 1 FOR UPDATE",
            "t:t",
            true,
        ),
        ("SELECT 1 FROM a LEFT JOIN (b JOIN c ON b.y = c.y) ON a.x = b.x FOR UPDATE", "a:a b:b c:c", true),
    ] {
        let Locks::Of(locking) = of(sql) else { panic!("{sql}: {:?}", of(sql)) };
        let references = locking.tables.iter().map(|t| format!("{}:{}", t.name, &sql[t.reference.clone()]));
        assert_eq!(references.collect::<Vec<_>>().join(" "), tables, "{sql}");
        assert_eq!(locking.exclusive, exclusive, "{sql}");
    }
    for sql in ["SELECT 1", "SELECT SUBSTRING('a' FOR 1)", "SELECT 'FOR UPDATE' FROM t -- FOR UPDATE"] {
        assert_eq!(of(sql), Locks::None, "{sql}");
    }
}

#[test]
fn non_repeatable_reads_vary() {
    for (sql, varies) in [
        ("SELECT NOW() FROM t WHERE a = 'now' FOR UPDATE", false),
        ("SELECT * FROM t WHERE a < NOW() FOR UPDATE", true),
        ("SELECT * FROM t JOIN u ON u.a < CURRENT_DATE FOR UPDATE", true),
        ("SELECT * FROM t WHERE a = 1 FETCH FIRST 1 ROWS ONLY FOR UPDATE", true),
        ("SELECT * FROM t OFFSET 1 ROWS FETCH FIRST 1 ROWS ONLY FOR UPDATE", true),
        ("SELECT * FROM t FOR UPDATE SKIP LOCKED", true),
        ("SELECT * FROM t WHERE a IN (SELECT a FROM u GROUP BY a) FOR UPDATE", true),
    ] {
        let Locks::Of(locking) = of(sql) else { panic!("{sql}: {:?}", of(sql)) };
        assert_eq!(locking.varies(), varies, "{sql}");
    }
}

#[test]
fn ambiguous_reads_are_unclear() {
    for sql in [
        "SELECT * FROM (SELECT * FROM t) x FOR UPDATE",
        "SELECT * FROM (SELECT * FROM t FOR UPDATE) x",
        "(SELECT * FROM t FOR UPDATE)",
        "WITH x AS (SELECT 1) SELECT * FROM x FOR UPDATE",
        "SELECT (SELECT a FROM u) FROM t WHERE a IN (SELECT 1) FOR UPDATE",
        "SELECT * FROM t ORDER BY (SELECT a FROM u) LIMIT 1 FOR UPDATE",
        "SELECT -a AS a FROM t ORDER BY b, ABS(a) LIMIT 1 FOR UPDATE",
        "SELECT a FROM t ORDER BY (1) DESC, a LIMIT 1 FOR UPDATE",
        "SELECT a FROM t ORDER BY a, ? LIMIT 1 FOR UPDATE",
        "SELECT a FROM t ORDER BY MAX(a) LIMIT 1 FOR UPDATE",
        "SELECT a FROM t USE INDEX FOR UPDATE",
        "SELECT * FROM t WHERE a = @x FOR UPDATE",
        "SELECT * FROM t WHERE f(a) FOR UPDATE",
        "SELECT a FROM t GROUP BY a FOR UPDATE",
        "SELECT -a AS a FROM t ORDER BY a LIMIT 1 FOR UPDATE",
        "SELECT -a `A` FROM t ORDER BY a LIMIT 1 FOR UPDATE",
        "SELECT -a AS 'a' FROM t ORDER BY a LIMIT 1 FOR UPDATE",
        "SELECT -a AS é FROM t ORDER BY e LIMIT 1 FOR UPDATE",
        "SELECT b.* FROM a LEFT JOIN b USING (x) ORDER BY x LIMIT 1 FOR UPDATE",
        "SELECT * FROM a, b LIMIT 1, 1 FOR UPDATE OF a",
        "SELECT * FROM a, b LIMIT 1 OFFSET 1 FOR UPDATE OF b",
        "SELECT * FROM t OFFSET 1 ROWS FOR UPDATE",
        "SELECT * FROM a LEFT JOIN b USING (x) FOR UPDATE SKIP LOCKED",
        "SELECT * FROM a LEFT JOIN b ON a.x = b.x FOR UPDATE OF b SKIP LOCKED",
        "SELECT * FROM a LEFT JOIN b LEFT JOIN c ON b.y = c.y ON a.x = b.x FOR UPDATE SKIP LOCKED",
        "SELECT * FROM a RIGHT JOIN b ON a.x = b.x FOR UPDATE OF a SKIP LOCKED",
        "SELECT COUNT(*) FROM t WHERE a < NOW() FOR UPDATE",
        "SELECT * FROM t WHERE FOR UPDATE",
        "SELECT * FROM t ORDER LIMIT 1 FOR UPDATE",
        "SELECT a + 1 FROM t ORDER BY 1 LIMIT 1 FOR UPDATE",
        "SELECT *, a FROM t ORDER BY 2 LIMIT 1 FOR UPDATE",
        "SELECT COUNT(*) FROM t LIMIT 1 FOR UPDATE",
        "SELECT * FROM a, b FOR UPDATE OF a FOR SHARE OF b",
        "SELECT a FROM t FOR UPDATE INTO @x",
        "SELECT a FROM t PARTITION (p) FOR UPDATE",
    ] {
        assert_eq!(of(sql), Locks::Unclear, "{sql}");
    }
}

#[test]
fn a_key_may_use_only_the_functions_that_its_server_has_built_in() {
    for (call, builtins, is_clear) in [
        ("UUID_TO_BIN", Builtins::MySql96, true),
        ("md5", Builtins::MariaDb, true),
        ("UUID_TO_BIN", Builtins::MariaDb, false),
        ("shop.UUID_TO_BIN", Builtins::MySql8, false),
        ("`MD5`", Builtins::MySql8, false),
    ] {
        let sql = format!("SELECT * FROM t WHERE id = {call}(?) FOR UPDATE");
        assert_eq!(
            matches!(locks_with(sql.as_bytes(), SqlMode::default(), builtins), Locks::Of(_)),
            is_clear,
            "{sql} on {builtins:?}"
        );
    }
}
