//! Finds the table of a write that names exactly one target.

use super::names::TableName;
use crate::{
    mysql::sql::{SqlMode, outline},
    outline::Outline,
};

/// The table that a write changes. `None` unless it is one INSERT or REPLACE, or one UPDATE or DELETE without a join or a WITH
/// clause. It is also `None` if the text has a version comment (`/*! … */`), because the server may skip those tokens and so
/// write another table.
pub fn sole_target_of(outline: &Outline<'_>) -> Option<TableName> {
    if outline.has_version_comment() { None } else { written_table(outline) }
}

/// Like [`sole_target_of`], but it reads the tokens in a version comment like any others. The caller must know that the server
/// runs them.
pub(super) fn written_table(outline: &Outline<'_>) -> Option<TableName> {
    let block = outline.sole_block().filter(|block| block.verb.writes())?;

    // `deleted` is the target list of the multi-table form, `DELETE a FROM …`.
    if block.sources.len() > 1 || !block.deleted.is_empty() {
        return None;
    }
    let (name, _) = block.target()?;
    TableName::of(outline.part(name))
}

/// Like [`sole_target_of`], for a text.
pub fn sole_target(sql: &[u8], mode: SqlMode) -> Option<TableName> {
    sole_target_of(&outline(sql, mode).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_single_target_is_found() {
        let target =
            |sql: &str| sole_target(sql.as_bytes(), SqlMode::default()).map(|table| table.to_string());
        for sql in [
            "INSERT IGNORE s.t SELECT * FROM u",
            "replace into `s`.`t` values (1);",
            "UPDATE LOW_PRIORITY s.t AS a SET n = (SELECT 1 FROM u)",
            "DELETE FROM s.t",
            "DELETE FROM s.t a WHERE n = 1",
        ] {
            assert_eq!(target(sql).as_deref(), Some("s.t"), "{sql}");
        }
        for sql in [
            "UPDATE t, u SET u.n = 1",
            "UPDATE t JOIN u SET u.n = 1",
            "UPDATE t a JOIN u SET u.n = 1",
            "DELETE FROM t, u USING t JOIN u",
            "DELETE FROM t USING u AS t",
            "DELETE t FROM u t",
            "DELETE FROM t; DELETE FROM u",
            "UPDATE t /*!, u */ SET n = 1",
            "SELECT 1",
        ] {
            assert_eq!(target(sql), None, "{sql}");
        }
    }
}
