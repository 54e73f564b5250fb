//! Finds the tables that a PL/pgSQL trigger function writes, from the tokens of its body.
//!
//! A list of words, as in `is(at, "A B")`, means any one of them.

use super::{functions::is_unknown_call, lexer::token_list};
use crate::token::Cursor;
use std::collections::BTreeSet;

/// Statements whose effects the body does not show: dynamic SQL, procedures, cursors and DDL.
const OPAQUE: &str = "EXECUTE CALL FETCH MOVE COPY TRUNCATE REFRESH CREATE ALTER DROP";

/// Words of PL/pgSQL and of writes that may precede a parenthesis without being a function.
const BEFORE_PARENTHESIS: &str = "IF ELSIF ELSEIF WHILE RETURN PERFORM CONFLICT";

/// The names of the tables that a function with this body inserts into, updates or deletes from, without their schemas.
/// The set may also have names of other things.
///
/// `None` if it may write other tables too, because it calls a function or builds SQL.
pub fn tables_written_by(body: &str) -> Option<BTreeSet<String>> {
    // The end of a string with a backslash depends on the settings of the session that runs the trigger. Without one, it does not
    // matter that the lexer assumes standard strings (`true`).
    if body.contains('\\') {
        return None;
    }
    let list = token_list(body, true).ok()?;
    let words = list.cursor();

    let mut names = BTreeSet::new();
    let mut last_target = None;
    for at in words.indexes() {
        // A DO block has its code in a string. `DO UPDATE` and `DO NOTHING` belong to an upsert.
        let is_block = words.is(at, "DO") && !words.is(at + 1, "UPDATE NOTHING");
        if is_block || words.is(at, OPAQUE) {
            return None;
        }
        if let Some(target) = target_after(words, at) {
            names.insert(words.name(target)?);
            last_target = Some(target);
        }
        // The name of an INSERT's table is followed by its column list.
        if is_unknown_call(words, at) && last_target != Some(at) && !words.is(at, BEFORE_PARENTHESIS) {
            return None;
        }
    }
    Some(names)
}

/// An UPDATE or DELETE in the body of a function.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RowChange {
    /// The name of its table, without the schema.
    pub table: String,
    /// The names in its WHERE clause.
    pub condition: BTreeSet<String>,
}

/// The UPDATE and DELETE statements that stand in a function's body. Unlike `tables_written_by`, it does not tell whether the
/// body may write anything else. The coverage report uses their conditions to name the tables that a commit will have to scan.
pub fn row_changes_in(body: &str) -> Vec<RowChange> {
    let Ok(list) = token_list(body, true) else { return Vec::new() };
    let words = list.cursor();
    let change_at = |at: usize| {
        // `DO UPDATE` belongs to an upsert, and `FOR UPDATE` and `FOR NO KEY UPDATE` to a read.
        if words.follows(at, "DO FOR KEY") || !words.is(at, "UPDATE DELETE") {
            return None;
        }
        let target = target_after(words, at)?;
        let statement = words.skip(target).first_statement();
        let tail = statement.indexes().skip_while(|at| !statement.is(*at, "WHERE"));
        let condition = tail.filter_map(|at| statement.name(at));
        Some(RowChange { table: words.name(target)?, condition: condition.collect() })
    };
    words.indexes().filter_map(change_at).collect()
}

/// If a write begins at this token, the position of the last part of its table's name.
fn target_after(body: Cursor<'_>, at: usize) -> Option<usize> {
    if !body.is(at, "INSERT UPDATE DELETE MERGE") {
        return None;
    }
    let first = (at + 1..).find(|next| !body.is(*next, "INTO FROM ONLY") && !body.is_punct(*next, b'('))?;
    // `FOR UPDATE` may end its statement.
    body.is_name(first).then(|| body.end_of_name(first))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(statements: &str) -> Option<String> {
        let names = tables_written_by(&format!("BEGIN {statements}; RETURN NEW; END"))?;
        Some(Vec::from_iter(names).join(" "))
    }

    #[test]
    fn the_targets_of_plain_writes_are_listed() {
        for (statements, expected) in [
            ("NEW.updated_at = now()", ""),
            ("IF (TG_OP = 'UPDATE') THEN NEW.n := coalesce(OLD.n, 0) + 1; END IF", ""),
            ("INSERT INTO audit.\"Log\" (id) VALUES (NEW.id) ON CONFLICT (id) DO NOTHING", "Log"),
            ("UPDATE ONLY (total) SET n = n + 1; DELETE FROM s.Old", "old total"),
            ("PERFORM FROM t FOR UPDATE", ""),
        ] {
            assert_eq!(written(statements).as_deref(), Some(expected), "{statements}");
        }
    }

    #[test]
    fn a_body_that_may_write_anywhere_has_no_list() {
        for statements in [
            "PERFORM audit(NEW.id)",
            "NEW.n := s.f()",
            "EXECUTE 'DELETE FROM ' || TG_ARGV[0]",
            "CALL p()",
            "DO $$BEGIN DELETE FROM t; END$$",
            "TRUNCATE t",
            "UPDATE U&\"t\" SET n = 1",
            "RAISE NOTICE 'a\\'; DELETE FROM t; --'",
        ] {
            assert_eq!(written(statements), None, "{statements}");
        }
    }
}
