//! Recognizes the statements that need a fence.
//!
//! A *fence* keeps global transactions out of whole tables. A statement needs one if a lock check at its commit would come too
//! late or miss tables, as with a procedure that commits or `DROP SCHEMA … CASCADE`.
//!
//! `starts_with(text, "A B")` and `has_any_word("A B")` accept any one of the words. The last argument of `split` and `tokens` is
//! `standard_conforming_strings`. The session's value is not known here, so they try `true` first, and `false` if that fails.

use crate::statement::first_word::starts_with;
use atone_proxy_database::Follow;
use atone_proxy_io::wire::text::{mentions, places};
use atone_sql::{
    postgres::{split, tokens},
    token::Kind,
};

/// The protection that a statement needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Need {
    /// A fence on the tables that its names lead to: those that running it may write (`Writes`), those that have a named index or
    /// type (`Parts`), or those in a named schema (`Schemas`).
    Fence(Follow),
    /// A fence for a function that the protocol's FunctionCall message calls, whether or not it commits. Such a message has no
    /// SQL, so `ddl::fences` asks for this itself.
    Call,
    /// A fence for a cursor WITH HOLD, if its query is known to write. That query runs inside the COMMIT.
    Cursor,
    /// For DDL with CONCURRENTLY: a turn in the queue of DDL statements, but no fence, because the purpose of CONCURRENTLY is to
    /// let others keep writing.
    Turn,
}

/// What each statement of a query needs. A CALL or DO gets `Fence(Writes)` here, but is later fenced only if it commits.
pub(crate) fn fences_needed(text: &[u8]) -> Vec<Need> {
    let may_need_fence = starts_with(text, "CALL DO CREATE")
        || mentions(text, b"ALTER")
        || mentions(text, b"DROP")
        || mentions(text, b"DECLARE");
    if !may_need_fence {
        return Vec::new();
    }
    let parts = split(text, true).or_else(|_| split(text, false)).unwrap_or_default();
    let mut needs: Vec<Need> = parts.iter().filter_map(|part| need(&text[part.clone()])).collect();
    needs.extend(parts.iter().flat_map(|part| within_block(&text[part.clone()])));
    // A multi-statement query is an implicit block, in which nothing can commit.
    needs.retain(|need| parts.len() == 1 || *need != Need::Fence(Follow::Writes));
    needs.dedup();
    needs
}

/// What the ALTER statements in a DO block need. Migrations often put them inside an IF.
fn within_block(sql: &[u8]) -> Vec<Need> {
    if !starts_with(sql, "DO") {
        return Vec::new();
    }

    // A statement ends at the next semicolon. The quotes of the block's body are blanked, so that the rest can be lexed.
    let need_at = |at: usize| {
        let statement = sql[at..].iter().take_while(|byte| **byte != b';');
        let unquoted: Vec<u8> =
            statement.map(|byte| if b"'$".contains(byte) { b' ' } else { *byte }).collect();
        need(&unquoted)
    };
    places(sql, b"ALTER").filter_map(need_at).collect()
}

/// What one statement needs, by its first words. DDL on a schema, index, type or domain affects tables that it does not name.
///
/// Only the forms that could break an undecided change need a fence:
///
/// * A rename, or a move to another schema. Lock keys and undo records have the old names of schemas, unique indexes, types and
///   enum values.
/// * A change of a composite type's attributes, or a domain's new constraint or NOT NULL. The type may then reject a before
///   image.
/// * A DROP with CASCADE, which also drops tables or columns.
fn need(sql: &[u8]) -> Option<Need> {
    let all = tokens(sql, true).or_else(|_| tokens(sql, false)).ok()?;
    let word = |at: usize| all.get(at).map(|token| token.text(sql).to_ascii_uppercase()).unwrap_or_default();
    let has_any_word =
        |words: &str| words.split(' ').any(|word| all.iter().any(|token| token.is_word(sql, word)));
    Some(match (word(0).as_slice(), word(1).as_slice()) {
        (b"CALL" | b"DO", _) => Need::Fence(Follow::Writes),
        (b"DECLARE", _) if (1..all.len()).any(|at| word(at - 1) == b"WITH" && word(at) == b"HOLD") => {
            Need::Cursor
        }
        (b"ALTER", b"SCHEMA") if has_any_word("RENAME") => Need::Fence(Follow::Schemas),
        (b"ALTER", b"INDEX" | b"TYPE") if has_any_word("RENAME SCHEMA ATTRIBUTE") => {
            Need::Fence(Follow::Parts)
        }
        (b"ALTER", b"DOMAIN") if has_any_word("RENAME SCHEMA ADD NULL") => Need::Fence(Follow::Parts),
        (b"DROP", b"SCHEMA") if has_any_word("CASCADE") => Need::Fence(Follow::Schemas),
        (b"DROP", b"TYPE" | b"DOMAIN") if has_any_word("CASCADE") => Need::Fence(Follow::Parts),
        (b"ALTER", b"TABLE") | (b"CREATE", b"UNIQUE" | b"INDEX") | (b"DROP", b"INDEX")
            if has_any_word("CONCURRENTLY") =>
        {
            Need::Turn
        }
        _ => return None,
    })
}

/// The text in which the proxy looks for the names that lead to a fence's tables. The string arguments of a CALL are only data,
/// and are left out: `CALL note('rollback')` becomes `CALL note ( )`. A text with a backslash stays whole, because the end of its
/// strings depends on the session's settings.
pub(crate) fn naming(text: &[u8]) -> String {
    let can_drop_strings = starts_with(text, "CALL") && !text.contains(&b'\\');
    let lexed = if can_drop_strings { tokens(text, true).ok() } else { None };
    let Some(all) = lexed else { return String::from_utf8_lossy(text).into_owned() };
    let names: Vec<&[u8]> =
        all.iter().filter(|token| token.kind != Kind::String).map(|token| token.text(text)).collect();
    String::from_utf8_lossy(&names.join(&b' ')).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_name_nothing() {
        assert_eq!(naming(b"CALL note('rollback') -- commit"), "CALL note ( )");
        assert_eq!(naming(b"DO 'BEGIN COMMIT; END'"), "DO 'BEGIN COMMIT; END'");
    }

    #[test]
    fn statements_that_need_a_fence_are_recognized() {
        for (text, need) in [
            ("DO $$BEGIN COMMIT; END$$;", Some(Need::Fence(Follow::Writes))),
            ("CALL p(); CALL p()", None),
            ("BEGIN; DECLARE c CURSOR with hold FOR SELECT f()", Some(Need::Cursor)),
            ("DECLARE c NO SCROLL CURSOR WITHOUT HOLD FOR SELECT f(), hold FROM t", None),
            ("BEGIN; alter schema a rename to b; COMMIT", Some(Need::Fence(Follow::Schemas))),
            ("ALTER TYPE mood RENAME VALUE 'a' TO 'b'", Some(Need::Fence(Follow::Parts))),
            ("ALTER TYPE mood ADD VALUE 'b'", None),
            ("CREATE UNIQUE INDEX CONCURRENTLY ON t (v)", Some(Need::Turn)),
            ("CREATE INDEX CONCURRENTLY ON t (lower(v))", Some(Need::Turn)),
            ("CREATE INDEX CONCURRENTLY ON t (v)", Some(Need::Turn)),
            ("DROP TYPE mood CASCADE", Some(Need::Fence(Follow::Parts))),
            ("UPDATE t SET s = 'a; ALTER SCHEMA a RENAME TO b'", None),
        ] {
            assert_eq!(fences_needed(text.as_bytes()), Vec::from_iter(need), "{text}");
        }
    }
}
