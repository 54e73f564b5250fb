//! [`View`]: what a search on a view means for its tables.
//!
//! A *search* is one use of a table with its condition. If a view is `SELECT id, due FROM bill WHERE state = 'open'`, a search on
//! it with `id = 7` is one on `bill` with `id = 7 AND state = 'open'`. With any more complex view, only the view's own conditions
//! count.
//!
//! The simple kind of view is called *plain* here. A `Code` holds what a body does: its `searches` for writes and locking reads,
//! its `reads`, and its calls.

use super::{Code, Origin, Search};
use crate::{
    condition::{Predicate, Restriction, Scope, SourceUse, named_item},
    outline::{Block, ClauseKind, Outline, Verb},
    token::Cursor,
};

/// The query of a view.
#[derive(Debug, Clone)]
pub struct View {
    /// If it only shows some columns and rows of one table, under their own names: the search on that table.
    table: Option<Search>,
    /// The searches on its other tables, of which it may use any column, and its calls.
    pub(super) code: Code,
}

impl View {
    /// Reads a view's query.
    pub fn of(outline: &Outline<'_>) -> Self {
        let scope = Scope { outline, variables: None };
        // Take the query's reads and calls. Its searches are listed anew below, one for each table, because a write or locking
        // read through the view searches those tables even if the view's own query locks nothing.
        let mut code = Code::of_statement(outline);
        code.searches.clear();

        // If the query cannot be read, every name in it may be a table.
        let Ok(blocks) = outline.blocks() else {
            let all = outline.cursor();
            let names = all.indexes().filter(|at| all.is_name(*at) && !all.follows_punct(*at, b'.'));
            code.searches.extend(names.filter_map(|at| Search::anywhere(all.dotted_name(at))));
            code.reads.clone_from(&code.searches);
            return Self { table: None, code };
        };
        // The table of a plain view is kept apart, so that an outer condition can be added to it. On any other table, only the
        // view's own condition counts, and every column may matter.
        let plain = outline.sole_block().filter(|block| is_plain(outline, block));
        let mut table = None;
        for block in blocks {
            for source in &block.sources {
                let Some(mut search) = source.table().and_then(|name| Search::anywhere(outline.part(name)))
                else {
                    continue;
                };
                let restriction = SourceUse { scope, block, source }.restriction();
                if plain.is_some_and(|plain| std::ptr::eq(plain, block)) {
                    table = Some(Search { restriction, ..search });
                } else {
                    search.restriction.predicate = restriction.predicate;
                    code.searches.push(search);
                }
            }
        }
        // A read of a plain view reaches its table through `narrowed`, which adds the outer condition. So `reads` need not list
        // that table. If the view has a subquery, and so a second block, `reads` is needed for that one's tables, and stays as it
        // is.
        if table.is_some() && blocks.len() == 1 {
            code.reads.clear();
        }
        Self { table, code }
    }

    /// A view of which the catalog gives only the dependencies. See [`Code::using`].
    pub fn using(tables: &[(String, String)], routines: &[String]) -> Self {
        Self { table: None, code: Code { writes: Vec::new(), ..Code::using(tables, routines) } }
    }

    /// The searches on the tables that a write to it may write.
    pub(super) fn tables(&self) -> impl Iterator<Item = &Search> {
        let others = self.code.searches.iter().filter(|_| self.table.is_none());
        self.table.iter().chain(others)
    }

    /// For a plain view: the search on its only table that the `outer` search on the view amounts to. `None` for any other view.
    pub(super) fn narrowed(&self, outer: &Search) -> Option<Search> {
        let table = self.table.as_ref()?;

        // This is the outer search, with the table's names in place of the view's. `Origin::Code` says that those names stand in
        // stored code, and not in the client's statement.
        let names = Search {
            written: table.written.clone(),
            name: table.name.clone(),
            schema: table.schema.clone(),
            origin: Origin::Code,
            ..outer.clone()
        };
        if let Some(conflict) = &outer.conflict {
            // This is an INSERT into the view. Its values count only if it names its columns, since the view may have them in
            // another order. The view's condition is not added, because a row outside the view conflicts too.
            let conflict = Some(conflict.clone()).filter(|conflict| !conflict.values.columns.is_empty());
            return Some(Search { conflict, ..names });
        }
        // A row must meet both conditions. `mentions` are the columns on which the choice of rows depends, so those of both
        // count.
        let restriction = Restriction {
            predicate: Predicate::all([
                outer.restriction.predicate.clone(),
                table.restriction.predicate.clone(),
            ]),
            mentions: outer.restriction.mentions.union(&table.restriction.mentions),
        };
        Some(Search { restriction, ..names })
    }
}

/// Whether a query only shows some columns and rows of one table, under their own names. A modifier may be DISTINCT, which merges
/// rows.
fn is_plain(outline: &Outline<'_>, block: &Block) -> bool {
    let keeps_name = |(value, name): (Cursor<'_>, _)| value.is_dotted_name() && value.last_name() == name;
    let only_filters = block
        .clauses
        .iter()
        .all(|clause| matches!(clause.kind, ClauseKind::From | ClauseKind::Where | ClauseKind::OrderBy));
    block.verb == Verb::Select
        && block.modifiers.is_empty()
        && only_filters
        && matches!(&block.sources[..], [source] if !source.renames_columns)
        && block.results.iter().all(|item| keeps_name(named_item(outline.part(item))))
}
