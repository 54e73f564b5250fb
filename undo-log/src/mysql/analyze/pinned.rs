//! Finds the columns that a WHERE clause pins to one value: `WHERE id = 5 AND …`.
//!
//! Only `column = value` between top-level ANDs counts. The caller decides whether those columns identify a
//! row.

use super::{
    names,
    rows::{Value, ValueKind},
};
use crate::token::{Kind, Token};

/// Keywords after which an AND or an equality may belong to another construct.
const OTHERWISE: [&str; 7] = ["OR", "XOR", "BETWEEN", "CASE", "ORDER", "LIMIT", "RETURNING"];

/// The first words of the expressions that usually give a binary key.
const CONVERSIONS: [&str; 3] = ["UNHEX", "UUID_TO_BIN", "_binary"];

/// The pinned columns, as written, and their values. `tail` begins with WHERE.
///
/// A [`ValueKind::Expression`] pins its column only if the caller can evaluate it to a constant.
pub(crate) fn pinned(sql: &[u8], tail: &[Token], params_before: usize) -> Vec<(String, Value)> {
    let [first, condition @ ..] = tail else { return Vec::new() };
    if !first.is_word(sql, "WHERE") || !only_ands(sql, condition) {
        return Vec::new();
    }
    let mut params = params_before;
    let mut depth = 0_i32;
    let mut found = Vec::new();
    for part in condition.split(|token| {
        depth += i32::from(token.is_punct(sql, b'(')) - i32::from(token.is_punct(sql, b')'));
        depth == 0 && token.is_word(sql, "AND")
    }) {
        found.extend(equality(sql, part, params));
        params += part.iter().filter(|token| token.kind == Kind::Param).count();
    }
    found
}

/// Whether the condition is a conjunction at its top level.
fn only_ands(sql: &[u8], condition: &[Token]) -> bool {
    let mut depth = 0_i32;
    condition.iter().all(|token| {
        depth += i32::from(token.is_punct(sql, b'(')) - i32::from(token.is_punct(sql, b')'));
        let either = token.is_punct(sql, b'|') || OTHERWISE.iter().any(|word| token.is_word(sql, word));
        depth > 0 || !either
    })
}

/// `[[schema.]table.]column = value`, with nothing else.
fn equality(sql: &[u8], part: &[Token], params: usize) -> Option<(String, Value)> {
    let sign = part.iter().position(|token| token.is_punct(sql, b'='))?;
    let (column, [_, value @ ..]) = part.split_at(sign) else { return None };
    let (last, qualifiers) = column.split_last()?;
    let qualifies = |pair: &[Token]| match pair {
        [name, dot] => names::name(sql, name).is_some() && dot.is_punct(sql, b'.'),
        _ => false,
    };
    let name = names::name(sql, last).filter(|_| qualifiers.chunks(2).all(qualifies))?;
    let (kind, span) = match value {
        [one] => match one.kind {
            Kind::Number => (ValueKind::Number, one.span()),
            Kind::String => (ValueKind::Text, one.span()),
            Kind::Param => (ValueKind::Param(params), one.span()),
            Kind::Word | Kind::Quoted | Kind::Variable | Kind::Punct => return None,
        },
        [first, .., last] if CONVERSIONS.iter().any(|word| first.is_word(sql, word)) => {
            (ValueKind::Expression, first.start..last.end)
        }
        _ => return None,
    };
    Some((name, Value { span, kind }))
}

#[cfg(test)]
mod tests {
    use crate::mysql::{analyze::analyze_write, sql::SqlMode};

    fn of(condition: &str) -> Vec<String> {
        let sql = format!("UPDATE t AS a SET v = ?, w = 'x' WHERE {condition}");
        let write =
            analyze_write(sql.as_bytes(), SqlMode::default()).unwrap_or_else(|e| panic!("{sql}: {e}"));
        let shown = |(name, value): &(String, super::Value)| {
            format!("{name} {:?} {}", value.kind, &sql[value.span.clone()])
        };
        write.pinned.iter().map(shown).collect()
    }

    #[test]
    fn equalities_pin_columns() {
        for (condition, pinned) in [
            ("id = ?", &["id Param(1) ?"][..]),
            ("a.`id` = 5 AND w > ? AND v = ? -- end", &["id Number 5", "v Param(2) ?"]),
            ("v IN (?, ? OR 1) AND id = 'x'", &["id Text 'x'"]),
            ("(v = 1 OR v = 2) AND id = 3", &["id Number 3"]),
        ] {
            assert_eq!(of(condition), pinned, "{condition}");
        }
    }

    #[test]
    fn other_conditions_pin_nothing() {
        for condition in [
            "id = 5 OR v = 1",
            "id = 5 AND v = 1 OR v = 2",
            "id = 5 || v",
            "v BETWEEN 1 AND id = 5",
            "NOT id = 5",
            "id = 5 = 0",
            "id = -5",
            "id <=> 5",
            "id >= 5",
            "(id = 5)",
            "id = v",
            "id = 5 IS NULL",
            "id = 5 COLLATE utf8mb4_bin",
            "v = 1 AND CASE WHEN v AND id = 5 AND v THEN 1 ELSE 0 END",
            "id = 5 ORDER BY id",
        ] {
            assert_eq!(of(condition), [""; 0], "{condition}");
        }
    }
}
