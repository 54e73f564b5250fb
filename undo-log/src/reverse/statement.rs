//! A reverse statement, as it is sent to the server.

/// The SQL for one step or for several.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Statement<'r> {
    /// The text. On MySQL it has its values as literals.
    pub sql: String,
    /// PostgreSQL: its parameters.
    pub params: Vec<Parameter<'r>>,
}

impl From<String> for Statement<'_> {
    fn from(sql: String) -> Self {
        Self { sql, params: Vec::new() }
    }
}

/// A parameter on PostgreSQL. Each value is in its type's binary form, and `None` is NULL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Parameter<'r> {
    /// One column of one row.
    Value(Option<&'r [u8]>),
    /// One column of many rows, which travels as an array.
    Array(Vec<Option<&'r [u8]>>),
}
