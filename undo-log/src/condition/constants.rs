//! The constants that a statement gives to columns, read without the definitions of its tables.

use super::{Conditions, TableUse};
use crate::token::Kind;
use std::ops::Range;

/// A cast to one of these types keeps an integer, a text or a UUID as it is.
const PLAIN_TYPES: &str = "SMALLINT INT INTEGER BIGINT INT2 INT4 INT8 UUID TEXT VARCHAR";

/// A column, and the values of which it has one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ColumnValues<'a> {
    /// Its name in lower case. For an INSERT without a column list, it is `#` and the position, counted from 0.
    pub column: String,
    /// Each is a marker or a literal, as it stands in the statement.
    pub values: Vec<&'a str>,
}

impl<'a> TableUse<'a> {
    /// The conjuncts `column = constant` and `column IN (constants)` that a row must meet. An unqualified name may belong to another table.
    pub fn constants(&self) -> Vec<ColumnValues<'a>> {
        let (conditions, words) = (self.conditions, self.conditions.words());
        let read = |conjunct: Range<usize>| {
            let name = Some(words.end_of_name(conjunct.start)).filter(|_| words.is_name(conjunct.start))?;
            if name > conjunct.start && conditions.name(name - 2) != conditions.name(self.source.reference) {
                return None;
            }
            let operand = name + 2..conjunct.end;
            let values = if words.is_punct(name + 1, b'=') {
                vec![conditions.constant(operand)?]
            } else if words.is(name + 1, "IN")
                && words.is_punct(operand.start, b'(')
                && words.next(operand.start) == operand.end
            {
                conditions.list(operand.start).map(|item| conditions.constant(item)).collect::<Option<_>>()?
            } else {
                return None;
            };
            Some(ColumnValues { column: conditions.name(name)?.to_lowercase(), values })
        };
        if self.may_be_common_table() {
            return Vec::new();
        }
        self.block
            .conditions_on(self.source)
            .flat_map(|condition| words.conjuncts(condition))
            .filter_map(read)
            .collect()
    }
}

impl Conditions {
    /// For an INSERT with a VALUES list: the constants of each row. `None` for any other statement, and for one that may change
    /// existing rows.
    pub fn inserted_constants(&self) -> Option<Vec<Vec<ColumnValues<'_>>>> {
        let words = self.words();
        let top_level = || words.top_level(0..self.tokens.len());
        if !words.is(0, "INSERT") || top_level().any(|at| words.is(at, "UPDATE SELECT OVERRIDING")) {
            return None;
        }
        let values = top_level().find(|at| words.is(*at, "VALUES VALUE"))?;
        let column_list =
            top_level().take_while(|at| *at < values).filter(|at| words.is_punct(*at, b'(')).last();
        let name =
            |item: Range<usize>| Some(self.name(item.start).filter(|_| item.len() == 1)?.to_lowercase());
        let columns: Option<Vec<String>> = match column_list {
            Some(open) => Some(self.list(open).map(name).collect::<Option<_>>()?),
            None => None,
        };
        let row = |open: usize| {
            let given = |(position, item): (usize, Range<usize>)| {
                let values = vec![self.constant(item)?];
                let column = match &columns {
                    Some(columns) => columns.get(position)?.clone(),
                    None => format!("#{position}"),
                };
                Some(ColumnValues { column, values })
            };
            self.list(open).enumerate().filter_map(given).collect()
        };
        let rows = words.top_level(values + 1..self.tokens.len()).filter(|at| !words.is_punct(*at, b','));
        let rows = Vec::from_iter(rows.take_while(|at| words.is_punct(*at, b'(')).map(row));
        (!rows.is_empty()).then_some(rows)
    }

    /// The items of the list whose opening parenthesis is at this token.
    fn list(&self, open: usize) -> impl Iterator<Item = Range<usize>> {
        let words = self.words();
        let close = words.next(open) - 1;
        let mut start = open + 1;
        let ends = Vec::from_iter(
            words.top_level(open + 1..close).filter(|at| words.is_punct(*at, b',')).chain([close]),
        );
        ends.into_iter().map(move |end| std::mem::replace(&mut start, end + 1)..end)
    }

    /// The text of an operand that is one marker or literal.
    fn constant(&self, operand: Range<usize>) -> Option<&str> {
        let (words, first) = (self.words(), operand.start);
        let has_cast =
            operand.len() == 4 && words.is_punct(first + 1, b':') && words.is(first + 3, PLAIN_TYPES);
        let is_constant = words.is_kind(first, &[Kind::Number, Kind::String, Kind::Param])
            && (operand.len() == 1 || has_cast);
        is_constant.then(|| self.text(first..first + 1))
    }
}
