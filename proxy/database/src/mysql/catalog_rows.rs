//! The rows that the catalog's queries return for a table.

/// The parent table of a foreign key, as lock keys name it.
pub(super) fn locked_as(parent: &crate::Parent) -> String {
    format!("{}.{}", parent.table.0, parent.table.1)
}

/// Name, type, character set, extra, nullability, default, full type and generation expression.
pub(super) type ColumnRow =
    (String, String, Option<String>, String, String, Option<String>, String, Option<String>);

/// A column of a unique index: index name, column name, prefix length and, on MySQL, the expression.
pub(super) type KeyRow = (String, Option<String>, Option<u32>, Option<String>);
