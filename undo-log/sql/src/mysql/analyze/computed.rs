//! Checks that an expression assigned to a key column can be evaluated in advance with the same result.
//!
//! Safety does not depend on this check: the proxy looks up the rows at the evaluated keys and counts them.
//! The check only refuses earlier, with a clearer message.
//!
//! An example is `UPDATE t SET id = id + 100`. The proxy must know the new keys to read the after images.
//!
//! `Write` is the analysed statement. Its `assigned` and `values` list the columns and expressions of the SET list, and `at` is
//! an index into both. MySQL evaluates a SET list from left to right, so a later expression sees the earlier assignments. A query
//! that runs in advance sees only the old row.
//!
//! The two `check_` functions accept or refuse one key expression. `evaluation` gives a finer answer, for the planner of a write
//! (`plan::given` in the MySQL proxy).

use super::{
    Value,
    functions::unknown_calls,
    stability::{RANDOM, advances_sequence, calls, is_clock, is_unstable},
    write::Write,
};
use crate::{
    mysql::sql::{SqlMode, token_list},
    token::{Cursor, Kind},
    unsupported::Unsupported,
};

/// Deterministic functions that are native on at least one server. The proxy checks separately for a stored function of the same
/// name. `unknown_calls` finds the calls of all functions that are neither these nor common native ones.
const PURE: &str =
    "MD5 SHA SHA1 UUID_TO_BIN BIN_TO_UUID IS_UUID NVL NVL2 LENGTHB CHR TO_CHAR NATURAL_SORT_KEY CRC32C";

/// Whether the assignment with index `at` leaves its column unchanged, as `SET id = id` does. It does not count if an earlier
/// assignment has changed that column.
pub fn assigns_itself(sql: &str, mode: SqlMode, write: &Write, at: usize) -> bool {
    let (Some(column), Some(value)) = (write.assigned.get(at), write.values.get(at)) else { return false };
    let Ok(list) = token_list(&sql[value.span.clone()], mode) else { return false };
    let value = list.cursor();
    let is_same = |name: &String| name.to_lowercase() == column.to_lowercase();
    // In a join the value may be another table's column.
    let itself = value.is_dotted_name() && value.last_name().as_ref().is_some_and(is_same);
    itself && write.join.is_none() && !write.assigned[..at].iter().any(is_same)
}

/// Refuses an UPDATE's key expression that cannot be evaluated in advance. `at` is the assignment's index.
pub fn check_update_key(sql: &str, mode: SqlMode, write: &Write, at: usize) -> Result<(), Unsupported> {
    let (Some(column), Some(value)) = (write.assigned.get(at), write.values.get(at)) else {
        return Err(Unsupported::new("an assignment without a value"));
    };
    let same = |a: &String, b: &str| a.to_lowercase() == b.to_lowercase();
    if write.assigned.iter().filter(|a| same(a, column)).count() > 1 {
        return Err(Unsupported::new(format!("an UPDATE that assigns its key column {column} twice")));
    }
    let list = token_list(&sql[value.span.clone()], mode).map_err(|e| Unsupported::new(e.to_string()))?;
    let refusal =
        |why| Unsupported::new(format!("an UPDATE that assigns its key column {column} from {why}"));
    let mut names = list.cursor().indexes().filter_map(|at| list.cursor().name(at));
    if let Some(name) = names.find(|name| write.assigned[..at].iter().any(|one| same(one, name))) {
        return Err(refusal(format!("{name}, which it assigns earlier,")));
    }
    check_deterministic(sql, mode, write, value).map_err(refusal)
}

/// Refuses an INSERT's key expression that cannot be evaluated in advance.
pub fn check_insert_key(
    sql: &str,
    mode: SqlMode,
    write: &Write,
    value: &Value,
    column: &str,
) -> Result<(), Unsupported> {
    check_deterministic(sql, mode, write, value).map_err(|why| {
        Unsupported::new(format!(
            "an INSERT that computes its key column {column} from {why} (use a literal or a parameter)"
        ))
    })
}

/// Whether an expression can be evaluated before the statement that contains it. The variants are ordered from harmless to worst,
/// and an expression gets the worst of its parts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Evaluation {
    /// It should give the same value again.
    Repeatable,
    /// It gives another value each time, and has no other effect that a client sees.
    Volatile,
    /// It may advance a sequence, so it must be evaluated only once.
    Once,
    /// It depends on the statement's progress, or changes the session.
    Impossible,
}

/// Classifies `text`, which is an expression or a query within the statement `write`.
pub fn evaluation(text: &str, mode: SqlMode, write: &Write) -> Evaluation {
    let Ok(list) = token_list(text, mode) else { return Evaluation::Impossible };
    let all = list.cursor();

    // Classify one token. `calls` says whether it calls any of the listed functions.
    let classify = |at: usize| {
        let sets_last_id = calls(all, at, "LAST_INSERT_ID") && !reads_last_id(all, at);
        let has_effect =
            sets_last_id || calls(all, at, "SLEEP GET_LOCK RELEASE_LOCK BENCHMARK SETVAL LASTVAL");
        if has_effect || is_changing_variable(all, at, write) {
            Evaluation::Impossible
        } else if advances_sequence(all, at) {
            Evaluation::Once
        } else if is_clock(all, at) || calls(all, at, RANDOM) {
            Evaluation::Volatile
        } else {
            Evaluation::Repeatable
        }
    };
    // An unknown function may be a stored one. In VALUES, it may take the next id from a table that is excluded from capture, so
    // it must run only once. If the write has a subquery (`has_query`) or is an INSERT … SELECT (`rows.query`), a function that
    // writes is refused elsewhere.
    let may_take_id =
        !write.has_query && write.rows.query.is_none() && unknown_calls(all, PURE).next().is_some();
    let at_least = if may_take_id { Evaluation::Once } else { Evaluation::Repeatable };
    all.indexes().map(classify).fold(at_least, Evaluation::max)
}

/// Whether this token is a variable whose value may differ when the statement runs. A system variable always counts. A user
/// variable counts only if the statement assigns one with `:=`.
fn is_changing_variable(tokens: Cursor<'_>, at: usize, write: &Write) -> bool {
    tokens.kind(at) == Some(Kind::Variable)
        && (tokens.spelling(at).starts_with(b"@@") || write.assigns_variable)
}

/// Whether this token calls LAST_INSERT_ID without an argument. It then only reads the session's value, and does not set it.
fn reads_last_id(tokens: Cursor<'_>, at: usize) -> bool {
    tokens.is(at, "LAST_INSERT_ID") && tokens.inside(at + 1).is_some_and(Cursor::is_empty)
}

/// Fails with the part of the expression that is not deterministic.
fn check_deterministic(sql: &str, mode: SqlMode, write: &Write, value: &Value) -> Result<(), String> {
    let list = token_list(&sql[value.span.clone()], mode).map_err(|e| e.to_string())?;
    let all = list.cursor();
    for at in all.indexes() {
        if is_changing_variable(all, at, write) {
            return Err(all.one(at).text().to_owned());
        } else if is_unstable(all, at) && !reads_last_id(all, at) {
            return Err(format!("{}, which is not deterministic,", all.one(at).text().to_uppercase()));
        }
    }
    let call = unknown_calls(all, PURE).next();
    call.map_or(Ok(()), |at| {
        Err(format!("{}(), which is not deterministic,", all.name(at).unwrap_or_default()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mysql::analyze::analyze_write;

    fn of(sql: &str) -> Write {
        analyze_write(sql.as_bytes(), SqlMode::default()).unwrap_or_else(|e| panic!("{sql}: {e}"))
    }

    #[test]
    fn a_column_assigned_to_itself_is_seen() {
        for (set, itself) in [
            ("id = id", true),
            ("t.id = `ID`", true),
            ("id = s.t.id", true),
            ("id = id + 0", false),
            ("id = (id)", false),
            ("id = 'id'", false),
            ("id = v", false),
        ] {
            let sql = format!("UPDATE t SET {set}, v = 1 WHERE id = 1");
            assert_eq!(assigns_itself(&sql, SqlMode::default(), &of(&sql), 0), itself, "{sql}");
        }
        let twice = "UPDATE t SET id = 5, id = id";
        assert!(!assigns_itself(twice, SqlMode::default(), &of(twice), 1));
    }

    #[test]
    fn unpredictable_key_assignments_are_refused() {
        for (set, fine) in [
            ("id = 5", true),
            ("id = id + 1", true),
            ("v = 1, id = id + 1", true),
            ("id = CASE id WHEN 1 THEN 2 ELSE 1 END", true),
            ("id = MD5(CONCAT(v, 'x')), v = 1", true),
            ("id = @x", true),
            ("id = LAST_INSERT_ID()", true),
            ("id = LAST_INSERT_ID(id + 1)", false),
            ("id = @@identity", false),
            ("id = (@x := @x + 1)", false),
            ("id = @x, v = (@x := 2)", false),
            ("id = RAND()", false),
            ("id = uuid()", false),
            ("id = (SELECT MAX(a) FROM u)", false),
            ("id = f(1)", false),
            ("v = 1, id = v", false),
            ("v = 1, id = t.`V` + 1", false),
            ("id = 1, id = 2", false),
            ("id = NOW()", false),
        ] {
            let sql = format!("UPDATE t SET {set}");
            let write = of(&sql);
            let at = write.assigned.iter().position(|a| a == "id").unwrap();
            let said = check_update_key(&sql, SqlMode::default(), &write, at);
            assert_eq!(said.is_ok(), fine, "{sql}: {said:?}");
            assert!(said.is_ok() || said.unwrap_err().to_string().contains("key column id"), "{sql}");
        }
    }
}
