//! The names in a statement that may be tables, views or routines, without its keywords and columns.
//!
//! The proxy looks these names up in the catalog, to find the views and stored functions that a statement may use. `Names` has
//! three lists: `called` (before a parenthesis), `qualifiers` (before a dot) and `all`. The *outline* is the statement's parsed
//! structure (`crate::outline`).

use super::{Names, names_in};
use crate::{
    mysql::sql::{SqlMode, outline},
    outline::{Block, Outline, StatementKind},
    token::LISTED,
};
use std::collections::HashSet;

/// Narrows `names.all`. If the text is one query or write whose tables are all known, only its tables, called names and
/// qualifiers remain. Otherwise every name stays. For `SELECT f(a) FROM t`, `t` and `f` remain, and `a` does not.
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

/// Takes the names that only stand before a column list out of the called `names`. Such a name is the alias of a derived table, as in
/// `FROM (SELECT …) page(id, name)`, or the name of a common table expression. If the text also calls that name, it stays.
pub fn without_column_lists(outline: &Outline<'_>, mut names: Names) -> Names {
    let Some(blocks) = all_blocks(outline) else { return names };
    let all = outline.cursor();
    let aliases = blocks.iter().flat_map(|block| &block.sources).filter_map(|source| source.alias);
    let definitions = aliases.chain(outline.common_tables().map(|table| table.name));
    let before_lists: HashSet<usize> = definitions.filter(|at| all.is_call(*at)).collect();
    if before_lists.is_empty() {
        return names;
    }

    let calls = all.indexes().filter(|at| all.is_call(*at) && !before_lists.contains(at));
    let called: HashSet<String> = calls.filter_map(|at| all.lower_name(at)).collect();
    names.called.retain(|name| called.contains(name));
    names
}

/// The query blocks of one query or write. `None` if the outline may lack a part of the text.
fn all_blocks<'o>(outline: &'o Outline<'_>) -> Option<&'o [Block]> {
    // The token list of a statement this long may lack some items of a list.
    let is_abridged = outline.cursor().len() >= LISTED;
    if outline.statement()?.kind == StatementKind::Command || is_abridged || outline.has_version_comment() {
        return None;
    }
    outline.blocks().ok()
}

/// The names of all tables in a query or write, in lower case. `None` if some may be missing.
fn tables_in(outline: &Outline<'_>) -> Option<Vec<String>> {
    let names = all_blocks(outline)?.iter().flat_map(|block| {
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

    #[test]
    fn a_name_before_a_column_list_is_no_call() {
        let called = |sql: &str| {
            let mode = SqlMode::default();
            let names = names_in(sql.as_bytes(), mode).unwrap();
            without_column_lists(&outline(sql.as_bytes(), mode).unwrap(), names).called
        };
        let forms = [
            "SELECT * FROM (SELECT VALUE FROM t) NAME(a)",
            "SELECT * FROM t JOIN (SELECT 1) AS NAME (a) ON a = VALUE",
            "SELECT * FROM t, LATERAL (SELECT VALUE) NAME(a)",
            "WITH NAME(a) AS (SELECT VALUE FROM t) SELECT * FROM NAME",
            "WITH RECURSIVE other AS (SELECT 1), NAME (a) AS (SELECT 1) SELECT VALUE FROM NAME",
            "UPDATE t JOIN (SELECT 1) NAME(a) ON a = id SET n = VALUE",
        ];
        for form in forms {
            for name in ["page", "`Page`"] {
                let sql = |value: &str| form.replace("NAME", name).replace("VALUE", value);
                assert_eq!(called(&sql("abs(n)")), [""; 0], "{form}");
                assert_eq!(called(&sql("f(n)")), ["f"], "{form}");
                for call in ["page(n)", "shop.page (n)", "/*!50000 page(n) */"] {
                    assert!(called(&sql(call)).contains(&"page".to_owned()), "{form} with {call}");
                }
            }
        }
    }
}
