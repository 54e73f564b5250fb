//! The jobs that code has *claimed*: read with SKIP LOCKED, in order to write them.
//!
//! `UPDATE job SET state = 'taken' WHERE id = (SELECT id FROM job … FOR UPDATE SKIP LOCKED)` can only write a row that its subquery
//! has locked. So it need not wait for the other workers' jobs, although it has no constant for `id`.
//!
//! A *search* is one use of a table with its condition (see the parent module), and a *block* is one SELECT or write within a
//! statement.
//!
//! In a routine, the claim is often a statement of its own: `SELECT id INTO v FROM job … SKIP LOCKED; UPDATE job … WHERE id = v`.
//! So `Claims` remembers which variables hold claimed rows. `Search::on` later drops a search whose key comes from a claim.
//!
//! A *piece* is the outline (`crate::outline`) of the tokens between two semicolons of a body. A *source* is a table or derived
//! table of a block. `piece.part(span)` gives the tokens of a span, and `one(at)` gives a single token. `folded_name` gives a
//! name in the form in which the server compares it. A list of words, as in `is(at, "A B")`, means any one of them.

use crate::{
    condition::folded_name,
    outline::{Block, ClauseKind, JoinCondition, Operator, Outline, Source, SourceKind},
    token::{Cursor, Span},
};
use std::collections::{BTreeMap, BTreeSet};

/// For each table that is read with SKIP LOCKED, by its lower-case name: the variables and cursors that hold the claimed rows.
#[derive(Default)]
pub(super) struct Claims(BTreeMap<String, BTreeSet<String>>);

/// Whether a block has SKIP LOCKED, or is a subquery of one that has.
pub(super) fn is_within_claim(block: &Block, blocks: &[Block]) -> bool {
    blocks.iter().any(|claim| claim.skips_locked() && claim.span.contains(&block.span.start))
}

/// Whether a `source` of this `block` is covered by a claim, so that its rows do not count as read. That is so in two cases. The
/// claim locks the source's rows, and so takes or skips each undecided one. Or the source is in a subquery that only helps to
/// choose the jobs, as in `WHERE id = (SELECT min(id) FROM job)`.
///
/// The claim's other tables are read as by any query, and so is a subquery in its select list.
pub(super) fn is_claimed(outline: &Outline<'_>, blocks: &[Block], block: &Block, source: &Source) -> bool {
    let name_of = |source: &Source| outline.part(source.table()?).last_name();

    // A locking clause applies to the sources that it names after OF, or else to all. A source's `reference` is the token by
    // which the statement names it: its alias, or else its table's name.
    let is_locked = |claim: &Block, source: &Source| {
        let reference = source.reference().and_then(|at| outline.cursor().name(at));
        let names_it = |name: &Span| outline.part(name).last_name() == reference;
        claim.locking.iter().any(|clause| clause.tables.is_empty() || clause.tables.iter().any(names_it))
    };
    let mut claims =
        blocks.iter().filter(|claim| claim.skips_locked() && claim.span.contains(&block.span.start));
    claims.any(|claim| {
        if std::ptr::eq(claim, block) {
            return is_locked(claim, source);
        }

        // The block is a subquery. One in the claim's select list returns its values.
        if claim.results.iter().any(|item| item.contains(&block.span.start)) {
            return false;
        }

        // Any other is covered if it reads a table that the claim locks. A locked derived table may contain this very block.
        claim.sources.iter().filter(|locked| is_locked(claim, locked)).any(|locked| {
            let is_derived = locked.table().is_none();
            is_derived || name_of(locked) == name_of(source)
        })
    })
}

/// The names that receive the rows of a piece.
fn receiving_names(all: Cursor<'_>) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for at in all.indexes() {
        // The variables after `INTO [STRICT]`.
        if all.follows(at, "INTO") && !all.follows(at - 1, "INSERT MERGE") {
            let variables = all.skip(at).after("STRICT").items();
            names.extend(variables.into_iter().filter_map(|variable| folded_name(variable.one(0))));
        }

        // The variable of a loop (`FOR r IN`), and the name of a cursor (`OPEN c FOR`, `c CURSOR`).
        let is_loop_or_opened = all.follows(at, "FOR OPEN") && all.is(at + 1, "IN FOR");
        if is_loop_or_opened || all.is(at + 1, "CURSOR") {
            names.extend(folded_name(all.one(at)));
        }
    }
    names
}

impl Claims {
    /// Records the variables to which one piece of a body gives claimed rows. The pieces must be added in their order.
    pub(super) fn add(&mut self, piece: &Outline<'_>) {
        let all = piece.cursor();
        let blocks = piece.blocks().unwrap_or_default();
        let targets = receiving_names(all);

        // Those variables hold claimed rows of each table that the piece reads with SKIP LOCKED.
        let sources = blocks.iter().filter(|block| block.skips_locked()).flat_map(|block| &block.sources);
        for table in sources.filter_map(|source| piece.part(source.table()?).last_name()) {
            self.0.entry(table.to_lowercase()).or_default().extend(targets.iter().cloned());
        }
        // A claiming cursor passes its rows on: after `FETCH c INTO v`, the variable `v` holds them too. A FETCH has no blocks,
        // so that test keeps the table after a query's FROM from being taken for a cursor.
        let cursors = all.indexes().filter(|at| all.follows(*at, "FETCH FROM IN") && blocks.is_empty());
        let cursors = BTreeSet::from_iter(cursors.filter_map(|at| folded_name(all.one(at))));
        for variables in self.0.values_mut().filter(|variables| !variables.is_disjoint(&cursors)) {
            variables.extend(targets.iter().cloned());
        }
    }

    /// The columns, in lower case, that a block equates with the result of a claim of this table. For `UPDATE job … WHERE id = v`
    /// in the example above, that is `id`.
    pub(super) fn columns(&self, piece: &Outline<'_>, block: &Block, table: &str) -> Vec<String> {
        let Some(variables) = self.0.get(table) else { return Vec::new() };
        let blocks = piece.blocks().unwrap_or_default();
        let all = piece.cursor();

        // Find the derived tables and common table expressions that contain a claim.
        let has_claim =
            |span: &Span| blocks.iter().any(|one| one.skips_locked() && span.contains(&one.span.start));
        let is_claim = |source: &Source| match &source.kind {
            SourceKind::Derived(query) => has_claim(query),
            SourceKind::Table(name) => piece.common_table(name).is_some_and(|table| has_claim(&table.body)),
            SourceKind::Function => false,
        };
        let claims =
            Vec::from_iter(blocks.iter().flat_map(|one| &one.sources).filter(|source| is_claim(source)));

        let is_claimed = |value: &Span| {
            // The value contains the claim, as a subquery.
            if has_claim(value) {
                return true;
            }

            // It is a variable that holds claimed rows, or a field of one.
            let tokens = piece.part(value).unwrapped();
            let first_name = folded_name(tokens.one(0));
            if tokens.is_dotted_name() && first_name.as_ref().is_some_and(|name| variables.contains(name)) {
                return true;
            }

            // It has a subquery on one of the `claims`, as in `IN (SELECT id FROM picked)`, or is a column such as `picked.id`.
            claims.iter().filter_map(|claim| claim.reference()).any(|at| {
                let is_its_column = tokens.is_dotted_name() && folded_name(all.one(at)) == first_name;
                value.contains(&at) || is_its_column
            })
        };

        // Collect the columns that WHERE and ON equate with such a value.
        let mut columns = Vec::new();
        let joins = block.sources.iter().filter_map(|source| match &source.condition {
            JoinCondition::On(_, conjuncts) => Some(conjuncts),
            _ => None,
        });
        for comparison in joins.flatten().chain(&block.conjuncts).filter_map(|one| one.comparison.as_ref()) {
            // Only `=`, IN and `= ANY` count. `Operator::Other` is `<`, `<>` and the like.
            if comparison.operator == Operator::Other {
                continue;
            }

            // The claimed value may stand on either side. In `id = v`, the parser puts `id` into `columns` and `v` into `value`.
            // In `v = id`, it takes `v` for the column, so the real column is the `value`.
            let other_side = if is_claimed(&comparison.value) {
                &comparison.columns[..]
            } else if comparison.column().is_some_and(is_claimed) {
                std::slice::from_ref(&comparison.value)
            } else {
                continue;
            };
            let names = other_side.iter().map(|name| piece.part(name)).filter(|name| name.is_dotted_name());
            columns.extend(names.filter_map(Cursor::last_name).map(|name| name.to_lowercase()));
        }

        // `WHERE CURRENT OF` a claiming cursor names the row itself, for which `ctid` stands.
        let condition = block.clause(ClauseKind::Where).map(|clause| piece.part(&clause.body));
        let cursor = condition
            .filter(|condition| condition.is_phrase(0, "CURRENT OF"))
            .and_then(|one| folded_name(one.skip(2)));
        if cursor.is_some_and(|cursor| variables.contains(&cursor)) {
            columns.push("ctid".to_owned());
        }
        columns
    }
}
