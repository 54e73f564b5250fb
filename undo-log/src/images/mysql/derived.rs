//! Lock keys for unique indexes and foreign keys on generated columns or expressions. Images omit these values, so the image
//! query selects them as extra columns.
//!
//! A string's *weight* is its `WEIGHT_STRING`. Two strings have the same weight if their collation considers them equal.
//!
//! A `Derived` describes such a key. `links()` says that it belongs to a foreign key, and is no unique index. Each of its `parts`
//! is one column or expression. A part without a `kind` is an expression, whose type only the server knows. A part has a `prefix`
//! if the index covers only its beginning.

use super::column::MySqlColumn;
use super::key_parts::push_part;
use crate::images::Compared;
use atone_sql::table::{Canonical, ColumnKind, Datum, Derived, DerivedPart, KeyBytes};

/// An expression whose bytes are equal exactly when the server considers the strings equal.
pub(super) fn weight(name: &str, prefix: Option<u32>) -> String {
    let value = prefix.map_or(name.to_owned(), |n| format!("LEFT({name}, {n})"));
    // Collations with PAD SPACE ignore trailing blanks, but their weights do not. So the blanks are trimmed if the collation
    // considers the trimmed string equal. Under NO PAD it does not, and they stay.
    let trimmed = format!("TRIM(TRAILING ' ' FROM {value})");
    format!("WEIGHT_STRING(IF({value} = {trimmed}, {trimmed}, {value}))")
}

/// The expressions to select: each part in comparable form, then all parts as display text.
pub(super) fn expressions(index: &Derived) -> Vec<String> {
    // `unpadded` drops the spaces that PAD_CHAR_TO_FULL_LENGTH adds to a CHAR. `expression_of` reads a value as exact bytes.
    let compared = |part: &DerivedPart| {
        let value = part.value.clone();
        match (&part.kind, part.prefix) {
            (Some(kind @ (ColumnKind::Char(_) | ColumnKind::Text(_))), prefix) => {
                weight(&kind.unpadded(value), prefix)
            }
            (Some(kind), Some(bytes)) => format!("LEFT({}, {bytes})", kind.expression_of(value)),
            (Some(kind), None) => kind.expression_of(value),
            // Numbers and other values with the `binary` character set need no weight.
            (None, _) => {
                format!("IF(CHARSET({value}) = 'binary', CAST({value} AS BINARY), {})", weight(&value, None))
            }
        }
    };

    // The display text is in UTF-8. A binary column is shown in hexadecimal, and the bytes of a binary expression as Latin-1.
    let shown = |part: &DerivedPart| match &part.kind {
        Some(ColumnKind::Binary) => format!("HEX({})", part.value),
        Some(_) => part.value.clone(),
        None => {
            let bytes = format!("CONVERT(CAST({0} AS BINARY) USING latin1)", part.value);
            format!("IF(CHARSET({0}) = 'binary', {bytes}, {0})", part.value)
        }
    };
    let names: Vec<String> = index.parts.iter().map(shown).collect();
    let shown = format!("CAST(CONVERT(CONCAT_WS(', ', {}) USING utf8mb4) AS BINARY)", names.join(", "));
    index.parts.iter().map(compared).chain([shown]).collect()
}

/// Builds the key's lock value from the results of `expressions`, which it takes from `answers`. `None` if results are missing,
/// or if the value contains a NULL. Such a value needs no lock, because it is no duplicate and references nothing.
pub(super) fn canonical<'w>(
    index: &Derived,
    answers: &mut impl Iterator<Item = &'w Option<Datum>>,
) -> Option<Canonical> {
    // All of the key's results are taken even after a NULL, so that the caller's next key starts at its own.
    let mut bytes = KeyBytes::new();
    let mut has_null = false;
    for (part, value) in index.parts.iter().zip(answers.by_ref()) {
        let Some(value) = value else {
            has_null = true;
            continue;
        };
        match &part.kind {
            // The other side of the foreign key may be a stored column, and both sides must give the same lock key.
            Some(kind) if index.links() => push_part(&mut bytes, kind, value, Compared::AcrossForeignKey),
            _ => bytes.push_value(value),
        }
    }
    let shown = String::from_utf8_lossy(answers.next()?.as_deref().unwrap_or_default()).into();
    if has_null {
        return None;
    }
    Some(Canonical::new(&index.name, &bytes, super::key_parts::cut(shown)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use atone_sql::table::Locked;

    #[test]
    fn a_key_with_a_null_column_has_no_value() {
        let part = |value: &str, kind| DerivedPart { value: value.into(), kind: Some(kind), prefix: None };
        let parts = vec![part("`live`", ColumnKind::Text("utf8mb4".into())), part("`n`", ColumnKind::Number)];
        let (name, from) = ("live".into(), vec!["email".into()]);
        let index = Derived { name, locked: Locked::WithRow, parts, condition: None, from, timed: false };
        let asked = expressions(&index);
        assert_eq!(asked.len(), 3);
        assert!(asked[0].starts_with("WEIGHT_STRING(") && asked[1] == "CAST(`n` AS BINARY)", "{asked:?}");
        let derived_key = |first: Option<&[u8]>| {
            let answers = [first, Some(b"7"), Some(b"ada, 7"), Some(b"next")];
            let answers: Vec<_> = answers.into_iter().map(|a| a.map(Into::into)).collect();
            let mut answers = answers.iter();
            (canonical(&index, &mut answers).map(|key| key.shown), answers.len())
        };
        assert_eq!(derived_key(Some(b"ADA")), (Some("ada, 7".into()), 1));
        assert_eq!(derived_key(None), (None, 1));
        assert!(index.follows(&["Email".into()]) && !index.follows(&["name".into()]));
    }
}
