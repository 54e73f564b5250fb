//! Says what an expression in a trigger depends on, and recognizes its common forms.
//!
//! The forms decide what a trigger would do to a row that an undo restores. For example, `SET NEW.c = IFNULL(NEW.c, 0)` keeps a
//! restored value that is not NULL, and `SET NEW.c = NOW()` overwrites it. Other forms are `OLD.n + 1` and `NEW.c IS NULL`.
//!
//! `Inputs` grades what an expression depends on. The highest grade of its tokens counts:
//!
//! * `NewRow`: only constants and the columns of `NEW`.
//! * `Environment`: also the time, a new UUID, a random number or the session's user.
//! * `Anything`: all else, such as a variable or a stored function. A column of `OLD` counts too, because in an undo `OLD` is the
//!   row that is being undone, so the restored row does not determine the result.
//!
//! `code` is the expression's tokens, of which `NEW.c` takes three. `unwrapped` removes the parentheses around all of them.
//! `outside_cases` gives the indexes of the tokens that are neither in parentheses nor in a CASE. A list of words, as in `is(at,
//! "A B")`, means any one of them.

use super::super::stability::is_clock;
use super::Inputs;
use crate::token::{Cursor, Kind};
use std::collections::BTreeSet;

/// Operators and other reserved words. None of them can name a variable or a stored function.
const RESERVED: &str = "AND OR XOR NOT IS NULL TRUE FALSE IN BETWEEN LIKE REGEXP RLIKE DIV MOD CASE WHEN THEN ELSE IF AS FROM FOR \
    BOTH LEADING TRAILING INTERVAL BINARY CHAR CHARACTER SET DECIMAL DOUBLE FLOAT INT INTEGER UNSIGNED USING COLLATE CONVERT LEFT \
    RIGHT REPLACE INSERT REPEAT";

/// Further words of the grammar of expressions. They can also name a variable.
const KEYWORDS: &str =
    "END ESCAPE SIGNED DATE TIME DATETIME JSON MICROSECOND SECOND MINUTE HOUR DAY WEEK MONTH QUARTER YEAR";

/// Built-in functions whose result depends only on their arguments, and perhaps the time zone.
const DETERMINISTIC: &str = "ABS ADDDATE ADDTIME ASCII BIN_TO_UUID CAST CEIL CEILING CHAR_LENGTH CHARACTER_LENGTH COALESCE CONCAT \
    CONCAT_WS CONV CONVERT_TZ COS CRC32 DATE_ADD DATE_FORMAT DATE_SUB DATEDIFF DAYOFMONTH DAYOFWEEK DAYOFYEAR ELT EXP EXTRACT FIELD \
    FIND_IN_SET FLOOR FORMAT FROM_BASE64 FROM_UNIXTIME GREATEST HEX IFNULL INET_ATON INET6_ATON INSTR ISNULL JSON_ARRAY JSON_EXTRACT \
    JSON_LENGTH JSON_OBJECT JSON_UNQUOTE JSON_VALID JSON_VALUE LAST_DAY LCASE LEAST LENGTH LN LOCATE LOG LOWER LPAD LTRIM MD5 MID \
    NULLIF POINT POW POWER RADIANS REGEXP_REPLACE REGEXP_SUBSTR REVERSE ROUND RPAD RTRIM SHA SHA1 SHA2 SIGN SIN SOUNDEX SQRT STRCMP \
    SUBDATE SUBSTR SUBSTRING SUBSTRING_INDEX SUBTIME TIME_TO_SEC TIMEDIFF TIMESTAMP TIMESTAMPADD TIMESTAMPDIFF TO_BASE64 TO_DAYS TRIM \
    TRUNCATE UCASE UNHEX UPPER UUID_TO_BIN WEEKDAY";

/// The functions of the grade [`Inputs::Environment`], apart from those that read the clock (`is_clock`).
pub(super) const OF_ENVIRONMENT: &str =
    "UUID UUID_SHORT RAND USER CURRENT_USER SESSION_USER SYSTEM_USER CONNECTION_ID";

/// The column, if `row.column` starts at this index. `row` is `new` or `old`.
pub(super) fn column_of(code: Cursor<'_>, row: &str, at: usize) -> Option<String> {
    if code.is_punct(at + 1, b'.') && code.lower_name(at)? == row { code.lower_name(at + 2) } else { None }
}

/// The first of these keywords outside parentheses and CASE expressions.
pub(super) fn find(code: Cursor<'_>, words: &str) -> Option<usize> {
    code.outside_cases().find(|at| code.is(*at, words))
}

/// Whether the tokens are exactly `row.column`.
fn is_column(code: Cursor<'_>, row: &str, column: &str) -> bool {
    code.len() == 3 && column_of(code, row, 0).as_deref() == Some(column)
}

fn is_number(code: Cursor<'_>) -> bool {
    code.len() == 1 && code.kind(0) == Some(Kind::Number)
}

/// The columns of `NEW` that an expression reads.
pub(super) fn new_columns(code: Cursor<'_>) -> impl Iterator<Item = String> {
    code.indexes().filter_map(move |at| column_of(code, "new", at))
}

/// What an expression depends on. `variables` are those that the trigger declares.
pub(super) fn inputs(code: Cursor<'_>, variables: &BTreeSet<String>) -> Inputs {
    let mut inputs = Inputs::NewRow;
    let mut at = 0;
    while let Some(kind) = code.kind(at) {
        if column_of(code, "new", at).is_some() {
            at += 3;
            continue;
        }
        inputs = inputs.max(match kind {
            Kind::String | Kind::Number | Kind::Punct => Inputs::NewRow,
            Kind::Word if code.lower_name(at).is_some_and(|name| variables.contains(&name)) => {
                Inputs::Anything
            }
            Kind::Word => inputs_of_word(code, at),
            // A quoted name may be a variable or a stored function.
            Kind::Quoted | Kind::Variable | Kind::Param => Inputs::Anything,
        });
        at += 1;
    }
    inputs
}

/// Whether an expression has only constants and deterministic built-in functions of `NEW` and `OLD`.
pub(super) fn reads_only_its_row(mut code: Cursor<'_>) -> bool {
    // `inputs` grades `OLD.c` as `Anything`, so check the pieces between such columns.
    let is_of_new = |code: Cursor<'_>| inputs(code, &BTreeSet::new()) == Inputs::NewRow;
    while let Some(at) = code.indexes().find(|at| column_of(code, "old", *at).is_some()) {
        if !is_of_new(code.before(at)) {
            return false;
        }
        code = code.skip(at + 3);
    }
    is_of_new(code)
}

/// What the unquoted word at this index depends on. An unknown word may be a variable or a stored function.
fn inputs_of_word(code: Cursor<'_>, at: usize) -> Inputs {
    let is_called = code.is_call(at);
    // The name of a character set or collation, or an introducer such as `_utf8mb4`, is a constant.
    let names_charset = code.follows(at, "USING COLLATE SET") || code.spelling(at).starts_with(b"_");
    if code.is_punct(at + 1, b'.') {
        // A qualified name is a column of `OLD` or of a table, or a stored function.
        Inputs::Anything
    } else if is_clock(code, at) || code.is(at, OF_ENVIRONMENT) {
        // With an argument, UNIX_TIMESTAMP does not read the clock.
        let converts_argument = code.is(at, "UNIX_TIMESTAMP") && !code.is_punct(at + 2, b')');
        if converts_argument { Inputs::NewRow } else { Inputs::Environment }
    } else if code.is(at, RESERVED)
        || code.is(at, KEYWORDS)
        || is_called && code.is(at, DETERMINISTIC)
        || !is_called && names_charset
    {
        Inputs::NewRow
    } else {
        Inputs::Anything
    }
}

/// Whether an expression is the current time, as in `NOW(3)`, `CURRENT_TIMESTAMP` or `UNIX_TIMESTAMP(NOW())`.
pub(super) fn is_current_time(code: Cursor<'_>) -> bool {
    let code = code.unwrapped();
    if !is_clock(code, 0) || code.kind(0) != Some(Kind::Word) {
        return false;
    }

    // The clock may have no parentheses, empty ones, or a precision. UNIX_TIMESTAMP may have another clock as its argument.
    // `tuple` gives the items in the parentheses.
    match code.skip(1).tuple().as_deref() {
        None => code.len() == 1,
        Some([argument]) if argument.is_empty() => true,
        Some([argument]) if code.is(0, "UNIX_TIMESTAMP") => {
            !argument.has("UNIX_TIMESTAMP") && is_current_time(*argument)
        }
        Some([precision]) => is_number(*precision),
        Some(_) => false,
    }
}

/// Whether an expression is `OLD.column` plus a positive number. `IFNULL(OLD.column, 0)` counts as `OLD.column`.
pub(super) fn is_increment_of(code: Cursor<'_>, column: &str) -> bool {
    let is_old = |term: Cursor<'_>| match term.arguments_of("IFNULL COALESCE").as_deref() {
        Some([old, start]) => is_column(*old, "old", column) && is_number(*start),
        Some(_) | None => is_column(term, "old", column),
    };
    let is_step =
        |term: Cursor<'_>| is_number(term) && term.text().parse::<f64>().is_ok_and(|step| step > 0.0);
    let sum = code.unwrapped();
    match sum.split(sum.outside_cases().filter(|at| sum.is_punct(*at, b'+')))[..] {
        [left, right] => is_old(left) && is_step(right) || is_step(left) && is_old(right),
        _ => false,
    }
}

/// Whether an expression is `IFNULL(NEW.column, …)` or the same with COALESCE, and so keeps any value that the write has given.
pub(super) fn keeps_given(code: Cursor<'_>, column: &str) -> bool {
    code.unwrapped()
        .arguments_of("IFNULL COALESCE")
        .is_some_and(|arguments| is_column(arguments[0], "new", column))
}

/// Whether a condition is `NEW.column IS NULL`.
pub(super) fn tests_null(code: Cursor<'_>, column: &str) -> bool {
    let code = code.unwrapped();
    match code.arguments_of("ISNULL") {
        Some(arguments) => is_column(arguments[0], "new", column),
        None => code.len() == 5 && is_column(code.before(3), "new", column) && code.is_phrase(3, "IS NULL"),
    }
}

/// Whether a condition holds only if `NEW.column` is NULL, empty or zero.
pub(super) fn tests_empty(code: Cursor<'_>, column: &str) -> bool {
    let equals_empty = |code: Cursor<'_>| {
        is_column(code.before(3), "new", column)
            && code.is_punct(3, b'=')
            && ["''", "\"\"", "0"].contains(&code.skip(4).text())
    };
    let code = code.unwrapped();
    let alternatives = code.split(code.outside_cases().filter(|at| code.is(*at, "OR")));
    alternatives.into_iter().all(|one| tests_null(one, column) || equals_empty(one.unwrapped()))
}
