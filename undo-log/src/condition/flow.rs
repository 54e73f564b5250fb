//! Follows the values of table columns through a statement: to the columns that it equates them with, to constants, and to its result.
//!
//! The result is a graph. Each column of each table, derived table and common table expression is a [`Node`]. An [`Edge`] from one
//! node to another says: whenever the first one's row is part of the result, its value is also in the second.
//!
//! ```text
//! SELECT b.id, p.price FROM book b LEFT JOIN product p ON p.id = b.id WHERE b.id = 1
//!
//! p.id → b.id → first result column        b.id has the constant 1        p.price → second result column
//! ```
//!
//! No edge leads from `b.id` to `p.id`, because a book is returned without its product too.

use super::{
    Conditions, Naming, TableDefinition, TableUse,
    results::{Expression, Form, named_item},
};
use crate::{
    outline::{Block, ClauseKind, Conjunct, Join, JoinCondition, Source, SourceKind, Verb, conjuncts},
    token::{Cursor, Span},
};
use std::{collections::BTreeSet, ops::Range};

/// How many blocks are followed. Each reference to a common table expression counts its blocks again.
const MAX_VISITS: usize = 512;
/// The deepest nesting of expressions and of OR that is followed.
const MAX_DEPTH: usize = 16;

/// One column of one source or query.
#[derive(Default)]
pub(super) struct Node<'a> {
    /// The table columns whose stored values it has: the index of a table's use, and that of its column. An arm of a UNION that
    /// computes the value adds `None`.
    pub stored: Vec<Option<(usize, usize)>>,
    pub edges: Vec<Edge>,
    /// The conjuncts that give it one value or a list of values.
    pub constants: Vec<(&'a Conjunct, Naming)>,
    pub output: Option<Output>,
}

/// The index of the node that gets a value, and the form in which it does.
pub(super) type Edge = (usize, Form);

/// How a node's values leave the statement.
#[derive(Clone, Copy)]
pub(super) enum Output {
    /// It is a table's own column, which the description of the result names.
    Described,
    /// It is the result column with this index, of so many.
    At { position: usize, width: usize },
    /// It is written into a table, or returned in a place that is not known.
    Elsewhere,
}

/// The columns of a source or query, in order.
#[derive(Clone, Default)]
struct Columns {
    /// Each column's name, unless the server chooses it, and its node.
    listed: Vec<(Option<String>, usize)>,
    /// There may be further columns, or another order, as after `*` of a view.
    is_partial: bool,
}

/// The sources of one block, each with the name that qualifies its columns.
struct Scope<'s> {
    sources: Vec<(Option<String>, Columns)>,
    outer: Option<&'s Scope<'s>>,
}

/// The graph of one statement.
pub(super) struct Flow<'a> {
    conditions: &'a Conditions,
    uses: Vec<TableUse<'a>>,
    /// For each of `uses`. `None` for anything but a table.
    pub tables: &'a [Option<TableDefinition<'a>>],
    pub nodes: Vec<Node<'a>>,
    /// Each time that a table's use was reached: its index, and the node of its first column. The others follow in order.
    pub instances: Vec<(usize, usize)>,
    /// The first token of each block that was reached.
    visited: BTreeSet<usize>,
    visits: usize,
}

impl<'a> Flow<'a> {
    /// `None` if the statement has too many blocks.
    pub(super) fn of(conditions: &'a Conditions, tables: &'a [Option<TableDefinition<'a>>]) -> Option<Self> {
        let mut flow = Self {
            conditions,
            uses: conditions.uses().collect(),
            tables,
            nodes: Vec::new(),
            instances: Vec::new(),
            visited: BTreeSet::new(),
            visits: 0,
        };
        for statement in conditions.outline.statements() {
            let result = flow.query(&statement.span, None);
            flow.mark_result(&statement.span, &result);
        }
        // No query refers to these, as to a write in a WITH clause.
        for block in conditions.blocks() {
            if !flow.visited.contains(&block.span.start) {
                let columns = flow.block(block, None);
                flow.mark_copied(columns.listed.iter().map(|(_, node)| (*node, Form::Same)).collect());
            }
        }
        (flow.visits <= MAX_VISITS).then_some(flow)
    }

    fn all(&self) -> Cursor<'a> {
        self.conditions.outline.cursor()
    }

    /// A new node that gets these values.
    fn node_from(&mut self, inputs: Vec<Edge>) -> usize {
        let node = self.nodes.len();
        let stored = match inputs[..] {
            [(input, Form::Same)] => self.nodes[input].stored.clone(),
            _ => vec![None],
        };
        self.nodes.push(Node { stored, ..Node::default() });
        for (input, form) in inputs {
            self.nodes[input].edges.push((node, form));
        }
        node
    }

    fn mark_copied(&mut self, inputs: Vec<Edge>) {
        let node = self.node_from(inputs);
        self.nodes[node].output = Some(Output::Elsewhere);
    }

    fn mark_result(&mut self, statement: &Span, result: &Columns) {
        let width = result.listed.len();
        for (position, (_, node)) in result.listed.iter().enumerate() {
            let place = if result.is_partial { Output::Elsewhere } else { Output::At { position, width } };
            self.nodes[*node].output = Some(place);
        }
        // The server describes a column that comes straight from a table, even if its position is not known here.
        let [block] = self.outer_blocks(statement)[..] else { return };
        for (index, first) in self.instances.clone() {
            let Some(definition) = self.tables[index].filter(|_| std::ptr::eq(self.uses[index].block, block))
            else {
                continue;
            };
            for node in &mut self.nodes[first..first + definition.table.columns.len()] {
                if result.listed.iter().any(|(_, column)| node.edges.contains(&(*column, Form::Same))) {
                    node.output = Some(Output::Described);
                }
            }
        }
    }

    /// The blocks in a span that are neither inside another of them, nor in a WITH clause. For a query, those are its arms.
    fn outer_blocks(&self, span: &Span) -> Vec<&'a Block> {
        let outline = &self.conditions.outline;
        let bodies = Vec::from_iter(
            outline.common_tables().map(|table| table.body).filter(|body| body.start > span.start),
        );
        let mut found: Vec<&Block> = Vec::new();
        for block in outline.blocks_in(span).unwrap_or_default() {
            let is_inner = found.last().is_some_and(|last| last.span.contains(&block.span.start));
            if !is_inner && !bodies.iter().any(|body| body.contains(&block.span.start)) {
                found.push(block);
            }
        }
        found
    }

    /// The result of a query. Each arm of a set operation counts by itself, so no edge leads from the result back into an arm.
    fn query(&mut self, span: &Span, outer: Option<&Scope<'_>>) -> Columns {
        let mut arms = Vec::from_iter(self.outer_blocks(span).into_iter().map(|arm| self.block(arm, outer)));
        if arms.len() <= 1 {
            return arms.pop().unwrap_or_default();
        }
        let is_aligned = arms.iter().all(|arm| !arm.is_partial && arm.listed.len() == arms[0].listed.len());
        let mut result = Columns { listed: Vec::new(), is_partial: !is_aligned };
        if !is_aligned {
            let inputs = arms.iter().flat_map(|arm| &arm.listed).map(|(_, node)| (*node, Form::Computed));
            result.listed.push((None, self.node_from(inputs.collect())));
            return result;
        }
        for (position, (name, _)) in arms[0].listed.iter().enumerate() {
            let inputs = Vec::from_iter(arms.iter().map(|arm| (arm.listed[position].1, Form::Same)));
            let stored = inputs.iter().flat_map(|(input, _)| self.nodes[*input].stored.clone()).collect();
            let node = self.node_from(inputs);
            self.nodes[node].stored = stored;
            result.listed.push((name.clone(), node));
        }
        result
    }

    /// The result of one block.
    fn block(&mut self, block: &'a Block, outer: Option<&Scope<'_>>) -> Columns {
        self.visited.insert(block.span.start);
        self.visits += 1;
        if self.visits > MAX_VISITS {
            return Columns::default();
        }
        let mut scope = Scope { sources: Vec::new(), outer };
        for source in &block.sources {
            let columns = self.source(source, &scope);
            scope.sources.push((source.reference().and_then(|at| self.all().name(at)), columns));
        }

        // The rows of a MERGE's source count whether or not they meet its ON condition.
        if block.verb != Verb::Merge {
            self.joins(block, &scope);
        }
        for conjunct in &block.conjuncts {
            self.conjunct(conjunct, &scope, &(0..scope.sources.len()));
        }

        // A write copies the values of its SET list, its VALUES, its query or its actions.
        let copied = block.written_values();
        for span in &copied {
            let inputs = self.expression(self.all().at(span), &scope, 0);
            self.mark_copied(inputs);
        }

        // The other subqueries only choose rows.
        let derived = block.sources.iter().filter_map(|source| match &source.kind {
            SourceKind::Derived(query) => Some(query),
            SourceKind::Table(_) | SourceKind::Function => None,
        });
        let followed = Vec::from_iter(derived.chain(&copied).chain(&block.results));
        let query = block.insert.as_ref().and_then(|insert| insert.query());
        for inner in self.outer_blocks(&(block.span.start + 1..block.span.end)) {
            if !followed.iter().any(|span| span.contains(&inner.span.start)) {
                let columns = self.block(inner, Some(&scope));
                if query.is_some_and(|query| query.contains(&inner.span.start)) {
                    self.mark_copied(columns.listed.iter().map(|(_, node)| (*node, Form::Same)).collect());
                }
            }
        }
        self.results(block, &scope)
    }

    fn results(&mut self, block: &Block, scope: &Scope<'_>) -> Columns {
        let mut result = Columns { listed: Vec::new(), is_partial: block.verb == Verb::Values };
        let mut items = Vec::new();
        if block.verb == Verb::Table {
            // COPY may list only some columns.
            result.is_partial = !self.all().is(block.span.start, "TABLE");
            items.extend(self.star(scope, None, &mut result));
        }
        for span in &block.results {
            let (value, name) = named_item(self.all().at(span));
            if let Expression::Star(qualifier) = Expression::of(value) {
                // USING and NATURAL put the common columns first, and only once.
                let merges = block.sources.iter().any(|source| source.condition.merges_columns());
                result.is_partial |= qualifier.is_none() && merges;
                items.extend(self.star(scope, qualifier.as_deref(), &mut result));
            } else {
                items.push((name, self.expression(value, scope, 0)));
            }
        }
        for (name, inputs) in items {
            let node = self.node_from(inputs.clone());
            // The column of a derived table has the constants of the column that it stands for.
            if let [(input, Form::Same)] = inputs[..] {
                self.nodes[node].edges.push((input, Form::Same));
            }
            result.listed.push((name, node));
        }
        result
    }

    /// The columns for which `*` or `qualifier.*` stands.
    fn star(
        &self,
        scope: &Scope<'_>,
        qualifier: Option<&str>,
        result: &mut Columns,
    ) -> Vec<(Option<String>, Vec<Edge>)> {
        let sources = match qualifier {
            Some(name) => self.sources_named(scope, name),
            None => scope.sources.iter().map(|(_, columns)| columns).collect(),
        };
        result.is_partial |= sources.is_empty() || sources.iter().any(|columns| columns.is_partial);
        let columns = sources.into_iter().flat_map(|columns| &columns.listed);
        columns.map(|(name, node)| (name.clone(), vec![(*node, Form::Same)])).collect()
    }

    /// The columns of a source. A derived table sees the sources before it only with LATERAL.
    fn source(&mut self, source: &'a Source, scope: &Scope<'_>) -> Columns {
        let name = match &source.kind {
            SourceKind::Function => return Columns { listed: Vec::new(), is_partial: true },
            SourceKind::Derived(query) => {
                let columns = self.query(query, if source.is_lateral { Some(scope) } else { scope.outer });
                return self.renamed(columns, source.alias);
            }
            SourceKind::Table(name) => name,
        };
        if let Some(common) = self.conditions.outline.common_table(name) {
            let columns = self.query(&common.body, scope.outer);
            return self.renamed(columns, Some(common.name));
        }
        let index = self.uses.iter().position(|place| std::ptr::eq(place.source, source));
        let Some((index, TableDefinition { table, .. })) =
            index.and_then(|index| Some((index, self.tables[index]?)))
        else {
            return Columns { listed: Vec::new(), is_partial: true };
        };

        let first = self.nodes.len();
        self.instances.push((index, first));
        let stored = (0..table.columns.len()).map(|column| vec![Some((index, column))]);
        self.nodes.extend(stored.map(|stored| Node { stored, ..Node::default() }));
        let mut columns = Columns::default();
        for name in &table.insert_order {
            let stored = table.columns.iter().position(|column| column.name == *name);
            let node = stored.map_or_else(|| self.node_from(Vec::new()), |column| first + column);
            columns.listed.push((Some(name.clone()), node));
        }
        // An invisible column can be named, and `*` leaves it out.
        for (at, column) in
            table.columns.iter().enumerate().filter(|(_, one)| !table.insert_order.contains(&one.name))
        {
            columns.listed.push((Some(column.name.clone()), first + at));
            columns.is_partial = true;
        }
        columns
    }

    /// Applies the list of column names that may follow this token, as in `AS d (a, b)`.
    fn renamed(&mut self, mut columns: Columns, alias: Option<usize>) -> Columns {
        let Some(list) = alias.and_then(|at| self.all().inside(at + 1)) else { return columns };
        if columns.is_partial {
            let inputs = columns.listed.iter().map(|(_, node)| (*node, Form::Computed)).collect();
            columns.listed = vec![(None, self.node_from(inputs))];
            return columns;
        }
        for ((name, _), item) in columns.listed.iter_mut().zip(list.items()) {
            *name = item.name(0);
        }
        columns
    }

    /// Adds the conditions of a block's joins. That of an outer join holds only for its optional side.
    fn joins(&mut self, block: &'a Block, scope: &Scope<'_>) {
        for (index, source) in block.sources.iter().enumerate() {
            let sides = match source.join {
                Join::Inner => 0..source.joined_end,
                Join::Left => index..source.joined_end,
                Join::Right => 0..index,
                Join::Full => 0..0,
            };
            let common = match &source.condition {
                JoinCondition::None => Vec::new(),
                JoinCondition::On(_, all) => {
                    all.iter().for_each(|conjunct| self.conjunct(conjunct, scope, &sides));
                    Vec::new()
                }
                JoinCondition::Using(list) => {
                    self.all().at(list).items().into_iter().filter_map(|item| item.name(0)).collect()
                }
                JoinCondition::Natural => {
                    scope.sources[index].1.listed.iter().filter_map(|(name, _)| name.clone()).collect()
                }
            };
            for name in common {
                let among = |sources: Range<usize>| {
                    let columns = scope.sources[sources].iter().rev().map(|(_, columns)| columns);
                    columns.flat_map(|columns| self.named_in(columns, &name)).next()
                };
                if let (Some(left), Some(right)) = (among(0..index), among(index..source.joined_end)) {
                    self.equate(left, right, scope, &sides);
                }
            }
        }
    }

    /// Adds a conjunct that the rows of these sources must meet.
    fn conjunct(&mut self, conjunct: &'a Conjunct, scope: &Scope<'_>, sides: &Range<usize>) {
        for (node, naming) in self.fixed_by(conjunct, scope, MAX_DEPTH) {
            if scope.has(sides, node) {
                self.nodes[node].constants.push((conjunct, naming));
            }
        }
        let Some((left, right)) =
            conjunct.equality().filter(|(_, right)| self.all().at(right).is_dotted_name())
        else {
            return;
        };
        for (left, left_form) in self.column(self.all().at(left), scope) {
            for (right, right_form) in self.column(self.all().at(right), scope) {
                if left_form.max(right_form) == Form::Same {
                    self.equate(left, right, scope, sides);
                } else if scope.has(sides, left) {
                    self.nodes[left].edges.push((right, Form::Computed));
                } else if scope.has(sides, right) {
                    self.nodes[right].edges.push((left, Form::Computed));
                }
            }
        }
    }

    /// The nodes to which a conjunct gives constants. An OR fixes a column if each of its operands does.
    fn fixed_by(&self, conjunct: &Conjunct, scope: &Scope<'_>, depth: usize) -> Vec<(usize, Naming)> {
        if let Some((names, naming)) = self.conditions.compared_columns(conjunct) {
            let nodes = names.iter().flat_map(|name| self.column(self.all().at(name), scope));
            return nodes.filter(|(_, form)| *form == Form::Same).map(|(node, _)| (node, naming)).collect();
        }
        let condition = self.all().at(&conjunct.span);
        let operands = condition.split(condition.outside_cases().filter(|at| condition.is(*at, "OR")));
        if operands.len() == 1 || depth == 0 {
            return Vec::new();
        }
        let fixed = operands.into_iter().map(|operand| {
            let parts = conjuncts(operand);
            BTreeSet::from_iter(
                parts.iter().flat_map(|part| self.fixed_by(part, scope, depth - 1)).map(|(node, _)| node),
            )
        });
        let common = fixed.reduce(|all, one| &all & &one).unwrap_or_default();
        common.into_iter().map(|node| (node, Naming::Rows)).collect()
    }

    fn equate(&mut self, left: usize, right: usize, scope: &Scope<'_>, sides: &Range<usize>) {
        let definition = |stored: &Option<(usize, usize)>| {
            stored.and_then(|(index, column)| Some((self.tables[index]?, column)))
        };
        let rights = &self.nodes[right].stored;
        let pairs =
            self.nodes[left].stored.iter().flat_map(|one| rights.iter().map(move |other| (one, other)));
        let forms = pairs.map(|(one, other)| Form::of_equality(definition(one), definition(other)));
        let form = forms.max().unwrap_or(Form::Computed);
        for (from, to) in [(left, right), (right, left)] {
            if scope.has(sides, from) {
                self.nodes[from].edges.push((to, form));
            }
        }
    }

    fn named_in(&self, columns: &Columns, name: &str) -> Option<usize> {
        let is_same = |one: &String| self.all().dialect().is_same_name(one, name);
        columns.listed.iter().find(|(one, _)| one.as_ref().is_some_and(is_same)).map(|(_, node)| *node)
    }

    /// The sources with this name in the innermost block that has one.
    fn sources_named<'s>(&self, scope: &'s Scope<'_>, name: &str) -> Vec<&'s Columns> {
        let is_same = |one: &String| self.all().dialect().is_same_name(one, name);
        let named = scope.sources.iter().filter(|(reference, _)| reference.as_ref().is_some_and(is_same));
        let found = Vec::from_iter(named.map(|(_, columns)| columns));
        match scope.outer {
            Some(outer) if found.is_empty() => self.sources_named(outer, name),
            Some(_) | None => found,
        }
    }

    /// The nodes that a dotted name may mean. Their form is [`Form::Computed`] if that is not certain.
    fn column(&self, dotted: Cursor<'_>, scope: &Scope<'_>) -> Vec<Edge> {
        let Some(name) = dotted.last_name() else { return Vec::new() };
        let qualifier = dotted.qualifier();
        let mut found = Vec::new();
        let mut form = Form::Same;
        for level in std::iter::successors(Some(scope), |level| level.outer) {
            let sources = match &qualifier {
                Some(qualifier) => self.sources_named(level, qualifier),
                None => level.sources.iter().map(|(_, columns)| columns).collect(),
            };
            // After USING, a name without a qualifier means the columns of both sides.
            if qualifier.is_some() && sources.len() > 1 {
                form = Form::Computed;
            }
            let named = Vec::from_iter(sources.iter().filter_map(|columns| self.named_in(columns, &name)));
            if !named.is_empty() {
                found.extend(named.into_iter().map(|node| (node, form)));
                return found;
            }

            // It may be a column whose name is not known here.
            let unnamed =
                sources.iter().flat_map(|columns| &columns.listed).filter(|(name, _)| name.is_none());
            found.extend(unnamed.map(|(_, node)| (*node, Form::Computed)));
            if qualifier.is_some() {
                return found;
            } else if sources.iter().any(|columns| columns.is_partial) {
                form = Form::Computed;
            }
        }
        // On PostgreSQL, a table's own name stands for its whole row.
        let row = self.sources_named(scope, &name).into_iter().flat_map(|columns| &columns.listed);
        found.extend(row.map(|(_, node)| (*node, form.then(Form::Within))));
        found
    }

    /// The nodes whose values are in that of an expression.
    fn expression(&mut self, tokens: Cursor<'a>, scope: &Scope<'_>, depth: usize) -> Vec<Edge> {
        let (parts, form) = match Expression::of(tokens) {
            Expression::Column(name) => return self.column(name, scope),
            Expression::Star(qualifier) => {
                let columns = self.star(scope, qualifier.as_deref(), &mut Columns::default());
                return columns.into_iter().map(|(_, edges)| (edges[0].0, Form::Within)).collect();
            }
            Expression::Query(query) => {
                let columns = self.query(&query, Some(scope));
                return columns.listed.into_iter().map(|(_, node)| (node, Form::Same)).collect();
            }
            Expression::Of(parts, form) if depth < MAX_DEPTH => (parts, form),
            Expression::Of(..) => {
                self.visits = usize::MAX / 2;
                return Vec::new();
            }
        };
        let mut found = Vec::new();
        for (part, own_form) in parts {
            let inputs = self.expression(part, scope, depth + 1);
            // The subqueries of a hidden part are followed too, but its values end here.
            let kept = own_form.map(|own_form| own_form.max(form));
            found.extend(inputs.into_iter().filter_map(|(node, inner)| Some((node, inner.then(kept?)))));
        }
        found
    }
}

impl Scope<'_> {
    /// Whether a node is a column of one of these sources.
    fn has(&self, sources: &Range<usize>, node: usize) -> bool {
        self.sources[sources.clone()]
            .iter()
            .any(|(_, columns)| columns.listed.iter().any(|(_, one)| *one == node))
    }
}

impl Block {
    /// The expressions whose values a write stores, other than the query of an INSERT.
    fn written_values(&self) -> Vec<Span> {
        let end = self.start_of(&[ClauseKind::Returning]);
        let rest = match (self.verb, self.sources.last().map(|source| &source.condition)) {
            (Verb::Merge, Some(JoinCondition::On(condition, _))) => Some(condition.end..end),
            _ => None,
        };
        let listed = self.insert.iter().flat_map(|insert| insert.listed_values());
        self.assignments.iter().map(|one| one.value.clone()).chain(listed).chain(rest).collect()
    }
}
