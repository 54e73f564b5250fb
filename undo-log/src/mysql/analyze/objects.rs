//! The names in a statement that may be tables, views or routines, without its keywords and columns.

use super::{Names, Selection, analyze_write, names_in};
use crate::{
    mysql::sql::{SqlMode, is_unconditional, tokens},
    token::LISTED,
};

/// Like [`names_in`]. For one query or write whose tables are all known, only those and the called names are listed.
pub fn objects_in(sql: &[u8], mode: SqlMode) -> Option<Names> {
    let mut names = names_in(sql, mode)?;
    if let Some(tables) = tables_in(sql, mode) {
        names.all = [tables, names.called.clone(), names.qualifiers.clone()].concat();
    }
    Some(names)
}

fn tables_in(sql: &[u8], mode: SqlMode) -> Option<Vec<String>> {
    let all = tokens(sql, mode).ok().filter(|all| all.len() < LISTED && is_unconditional(sql, mode))?;
    if all.split_last()?.1.iter().any(|token| token.is_punct(sql, b';')) {
        return None;
    }
    let mut tables: Vec<_> = Selection::of(std::str::from_utf8(sql).ok()?, mode).tables()?.cloned().collect();
    if !all[0].is_word(sql, "SELECT") {
        let write = analyze_write(sql, mode).ok()?;
        tables.extend(
            write
                .join
                .into_iter()
                .flat_map(|join| join.sources)
                .map(|source| source.name)
                .chain([write.table]),
        );
    }
    Some(tables.iter().map(|table| table.name.to_lowercase()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keywords_and_columns_are_left_out_where_the_tables_are_known() {
        for (sql, expected) in [
            ("DELETE FROM memo ORDER BY id LIMIT 1", "memo"),
            ("SELECT id, buyer, f(1) FROM a, b WHERE x IN (SELECT y FROM c)", "a b c f"),
            ("UPDATE a JOIN b ON 1 SET x = (SELECT y FROM c)", "c a b a"),
            ("SELECT 1 FROM a; DELETE FROM b", "select from a delete from b"),
            ("CALL p", "call p"),
        ] {
            assert_eq!(
                objects_in(sql.as_bytes(), SqlMode::default()).unwrap().all.join(" "),
                expected,
                "{sql}"
            );
        }
    }
}
