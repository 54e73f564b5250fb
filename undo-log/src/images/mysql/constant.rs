//! Converts a statement's constant to the form that a row image has, without the server.
//!
//! The server compares values of different types by converting both: `id = 1.0` finds the row 1, and `code = 1` finds both `'1'` and
//! `'01'`. A constant has an image only if at most one value of the column can equal it.
//!
//! Source: MySQL manual, "Type Conversion in Expression Evaluation".
//!
//! An *image* is a value as the proxy captures it, such as `1.50` for a `DECIMAL(5, 2)`. `Storage` says how the column pads or
//! rounds what it stores: `Plain` not at all, `Filled` as BINARY(n), `Padded` as ZEROFILL, `Scaled` as DECIMAL, and `Moment` as a
//! date or time. `Builtins` says which functions the server has.

use super::column::is_number;
use atone_sql::{
    decode_hex,
    mysql::sql::{SqlMode, content, stream, tokens},
    table::{Builtins, ColumnKind, Datum, Moment, Storage, Table},
    token::{Kind, Token},
    uuid_bytes,
};
use bigdecimal::BigDecimal;

/// A longer constant is left to the server. This also bounds the nesting of calls.
const MAX_LENGTH: usize = 600;
/// The digits that stay exact when two values are compared as doubles.
const EXACT_DIGITS: u64 = 15;
/// The most digits of a BIGINT UNSIGNED.
const MAX_INTEGER_DIGITS: usize = 20;
/// The most digits of a DECIMAL.
const MAX_DIGITS: u64 = 65;
/// The words before a string that leave its ASCII characters as they are.
const INTRODUCERS: [&str; 5] = ["_ascii", "_latin1", "_utf8", "_utf8mb3", "_utf8mb4"];

/// The value of a constant expression.
enum Constant {
    /// A decimal number, as it is written.
    Number(String),
    /// A string of ASCII characters.
    Text(String),
    /// The text of a literal such as `DATE '…'`.
    Temporal(String),
    Bytes(Vec<u8>),
}

/// The image of the only value of a column that can equal this constant. `None` if only the server can tell.
pub(super) fn image_of_constant(table: &Table, column: usize, sql: &str) -> Option<Datum> {
    let kind = &table.columns[column].kind;
    let storage = table.storage(column);

    // Most keys are integers, which need no lexer.
    let unquoted = sql.strip_prefix('\'').and_then(|rest| rest.strip_suffix('\'')).unwrap_or(sql);
    if *kind == ColumnKind::Number && storage == Storage::Plain {
        // Digits without a sign or leading zeros are already the image. Any other integer is normalized.
        let is_digits =
            unquoted.len() <= MAX_INTEGER_DIGITS && unquoted.bytes().all(|byte| byte.is_ascii_digit());
        if is_digits && matches!(unquoted.as_bytes(), [b'1'..=b'9', ..]) {
            return Some(unquoted.into());
        }
        if let Ok(number) = unquoted.parse::<i128>() {
            return Some(itoa::Buffer::new().format(number).into());
        }
    }

    // The meaning of a backslash depends on `sql_mode`, so such a constant is left to the server. The exception is a plain
    // literal for a BINARY(n) column. It gets an image only if it has n bytes with its escapes resolved. Under
    // NO_BACKSLASH_ESCAPES it would be longer than that, and so equal no value of the column.
    let has_fixed_width = matches!(storage, Storage::Filled(_)) && !sql.ends_with(')');
    if sql.len() > MAX_LENGTH || (sql.contains('\\') && !has_fixed_width) {
        return None;
    }
    let all = tokens(sql.as_bytes(), SqlMode::default()).ok()?;
    match (kind, evaluate(sql, &all, table.builtins)?) {
        // An exact literal is compared as a decimal. A string or a number with an exponent is compared as a double.
        (ColumnKind::Number, Constant::Number(text)) if !text.contains(['e', 'E']) => {
            number(&text, storage, MAX_DIGITS)
        }
        (ColumnKind::Number, Constant::Number(text) | Constant::Text(text)) => {
            number(&text, storage, EXACT_DIGITS)
        }
        (ColumnKind::Binary, Constant::Bytes(bytes)) => binary(bytes, storage),
        (ColumnKind::Binary, Constant::Text(text)) => binary(text.into_bytes(), storage),
        (ColumnKind::Temporal, Constant::Text(text) | Constant::Temporal(text)) => moment(&text, storage),
        // `Name` is a column of the type UUID, INET4 or INET6. Only a UUID is converted. The column shows it in lower case, with
        // dashes.
        (ColumnKind::Name, Constant::Text(text)) => {
            let digits = const_hex::encode(uuid_bytes(text.as_bytes())?);
            Some([0..8, 8..12, 12..16, 16..20, 20..32].map(|group| &digits[group]).join("-").into())
        }
        // A collation may take several texts for equal. Only a UUID is accepted, as it is written, although even that may equal
        // one in another case. No caller relies on this: they use `text_of_constant` or the server for a text column.
        (ColumnKind::Char(_) | ColumnKind::Text(_), Constant::Text(text)) => {
            uuid_bytes(text.as_bytes()).map(|_| text.into())
        }
        _ => None,
    }
}

/// The characters of a constant that is a string of ASCII. Unlike `image_of_constant`, this accepts any such text, although a
/// column's collation may take other texts for equal to it.
pub(super) fn text_of_constant(sql: &str, builtins: Builtins) -> Option<Datum> {
    if sql.len() > MAX_LENGTH || sql.contains('\\') {
        return None;
    }
    let all = tokens(sql.as_bytes(), SqlMode::default()).ok()?;
    let Constant::Text(text) = evaluate(sql, &all, builtins)? else { return None };
    Some(text.into())
}

/// Whether an expression has only literals, parameters and the functions that [`image_of_constant`] evaluates, as `UNHEX(?)`
/// does.
pub(super) fn is_conversion(sql: &str, mode: SqlMode) -> bool {
    const WORDS: [&str; 6] = ["UNHEX", "UUID_TO_BIN", "REPLACE", "TRUE", "FALSE", "_binary"];
    let sql = sql.as_bytes();
    stream(sql, mode).all(|token| {
        token.is_ok_and(|token| match token.kind {
            Kind::String | Kind::Number | Kind::Param => true,
            Kind::Word => WORDS.iter().any(|word| token.is_word(sql, word)),
            Kind::Punct => b"(),".iter().any(|sign| token.is_punct(sql, *sign)),
            Kind::Quoted | Kind::Variable => false,
        })
    })
}

/// The value of a literal, or of a call that `call` knows. `None` for any other expression.
fn evaluate(sql: &str, expression: &[Token], builtins: Builtins) -> Option<Constant> {
    let is_one_of =
        |token: &Token, words: &[&str]| words.iter().any(|word| token.is_word(sql.as_bytes(), word));
    let is_punct = |token: &Token, sign| token.is_punct(sql.as_bytes(), sign);
    let ascii =
        |token: &Token| String::from_utf8(bytes_of(&sql[token.span()])?).ok().filter(|text| text.is_ascii());
    let written = &sql[expression.first()?.start..expression.last()?.end];
    match expression {
        _ if is_number(written) => Some(Constant::Number(written.to_owned())),
        [word] if is_one_of(word, &["TRUE"]) => Some(Constant::Number("1".into())),
        [word] if is_one_of(word, &["FALSE"]) => Some(Constant::Number("0".into())),
        // One token without quotes may be a hexadecimal literal.
        [_] if !written.starts_with(['\'', '"']) => bytes_of(written).map(Constant::Bytes),
        [string] => ascii(string).map(Constant::Text),
        [word, string] if is_one_of(word, &["_binary"]) => bytes_of(&sql[string.span()]).map(Constant::Bytes),
        [word, string] if is_one_of(word, &INTRODUCERS) => ascii(string).map(Constant::Text),
        [word, string] if is_one_of(word, &["DATE", "TIMESTAMP"]) => ascii(string).map(Constant::Temporal),
        [name, open, inside @ .., close] if is_punct(open, b'(') && is_punct(close, b')') => {
            let mut depth = 0;
            let arguments = inside.split(|token| {
                depth += i32::from(is_punct(token, b'(')) - i32::from(is_punct(token, b')'));
                depth == 0 && is_punct(token, b',')
            });
            let arguments: Option<Vec<_>> =
                arguments.map(|argument| evaluate(sql, argument, builtins)).collect();
            call(&sql[name.span()].to_ascii_uppercase(), &arguments?, builtins)
        }
        _ => None,
    }
}

/// Evaluates UNHEX, `REPLACE(text, '-', '')` or UUID_TO_BIN, with which applications make binary keys.
fn call(name: &str, arguments: &[Constant], builtins: Builtins) -> Option<Constant> {
    use Constant::{Bytes, Number, Text};
    match (name, arguments) {
        ("UNHEX", [Text(digits)]) => decode_hex(digits).map(Bytes),
        ("REPLACE", [Text(text), Text(from), Text(to)]) if from == "-" && to.is_empty() => {
            Some(Text(text.replace('-', "")))
        }
        ("UUID_TO_BIN", [Text(text), swaps @ ..]) if builtins.names().contains(name) => {
            let bytes = uuid_bytes(text.as_bytes())?;
            match swaps {
                [] => Some(Bytes(bytes.into())),
                [Number(flag)] if flag == "0" => Some(Bytes(bytes.into())),
                // The flag 1 swaps the first and the third group of the UUID.
                [Number(flag)] if flag == "1" => {
                    Some(Bytes([&bytes[6..8], &bytes[4..6], &bytes[..4], &bytes[8..]].concat()))
                }
                _ => None,
            }
        }
        _ => None,
    }
}

/// The bytes of a string or hexadecimal literal.
fn bytes_of(literal: &str) -> Option<Vec<u8>> {
    match literal.as_bytes() {
        [b'0', b'x', digits @ ..] | [b'x' | b'X', b'\'', digits @ .., b'\''] => decode_hex(digits),
        string => content(string, SqlMode::default()),
    }
}

/// The image of a number. `None` if the column cannot hold it exactly, or needs over `max_digits` for it.
fn number(text: &str, storage: Storage, max_digits: u64) -> Option<Datum> {
    let scale = match storage {
        Storage::Plain => 0,
        Storage::Scaled(_, scale) => scale,
        Storage::Year | Storage::Padded | Storage::Filled(_) | Storage::Moment(..) => return None,
    };
    if !is_number(text) {
        return None;
    }
    let given: BigDecimal = text.parse().ok()?;
    // A large exponent would make the scaled number very long.
    if given.fractional_digit_count().unsigned_abs() > MAX_DIGITS {
        return None;
    }
    let stored = given.with_scale(scale.into());
    (stored == given && stored.digits() <= max_digits).then(|| stored.to_plain_string().into())
}

/// The image of a binary string. In a column of fixed width it must have exactly that width.
fn binary(bytes: Vec<u8>, storage: Storage) -> Option<Datum> {
    let fits = !matches!(storage, Storage::Filled(width) if width as usize != bytes.len());
    fits.then(|| bytes.into())
}

/// The image of a DATE or DATETIME that is written in the server's own format, with any number of trailing zeros.
fn moment(text: &str, storage: Storage) -> Option<Datum> {
    const ZERO: &str = "0000-00-00 00:00:00.000000";
    const DATE: usize = 10;
    const SECONDS: usize = 19;

    // `Both` is a date with a time. The number beside it is the column's count of fractional digits.
    let length = match storage {
        Storage::Moment(Moment::Day, _) => DATE,
        Storage::Moment(Moment::Both, 0) => SECONDS,
        Storage::Moment(Moment::Both, digits) => SECONDS + 1 + usize::from(digits),
        Storage::Moment(Moment::Time, _)
        | Storage::Plain
        | Storage::Filled(_)
        | Storage::Year
        | Storage::Padded
        | Storage::Scaled(..) => return None,
    };
    // The text must have the form of `ZERO`. Fill it up from `ZERO`, and cut it to the column's length. What is cut off must be
    // zero: `2024-01-31 00:00:00` is the DATE `2024-01-31`, and `2024-01-31 12:00:00` is no DATE.
    let fits = |(byte, zero): (u8, u8)| if zero == b'0' { byte.is_ascii_digit() } else { byte == zero };
    let is_complete = text.len() == DATE || text.len() >= SECONDS;
    if !is_complete || !text.bytes().zip(ZERO.bytes()).all(fits) {
        return None;
    }
    let full = [text, ZERO.get(text.len()..)?].concat();
    let (stored, dropped) = full.split_at_checked(length)?;
    ZERO.ends_with(dropped).then(|| stored.into())
}
