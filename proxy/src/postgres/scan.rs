//! Quick tests on SQL text, without parsing. Statements that definitely only read are relayed after these
//! alone.

use crate::wire::text::{fields, mentions, places};
use atone_undo_log::{
    postgres::{Class, Counted, classify_either_way, stream, tokens},
    token::{Kind, Token},
};

/// First words of statements that write no rows by themselves.
const READS: [&[u8]; 24] = [
    b"SELECT",
    b"SHOW",
    b"VALUES",
    b"TABLE",
    b"BEGIN",
    b"START",
    b"COMMIT",
    b"END",
    b"ROLLBACK",
    b"ABORT",
    b"SAVEPOINT",
    b"RELEASE",
    b"SET",
    b"RESET",
    b"FETCH",
    b"MOVE",
    b"CLOSE",
    b"DEALLOCATE",
    b"LISTEN",
    b"UNLISTEN",
    b"NOTIFY",
    b"DISCARD",
    b"VACUUM",
    b"CHECKPOINT",
];

/// First words of unparsed statements whose writes the counters reveal.
const WRITES: &str = "WITH INSERT UPDATE DELETE MERGE SELECT VALUES EXPLAIN DECLARE CALL DO EXECUTE REFRESH";

/// The first word after whitespace and comments; empty if something else comes first.
pub fn first_word(text: &[u8]) -> &[u8] {
    let text = skip_comments(text);
    &text[..text.iter().take_while(|b| b.is_ascii_alphabetic()).count()]
}

/// Skips leading whitespace, semicolons and nested comments. Empty if a comment is not closed.
fn skip_comments(text: &[u8]) -> &[u8] {
    let mut rest = text.trim_ascii_start();
    loop {
        if let Some(behind) = rest.strip_prefix(b";") {
            rest = behind.trim_ascii_start();
        } else if rest.starts_with(b"--") {
            let end = rest.iter().position(|b| matches!(b, b'\n' | b'\r')).unwrap_or(rest.len());
            rest = rest[end..].trim_ascii_start();
        } else if rest.starts_with(b"/*") {
            let (mut at, mut depth) = (0, 0_usize);
            while at == 0 || depth > 0 {
                let Some(two) = rest.get(at..at + 2) else { return b"" };
                match two {
                    b"/*" => (at, depth) = (at + 2, depth + 1),
                    b"*/" => (at, depth) = (at + 2, depth - 1),
                    _ => at += 1,
                }
            }
            rest = rest[at..].trim_ascii_start();
        } else {
            return rest;
        }
    }
}

/// Whether it may write or lock rows. True unless its first word rules that out.
pub fn may_write(text: &[u8]) -> bool {
    let word = first_word(text);
    if !READS.iter().any(|read| word.eq_ignore_ascii_case(read)) {
        return !text.trim_ascii().is_empty();
    }
    let end = text.iter().rposition(|b| !b.is_ascii_whitespace() && *b != b';').map_or(0, |at| at + 1);
    text[..end].contains(&b';') || may_lock(text) || may_call(text)
}

/// Whether it calls a function that may not be built in.
fn may_call(text: &[u8]) -> bool {
    let calls = |class| matches!(class, Class::Counted(Counted::Plain) | Class::Unsupported(_));
    text.contains(&b'(') && calls(classify_either_way(text))
}

/// Whether it begins or ends a block. In a pipeline the server reports that only at the Sync.
pub fn moves_block(text: &[u8]) -> bool {
    let words = [&b"BEGIN"[..], b"START", b"COMMIT", b"END", b"ROLLBACK", b"ABORT"];
    words.iter().any(|word| first_word(text).eq_ignore_ascii_case(word))
}

/// A quick test for a locking clause, with false positives.
pub fn may_lock(text: &[u8]) -> bool {
    let follows = |rest: &[u8]| {
        let rest = rest.trim_ascii_start();
        let words = [&b"UPDATE"[..], b"SHARE", b"NO", b"KEY", b"/*", b"--"];
        words.iter().any(|word| rest.get(..word.len()).is_some_and(|r| r.eq_ignore_ascii_case(word)))
    };
    places(text, b"FOR").any(|at| follows(&text[at + 3..]))
}

/// Whether an unparsed statement must be counted.
pub fn counts(text: &str) -> bool {
    let mut rest = skip_comments(text.as_bytes());
    while let Some(inside) = rest.strip_prefix(b"(") {
        rest = skip_comments(inside);
    }
    let word = String::from_utf8_lossy(first_word(rest)).to_ascii_uppercase();
    WRITES.split(' ').any(|verb| verb == word) || word == "CREATE" && fills_table(rest)
}

/// CREATE TABLE or MATERIALIZED VIEW … AS, whose query may write, or a partition whose bounds call a
/// function.
fn fills_table(sql: &[u8]) -> bool {
    let all = match tokens(sql, true).or_else(|_| tokens(sql, false)) {
        Ok(all) => all,
        Err(error) => return error.is_limit(),
    };
    let is = |token: &Token, words: &str| words.split(' ').any(|word| token.is_word(sql, word));
    let runs = |two: &[Token]| is(&two[1], "SELECT RETURNING EXECUTE TABLE VALUES") && !is(&two[0], "FOR");
    let made = all.iter().take(4).position(|token| is(token, "TABLE MATERIALIZED"));
    let bounds =
        all.iter().skip_while(|token| !is(token, "VALUES")).take_while(|token| !is(token, "PARTITION"));
    let calls = |(name, next): (&Token, &Token)| {
        name.kind != Kind::Punct && next.is_punct(sql, b'(') && !is(name, "FROM TO IN WITH")
    };
    made.is_some_and(|at| all[at..].windows(2).any(runs) || bounds.clone().zip(bounds.skip(1)).any(calls))
}

/// Whether it contains `INTO atone.undo_log`.
pub fn inserts_undo_row(text: &[u8]) -> bool {
    const WORDS: [&[u8]; 4] = [b"INTO", b"atone", b".", b"undo_log"];
    let mut matched = 0;
    stream(text, true).map_while(Result::ok).any(|token| {
        let word = token.text(text);
        let word = if token.kind == Kind::Quoted { &word[1..word.len() - 1] } else { word };
        matched = if word.eq_ignore_ascii_case(WORDS[matched]) { matched + 1 } else { 0 };
        matched == WORDS.len()
    })
}

/// A SAVEPOINT whose name the proxy cannot parse.
pub fn sets_savepoint(text: &str) -> bool {
    first_word(text.as_bytes()).eq_ignore_ascii_case(b"SAVEPOINT")
}

/// Whether it may change the client encoding.
pub fn recodes(text: &str) -> bool {
    let upper = text.to_ascii_uppercase();
    upper.contains("CLIENT_ENCODING") || sets(text) && upper.contains("NAMES")
}

/// Whether it is a SET.
pub fn sets(text: &str) -> bool {
    first_word(text.as_bytes()).eq_ignore_ascii_case(b"SET")
}

/// Whether it declares a cursor.
pub fn declares(text: &str) -> bool {
    first_word(text.as_bytes()).eq_ignore_ascii_case(b"DECLARE")
}

/// PREPARE TRANSACTION, the only PREPARE that is classified as unsupported. A prepared transaction keeps its
/// row locks.
pub fn prepares_transaction(text: &str) -> bool {
    first_word(text.as_bytes()).eq_ignore_ascii_case(b"PREPARE")
}

/// Whether it is a SET or RESET that cannot affect name resolution.
fn keeps_names(text: &[u8]) -> bool {
    let says = |word: &str| mentions(text, word.as_bytes());
    let is = |word: &str| first_word(text).eq_ignore_ascii_case(word.as_bytes());
    let one = !text.trim_ascii_end().strip_suffix(b";").unwrap_or(text).contains(&b';');
    let names = ["path", "role", "auth", "schema", "security", "atone", "all", "(", "\"", "\\"];
    let leading =
        skip_comments(text).split(|b| b.is_ascii_whitespace() || *b == b'=').filter(|word| !word.is_empty());
    let range = |word: &&[u8]| ["LOCAL", "SESSION"].iter().any(|w| word.eq_ignore_ascii_case(w.as_bytes()));
    let own = leading.skip(1).find(|word| !range(word)).is_some_and(is_own);
    one && (is("SET") || is("RESET")) && (own || !names.iter().any(|name| says(name)))
}

/// Whether it is an application's custom setting, such as `app.user`, which has no effect on the server.
fn is_own(name: &[u8]) -> bool {
    let plain = |b: &u8| b.is_ascii_alphanumeric() || b"._".contains(b);
    let is_setting_of_proxy =
        crate::wire::text::mentions_atone(name) && !name.eq_ignore_ascii_case(b"atone.xid");
    name.contains(&b'.') && name.iter().all(plain) && !is_setting_of_proxy
}

/// Whether `set_config` is called for anything but a custom setting.
fn configures(body: &[u8]) -> bool {
    const CALL: &[u8] = b"set_config";
    places(body, CALL).any(|at| {
        let name =
            body[at + CALL.len()..].trim_ascii_start().strip_prefix(b"(").map(<[u8]>::trim_ascii_start);
        let name = name.and_then(|name| name.strip_prefix(b"'")).unwrap_or_default();
        !name.split(|b| *b == b'\'').next().is_some_and(is_own)
    })
}

/// Whether a Query or Parse body may change name resolution.
pub fn changes_names(body: &[u8]) -> bool {
    let words = [
        &b"SET"[..],
        b"RESET",
        b"DISCARD",
        b"CREATE",
        b"ALTER",
        b"DROP",
        b"GRANT",
        b"REVOKE",
        b"ROLLBACK",
        b"CALL",
        b"DO",
    ];
    let by_word = |text: &[u8]| {
        words.iter().any(|word| first_word(text).eq_ignore_ascii_case(word)) && !keeps_names(text)
    };
    fields(body).take(3).any(by_word) || configures(body)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_hide_no_word() {
        for text in [
            "-- name: x :exec\nUPDATE t",
            "--\r\n/* a /* b */ -- */ update t",
            "  /**/UPDATE t",
            "; ;UPDATE t",
        ] {
            assert!(first_word(text.as_bytes()).eq_ignore_ascii_case(b"UPDATE") && counts(text), "{text}");
        }
        for text in ["-- UPDATE", "/* x", "/*/ UPDATE", "(UPDATE", "", "-"] {
            assert_eq!(first_word(text.as_bytes()), b"", "{text}");
        }
        assert!(counts("( -- x\n(SELECT pg_notify('a', 'b')))"));
    }

    #[test]
    fn a_partition_is_counted_only_if_its_bounds_call_something() {
        for (bounds, calls) in [
            ("FROM (1) TO (2) PARTITION BY LIST (lower(a))", false),
            ("WITH (MODULUS 2, REMAINDER 0)", false),
            ("IN (1, s.f())", true),
        ] {
            assert_eq!(
                counts(&format!("CREATE TABLE p PARTITION OF t FOR VALUES {bounds}")),
                calls,
                "{bounds}"
            );
        }
    }

    #[test]
    fn most_settings_change_no_name() {
        for text in [
            "SET application_name = 'a'",
            "reset work_mem;",
            "SET LOCAL lock_timeout = 5",
            "SELECT 1",
            "SET LOCAL app.role = 'path'",
            "SELECT set_config('request.jwt.claims', $1, true)",
        ] {
            assert!(!changes_names(text.as_bytes()), "{text}");
        }
        for text in [
            "SET search_path = b",
            "SET ROLE x",
            "SET SESSION AUTHORIZATION x",
            "SET SCHEMA 'b'",
            "RESET ALL",
            "DISCARD ALL",
            "ROLLBACK",
            "ROLLBACK TO a",
            "SET a = 1; DROP TABLE t",
            "SET U&\"search\\005fpath\" = b",
            "DROP TABLE t",
            "SET atone.lock_wait = 0",
            "/* app.orders */ SET search_path TO b",
            "-- app.x\nSET ROLE b",
            "SET LOCAL app.role = 'a'; SET ROLE b",
            "SELECT set_config('app.a', 'b', true), set_config ( 'search_path', 'b', false)",
            "SELECT set_config($1, $2, true)",
        ] {
            assert!(changes_names(text.as_bytes()), "{text}");
        }
    }

    #[test]
    fn only_plain_reads_skip_inspection() {
        assert!(
            may_write(b"SELECT * FROM t\nfor\n update") && !may_write(b"SELECT substring(a FOR 3), 'for'")
        );
        assert!(may_write(b"SELECT f(1), pg_notify('c', 'x')") && may_write(b"SELECT f(1) INTO TEMP x"));
        assert!(may_write(b"SELECT f(1)") && !may_write(b"SELECT count(*) FROM t WHERE v IN (1)"));
        for text in ["SELECT 1", " /* x */ select 1 ;  ", "BEGIN", "", "  ", "commit;", "SHOW a"] {
            assert!(!may_write(text.as_bytes()), "{text}");
        }
        for text in [
            "UPDATE t SET v = 1",
            "SELECT 1; DELETE FROM t",
            "WITH a AS (DELETE FROM t) SELECT 1",
            "(SELECT 1)",
            "EXPLAIN ANALYZE DELETE FROM t",
            "COPY t FROM STDIN",
            "CALL f()",
        ] {
            assert!(may_write(text.as_bytes()), "{text}");
        }
    }
}
