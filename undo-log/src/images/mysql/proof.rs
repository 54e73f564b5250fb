//! Decides whether the form of a literal proves what a column stores for it. If it does, the proxy knows the after image of an
//! inserted value without reading the row back.
//!
//! [`super::probe::stored_value`] has the server evaluate a value with CAST. An INSERT converts by other rules, and often gives
//! no warning: a short VARCHAR rounds a double, and a UUID column changes the case. The forms in this module are those for which
//! both agree, provided that the INSERT gives no warning. The image of any other value must be read from the table.
//!
//! The table lists the forms that count as proof. In the code, the kind `Ordinal` is BIT, `Labels` is ENUM or SET, and `Name` is
//! UUID or INET. `Storage` says how a column pads or rounds. For a number, `Plain` is an integer and `Scaled` a DECIMAL. `Moment`
//! is a date or time. `Scaled` and `Moment` end with their number of fractional digits.
//!
//! | column | value |
//! |---|---|
//! | integer, `DECIMAL` | A number, also in a string. Not a double such as `2.5e0` halfway between two values of an integer column. |
//! | `CHAR`, `VARCHAR`, `TEXT` | A string without trailing white space, or a number without an exponent. A binary string only if it is ASCII. |
//! | binary string | A string or a hexadecimal literal. |
//! | date, time | A valid value in ISO form, with up to six fractional digits and no zone. |
//! | `ENUM`, `BIT`, `UUID` | An exact label, an integer or bit literal, and a UUID in lower case with hyphens. |
//! | any of these | `NULL`, except for a `TIMESTAMP`. A time or random value, which the proxy writes into the statement. |

use super::column::is_number;
use atone_sql::{
    decode_hex,
    mysql::sql::{SqlMode, tokens},
    table::{ColumnKind, Moment, Storage, Table},
    token::Kind,
};
use std::borrow::Cow;

/// Every integer below this is exact as a double.
const MAX_EXACT_DOUBLE: f64 = 9e15;

/// The most fractional digits of a time. The server may round a longer fraction twice.
const MAX_FRACTION_DIGITS: usize = 6;

/// The form of a value in an INSERT.
enum Form<'a> {
    Null,
    /// Digits with an optional sign, or TRUE or FALSE.
    Integer,
    /// A number with a point and no exponent.
    Decimal,
    /// A number with an exponent.
    Double(f64),
    /// The content of a string. Its escapes are not resolved.
    String(Cow<'a, [u8]>),
    /// A hexadecimal or bit literal, which is a number or a string depending on its use.
    Bits,
    /// The text of a literal such as `DATE '2024-01-31'`.
    Temporal(&'a [u8]),
    Expression,
}

impl<'a> Form<'a> {
    fn of(sql: &'a str, mode: SqlMode) -> Self {
        if is_number(sql) {
            return Self::of_number(sql);
        }
        let sql = sql.as_bytes();
        let Ok(found) = tokens(sql, mode) else { return Self::Expression };

        // A literal is one token, or two if a type or a character set precedes it, as in `DATE '…'` or `_binary '…'`.
        match &found[..] {
            [word] if word.is_word(sql, "NULL") => Self::Null,
            [word] if word.is_word(sql, "TRUE") || word.is_word(sql, "FALSE") => Self::Integer,
            [value] if matches!(value.kind, Kind::String | Kind::Number) => match value.text(sql) {
                [b'\'' | b'"', content @ .., _] => Self::String(content.into()),
                [b'x' | b'X' | b'b' | b'B', b'\'', ..] | [b'0', b'x' | b'b', _, ..] => Self::Bits,
                _ => Self::Expression,
            },
            [word, value] if word.kind == Kind::Word => {
                let is_charset = word.text(sql).starts_with(b"_");
                let is_temporal = ["DATE", "TIME", "TIMESTAMP"].iter().any(|name| word.is_word(sql, name));
                match value.text(sql) {
                    [b'\'', content @ .., _] if is_temporal => Self::Temporal(content),
                    [b'\'', content @ .., _] if is_charset => Self::String(content.into()),
                    [b'x' | b'X', b'\'', digits @ .., _] if is_charset => {
                        decode_hex(digits).map_or(Self::Expression, |content| Self::String(content.into()))
                    }
                    _ => Self::Expression,
                }
            }
            _ => Self::Expression,
        }
    }

    fn of_number(number: &str) -> Self {
        if number.contains(['e', 'E']) {
            number.parse().map_or(Self::Expression, Self::Double)
        } else if number.contains('.') {
            Self::Decimal
        } else {
            Self::Integer
        }
    }
}

/// Whether any literal can prove the image of this column. None can for FLOAT, DOUBLE, YEAR or ZEROFILL (`Padded`).
pub fn is_provable(table: &Table, column: usize) -> bool {
    table.columns[column].kind != ColumnKind::Float
        && !matches!(table.storage(column), Storage::Year | Storage::Padded)
}

/// Whether the form of the value `sql` proves that an INSERT stores what the CAST gives. The CAST's result must also pass
/// [`is_stored_unchanged`].
pub fn literal_proves(table: &Table, column: usize, sql: &str, mode: SqlMode) -> bool {
    let storage = table.storage(column);
    let kind = &table.columns[column].kind;
    match (kind, Form::of(sql, mode)) {
        // Such a literal may stand for a parameter, which the server converts to the column's character set.
        (ColumnKind::Char(_) | ColumnKind::Text(_), Form::String(content))
            if sql.starts_with("_binary") && !content.is_ascii() =>
        {
            false
        }
        (_, Form::Null)
        | (ColumnKind::Number, Form::Integer | Form::Decimal)
        | (ColumnKind::Char(_) | ColumnKind::Text(_), Form::Integer | Form::Decimal | Form::String(_))
        | (ColumnKind::Binary, Form::String(_) | Form::Bits)
        | (ColumnKind::Name, Form::String(_)) => true,
        // How a half is rounded to an integer depends on the value's type, which the server may change for a parameter.
        (ColumnKind::Number, Form::Double(number)) => {
            let is_half = (number.fract().abs() - 0.5).abs() < f64::EPSILON;
            number.abs() < MAX_EXACT_DOUBLE && (storage != Storage::Plain || !is_half)
        }
        (ColumnKind::Number, Form::String(content)) => {
            std::str::from_utf8(&content).is_ok_and(|text| is_number(text) && !text.contains(['e', 'E']))
        }
        (ColumnKind::Ordinal, Form::Integer | Form::Bits) => !sql.starts_with('-'),
        (ColumnKind::Labels(full_type), Form::String(content)) => is_label(full_type, &content),
        (ColumnKind::Temporal | ColumnKind::Timestamp, Form::String(text)) => {
            is_iso_time(kind, storage, &text)
        }
        (ColumnKind::Temporal | ColumnKind::Timestamp, Form::Temporal(text)) => {
            is_iso_time(kind, storage, text)
        }
        _ => false,
    }
}

/// Whether a comparison of a key column with this literal finds the row that an INSERT of it has stored, and no other.
pub fn names_stored_key(table: &Table, column: usize, literal: &str, mode: SqlMode) -> bool {
    // The number of the literal's fractional digits, without trailing zeros.
    let fraction = || {
        let digits = literal.rsplit_once('.').map_or("", |(_, digits)| digits);
        digits.trim_end_matches(['0', '\'']).len()
    };
    // A literal that the column rounds or expands, such as `1.5` for an integer or `24` for a YEAR, differs from the stored
    // value.
    let is_rounded = match (&table.columns[column].kind, table.storage(column)) {
        (_, Storage::Scaled(_, digits) | Storage::Moment(_, digits)) => fraction() > digits.into(),
        (ColumnKind::Number, Storage::Year) => literal.len() != "2024".len(),
        (ColumnKind::Number, _) => literal.contains(['.', 'e', 'E']),
        _ => false,
    };
    !is_rounded && literal_proves(table, column, literal, mode)
}

/// Like [`literal_proves`], for a column's default as the catalog reports it.
pub fn default_proves(table: &Table, column: usize, sql: &str, mode: SqlMode) -> bool {
    let is_reported_exactly = match (&table.columns[column].kind, Form::of(sql, mode)) {
        (_, Form::Null) => true,
        // The catalog reports a TIMESTAMP in the service account's time zone, and may cut bytes off at a zero.
        (ColumnKind::Timestamp, _) | (ColumnKind::Binary, Form::Bits) => false,
        // The catalog keeps defaults in utf8mb3, and shows other characters as a question mark or a hexadecimal number. The
        // session may also use another character set.
        (_, Form::String(content)) => {
            content.is_ascii() && !content.contains(&b'?') && !content.starts_with(b"0x")
        }
        _ => true,
    };
    is_reported_exactly && literal_proves(table, column, sql, mode)
}

/// Whether a column of this kind stores an evaluated value exactly, unless the server warns.
pub fn is_stored_unchanged(kind: &ColumnKind, value: Option<&[u8]>) -> bool {
    match (kind, value) {
        // A TIMESTAMP column may store the current time in place of NULL.
        (_, None) => *kind != ColumnKind::Timestamp,
        // White space beyond the column's length may be cut off silently.
        (ColumnKind::Char(_) | ColumnKind::Text(_), Some([.., last])) => *last > b' ',
        // Zero is stored without a sign.
        (ColumnKind::Number, Some([b'-', digits @ ..])) => digits.iter().any(|digit| !b"0.".contains(digit)),
        (ColumnKind::Name, Some(text)) => has_pattern(text, "xxxxxxxx-xxxx-xxxx-xxxx-xxxxxxxxxxxx"),
        _ => true,
    }
}

/// Whether the text is a label of this ENUM.
fn is_label(full_type: &str, text: &[u8]) -> bool {
    let Some(list) = full_type.strip_prefix("enum('").and_then(|rest| rest.strip_suffix("')")) else {
        return false;
    };
    list.split("','").any(|label| label.as_bytes() == text)
}

/// Whether the text is a date or time in ISO form, without a zone and without a part that the column lacks.
fn is_iso_time(kind: &ColumnKind, storage: Storage, text: &[u8]) -> bool {
    let Storage::Moment(moment, digits) = storage else { return false };
    let Ok(text) = std::str::from_utf8(text) else { return false };
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    if fraction.len() > MAX_FRACTION_DIGITS || !fraction.bytes().all(|byte| byte.is_ascii_digit()) {
        return false;
    }
    // Rounding `01:59:59.9` up gives the next hour, at which the clocks may change.
    let is_rounded = fraction.trim_end_matches('0').len() > digits.into();
    if *kind == ColumnKind::Timestamp && is_rounded && whole.ends_with("59:59") {
        return false;
    }
    let is_time = |time: &str| has_pattern(time.as_bytes(), "##:##:##");

    // `moment` says which parts the column has: only a time, only a day, or both.
    match (moment, whole.split_once([' ', 'T'])) {
        (Moment::Time, _) => is_time(whole),
        (Moment::Day | Moment::Both, None) => is_valid_date(text),
        (Moment::Day, Some((date, time))) => is_valid_date(date) && time == "00:00:00",
        (Moment::Both, Some((date, time))) => is_valid_date(date) && is_time(time),
    }
}

/// Whether `year-month-day` is a day of the calendar. In some modes, CAST and INSERT treat other dates differently.
fn is_valid_date(text: &str) -> bool {
    let parts: Result<Vec<i16>, _> = text.split('-').map(str::parse).collect();
    let Ok(&[year @ 1000..=9999, month @ 1..=12, day @ 1..=31]) = parts.as_deref() else { return false };
    jiff::civil::Date::new(year, month as i8, day as i8).is_ok()
}

/// Whether the text matches a pattern, in which `#` is a digit and `x` a lowercase hexadecimal digit.
fn has_pattern(text: &[u8], pattern: &str) -> bool {
    let fits = |(byte, wanted): (&u8, u8)| match wanted {
        b'#' => byte.is_ascii_digit(),
        b'x' => matches!(byte, b'0'..=b'9' | b'a'..=b'f'),
        _ => *byte == wanted,
    };
    text.len() == pattern.len() && text.iter().zip(pattern.bytes()).all(fits)
}
