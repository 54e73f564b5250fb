//! Converts the constants of a condition to the form that a row image has, so that the proxy can compare the two itself.
//!
//! An *operand* is the SQL that a column is compared with, such as `$1::int8` or `'abc'`. An `Argument` is a value as the client
//! sent it: its bytes, its format, and the OID of its declared type in `kind`. `Arguments` looks one up for a marker such as
//! `$1`. A `None` anywhere here means that the proxy cannot repeat the server's comparison exactly.

use super::expected::{Argument, Arguments};
use crate::record::decimal::{from_numeric, from_text, to_numeric};
use atone_sql::postgres::MarkerValue;
use atone_sql::table::{ColumnKind, Datum};
use atone_sql::{
    decode_hex,
    postgres::stream,
    token::{Dialect, TokenList},
};
use jiff::{
    civil::{Date, DateTime, date},
    tz::Offset,
};
use std::borrow::Cow;

/// Types whose values the server compares as if they had one type, such as `int2` and `int8`. `names` are the column types and
/// casts of the family. `oids` are the types that a parameter may be declared with.
struct Family {
    names: &'static [&'static str],
    oids: &'static [u32],
}

const FAMILIES: [Family; 9] = [
    // Some drivers send every number as `numeric` or `float8`.
    Family {
        names: &["int2", "int4", "int8", "smallint", "int", "integer", "bigint"],
        oids: &[INT8, INT2, INT4, FLOAT8, NUMERIC],
    },
    Family { names: &["bool", "boolean"], oids: &[16] },
    Family { names: &["bytea"], oids: &[17] },
    Family { names: &["uuid"], oids: &[2950] },
    Family { names: &["text", "varchar", "character varying"], oids: &TEXT_OIDS },
    Family { names: &["date"], oids: &[1082] },
    Family { names: &["timestamp"], oids: &[1114] },
    Family { names: &["timestamptz"], oids: &[1184] },
    Family { names: &["numeric", "decimal"], oids: &[INT8, INT2, INT4, NUMERIC] },
];

const INT8: u32 = 20;
const INT2: u32 = 21;
const INT4: u32 = 23;
const FLOAT8: u32 = 701;
const NUMERIC: u32 = 1700;

/// The digits of an integer that stay exact when the server compares it as a `float8`.
const EXACT_DIGITS: usize = 15;

/// The OIDs of the array types of `int2`, `int4`, `int8`, `text`, `varchar` and `uuid`, each with that of its elements.
const ARRAYS: [(u32, u32); 6] = [(1005, 21), (1007, 23), (1016, 20), (1009, 25), (1015, 1043), (2951, 2950)];

/// The OIDs of `text` and `varchar`.
const TEXT_OIDS: [u32; 2] = [25, 1043];
/// The declared types that leave the choice to the server: none, and `unknown`.
const INFERRED_OIDS: [u32; 2] = [0, 705];

/// Converts an operand to the bytes that a row image would have for the same value. `kind` is the column's type. `None` unless
/// the operand is a constant in that type's family. For an `int4` column, `$1::int8` with the text `7` gives the bytes `00 00 00
/// 07`.
pub fn operand_value(kind: &ColumnKind, operand: &str, arguments: Arguments<'_, '_>) -> Option<Datum> {
    let (name, family) = family_of(kind)?;
    let bare = without_casts(operand, family, "");
    if name == "bool" && bare.eq_ignore_ascii_case("false") {
        return Some([0].into());
    }
    if name == "bool" && bare.eq_ignore_ascii_case("true") {
        return Some([1].into());
    }
    let value = converted(name, family, argument_of(bare, arguments)?)?;
    // A cast from a number to text may write it in another way: `007::text` is `'7'`.
    let is_respelled = bare != operand && family.oids == TEXT_OIDS && is_unusual_number(&value);
    (!is_respelled).then_some(value)
}

/// Like [`operand_value`], for the elements of an array. NULLs equal nothing, and are left out.
pub fn array_values(kind: &ColumnKind, operand: &str, arguments: Arguments<'_, '_>) -> Option<Vec<Datum>> {
    let (name, family) = family_of(kind)?;
    let array = argument_of(without_casts(operand, family, "[]"), arguments)?;

    // Find the type of the elements. A binary array names it. For an array in text it follows from the declared type, or is 0 if
    // the server infers that.
    let (kind, elements) = if array.binary {
        binary_elements(&array.value)?
    } else if INFERRED_OIDS.contains(&array.kind) {
        (0, text_elements(&array.value)?)
    } else {
        let (_, element_type) = ARRAYS.iter().find(|(oid, _)| *oid == array.kind)?;
        (*element_type, text_elements(&array.value)?)
    };
    let convert =
        |value| converted(name, family, Argument { kind, binary: array.binary, value: Cow::Borrowed(value) });
    elements.into_iter().map(convert).collect()
}

/// The text of each item of a comma-separated list. The list must have no backslash, so that it lexes alike under both values of
/// `standard_conforming_strings`.
pub fn list_items(list: &str) -> Option<Vec<String>> {
    let tokens = stream(list.as_bytes(), true).collect::<Result<_, _>>().ok()?;
    let whole = TokenList::new(list, tokens, Dialect::Postgres);
    Some(whole.cursor().items().into_iter().map(|item| item.text().to_owned()).collect())
}

/// The name of a column's type, and its family. `character(n)` is compared as text, since trailing spaces never count.
fn family_of(kind: &ColumnKind) -> Option<(&str, &'static Family)> {
    let ColumnKind::Postgres(name) = kind else { return None };
    let name = name.strip_prefix("pg_catalog.")?;
    let member = if name == "bpchar" { "text" } else { name };
    Some((name, FAMILIES.iter().find(|family| family.names.contains(&member))?))
}

/// Converts an argument to the binary format of the column's type, which has this `name` and belongs to this `family`.
fn converted(name: &str, family: &Family, mut argument: Argument<'_>) -> Option<Datum> {
    // A `text` or `varchar` parameter has the same bytes in both formats, so it is parsed as text below. Any other declared type
    // must be in the column's family. One such as `character` would make the server choose another operator.
    if TEXT_OIDS.contains(&argument.kind) {
        argument.binary = false;
    } else if !INFERRED_OIDS.contains(&argument.kind) && !family.oids.contains(&argument.kind) {
        return None;
    }
    let value = argument.value.as_ref();
    match name {
        // The server would compare as `float8`, in which so long a number may equal several integers. This tests the text format.
        // A binary `float8` has eight bytes and passes, but `into_binary` gives `None` for it.
        _ if argument.kind == FLOAT8 && value.len() > EXACT_DIGITS => None,
        "bool" => match (argument.binary, value) {
            (true, [0]) | (false, b"f" | b"false" | b"FALSE" | b"0") => Some([0].into()),
            (true, [1]) | (false, b"t" | b"true" | b"TRUE" | b"1") => Some([1].into()),
            _ => None,
        },
        "bytea" if argument.binary => Some(value.into()),
        "bytea" => decode_hex(value.strip_prefix(b"\\x")?).map(Datum::from),
        "date" => days(&argument),
        "timestamp" | "timestamptz" => microseconds(&argument, name == "timestamptz"),
        "numeric" if !argument.binary => to_numeric(&from_text(value)?).map(Datum::from),
        "numeric" if [INT8, INT2, INT4].contains(&argument.kind) => {
            let int8 = argument.into_binary("int8")?;
            let number = i64::from_be_bytes(int8[..].try_into().ok()?);
            to_numeric(&number.into()).map(Datum::from)
        }
        "numeric" => to_numeric(&from_numeric(value)?).map(Datum::from),
        // Images are in UTF-8.
        "text" | "varchar" | "bpchar" if std::str::from_utf8(value).is_err() => None,
        _ => argument.into_binary(name),
    }
}

/// The type of the elements of a one-dimensional array in binary format, and those that are not NULL.
fn binary_elements(array: &[u8]) -> Option<(u32, Vec<&[u8]>)> {
    // The header has the dimensions, a flag, the type, the length and the lower bound.
    let (header, mut rest) = array.split_first_chunk::<20>()?;
    if !header.starts_with(&1_u32.to_be_bytes()) {
        return None;
    }
    let mut elements = Vec::new();
    while let Some((length, after)) = rest.split_first_chunk() {
        rest = after;
        // The length -1 is a NULL.
        if let Ok(length) = usize::try_from(i32::from_be_bytes(*length)) {
            elements.push(rest.split_off(..length)?);
        }
    }
    Some((u32::from_be_bytes(*header[8..].first_chunk()?), elements))
}

/// The elements of `{1,2}` or `{"a b",c}` that are not NULL. `None` if an element has a comma, a brace, a quote or a backslash.
fn text_elements(array: &[u8]) -> Option<Vec<&[u8]>> {
    let list = array.strip_prefix(b"{")?.strip_suffix(b"}")?;
    let mut elements = Vec::new();
    if list.is_empty() {
        return Some(elements);
    }
    for item in list.split(|byte| *byte == b',').map(<[u8]>::trim_ascii) {
        let element = item.strip_prefix(b"\"").and_then(|rest| rest.strip_suffix(b"\"")).unwrap_or(item);
        if element.iter().any(|byte| b"{}\"\\".contains(byte) || byte.is_ascii_control()) {
            return None;
        }
        if !item.eq_ignore_ascii_case(b"NULL") {
            elements.push(element);
        }
    }
    Some(elements)
}

/// Whether this is a number, but not an integer in its shortest form.
fn is_unusual_number(value: &[u8]) -> bool {
    let text = String::from_utf8_lossy(value);
    text.parse::<f64>().is_ok() && !text.parse::<i64>().is_ok_and(|number| number.to_string() == text)
}

/// An operand without its parentheses, and without its casts within the family. Each type's name must end with `suffix`, which is
/// `[]` for an array.
fn without_casts<'s>(mut operand: &'s str, family: &Family, suffix: &str) -> &'s str {
    let is_member = |name: &str| {
        name.trim()
            .strip_suffix(suffix)
            .is_some_and(|name| family.names.iter().any(|member| name.eq_ignore_ascii_case(member)))
    };
    let enclosed = |text: &'s str| text.trim().strip_prefix('(')?.strip_suffix(')');
    let cast_call = |text: &'s str| {
        let inside = enclosed(text.strip_prefix("CAST").or_else(|| text.strip_prefix("cast"))?)?;
        inside.rsplit_once(" AS ").or_else(|| inside.rsplit_once(" as "))
    };
    loop {
        let cast = cast_call(operand).or_else(|| operand.rsplit_once("::"));
        let inner = cast.filter(|(_, name)| is_member(name)).map(|(value, _)| value);
        match inner.or_else(|| enclosed(operand)) {
            Some(inner) => operand = inner.trim(),
            None => return operand,
        }
    }
}

/// The value of one marker, integer or plain string.
fn argument_of<'a: 's, 's>(operand: &'s str, arguments: Arguments<'_, 'a>) -> Option<Argument<'s>> {
    if let Some(number) = operand.strip_prefix('$') {
        arguments(number.parse::<usize>().ok()?.checked_sub(1)?)
    } else if operand.parse::<i64>().is_ok() {
        Argument::of_literal(MarkerValue::Number(operand))
    } else if operand.matches('\'').count() == 2 {
        Argument::of_literal(MarkerValue::String(operand))
    } else {
        None
    }
}

/// A date in binary format, which is the days since 2000-01-01. As text, only the ISO format means the same under every
/// `DateStyle`.
fn days(argument: &Argument<'_>) -> Option<Datum> {
    let value = argument.value.as_ref();
    if argument.binary {
        return (value.len() == 4).then(|| value.into());
    }
    if !matches!(value, [_, _, _, _, b'-', _, _, b'-', _, _]) {
        return None;
    }
    let day: Date = std::str::from_utf8(value).ok()?.parse().ok()?;
    Some(day.since(date(2000, 1, 1)).ok()?.get_days().to_be_bytes().into())
}

/// A timestamp in binary format, which is the microseconds since 2000-01-01. As text it must have the ISO format, and an offset
/// if its type `has_zone`.
fn microseconds(argument: &Argument<'_>, has_zone: bool) -> Option<Datum> {
    let value = argument.value.as_ref();
    if argument.binary {
        return (value.len() == 8).then(|| value.into());
    }

    // The server takes a leap second for the next minute, so such a text is left to it. Any other must be a date, perhaps
    // followed by a time.
    let text = std::str::from_utf8(value).ok()?;
    let has_leap_second = text.contains(":60");
    let has_iso_characters = value.iter().all(|byte| byte.is_ascii_digit() || b"-: T.+Z".contains(byte));
    let is_date = matches!(value, [_, _, _, _, b'-', _, _, b'-', _, _]);
    let is_date_with_time = matches!(value, [_, _, _, _, b'-', _, _, b'-', _, _, _, _, _, b':', ..]);
    if has_leap_second || !has_iso_characters || !(is_date || is_date_with_time) {
        return None;
    }
    let moment =
        if has_zone { Offset::UTC.to_datetime(text.parse().ok()?) } else { text.parse::<DateTime>().ok()? };
    let nanoseconds = moment.duration_since(date(2000, 1, 1).into()).as_nanos();

    // The server would round a fraction of a microsecond.
    if nanoseconds % 1000 != 0 {
        return None;
    }
    Some(i64::try_from(nanoseconds / 1000).ok()?.to_be_bytes().into())
}
