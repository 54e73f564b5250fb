//! Finds the columns that a WHERE clause pins to one value: `WHERE id = 5 AND …`. The caller decides whether those columns identify
//! a row.
//!
//! A *conjunct* is one of the conditions that AND joins at the top level of WHERE. Only one of the form `column = value` pins a
//! column.

use super::rows::Value;
use crate::outline::{Block, Conjunct, Outline};

/// The first words of the expressions that usually give a binary key.
const CONVERSIONS: &str = "UNHEX UUID_TO_BIN _binary";

/// The pinned columns, as written, and their values.
///
/// A [`super::ValueKind::Expression`] pins its column only if the caller can evaluate it to a constant.
pub fn pinned(outline: &Outline<'_>, block: &Block) -> Vec<(String, Value)> {
    let params = outline.parameters();
    let equality = |conjunct: &Conjunct| {
        let (column, value) = conjunct.equality()?;
        let column = outline.part(column).last_name()?;
        let value = outline.part(value);
        let is_constant = if value.len() == 1 { value.is_value(0) } else { value.is(0, CONVERSIONS) };
        is_constant.then(|| (column, Value::of(value, &params)))
    };
    block.conjuncts.iter().filter_map(equality).collect()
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
            ("((id = 5) AND v BETWEEN 1 AND 2) AND 'x' = w", &["id Number 5", "w Text 'x'"]),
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
            "(id = 5) IS FALSE",
            "v = 1 AND CASE WHEN end AND id = 5 AND v THEN 1 END",
            "id = v",
            "id = 5 IS NULL",
            "id = 5 COLLATE utf8mb4_bin",
            "v > 1 AND CASE WHEN v AND id = 5 AND v THEN 1 ELSE 0 END",
            "id = 5 ORDER BY id",
        ] {
            assert_eq!(of(condition), [""; 0], "{condition}");
        }
    }
}
