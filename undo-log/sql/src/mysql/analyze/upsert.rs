//! What ON DUPLICATE KEY UPDATE assigns to a conflicting row.
//!
//! For example, `SET n = VALUES(n)` gives `n` the value that was to be inserted, `SET n = n + 1` gives it another value, and `SET
//! id = id` changes nothing. The proxy needs this to know whether an upsert may change a key, and if so, whether it already knows
//! the new value.

use super::write::Write;
use crate::{
    mysql::sql::{SqlMode, token_list},
    token::Cursor,
};

/// The columns that may change, in lower case. Each comes with `true` if it gets the value that was to be inserted, and `false`
/// if it gets any other value. A column that is assigned to itself is left out.
pub fn assigned_on_conflict(sql: &str, mode: SqlMode, write: &Write) -> Vec<(String, bool)> {
    let mut assigned = Vec::new();
    for (column, value) in write.assigned.iter().zip(&write.values) {
        let column = column.to_lowercase();
        let value = token_list(&sql[value.span.clone()], mode);
        let is_inserted =
            value.map_or(Some(false), |value| is_inserted_value(value.cursor(), &column, write));
        assigned.extend(is_inserted.map(|is_inserted| (column, is_inserted)));
    }
    assigned
}

/// Classifies the `value` that is assigned to `column`: `Some(true)` for the value that was to be inserted, `Some(false)` for any
/// other value, and `None` if the column keeps its own.
fn is_inserted_value(mut value: Cursor<'_>, column: &str, write: &Write) -> Option<bool> {
    // LAST_INSERT_ID returns its argument, so `id = LAST_INSERT_ID(id)` is the same as `id = id`.
    if let Some([argument]) = value.arguments_of("LAST_INSERT_ID").as_deref() {
        value = *argument;
    }
    let is_it = |name: String| name.to_lowercase() == column;
    let names_column = |name: Cursor<'_>| name.is_dotted_name() && name.last_name().is_some_and(is_it);
    if let Some([argument]) = value.arguments_of("VALUES VALUE").as_deref() {
        return Some(argument.len() == 1 && names_column(*argument));
    }
    if !names_column(value) {
        return Some(false);
    }
    match value.qualifier() {
        // `c = c`
        None => None,
        // `c = new.c`, after `VALUES (…) AS new`
        row if value.len() == 3 && row == write.rows.alias => Some(true),
        // `c = t.c`. In an INSERT … SELECT, `t` could also be a table of the query.
        Some(table) if table == write.table.name && write.rows.query.is_none() => None,
        // `c = s.c` in an INSERT … SELECT is presumed to be the inserted value. If it is another, the row may get a key that the
        // proxy has not looked up. The capture notices such a row afterwards, when it compares the rows that it has found with
        // the server's count of written rows.
        Some(_) => Some(value.len() == 3 && write.rows.query.is_some()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mysql::analyze::analyze_write;

    #[test]
    fn assignments_that_change_nothing_are_left_out() {
        let sql = "INSERT IGNORE t VALUES (?, 1) AS n ON DUPLICATE KEY UPDATE a = a, id = LAST_INSERT_ID(id), \
            t.`B` = VALUES(b), c = n.c, d = IF(?, 1, 2), e = VALUES(e) + 1, f = n.c, g = t.g, \
                   h = LAST_INSERT_ID(`t`.`h`), i = s.t.i;";
        let write = analyze_write(sql.as_bytes(), SqlMode::default()).unwrap();
        let assigned = [("b", true), ("c", true), ("d", false), ("e", false), ("f", false)];
        let assigned = assigned.map(|(column, given)| (column.to_owned(), given));
        assert_eq!(assigned_on_conflict(sql, SqlMode::default(), &write), assigned);
    }
}
