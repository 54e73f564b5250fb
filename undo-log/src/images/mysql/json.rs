//! Rebuilds a MySQL JSON value that has decimals or datetimes, whose types its text does not keep.
//!
//! The types are guessed from the text. So before a value with a number or with such a guess is overwritten, the server must
//! confirm that the undo gives it back with the same types: see `super::json_proof`.
//!
//! For example, the text `{"price": 1.50}` would be read back as the double 1.5. The undo writes
//! `JSON_REPLACE(<the text as JSON>, '$."price"', 1.50)` instead, which stores a decimal.

use atone_sql::mysql::sql::hex;
use std::fmt::Write as _;

/// A double keeps this many decimal digits.
const DOUBLE_DIGITS: usize = 15;

/// One step of the path from a document's root to a value in it.
enum PathStep<'t> {
    /// A position in an array.
    Index(usize),
    /// A key of an object, with its quotes.
    Key(&'t str),
}

/// The expression that rebuilds a value from the text that the server prints for it. `None` if the text is malformed, or has no
/// part that looks like a decimal or a datetime.
pub(super) fn with_types(text: &str) -> Option<String> {
    let string = |text: &str| format!("CONVERT({} USING utf8mb4)", hex(text.as_bytes()));
    // The way from the root to the current token.
    let mut path: Vec<PathStep<'_>> = Vec::new();
    // The arguments of JSON_REPLACE: a path and a value for each token that has a type.
    let mut replacements = String::new();
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        // Take the next token: a string, a number, or one other character.
        let length = match first {
            '"' => string_length(rest)?,
            '-' | '0'..='9' => rest.find([',', ']', '}']).unwrap_or(rest.len()),
            other => other.len_utf8(),
        };
        let token;
        (token, rest) = rest.split_at(length);

        // Keep `path` up to date. A comma advances an array's index, and a string before a colon is an object's key.
        match first {
            '[' => path.push(PathStep::Index(0)),
            '{' => path.push(PathStep::Key("")),
            ']' | '}' => {
                path.pop()?;
            }
            ',' => {
                if let PathStep::Index(index) = path.last_mut()? {
                    *index += 1;
                }
            }
            '"' if rest.starts_with(':') => *path.last_mut()? = PathStep::Key(token),
            _ => {
                let Some(value) = typed_value(token) else { continue };
                let _ = write!(replacements, ", {}, {value}", string(&path_expression(&path)));
            }
        }
    }
    if replacements.is_empty() {
        return None;
    }
    Some(format!("JSON_REPLACE(CAST({} AS JSON){replacements})", string(text)))
}

/// A path as MySQL writes it, such as `$."items"[2]`.
fn path_expression(path: &[PathStep<'_>]) -> String {
    let mut expression = "$".to_owned();
    for step in path {
        let _ = match step {
            PathStep::Index(index) => write!(expression, "[{index}]"),
            PathStep::Key(key) => write!(expression, ".{key}"),
        };
    }
    expression
}

/// The length in bytes of the JSON string at the start of `text`, with its quotes. `None` if it is not closed.
fn string_length(text: &str) -> Option<usize> {
    let mut escaped = false;
    let end = text.bytes().skip(1).position(|byte| {
        let ends = byte == b'"' && !escaped;
        escaped = byte == b'\\' && !escaped;
        ends
    });
    Some(end? + 2)
}

/// The SQL value of a token that looks like a decimal or a datetime.
fn typed_value(token: &str) -> Option<String> {
    const DATETIME: &str = "\"0000-00-00 00:00:00.000000\"";
    let fits = |(byte, form): (u8, u8)| if form == b'0' { byte.is_ascii_digit() } else { byte == form };
    if token.len() == DATETIME.len() && token.bytes().zip(DATETIME.bytes()).all(fits) {
        return Some(format!("TIMESTAMP'{}'", token.trim_matches('"')));
    }
    let (whole, fraction) = token.strip_prefix('-').unwrap_or(token).split_once('.')?;
    if !whole.bytes().chain(fraction.bytes()).all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    // A double is printed in its shortest form, with ".0" if it is whole. So a number is a decimal if it has trailing zeros, as
    // `1.50` has, or more digits than a double would print.
    let prints_like_a_double = || {
        let double = token.parse::<f64>().map(|double| double.to_string());
        double.is_ok_and(|double| double == token.strip_suffix(".0").unwrap_or(token))
    };
    let has_trailing_zeros = fraction.len() > 1 && fraction.ends_with('0');
    let has_many_digits = whole.len() + fraction.len() > DOUBLE_DIGITS;
    let is_decimal = has_trailing_zeros || (has_many_digits && !prints_like_a_double());
    is_decimal.then(|| token.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decimals_and_datetimes_are_put_back_by_path() {
        let text =
            r#"{"a\"]": [1, 2.5, {"b": -12.50}], "c": "1.50", "d": "2024-01-02 03:04:05.000000", "e": 1.0}"#;
        let string = |text: &str| format!("CONVERT({} USING utf8mb4)", hex(text.as_bytes()));
        let expected = format!(
            "JSON_REPLACE(CAST({} AS JSON), {}, -12.50, {}, TIMESTAMP'2024-01-02 03:04:05.000000')",
            string(text),
            string(r#"$."a\"]"[2]."b""#),
            string(r#"$."d""#)
        );
        assert_eq!(with_types(text), Some(expected));
        for unknown in [r#""base64:type15:YQ==""#, "[1.50 OR 1]", "\"open", "]", "0.30000000000000004"] {
            assert_eq!(with_types(unknown), None, "{unknown}");
        }
    }
}
