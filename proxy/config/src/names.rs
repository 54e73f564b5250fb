//! The names of tables and columns that a file lists.

/// Whether this is a plain name: not empty, and without backticks, double quotes, the wildcards `*` and `%`, or surrounding
/// spaces. A single quote is accepted.
pub(crate) fn is_name(name: &str) -> bool {
    !name.is_empty() && name.trim() == name && !name.contains(['*', '%', '`', '"'])
}

/// Whether `listed`, which is `table` or `schema.table` in the file, means `table`, which may include its schema.
pub(crate) fn names_table(listed: &str, table: &str) -> bool {
    listed == table || table.split_once('.').is_some_and(|(_, name)| name == listed)
}

/// Whether two listed tables may be the same one.
pub(crate) fn may_be_same_table(one: &str, other: &str) -> bool {
    names_table(one, other) || names_table(other, one)
}
