//! Checks that an expression assigned to a key column can be evaluated in advance with the same result.
//!
//! Safety does not depend on this check: the proxy looks up the rows at the evaluated keys and counts them.
//! The check only refuses earlier, with a clearer message.

use super::{
    Value, functions, names,
    stability::{is_clock, listed_unstable},
    write::Write,
};
use crate::{
    Unsupported,
    mysql::sql::{SqlMode, tokens},
    token::{Kind, Token},
};

/// Deterministic functions that are native on at least one server. The proxy checks separately for a stored
/// function of the same name.
const PURE: &str =
    "MD5 SHA SHA1 UUID_TO_BIN BIN_TO_UUID IS_UUID NVL NVL2 LENGTHB CHR TO_CHAR NATURAL_SORT_KEY CRC32C";

/// Functions that return a new value each time.
pub(super) const RANDOM: &str = "RAND UUID UUID_SHORT UUID_V4 UUID_V7 SYS_GUID RANDOM_BYTES";

/// Whether an UPDATE assigns a column to itself: `SET id = id`.
pub fn assigns_itself(sql: &str, mode: SqlMode, write: &Write, at: usize) -> bool {
    let (Some(column), Some(value)) = (write.assigned.get(at), write.values.get(at)) else { return false };
    let sql = sql.as_bytes();
    let Ok(found) = tokens(&sql[value.span.clone()], mode) else { return false };
    let text = &sql[value.span.clone()];
    let same = |token: &Token| {
        names::name(text, token).is_some_and(|name| name.to_lowercase() == column.to_lowercase())
    };
    // The column may be qualified.
    let qualified = |token: &[Token]| match token {
        [name, dot] => names::name(text, name).is_some() && dot.is_punct(text, b'.'),
        _ => false,
    };
    let itself = match found.split_last() {
        Some((last, before)) => same(last) && before.chunks(2).all(qualified),
        None => false,
    };
    // In a join the value may be another table's column.
    itself
        && write.join.is_none()
        && !write.assigned[..at].iter().any(|earlier| earlier.to_lowercase() == column.to_lowercase())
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
    let text = &sql[value.span.clone()];
    let found = tokens(text.as_bytes(), mode).map_err(|e| Unsupported::new(e.to_string()))?;
    let earlier = &write.assigned[..at];
    let names = found.iter().filter_map(|t| names::name(text.as_bytes(), t));
    if let Some(name) = names.into_iter().find(|n| earlier.iter().any(|e| same(e, n))) {
        return Err(Unsupported::new(format!(
            "an UPDATE that assigns its key column {column} from {name}, which it assigns earlier,"
        )));
    }
    unchanging(sql, mode, write, value)
        .map_err(|why| Unsupported::new(format!("an UPDATE that assigns its key column {column} from {why}")))
}

/// Refuses an INSERT's key expression that cannot be evaluated in advance.
pub fn check_insert_key(
    sql: &str,
    mode: SqlMode,
    write: &Write,
    value: &Value,
    column: &str,
) -> Result<(), Unsupported> {
    unchanging(sql, mode, write, value).map_err(|why| {
        Unsupported::new(format!(
            "an INSERT that computes its key column {column} from {why} (use a literal or a parameter)"
        ))
    })
}

/// Whether an expression can be evaluated before the statement that contains it.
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

/// Classifies an expression, or a query.
pub fn evaluation(text: &str, mode: SqlMode, write: &Write) -> Evaluation {
    let text = text.as_bytes();
    let Ok(found) = tokens(text, mode) else { return Evaluation::Impossible };
    let of = |(at, token): (usize, &Token)| {
        let (word, next) = (String::from_utf8_lossy(token.text(text)), found.get(at + 1));
        let called =
            |list: &str| functions::listed(list, &word) && next.is_some_and(|t| t.is_punct(text, b'('));
        let empty = found.get(at + 2).is_some_and(|t| t.is_punct(text, b')'));
        match token.kind {
            Kind::Variable if word.starts_with("@@") || write.assigns_variable => Evaluation::Impossible,
            Kind::Word if called("SLEEP GET_LOCK RELEASE_LOCK BENCHMARK SETVAL LASTVAL") => {
                Evaluation::Impossible
            }
            Kind::Word if called("LAST_INSERT_ID") && !empty => Evaluation::Impossible,
            Kind::Word if called("NEXTVAL") => Evaluation::Once,
            Kind::Word if token.is_word(text, "NEXT") && next.is_some_and(|t| t.is_word(text, "VALUE")) => {
                Evaluation::Once
            }
            Kind::Word if is_clock(&word) || called(RANDOM) => Evaluation::Volatile,
            Kind::Word
            | Kind::Quoted
            | Kind::Variable
            | Kind::String
            | Kind::Number
            | Kind::Param
            | Kind::Punct => Evaluation::Repeatable,
        }
    };
    // A stored function in VALUES may take the next id from an excluded table. In a query, such a function is refused.
    let may_take_id = !write.has_query
        && write.rows.query.is_none()
        && functions::unknown_call(text, &found, PURE).is_some();
    let least = if may_take_id { Evaluation::Once } else { Evaluation::Repeatable };
    found.iter().enumerate().map(of).fold(least, Evaluation::max)
}

/// Fails with the part of the expression that is not deterministic.
fn unchanging(sql: &str, mode: SqlMode, write: &Write, value: &Value) -> Result<(), String> {
    let text = sql[value.span.clone()].as_bytes();
    let found = tokens(text, mode).map_err(|e| e.to_string())?;

    for (at, token) in found.iter().enumerate() {
        let spelled = String::from_utf8_lossy(token.text(text)).into_owned();
        let followed = |sign: u8, by: usize| found.get(at + by).is_some_and(|t| t.is_punct(text, sign));
        match token.kind {
            // A user variable is stable unless the statement assigns one.
            Kind::Variable if spelled.starts_with("@@") || write.assigns_variable => return Err(spelled),
            // Without an argument it only reads.
            Kind::Word if token.is_word(text, "LAST_INSERT_ID") && followed(b'(', 1) && followed(b')', 2) => {
            }
            Kind::Word | Kind::Quoted if listed_unstable(&spelled) => {
                return Err(format!("{}, which is not deterministic,", spelled.to_uppercase()));
            }
            Kind::Word
            | Kind::Quoted
            | Kind::Variable
            | Kind::String
            | Kind::Number
            | Kind::Param
            | Kind::Punct => {}
        }
    }
    match functions::unknown_call(text, &found, PURE) {
        Some(name) => Err(format!("{name}(), which is not deterministic,")),
        None => Ok(()),
    }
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
