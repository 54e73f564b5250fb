//! Random columns of every type, including keys and generated columns.

use super::{Gen, Table};
use crate::property::types::{Family, Type};
use rand::Rng;

/// Where a column's values come from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Filled {
    /// Statements supply them.
    Given,
    /// The server generates them, and statements may supply them too.
    CountedOrGiven,
    /// The server generates them from a counter.
    Counted,
    /// The server computes them.
    Generated,
}

/// A column.
#[derive(Clone, Debug)]
pub(crate) struct Column {
    /// Its quoted name.
    pub name: String,
    /// Its type.
    pub of: &'static Type,
    /// Whether NULL is an error.
    pub not_null: bool,
    /// Where its values come from.
    pub filled: Filled,
    /// For a foreign key: the referenced key's values.
    pub points_at: Vec<String>,
    /// Its definition after the name.
    pub definition: String,
}

impl Column {
    /// A column whose values statements supply.
    pub(crate) fn given(name: String, of: &'static Type, not_null: bool, definition: String) -> Self {
        Self { name, of, not_null, filled: Filled::Given, points_at: Vec::new(), definition }
    }
}

/// An auto-generated key.
pub(crate) fn counted(r#gen: &mut Gen, name: &str) -> Column {
    let numbered = &r#gen.dialect.numbered()[r#gen.rng.random_range(0..r#gen.dialect.numbered().len())];
    let of = r#gen
        .dialect
        .types()
        .into_iter()
        .find(|of| of.sql == numbered.like)
        .expect("a type of whole numbers");
    let filled = if numbered.may_be_given { Filled::CountedOrGiven } else { Filled::Counted };
    let definition = numbered.definition.to_owned();
    Column { filled, ..Column::given(r#gen.dialect.quoted(name), of, true, definition) }
}

/// A key that statements supply. It is an integer if it partitions the table.
pub(crate) fn key(r#gen: &mut Gen, name: &str, whole: bool) -> Column {
    let types = r#gen.dialect.types().into_iter();
    let types: Vec<(u32, &'static Type)> = types
        .filter(|of| of.key > 0 && (!whole || of.family == Family::Int))
        .map(|of| (of.key, of))
        .collect();
    let of = r#gen.weighted(&types);
    let definition = format!("{} NOT NULL", of.sql);
    Column::given(r#gen.dialect.quoted(name), of, true, definition)
}

/// Any column.
pub(crate) fn plain(r#gen: &mut Gen, name: &str, shapes: bool) -> Column {
    let mut types = r#gen.dialect.types();
    types.retain(|of| shapes || of.family != Family::Shape);
    let of = r#gen.pick(&types);
    let (mut definition, mut not_null) = (of.sql.to_owned(), false);
    // A type that can be a key can also have a default.
    if of.key > 0 {
        not_null = r#gen.percent(20);
        definition += if not_null { " NOT NULL" } else { "" };
        if r#gen.percent(35) {
            definition += &format!(" DEFAULT {}", r#gen.dialect.value(of, Some(of.values[0]), true).sql);
        }
    }
    Column::given(r#gen.dialect.quoted(name), of, not_null, definition)
}

/// A column that is computed from another one.
pub(crate) fn generated(r#gen: &mut Gen, name: &str, table: &Table) -> Option<Column> {
    let from: Vec<Column> =
        table.columns.iter().filter(|column| column.filled == Filled::Given).cloned().collect();
    let from = if from.is_empty() { return None } else { r#gen.pick(&from) };
    let forms = r#gen.dialect.generated(from.of);
    let definition = if forms.is_empty() { return None } else { r#gen.pick(forms) };
    let definition = definition.replace('@', &from.name);
    let name = r#gen.dialect.quoted(name);
    Some(Column { filled: Filled::Generated, ..Column::given(name, from.of, false, definition) })
}
