//! Expressions that convert a value as storing it in a column would.
//!
//! The value is an expression from the client's statement. It gets a line of its own, so that a `--` comment at its end cannot
//! hide the SQL after it.

/// The condition that a value in parentheses is a string. CONCAT changes the character set of any other value, and CHARSET does not
/// evaluate its argument.
pub(super) fn is_string(value: &str) -> String {
    format!("CHARSET{value} = CHARSET(CONCAT{value})")
}

/// The value that an integer column stores. It rounds a double's half to the even integer, as ROUND does, and a string's half
/// away from zero, as CAST does.
pub(super) fn rounded_to_integer(expression: &str) -> String {
    let value = format!("(\n{expression}\n)");
    format!("IF({}, CAST({value} AS DECIMAL(65)), CAST(ROUND{value} AS DECIMAL(65)))", is_string(&value))
}

/// The number that a BIT column stores. It takes a string as bytes, where CAST and `=` would read digits. `HEX` gives
/// the bytes of a string and the value of a number. The leading `0` makes the empty string 0, for which `CONV` would give NULL.
pub(super) fn stored_bits(expression: &str) -> String {
    format!("CAST(CONV(CONCAT('0', HEX((\n{expression}\n))), 16, 10) AS UNSIGNED)")
}

/// The day that a DATE column stores. MySQL first rounds to whole seconds, so `23:59:59.9` becomes the next day. MariaDB never
/// does.
///
/// The cast through DATETIME does what each server does: it rounds on MySQL, and truncates on MariaDB. The exception is MariaDB's
/// mode `TIME_ROUND_FRACTIONAL`, in which a DATETIME is rounded but a DATE is not. There the value is cast directly.
pub(super) fn stored_date(expression: &str) -> String {
    let value = format!("(\n{expression}\n)");
    format!(
        "IF(INSTR(@@sql_mode, 'TIME_ROUND_FRACTIONAL'), CAST({value} AS DATE), CAST(CAST({value} AS DATETIME) AS DATE))"
    )
}
