//! Quick tests on SQL text, without parsing. Statements that definitely only read are relayed after these alone.

use crate::wire::text::{fields, places};
use atone_undo_log::{
    postgres::{Class, Counted, classify_either_way, stream, tokens},
    token::{Kind, Token},
};

/// First words of statements that write no rows by themselves.
const READS: &str = "SELECT SHOW VALUES TABLE BEGIN START COMMIT END ROLLBACK ABORT SAVEPOINT RELEASE SET RESET FETCH MOVE \
    CLOSE DEALLOCATE LISTEN UNLISTEN NOTIFY DISCARD VACUUM CHECKPOINT";

/// First words of unparsed statements whose writes the counters reveal.
const WRITES: &str = "WITH INSERT UPDATE DELETE MERGE SELECT VALUES EXPLAIN DECLARE CALL DO EXECUTE REFRESH";

/// The first word after whitespace and comments; empty if something else comes first.
pub fn first_word(text: &[u8]) -> &[u8] {
    let text = skip_comments(text);
    &text[..text.iter().take_while(|b| b.is_ascii_alphabetic()).count()]
}

/// Whether the first word is among these, which are separated by spaces.
pub fn starts_with(text: &[u8], words: &str) -> bool {
    let first = first_word(text);
    !first.is_empty() && words.as_bytes().split(|b| *b == b' ').any(|word| first.eq_ignore_ascii_case(word))
}

/// Skips leading whitespace, semicolons and nested comments. Empty if a comment is not closed.
pub fn skip_comments(text: &[u8]) -> &[u8] {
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
    if !starts_with(text, READS) {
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
    starts_with(text, "BEGIN START COMMIT END ROLLBACK ABORT")
}

/// Whether a Query or Parse body starts with DDL. A miss is harmless, since the catalog cache expires within a second.
pub fn may_define(body: &[u8]) -> bool {
    fields(body).take(3).any(|text| starts_with(text, "CREATE ALTER DROP"))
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

/// Whether an unparsed statement may write rows, which the counters then reveal.
pub fn is_counted(text: &str) -> bool {
    let mut rest = skip_comments(text.as_bytes());
    while let Some(inside) = rest.strip_prefix(b"(") {
        rest = skip_comments(inside);
    }
    starts_with(rest, WRITES) || starts_with(rest, "CREATE") && fills_table(rest)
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
            assert!(starts_with(text.as_bytes(), "UPDATE") && is_counted(text), "{text}");
        }
        for text in ["-- UPDATE", "/* x", "/*/ UPDATE", "(UPDATE", "", "-"] {
            assert_eq!(first_word(text.as_bytes()), b"", "{text}");
        }
        assert!(is_counted("( -- x\n(SELECT pg_notify('a', 'b')))"));
    }

    #[test]
    fn a_partition_is_counted_only_if_its_bounds_call_something() {
        for (bounds, calls) in [
            ("FROM (1) TO (2) PARTITION BY LIST (lower(a))", false),
            ("WITH (MODULUS 2, REMAINDER 0)", false),
            ("IN (1, s.f())", true),
        ] {
            assert_eq!(
                is_counted(&format!("CREATE TABLE p PARTITION OF t FOR VALUES {bounds}")),
                calls,
                "{bounds}"
            );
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
