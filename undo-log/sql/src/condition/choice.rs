//! Finds the conjuncts that a row of one table must meet to affect a query block.
//!
//! A *conjunct* is one of the parts of a condition that AND joins. A *block* is one SELECT, UPDATE or DELETE within a statement,
//! and a *source* is one of its tables or subqueries.
//!
//! With inner joins, the conjuncts of WHERE and of every ON count. Outer joins need care. In
//! `FROM a LEFT JOIN b ON … WHERE b.id IS NULL`, a row of `b` fails the WHERE clause and still changes the result: without it,
//! the join would give its `a` a row of NULLs, which passes.

use super::{Conditions, TableUse};
use crate::outline::{Block, Conjunct, Join, JoinCondition, Operator, Outline, Verb};
use crate::token::Span;

/// A statement with more query blocks is not analysed, and counts as one that may use any row of its tables.
const MAX_BLOCKS: usize = 64;

/// Whether the outline can be trusted to say which rows the statement uses, so that each meets [`TableUse::conjuncts`].
///
/// It cannot with a MySQL version comment (`/*!80000 … */`), whose text the server may or may not run. Nor can it with an alias
/// such as `t AS x (a, b)`, after which a name in a condition does not mean the table's column of that name.
pub(super) fn is_described(outline: &Outline<'_>, blocks: &[Block]) -> bool {
    let mut sources = blocks.iter().flat_map(|block| &block.sources);
    let renames_columns = sources.any(|source| source.table().is_some() && source.renames_columns);
    blocks.len() <= MAX_BLOCKS && !outline.has_version_comment() && !renames_columns
}

impl Conditions {
    /// Whether an expression has a column or a subquery.
    fn depends_on_rows(&self, expression: &Span) -> bool {
        let all = self.outline.cursor();
        expression.clone().any(|at| all.is(at, "SELECT") || self.is_column_name(at))
    }
}

impl<'a> TableUse<'a> {
    /// The conjuncts that a row must meet to affect the result.
    ///
    /// Most of WHERE does not count for the right side of a LEFT JOIN, as the module header shows. An equality with a constant,
    /// such as `b.shop = 7`, does count, because it also rejects the row of NULLs that would take a missing row's place.
    pub(super) fn conjuncts(&self) -> Vec<&'a Conjunct> {
        let Self { conditions, block, source } = *self;
        let of_join = |source: &'a crate::outline::Source| match &source.condition {
            JoinCondition::On(_, conjuncts) => &conjuncts[..],
            JoinCondition::None | JoinCondition::Using(_) | JoinCondition::Natural => &[],
        };

        // This accepts `=`, IN and `= ANY` between qualified columns and constants. `Operator::Other` is any other comparison,
        // which includes `<=>`, and a name of more than one token has a qualifier. With USING, an unqualified name may stand for
        // the other table's column.
        let rejects_nulls = |conjunct: &&Conjunct| {
            conjunct.comparison.as_ref().is_some_and(|comparison| {
                comparison.operator != Operator::Other
                    && !conditions.depends_on_rows(&comparison.value)
                    && comparison.columns.iter().all(|name| name.len() > 1)
            })
        };
        let equalities = block.conjuncts.iter().filter(rejects_nulls);
        let has_optional_left_side =
            block.sources.iter().any(|other| matches!(other.join, Join::Right | Join::Full));

        // The *optional* side of a join is the one that may be replaced by NULLs.
        // With nested joins, as in `a LEFT JOIN (b JOIN c)`, a table's own kind of join does not tell whether it is on such a
        // side.
        if has_optional_left_side || block.has_nested_joins || block.verb == Verb::Merge {
            // Any table may be on the optional side of a join here. MERGE acts as an outer join too, since it may write where its
            // ON finds no match.
            equalities.collect()
        } else if source.join == Join::Left {
            // A row that fails the ON of its own LEFT JOIN is joined to nothing, so it has no effect.
            of_join(source).iter().chain(equalities).collect()
        } else {
            // This table is never replaced by NULLs, so all of WHERE and the ON of each inner join count.
            let inner_joins = block.sources.iter().filter(|other| other.join == Join::Inner);
            inner_joins.flat_map(of_join).chain(&block.conjuncts).collect()
        }
    }
}
