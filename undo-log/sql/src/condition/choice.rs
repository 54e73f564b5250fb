//! Which parts of a query block take part in choosing the rows of one of its tables.
//!
//! A *conjunct* is one of the parts of a condition that AND joins. A *block* is one SELECT, UPDATE or DELETE within a statement.

use super::{Conditions, TableUse};
use crate::outline::{Block, Conjunct, Join, JoinCondition, Operator, Outline, Verb};
use crate::token::Span;

/// The most query blocks in a statement.
const MAX_BLOCKS: usize = 64;

/// Whether each row that the statement uses meets the conjuncts of [`TableUse::conjuncts`].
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
    /// Most of WHERE does not count for the right side of a LEFT JOIN, where a row that fails it still keeps a row of NULLs out. An
    /// equality does, because it rejects that row of NULLs too.
    pub(super) fn conjuncts(&self) -> Vec<&'a Conjunct> {
        let Self { conditions, block, source } = *self;
        let of_join = |source: &'a crate::outline::Source| match &source.condition {
            JoinCondition::On(_, conjuncts) => &conjuncts[..],
            JoinCondition::None | JoinCondition::Using(_) | JoinCondition::Natural => &[],
        };
        // With USING, an unqualified name may stand for the other table's column.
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
        if has_optional_left_side || block.has_nested_joins || block.verb == Verb::Merge {
            equalities.collect()
        } else if source.join == Join::Left {
            of_join(source).iter().chain(equalities).collect()
        } else {
            let inner_joins = block.sources.iter().filter(|other| other.join == Join::Inner);
            inner_joins.flat_map(of_join).chain(&block.conjuncts).collect()
        }
    }
}
