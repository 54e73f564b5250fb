//! Queries with values, in the text protocol. The server limits the prepared statements of all sessions together, and an undo must
//! work when applications have used them up.

use atone_sql::mysql::sql::{hex, quoted};
use mysql_async::{Params, Value};

/// The statement with a literal in place of each `?`. It must have no other question mark.
pub(super) fn with_values(sql: impl AsRef<str>, values: impl Into<Params>) -> String {
    let literal = |value| match value {
        Value::Bytes(bytes) => std::str::from_utf8(&bytes)
            .ok()
            .and_then(quoted)
            .unwrap_or_else(|| format!("_utf8mb4 {}", hex(&bytes))),
        number => number.as_sql(true),
    };
    let values = match values.into() {
        Params::Positional(values) => values,
        Params::Empty | Params::Named(_) => Vec::new(),
    };
    let mut literals = values.into_iter().map(literal);
    sql.as_ref().split('?').map(|part| part.to_owned() + &literals.next().unwrap_or_default()).collect()
}
