//! The names of tables.

use crate::{token::Cursor, unsupported::Unsupported};

/// A table as the statement names it. The catalog resolves it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct TableName {
    /// The schema, when written.
    pub schema: Option<String>,
    /// The table.
    pub name: String,
}

impl TableName {
    /// Reads `[schema.]table`. `None` if the tokens are anything else.
    pub(crate) fn of(name: Cursor<'_>) -> Option<Self> {
        let schema = match name.len() {
            1 => None,
            3 if name.is_punct(1, b'.') => Some(name.name(0)?),
            _ => return None,
        };
        Some(Self { schema, name: name.last_name()? })
    }

    /// Reads the name that begins at this token.
    pub(super) fn at(tokens: Cursor<'_>, first: usize) -> Option<Self> {
        Self::of(tokens.dotted_name(first))
    }

    /// Like [`Self::of`], for a table of a write.
    pub(super) fn of_target(name: Cursor<'_>) -> Result<Self, Unsupported> {
        Self::of(name).ok_or_else(|| Unsupported::new("a write to something other than [schema.]table"))
    }
}

impl std::fmt::Display for TableName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if let Some(schema) = &self.schema {
            write!(f, "{schema}.")?;
        }
        f.write_str(&self.name)
    }
}
