//! Whether a statement names the rows of a table by a key, as in `WHERE id = 1` or `WHERE (shop, nr) IN ((1, 2), (1, 3))`.

use super::{Conditions, TableUse, is_keyword};
use crate::{
    outline::{Conjunct, LockClause, Operator, conjuncts},
    table::{Key, Table},
    token::Span,
};

/// The deepest nesting of OR that is searched for keys.
const MAX_DEPTH: usize = 16;

/// How a condition names rows by a primary or unique key, from the weakest to the strongest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Naming {
    /// The condition does not fix a whole key.
    #[default]
    Search,
    /// The condition gives a list of keys.
    Rows,
    /// The condition gives one key.
    OneRow,
}

impl Conditions {
    /// For a conjunct that compares columns by `=` or IN with values that are the same for all rows: the name of each column, and
    /// how many values it has.
    pub(super) fn compared_columns<'c>(&self, conjunct: &'c Conjunct) -> Option<(&'c [Span], Naming)> {
        let comparison = conjunct.comparison.as_ref()?;
        let naming = match comparison.operator {
            Operator::Equal => Naming::OneRow,
            Operator::In | Operator::EqualsAny => Naming::Rows,
            Operator::Other => return None,
        };
        (!self.depends_on_rows(&comparison.value)).then_some((&comparison.columns[..], naming))
    }

    /// Whether an expression has a column or a subquery.
    pub(super) fn depends_on_rows(&self, expression: &Span) -> bool {
        let all = self.outline.cursor();
        let is_column = |at: usize| {
            let is_type = all.follows_punct(at, b':') || all.follows(at, "AS COLLATE");
            all.is_name(at) && !is_type && !all.is_call(all.end_of_name(at)) && !is_keyword(all, at)
        };
        expression.clone().any(|at| all.is(at, "SELECT") || is_column(at))
    }

    /// Whether the statement writes no table.
    pub fn is_query(&self) -> bool {
        !self.blocks().iter().any(|block| block.verb.writes())
    }
}

impl TableUse<'_> {
    /// How the statement names the rows of this table.
    pub fn naming(&self, table: &Table) -> Naming {
        self.naming_by(&self.conjuncts(), Vec::new(), table, MAX_DEPTH)
    }

    /// The columns to which the statement's condition gives one value, or a list of values.
    pub fn fixed_columns(&self, table: &Table) -> Vec<usize> {
        self.fixed_by(&self.conjuncts(), table).into_iter().map(|(column, _)| column).collect()
    }

    /// Whether a locking clause of its query block applies to this table.
    pub fn is_locked(&self) -> bool {
        let names_it = |name: &Span| self.conditions.outline.part(name).last_name() == self.reference();
        let applies = |clause: &LockClause| clause.tables.is_empty() || clause.tables.iter().any(names_it);
        self.block.locking.iter().any(applies)
    }

    /// Whether the statement reads these rows without the wait of a write or a lock. A write waits for the rows of its locking
    /// subqueries only as it does for its other sources, unless those have SKIP LOCKED.
    pub fn is_plain_read(&self) -> bool {
        !(self.is_target() || self.is_locked() && (self.skips_locked() || self.conditions.is_query()))
    }

    fn fixed_by(&self, conjuncts: &[&Conjunct], table: &Table) -> Vec<(usize, Naming)> {
        let conditions = self.conditions;
        let mut fixed = Vec::new();
        for (names, naming) in conjuncts.iter().filter_map(|conjunct| conditions.compared_columns(conjunct)) {
            let own = names.iter().filter(|name| self.may_own(name));
            fixed.extend(own.filter_map(|name| Some((conditions.column(name.end - 1, table)?, naming))));
        }
        fixed
    }

    /// `fixed` are the columns that the enclosing conditions fix.
    fn naming_by(
        &self,
        all: &[&Conjunct],
        mut fixed: Vec<(usize, Naming)>,
        table: &Table,
        depth: usize,
    ) -> Naming {
        fixed.extend(self.fixed_by(all, table));
        let namings = |column| fixed.iter().filter(move |(one, _)| *one == column).map(|(_, naming)| *naming);
        let of_key =
            |key: &Key| key.parts.iter().map(|part| namings(part.column).max().unwrap_or_default()).min();
        let naming = table.unique_keys().filter_map(of_key).max().unwrap_or_default();
        if naming != Naming::Search || depth == 0 {
            return naming;
        }

        // An OR names rows if each of its operands does.
        let names_rows = |operand| {
            let parts = conjuncts(operand);
            self.naming_by(&Vec::from_iter(&parts), fixed.clone(), table, depth - 1) != Naming::Search
        };
        let mut lists = all.iter().map(|conjunct| {
            let condition = self.conditions.outline.part(&conjunct.span);
            condition.split(condition.outside_cases().filter(|at| condition.is(*at, "OR")))
        });
        let has_list = lists.any(|operands| operands.len() > 1 && operands.into_iter().all(names_rows));
        if has_list { Naming::Rows } else { Naming::Search }
    }
}
