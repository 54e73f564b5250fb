//! The isolation of plain reads from undecided global transactions.

use serde::Deserialize;

/// What a plain read does about a row whose global transaction is undecided.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Isolation {
    /// It sees the change, although a rollback may still undo it.
    ReadUncommitted,
    /// It returns only committed data. `read_checked` and `read_speculative` were weaker levels of earlier releases. Those names
    /// now select this level, so that old configurations stay valid.
    #[default]
    #[serde(alias = "read_checked", alias = "read_speculative")]
    ReadCommitted,
}

impl Isolation {
    /// Parses the session's setting with this name. `None`: it is not set, so the database's default applies.
    pub fn parse(name: &str, text: Option<&str>) -> Result<Option<Self>, String> {
        let text = text.map(str::trim).unwrap_or_default();
        match text.to_ascii_lowercase().as_str() {
            "" => Ok(None),
            "read_uncommitted" => Ok(Some(Self::ReadUncommitted)),
            "read_committed" | "read_checked" | "read_speculative" => Ok(Some(Self::ReadCommitted)),
            _ => Err(format!("{name} is '{text}'; set it to 'read_committed' or 'read_uncommitted'")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Isolation;

    #[test]
    fn there_are_two_levels() {
        for text in [None, Some(""), Some(" ")] {
            assert_eq!(Isolation::parse("x", text), Ok(None), "{text:?}");
        }
        for (text, level) in [
            ("READ_UNCOMMITTED", Isolation::ReadUncommitted),
            ("read_checked", Isolation::ReadCommitted),
            ("read_speculative", Isolation::ReadCommitted),
            (" Read_Committed ", Isolation::ReadCommitted),
        ] {
            assert_eq!(Isolation::parse("x", Some(text)), Ok(Some(level)));
        }
        for text in ["read committed", "serializable", "1", "on"] {
            let why = Isolation::parse("x", Some(text)).unwrap_err();
            assert!(why.contains(text) && why.contains("'read_committed' or 'read_uncommitted'"), "{why}");
        }
    }
}
