//! [`Scope`]: what the names in one statement mean besides columns.
//!
//! In a routine or trigger, the `id` in `WHERE order_id = id` may be a variable. The comparison then restricts the rows only once
//! the variable's value is known.
//!
//! *Stored code* means such a routine or trigger. An `Operand` is what a column is compared with: a constant, or one of those
//! variables.

use super::Operand;
use crate::{
    outline::{Outline, first_loose_operator},
    token::{Cursor, Kind},
};
use std::collections::BTreeSet;

/// A statement, with the variables around it.
#[derive(Clone, Copy)]
pub(crate) struct Scope<'a> {
    pub outline: &'a Outline<'a>,
    /// For a statement in stored code: every name that may be a variable there, [folded](folded_name).
    pub variables: Option<&'a BTreeSet<String>>,
}

/// A dotted name or a `$1` in the form in which the server compares the names of variables and columns.
pub(crate) fn folded_name(name: Cursor<'_>) -> Option<String> {
    if name.len() == 1 && name.kind(0) == Some(Kind::Param) {
        return Some(name.text().to_owned());
    }
    if !name.is_dotted_name() {
        return None;
    }
    let parts: Vec<String> = name.indexes().step_by(2).map(|at| name.name(at)).collect::<Option<_>>()?;
    Some(name.dialect().folded(&parts.join(".")))
}

impl Scope<'_> {
    /// Whether a name may mean a variable although a table has such a column.
    ///
    /// Only the first part of a dotted name is looked up, since a variable may be a record. A name that cannot be read may be
    /// one.
    pub(crate) fn is_variable(self, name: Cursor<'_>) -> bool {
        let first = folded_name(name.one(0));
        self.variables.is_some_and(|variables| first.is_none_or(|first| variables.contains(&first)))
    }

    /// Reads the tokens on the other side of a comparison with a column. Returns `None` if they are a column too. It also does so
    /// if they have an operator that binds as loosely as a comparison, since `a = b = c` does not compare `a` with `b = c`.
    pub(crate) fn operand(self, tokens: Cursor<'_>) -> Option<Operand> {
        if tokens.is_empty() || first_loose_operator(tokens).is_some() {
            return None;
        }
        let is_truth_value = tokens.len() == 1 && tokens.is(0, "TRUE FALSE");
        // In stored code, a name or a `$1` alone is a variable, unless it may be a column.
        if self.variables.is_some()
            && !is_truth_value
            && let Some(name) = folded_name(tokens.unwrapped())
        {
            return (!self.may_be_column(tokens.unwrapped())).then_some(Operand::Variable(name));
        }
        // The rest is kept as text, and is evaluated later as a constant of the client's statement. Two tokens would be misread
        // then: a `$1` of stored code as the client's parameter, and a quoted name, such as `"a"` under ANSI_QUOTES, as a string.
        let is_misread = |at: usize| match tokens.kind(at) {
            Some(Kind::Param) => self.variables.is_some(),
            Some(Kind::Quoted) => true,
            _ => false,
        };
        if tokens.is_dotted_name() && !is_truth_value || tokens.indexes().any(is_misread) {
            return None;
        }
        Some(Operand::constant(std::str::from_utf8(&tokens.sql()[tokens.bytes()]).ok()?))
    }

    /// Whether a name in stored code may mean a column although there is such a variable. On MySQL the variable wins. In an SQL
    /// function of PostgreSQL the column does, which [`Search::on`](crate::stored_code::Search::on) checks for a single table.
    fn may_be_column(self, name: Cursor<'_>) -> bool {
        let Ok(blocks) = self.outline.blocks() else { return true };
        let all = self.outline.cursor();
        let mut sources = blocks.iter().flat_map(|block| &block.sources);
        match name.qualifier() {
            // `q.name` is a column if `q` is one of the statement's tables.
            Some(qualifier) => sources
                .filter_map(|one| all.name(one.reference()?))
                .any(|one| one.eq_ignore_ascii_case(&qualifier)),
            // With several tables, nothing checks later whether one of them has such a column.
            None => name.is_name(0) && all.dialect().may_prefer_columns() && sources.nth(1).is_some(),
        }
    }
}
