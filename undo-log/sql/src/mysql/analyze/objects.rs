//! The names in a statement that may be tables, views or routines, without its keywords and columns.

use super::{Names, names_in};
use crate::{
    mysql::sql::{SqlMode, outline},
    outline::{Outline, StatementKind},
    token::LISTED,
};

/// Narrows the `names` of a statement. For one query or write whose tables are all known, only those and the called names remain.
pub fn objects_of(outline: &Outline<'_>, mut names: Names) -> Names {
    if let Some(tables) = tables_in(outline) {
        names.all = [tables, names.called.clone(), names.qualifiers.clone()].concat();
    }
    names
}

/// Like [`objects_of`], for a text.
pub fn objects_in(sql: &[u8], mode: SqlMode) -> Option<Names> {
    let names = names_in(sql, mode)?;
    let Ok(outline) = outline(sql, mode) else { return Some(names) };
    Some(objects_of(&outline, names))
}

fn tables_in(outline: &Outline<'_>) -> Option<Vec<String>> {
    let is_abridged = outline.cursor().len() >= LISTED;
    if outline.statement()?.kind == StatementKind::Command || is_abridged || outline.has_version_comment() {
        return None;
    }
    let names = outline.blocks().ok()?.iter().flat_map(|block| {
        let target = block.insert.iter().map(|insert| &insert.table);
        target.chain(block.sources.iter().filter_map(|source| source.table()))
    });
    names.map(|name| Some(outline.part(name).last_name()?.to_lowercase())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keywords_and_columns_are_left_out_where_the_tables_are_known() {
        for (sql, expected) in [
            ("DELETE FROM memo ORDER BY id LIMIT 1", "memo"),
            ("SELECT id, buyer, f(1) FROM a, b WHERE x IN (SELECT y FROM c)", "a b c f"),
            ("UPDATE a JOIN b ON 1 SET x = (SELECT y FROM c)", "a b c"),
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
