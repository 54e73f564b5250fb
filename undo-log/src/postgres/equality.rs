//! Converts the constant of `column = constant` to the form that a row image has, so that the proxy can compare the two itself.

use super::{
    expected::{Argument, Arguments},
    fragment::MarkerValue,
};
use crate::{
    condition::Equality,
    table::{ColumnKind, Datum, Table},
};
use jiff::civil::{Date, date};

/// Types that compare with each other as they do with themselves.
struct Family {
    names: &'static [&'static str],
    oids: &'static [u32],
}

const FAMILIES: [Family; 4] = [
    // Some drivers send every number as `numeric` or `float8`.
    Family {
        names: &["int2", "int4", "int8", "smallint", "int", "integer", "bigint"],
        oids: &[20, 21, 23, 701, 1700],
    },
    Family { names: &["uuid"], oids: &[2950] },
    Family { names: &["text", "varchar", "character varying"], oids: &TEXT_OIDS },
    Family { names: &["date"], oids: &[1082] },
];
const TEXT_OIDS: [u32; 2] = [25, 1043];
/// The declared types that leave the choice to the server.
const INFERRED_OIDS: [u32; 2] = [0, 705];

/// The bytes that an image has in the equality's column exactly if the equality holds. `None` if only the server can tell. The
/// column must not have a nondeterministic collation.
pub fn image_value(equality: &Equality, table: &Table, arguments: Arguments<'_, '_>) -> Option<Datum> {
    let ColumnKind::Postgres(name) = &table.columns[equality.column].kind else { return None };
    let name = name.strip_prefix("pg_catalog.")?;
    let family = FAMILIES.iter().find(|family| family.names.contains(&name))?;
    let operand = without_casts(&equality.value, family);
    let is_cast = operand != equality.value;
    let mut argument = argument_of(operand, arguments)?;

    // A parameter of another type, such as `character`, would choose another operator. The binary form of a text is the text.
    if TEXT_OIDS.contains(&argument.kind) {
        argument.binary = false;
    } else if !INFERRED_OIDS.contains(&argument.kind) && !family.oids.contains(&argument.kind) {
        return None;
    }
    match name {
        "date" => days(&argument),
        // Images are in UTF-8.
        "text" | "varchar" if std::str::from_utf8(&argument.value).is_err() => None,
        // A cast from a number may write it in another way.
        "text" | "varchar" if is_cast && is_unusual_number(&argument.value) => None,
        _ => argument.into_binary(name),
    }
}

/// Whether this is a number, but not an integer in its shortest form.
fn is_unusual_number(value: &[u8]) -> bool {
    let text = String::from_utf8_lossy(value);
    text.parse::<f64>().is_ok() && !text.parse::<i64>().is_ok_and(|number| number.to_string() == text)
}

/// An operand without its parentheses, and without its casts within the family.
fn without_casts<'s>(mut operand: &'s str, family: &Family) -> &'s str {
    let is_member = |name: &str| family.names.iter().any(|member| name.trim().eq_ignore_ascii_case(member));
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

/// A date in binary format. As text, only the ISO format means the same under every `DateStyle`.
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
