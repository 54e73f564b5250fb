//! Which parts of a query block take part in choosing the rows of one of its tables.

use super::TableUse;
use crate::{
    outline::{Block, ClauseKind, Conjunct, Join, JoinCondition, Outline, Verb},
    token::{Kind, Span},
};

/// The most query blocks in a statement.
const MAX_BLOCKS: usize = 64;

/// Whether each row that the statement uses meets the conjuncts of [`TableUse::conjuncts`].
pub(super) fn is_described(outline: &Outline<'_>, blocks: &[Block]) -> bool {
    let mut sources = blocks.iter().flat_map(|block| &block.sources);
    let renames_columns = sources.any(|source| source.table().is_some() && source.renames_columns);
    blocks.len() <= MAX_BLOCKS && !outline.has_version_comment() && !renames_columns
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
            let compared = conditions.compared_columns(conjunct);
            compared.is_some_and(|(names, _)| names.iter().all(|name| name.len() > 1))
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

    /// Whether its block reads all of this table and nothing else.
    pub(super) fn is_alone(&self) -> bool {
        self.block.sources.len() == 1 && !self.source.is_partial
    }

    /// The LIMIT or FETCH clause, if that takes the first rows of the table in the order of ORDER BY.
    pub(super) fn limit(&self) -> Option<Span> {
        let Self { conditions, block, .. } = *self;
        let part = |span: &Span| conditions.outline.part(span);
        let limit = block.first_clause(&[ClauseKind::Limit, ClauseKind::Fetch])?;
        let count = part(&limit.body);
        let is_plain = if limit.kind == ClauseKind::Limit {
            count.len() == 1
        } else {
            count.follows(count.len(), "ONLY")
        };

        // An aggregate or DISTINCT makes one result row of many.
        let may_aggregate = |result: &Span| part(result).indexes().any(|at| part(result).is_punct(at, b'('));
        let may_merge = part(&block.modifiers).has("DISTINCT DISTINCTROW")
            || block.verb == Verb::Select && block.results.iter().any(may_aggregate);
        let other_clauses = [ClauseKind::GroupBy, ClauseKind::Having, ClauseKind::Window, ClauseKind::Offset];
        let order = block.clause(ClauseKind::OrderBy).map(|order| part(&order.body).items());
        let by_position = order.into_iter().flatten().any(|item| item.kind(0) == Some(Kind::Number));
        let takes_rows =
            !block.is_operand && !may_merge && !by_position && block.first_clause(&other_clauses).is_none();
        (is_plain && takes_rows).then(|| limit.span.clone())
    }

    /// The index of each token of its block that takes part in choosing rows.
    pub(super) fn choosing_tokens(&self) -> impl Iterator<Item = usize> {
        use ClauseKind::{From, GroupBy, Having, OrderBy, Using, Where};
        let block = self.block;
        let chooses = |kind| [From, Using, Where, GroupBy, Having, OrderBy].contains(kind);
        let clauses =
            block.clauses.iter().filter(move |clause| chooses(&clause.kind)).map(|clause| &clause.body);
        // A query may order by a column of its select list.
        let orders_results = block.verb == Verb::Select && block.clause(OrderBy).is_some();
        let results = block.results.iter().filter(move |_| orders_results);
        [&block.tables].into_iter().chain(clauses).chain(results).cloned().flatten()
    }
}
