//! What ON DUPLICATE KEY UPDATE assigns to a conflicting row.

use super::{names::name, write::Write};
use crate::{
    mysql::sql::{SqlMode, tokens},
    token::Token,
};

/// The columns that may change, in lower case, and whether each gets the value that was to be inserted.
pub fn assigned_on_conflict(sql: &str, mode: SqlMode, write: &Write) -> Vec<(String, bool)> {
    let mut assigned = Vec::new();
    for (column, value) in write.assigned.iter().zip(&write.values) {
        let (column, text) = (column.to_lowercase(), sql[value.span.clone()].as_bytes());
        let same = |token: &Token| name(text, token).is_some_and(|name| name.to_lowercase() == column);
        let is_table = |token: &Token| name(text, token).is_some_and(|name| name == write.table.name);
        let found = tokens(text, mode).unwrap_or_default();
        // LAST_INSERT_ID returns its argument.
        let value = match found.as_slice() {
            [call, _, inner @ .., close]
                if call.is_word(text, "LAST_INSERT_ID") && close.is_punct(text, b')') =>
            {
                inner
            }
            all => all,
        };
        let is_dot = |token: &Token| token.is_punct(text, b'.');
        let given = match value {
            [itself] if same(itself) => continue,
            [_, first, table, second, of]
                if is_dot(first)
                    && is_table(table)
                    && is_dot(second)
                    && same(of)
                    && write.rows.query.is_none() =>
            {
                continue;
            }
            [call, _, of, _] => (call.is_word(text, "VALUES") || call.is_word(text, "VALUE")) && same(of),
            [row, dot, of] if is_dot(dot) && same(of) => match name(text, row) {
                row if row == write.rows.alias => true,
                Some(row) if row == write.table.name && write.rows.query.is_none() => continue,
                // A column of the query. The count of written rows shows if it is not the inserted one.
                _ => write.rows.query.is_some(),
            },
            _ => false,
        };
        assigned.push((column, given));
    }
    assigned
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
