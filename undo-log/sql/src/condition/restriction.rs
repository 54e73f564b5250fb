//! Reads what a statement says about the rows of one use of a table: the input of both proofs that a change is harmless.
//!
//! One proof shows that a changed row fails the statement's condition both before and after the change. The other shows that the
//! change touches no column by which the statement chooses rows.
//!
//! A *block* is one SELECT, UPDATE, DELETE or MERGE within a statement, and a *source* is one of its tables (`crate::outline`).
//!
//! A `Scope` has the statement's *outline*, which is its parsed structure, and, in a routine or trigger, the names of its
//! variables. A dot is a token, so `c` has one token, `t.c` has three and `s.t.c` has five. A list of words, as in
//! `is(at, "A B")`, means any one of them. A `Span` is a range of token indexes, and a `Cursor` gives access to such tokens.
//!
//! A `Predicate` is a tree of AND and OR over comparisons of this table's columns with constants. `Predicate::Unknown` stands for
//! any other condition, which may be true or false for any row. `Mentions` has the names that the statement uses, or says that it
//! may depend on every column.

use super::{Mentions, Operand, Predicate, Test, comparisons::ComparisonReader, scope::Scope};
use crate::{
    outline::{Block, ClauseKind, Join, JoinCondition, Source, SourceKind, Verb},
    token::{Cursor, LISTED, Span},
};
use std::collections::BTreeSet;

/// What a statement says about one table's rows. The default says nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Restriction {
    /// A row for which this is false cannot affect the statement, whatever the other tables hold.
    pub predicate: Predicate,
    /// A change of other columns cannot affect which rows the statement chooses.
    pub mentions: Mentions,
}

/// One use of a table in a query block.
#[derive(Clone, Copy)]
pub(crate) struct SourceUse<'a> {
    pub scope: Scope<'a>,
    pub block: &'a Block,
    pub source: &'a Source,
}

/// Which names in a condition count as the table's columns.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Names {
    /// A name without a qualifier counts too.
    Any,
    /// Only a name with this table's qualifier counts. One without may belong to another table, even if this one has such a
    /// column.
    Qualified,
}

impl SourceUse<'_> {
    /// For a statement that chooses rows to write or lock.
    pub(crate) fn restriction(self) -> Restriction {
        self.restriction_by(self.choosing_parts(self.scope.outline.blocks().unwrap_or_default()))
    }

    /// For a statement that may return or copy the rows, so that every column which it names counts.
    pub(crate) fn restriction_of_read(self) -> Restriction {
        self.restriction_by(vec![self.scope.outline.cursor().span()])
    }

    /// `parts` are the tokens whose names count as mentioned.
    fn restriction_by(self, parts: Vec<Span>) -> Restriction {
        // The source may be a derived table, a function, or a name that a WITH clause defines.
        let may_be_query =
            self.source.table().is_none_or(|name| self.scope.outline.may_be_common_table(name));
        // The names in the condition need not mean the columns of the real table, so nothing is known.
        if may_be_query || self.source.renames_columns {
            return Restriction::default();
        }
        Restriction { predicate: self.predicate(), mentions: self.mentions(parts).unwrap_or_default() }
    }

    /// Builds the predicate from the WHERE of the table's own block, and the ON of each join that drops the table's unmatched
    /// rows.
    fn predicate(self) -> Predicate {
        let Self { block, source, .. } = self;
        let on = |joined: &Source, names| match &joined.condition {
            JoinCondition::On(condition, _) => Some(self.read(condition, names)),
            JoinCondition::None | JoinCondition::Using(_) | JoinCondition::Natural => None,
        };
        // With USING, an unqualified name may stand for the other table's column.
        let merges_columns = block.sources.iter().any(|one| one.condition.merges_columns());
        let names = if merges_columns { Names::Qualified } else { Names::Any };
        if block.verb == Verb::Merge {
            // Only the target of a MERGE is restricted, by the ON clause. `WHEN NOT MATCHED BY SOURCE` also acts on the target's
            // rows that fail it.
            let keeps_unmatched = self.part(&block.span).has_phrase("BY SOURCE");
            return match &block.sources[..] {
                [target, using] if std::ptr::eq(target, source) && !keeps_unmatched => {
                    on(using, names).unwrap_or_default()
                }
                _ => Predicate::Unknown,
            };
        }

        // Read WHERE. On the optional side of an outer join, `IS NULL` restricts nothing: in
        // `a LEFT JOIN b … WHERE b.id IS NULL`, a row of `b` fails the test and still removes a row from the result. The other
        // tests reject a row of NULLs, so they count. With a RIGHT or FULL join, or with nested joins of which one is outer, any
        // table may be on an optional side.
        let has_optional_left_side =
            block.sources.iter().any(|one| matches!(one.join, Join::Right | Join::Full));
        let has_outer_join = block.sources.iter().any(|one| one.join != Join::Inner);
        let any_may_be_optional = has_optional_left_side || (block.has_nested_joins && has_outer_join);
        let mut parts =
            Vec::from_iter(block.clause(ClauseKind::Where).map(|clause| self.read(&clause.body, names)));

        // This table may be on an optional side, so turn each `IS NULL` into `Unknown`.
        if any_may_be_optional || source.join == Join::Left {
            parts = parts.iter().map(|part| part.keep(|_, test| *test != Test::IsNull)).collect();
        }

        // Add the table's own ON clause, and those of the inner joins that follow it.
        if !any_may_be_optional && !block.has_nested_joins {
            parts.extend(on(source, names));
            // In `FROM t, a JOIN b ON …`, that ON cannot see `t`. So in a later join, only qualified names count as this table's.
            let later = block.sources.iter().skip_while(|one| !std::ptr::eq(*one, source)).skip(1);
            let inner_joins = later.filter(|one| one.join == Join::Inner && source.join == Join::Inner);
            parts.extend(inner_joins.filter_map(|one| on(one, Names::Qualified)));
        }
        // A join, a limit, PARTITION or TABLESAMPLE may leave out rows that meet the predicate. With `AND Unknown`, the predicate
        // can still be false for a row, but never certainly true. The proofs need only a false result. A true one tells the proxy
        // that a large write would certainly meet an undecided row.
        let leaves_rows_out = block.sources.len() > 1 || block.has_limit() || source.is_partial;
        if leaves_rows_out {
            parts.push(Predicate::Unknown);
        }
        Predicate::all(parts)
    }

    /// Reads one condition as a predicate on this table's columns.
    fn read(self, condition: &Span, names: Names) -> Predicate {
        let column = |name: Cursor<'_>| {
            let is_own = match name.len() {
                1 => names == Names::Any,
                _ => self.is_qualified_by_it(name),
            };
            if is_own && !self.scope.is_variable(name) { name.last_name() } else { None }
        };

        // The other side of a comparison is one constant or variable, or a column of a derived table that lists constants.
        let values =
            |value: Cursor<'_>| self.listed_column(value).or_else(|| Some(vec![self.scope.operand(value)?]));
        ComparisonReader { column: &column, values: &values }.read(self.part(condition))
    }

    /// Whether a qualified column name, `t.c` or `s.t.c`, certainly belongs to this use of the table.
    fn is_qualified_by_it(self, name: Cursor<'_>) -> bool {
        let all = self.scope.outline.cursor();
        let reference = |source: &Source| all.name(source.reference()?);

        // Tables of two schemas may have the same name, so `t.c` counts only if one source of the block is called `t`. `s.t.c`
        // may mean a table of an enclosing query, so it counts only if this source is written with the same schema.
        let own = self.source.full_reference().map(|own| self.part(&own));
        let has_schema =
            |own: Cursor<'_>| own.qualifier().is_some() && own.qualifier() == name.name(0) && name.len() == 5;
        let is_unambiguous = match name.len() {
            3 => self.block.sources.iter().filter(|one| reference(one) == name.qualifier()).count() == 1,
            _ => own.is_some_and(has_schema),
        };
        is_unambiguous && reference(self.source) == name.qualifier()
    }

    /// The constants in a column of a derived table that only lists them, such as `(VALUES (1), (2)) s (id)` or `(SELECT 1 AS id) s`.
    fn listed_column(self, name: Cursor<'_>) -> Option<Vec<Operand>> {
        let all = self.scope.outline.cursor();

        // This works only on PostgreSQL, and for a name of the form `s.id`. On MySQL, a constant in a derived table has a
        // collation of its own, and may compare differently.
        if !all.dialect().keeps_listed_constants() || name.len() != 3 || !name.is_dotted_name() {
            return None;
        }

        // Find the derived table that the qualifier names, and its rows.
        let source = self
            .block
            .sources
            .iter()
            .find(|one| one.alias.and_then(|at| all.name(at)) == name.qualifier())?;
        let SourceKind::Derived(query) = &source.kind else { return None };
        let block = self.scope.outline.block_of(query).ok()??;
        let rows = match block.verb {
            // With any clause, such as FROM or WHERE, the query is more than a list.
            _ if !block.clauses.is_empty() => return None,
            Verb::Values => {
                self.part(query).skip(1).items().into_iter().map(Cursor::tuple).collect::<Option<Vec<_>>>()?
            }
            Verb::Select => vec![block.results.iter().map(|item| self.part(item)).collect()],
            _ => return None,
        };

        // Find the column's position, and take that item of each row.
        let has_alias = |item: Cursor<'_>| item.len() > 2 && item.is(item.len() - 2, "AS");
        let is_named = |item: &Cursor<'_>| item.last_name() == name.last_name();
        let position = match source.renames_columns {
            true => all.inside(source.alias? + 1)?.items().iter().position(is_named)?,
            false => rows.first()?.iter().position(|item| has_alias(*item) && is_named(item))?,
        };
        let value = |row: &Vec<Cursor<'_>>| {
            // An item that ends in a star, such as `(row).*`, has several columns, so the positions in its row cannot be trusted.
            if row.iter().any(|item| item.follows_punct(item.len(), b'*')) {
                return None;
            }
            let item = *row.get(position)?;
            self.scope.operand(if has_alias(item) { item.before(item.len() - 2) } else { item })
        };

        // The token list may omit the elements of a list after its first `LISTED`, so a list this long may lack rows.
        if rows.len() >= LISTED {
            return None;
        }
        rows.iter().map(value).collect()
    }

    /// The names in these parts of the statement. `None` if it may depend on any column.
    fn mentions(self, parts: Vec<Span>) -> Option<Mentions> {
        let all = self.scope.outline.cursor();
        let blocks = self.scope.outline.blocks().ok()?;
        let reference = all.lower_name(self.source.reference()?);
        let sources = || blocks.iter().flat_map(|block| &block.sources);
        // Whether a token names or aliases a table, in FROM, in the targets of a DELETE or in a locking clause. It is no column
        // then.
        let names_table = |at: usize| {
            let is_target = |block: &Block| {
                block.deleted.contains(&at) || block.locking.iter().any(|clause| clause.span.contains(&at))
            };
            sources().any(|one| one.alias == Some(at) || one.table().is_some_and(|name| name.contains(&at)))
                || blocks.iter().any(is_target)
        };

        // Collect in `possible` every name that may be a column. Those after this table's qualifier also go into `qualified`,
        // because on PostgreSQL `t.f` may call a function of the whole row. A bare `t` is the whole row there, and goes into both
        // too. A star, NATURAL, TABLE or CURRENT OF may stand for all columns.
        let mut possible = BTreeSet::new();
        let mut qualified = BTreeSet::new();
        for at in parts.into_iter().flatten() {
            // Does this table's qualifier come before the token? A row in parentheses, as in `(t).c`, has no name, and may be this
            // table's.
            let is_qualified = at > 1 && all.follows_punct(at, b'.');
            let may_have_own_qualifier = is_qualified && {
                let qualifier = all.lower_name(at - 2);
                qualifier.is_none() || qualifier == reference
            };
            if all.is_punct(at, b'*') {
                // In `count(*)` and in a product, a star stands for no column. Neither does it in `EXISTS (SELECT * …)`.
                // `is_item` tests whether the star is a whole item of any other select list or RETURNING clause.
                let is_item = |block: &Block| {
                    block.results.contains(&(at..at + 1))
                        && !all.follows(block.span.start.saturating_sub(1), "EXISTS")
                };
                if may_have_own_qualifier || blocks.iter().any(is_item) {
                    return None;
                }
            } else if all.is(at, "NATURAL TABLE") || all.is_phrase(at, "CURRENT OF") {
                return None;
            } else if all.is_name(at) && !all.is_punct(at + 1, b'.') && !names_table(at) {
                let name = all.lower_name(at)?;
                let is_whole_row = all.dialect().has_row_values() && Some(&name) == reference.as_ref();
                if is_whole_row || may_have_own_qualifier {
                    qualified.insert(name.clone());
                }
                // After another qualifier, it may be this table's column seen through a derived table.
                possible.insert(name);
            }
        }
        Some(Mentions::Names { possible, qualified })
    }

    /// The spans of the tokens that take part in choosing this table's rows. What the statement only assigns or returns takes no
    /// part.
    fn choosing_parts(self, blocks: &[Block]) -> Vec<Span> {
        let block = self.block;
        let is_main = matches!(self.scope.outline.main_block(), Ok(Some(main)) if std::ptr::eq(main, block));

        // In a MERGE, the WHEN clauses choose rows too, so all of it counts.
        if block.verb == Verb::Merge {
            return vec![block.span.clone()];
        }
        let is_subquery = !block.verb.writes() && !is_main && blocks.len() != 1;
        if is_subquery {
            // An enclosing query may choose among the block's results.
            return vec![self.scope.outline.cursor().span()];
        }
        let chooses = |kind| {
            !matches!(kind, ClauseKind::Set | ClauseKind::Returning | ClauseKind::Into | ClauseKind::Locking)
        };
        let clauses =
            block.clauses.iter().filter(|clause| chooses(clause.kind)).map(|clause| clause.body.clone());
        // ORDER BY, GROUP BY and HAVING may refer to the select list by a name or a position. A modifier may be DISTINCT, which
        // compares the whole list.
        let sorts_or_groups =
            block.first_clause(&[ClauseKind::OrderBy, ClauseKind::GroupBy, ClauseKind::Having]).is_some();
        let uses_results = block.verb == Verb::Select && (sorts_or_groups || !block.modifiers.is_empty());
        let results = block.results.iter().filter(|_| uses_results).cloned();
        let verb = block.span.start..block.modifiers.end;
        [verb, block.tables.clone()].into_iter().chain(clauses).chain(results).collect()
    }

    fn part(&self, span: &Span) -> Cursor<'_> {
        self.scope.outline.part(span)
    }
}
