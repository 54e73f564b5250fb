//! Unique indexes and foreign keys with more than stored columns in them: generated ones, or expressions. No image has their values, since
//! they follow from the others; they are asked for beside it, for the locks.

use super::key::push_part;
use crate::table::{Canonical, ColumnKind, Derived, DerivedPart};

/// The expression by whose bytes values are equal exactly when strings are equal to the server.
pub(super) fn weight(name: &str, prefix: Option<u32>) -> String {
    let value = prefix.map_or(name.to_owned(), |n| format!("LEFT({name}, {n})"));
    // Collations with PAD SPACE ignore trailing blanks, but their weights do not.
    let trimmed = format!("TRIM(TRAILING ' ' FROM {value})");
    format!("WEIGHT_STRING(IF({value} = {trimmed}, {trimmed}, {value}))")
}

impl Derived {
    /// What is asked for: each column as it is compared, and all of them as people write them.
    pub(super) fn expressions(&self) -> Vec<String> {
        let compared = |part: &DerivedPart| {
            let value = part.value.clone();
            match (&part.kind, part.prefix) {
                (Some(ColumnKind::Char(_) | ColumnKind::Text(_)), prefix) => weight(&value, prefix),
                (Some(kind), Some(bytes)) => format!("LEFT({}, {bytes})", kind.expression_of(value)),
                (Some(kind), None) => kind.expression_of(value),
                // A number has no weight, and nothing else of which the character set is `binary` needs one.
                (None, _) => format!(
                    "IF(CHARSET({value}) = 'binary', CAST({value} AS BINARY), {})",
                    weight(&value, None)
                ),
            }
        };
        let shown = |part: &DerivedPart| match &part.kind {
            Some(ColumnKind::Binary) => format!("HEX({})", part.value),
            Some(_) => part.value.clone(),
            None => {
                let bytes = format!("CONVERT(CAST({0} AS BINARY) USING latin1)", part.value);
                format!("IF(CHARSET({0}) = 'binary', {bytes}, {0})", part.value)
            }
        };
        let names: Vec<String> = self.parts.iter().map(shown).collect();
        let shown = format!("CAST(CONVERT(CONCAT_WS(', ', {}) USING utf8mb4) AS BINARY)", names.join(", "));
        self.parts.iter().map(compared).chain([shown]).collect()
    }

    /// Its value from the answers; None when a NULL is in it, or they are too few.
    pub(super) fn canonical<'w>(
        &self,
        answers: &mut impl Iterator<Item = &'w Option<Vec<u8>>>,
    ) -> Option<Canonical> {
        let (mut bytes, mut complete) = (Vec::new(), true);
        for (part, value) in self.parts.iter().zip(answers.by_ref()) {
            let Some(value) = value else {
                complete = false;
                continue;
            };
            match &part.kind {
                // At the other end there may be a stored column.
                Some(kind) if self.links() => push_part(&mut bytes, kind, value, true),
                _ => {
                    bytes.extend((value.len() as u32).to_be_bytes());
                    bytes.extend(value);
                }
            }
        }
        let shown = String::from_utf8_lossy(answers.next()?.as_deref().unwrap_or_default()).into_owned();
        complete.then(|| Canonical { index: self.name.clone(), bytes, shown: super::key::cut(shown) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::Locked;

    #[test]
    fn a_value_is_made_of_all_its_columns_or_there_is_none() {
        let part = |value: &str, kind| DerivedPart { value: value.into(), kind: Some(kind), prefix: None };
        let parts = vec![part("`live`", ColumnKind::Text("utf8mb4".into())), part("`n`", ColumnKind::Number)];
        let (name, from) = ("live".into(), vec!["email".into()]);
        let index = Derived { name, locked: Locked::WithRow, parts, condition: None, from, timed: false };
        let asked = index.expressions();
        assert_eq!(asked.len(), 3);
        assert!(asked[0].starts_with("WEIGHT_STRING(") && asked[1] == "CAST(`n` AS BINARY)", "{asked:?}");
        let told = |first: Option<&[u8]>| {
            let answers = [first, Some(b"7"), Some(b"ada, 7"), Some(b"next")];
            let answers: Vec<_> = answers.into_iter().map(|a| a.map(<[u8]>::to_vec)).collect();
            let mut answers = answers.iter();
            (index.canonical(&mut answers).map(|key| key.shown), answers.len())
        };
        assert_eq!(told(Some(b"ADA")), (Some("ada, 7".into()), 1));
        assert_eq!(told(None), (None, 1));
        assert!(index.follows(&["Email".into()]) && !index.follows(&["name".into()]));
    }
}
