//! The non-column values of unique indexes: expressions, and whether a row is in a partial index.
//!
//! A row's lock keys depend on these values, and only the server can compute them. A write that returns only its keys returns
//! them next to its key columns. For a whole row they are queried separately.
//!
//! Source: PostgreSQL manual, 11.7 (indexes on expressions) and 11.8 (partial indexes).
//!
//! For example, `CREATE UNIQUE INDEX ON account (lower(email)) WHERE active` has two such values for each row: that of the
//! expression `lower(email)`, and that of the *predicate* `active`. An *input* is a column that one of them uses.

use super::binary::{Value, record};
use atone_sql::postgres::{quote, token_list, tokens};
use atone_sql::token::{Kind, Token};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
};

/// The index expressions to evaluate for a table's rows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IndexValues {
    expressions: Vec<IndexExpression>,
    /// The columns that they use.
    inputs: Vec<Input>,
    /// By name, each expression and predicate as its index has it. Only in this form can the server use the index for a search.
    indexed: BTreeMap<String, String>,
}

/// An index expression or predicate.
#[derive(Debug, Clone, PartialEq, Eq)]
struct IndexExpression {
    /// See [`index_value`].
    name: String,
    /// An expression over the table's columns.
    sql: String,
    /// Any role can evaluate it, under any session settings. Only then may it be added to a client's statement.
    is_usable_by_all: bool,
    /// It names only built-in objects.
    built_in: bool,
}

/// A column that an expression uses.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Input {
    /// Its index in the row.
    place: usize,
    name: String,
    /// Set if it differs from the type's default.
    collation: Option<String>,
}

/// The name for an index's expression at this position, or for its predicate if there is no position. It
/// contains a NUL, so it cannot be a column name.
pub fn index_value(index: &str, at: Option<usize>) -> String {
    format!("{index}\0{}", at.map_or_else(String::new, |at| at.to_string()))
}

/// Whether the name comes from [`index_value`].
pub fn is_index_value(name: &str) -> bool {
    name.contains('\0')
}

impl IndexValues {
    /// Builds them for a table in this `schema`. Each of the `columns` is a name with its collation, and each of the
    /// `expressions` is a name from `index_value` with its SQL. Expressions must be deparsed with only `pg_catalog` in the
    /// search path. Those that cannot be evaluated from a row's values are omitted.
    pub fn new(
        schema: &str,
        columns: &[(String, Option<String>)],
        expressions: impl IntoIterator<Item = (String, String)>,
    ) -> Self {
        let mut values = Self::default();
        let mut used = BTreeSet::new();
        let standard_conforming_strings = true;
        for (name, sql) in expressions {
            let Ok(list) = token_list(&sql, standard_conforming_strings) else { continue };
            let words = list.cursor();
            let tokens = words.tokens();

            // The expression was deparsed so that every name outside `pg_catalog` has a schema, and so a dot.
            let dots: Vec<usize> = (1..tokens.len()).filter(|at| words.is_punct(*at, b'.')).collect();
            if dots.iter().any(|at| words.is_punct(at + 1, b'*')) {
                // A function of the whole row.
                continue;
            }
            // This matches `'x'::schema.type`, in which the dot is four tokens after the string. Any role that writes the
            // table can use such an enum label from its schema. A function may lack privileges, or depend on the search path.
            let is_enum_label = |at: usize| {
                words.name(at - 1).is_some_and(|qualifier| qualifier == schema)
                    && at >= 4
                    && words.is_punct(at - 2, b':')
                    && tokens[at - 4].kind == Kind::String
            };

            // A dot is harmless if it follows `pg_catalog`, or something that is no name.
            let is_built_in =
                |at: usize| words.name(at - 1).is_none_or(|qualifier| qualifier == "pg_catalog");
            let is_usable_by_all = dots.iter().all(|at| is_built_in(*at) || is_enum_label(*at));
            let built_in = dots.iter().all(|at| is_built_in(*at));

            // Every column whose name occurs in the expression counts as an input.
            let names: Vec<String> = (0..tokens.len()).filter_map(|at| words.name(at)).collect();
            used.extend((0..columns.len()).filter(|at| {
                let (column, _) = &columns[*at];
                names.contains(column)
            }));
            values.expressions.push(IndexExpression {
                name,
                sql: in_any_session(&sql, tokens),
                is_usable_by_all,
                built_in,
            });
        }
        let input = |place: usize| {
            let (name, collation) = columns[place].clone();
            Input { place, name, collation }
        };
        values.inputs = used.into_iter().map(input).collect();
        values
    }

    /// Adds the expressions and predicates as their indexes have them, by name. The ones given to [`Self::new`] differ: each
    /// expression is wrapped so that it is evaluated only where its index's predicate holds.
    pub fn with_indexed(mut self, expressions: impl IntoIterator<Item = (String, String)>) -> Self {
        for (name, sql) in expressions {
            if let Ok(tokens) = tokens(sql.as_bytes(), true) {
                self.indexed.insert(name, in_any_session(&sql, &tokens));
            }
        }
        self
    }

    /// An expression or predicate as its index has it.
    pub(super) fn as_indexed(&self, name: &str) -> Option<&str> {
        self.indexed.get(name).map(String::as_str)
    }

    /// An expression or predicate, evaluated for the row with this alias. `None` unless any role can evaluate it.
    pub(super) fn of_row(&self, name: &str, row: &str) -> Option<String> {
        let position = self.expressions.iter().position(|one| one.name == name && one.is_usable_by_all)?;
        self.of(row).nth(position)
    }

    /// The names of the columns that the expressions use.
    pub(super) fn input_names(&self) -> impl Iterator<Item = &str> {
        self.inputs.iter().map(|input| input.name.as_str())
    }

    /// The collation of one of those columns, if it differs from its type's default.
    pub(super) fn collation_of(&self, column: &str) -> Option<&str> {
        self.inputs.iter().find(|input| input.name == column)?.collation.as_deref()
    }

    /// Keeps the expressions out of clients' writes, so that the service account computes them separately.
    ///
    /// An expression such as `1 / n` cannot fail for a row that its index has accepted. But an index does not cover the rows of
    /// child tables, and an invalid index may not have seen all rows. For those the expression might fail, and with it the
    /// client's write.
    pub fn apart_from_writes(mut self) -> Self {
        self.expressions.iter_mut().for_each(|expression| expression.is_usable_by_all = false);
        self
    }

    /// Finds the inputs' places among the table's current `columns`. That keeps an older set of expressions usable when the new
    /// one cannot be read. The result has no expressions if one of the inputs is gone.
    pub fn moved(&self, columns: &[String]) -> Self {
        let input = |input: &Input| {
            let place = columns.iter().position(|name| *name == input.name)?;
            Some(Input { place, ..input.clone() })
        };
        let inputs: Option<Vec<Input>> = self.inputs.iter().map(input).collect();
        inputs.map_or_else(Self::default, |inputs| Self { inputs, ..self.clone() })
    }

    /// Whether there are no expressions.
    pub fn is_empty(&self) -> bool {
        self.expressions.is_empty()
    }

    /// Whether any role's write may evaluate them in its RETURNING.
    pub fn for_all(&self) -> bool {
        self.expressions.iter().all(|expression| expression.is_usable_by_all)
    }

    /// Whether they name only built-in functions, operators and types.
    pub fn is_built_in(&self) -> bool {
        self.expressions.iter().all(|expression| expression.built_in)
    }

    /// The names of the expressions.
    pub fn names(&self) -> impl ExactSizeIterator<Item = &str> {
        self.expressions.iter().map(|expression| expression.name.as_str())
    }

    /// The expressions for a RETURNING clause, given the row's alias. They name their columns without a table, so each gets a
    /// subquery that has only this row.
    fn of(&self, row: &str) -> impl Iterator<Item = String> {
        self.expressions
            .iter()
            .map(move |expression| format!("(SELECT {} FROM (SELECT {row}.*) x)", expression.sql))
    }

    /// The input values from a binary row. None if it is not a row of this table.
    pub fn inputs<'r>(&self, row: &'r [u8]) -> Option<Vec<Value<'r>>> {
        let values = record(row)?;
        self.inputs.iter().map(|input| values.get(input.place).copied()).collect()
    }

    /// The query that evaluates the expressions for this many `rows`, and returns one binary record for each, in order. Its
    /// parameters are the inputs of each row in turn. The column `atone at` numbers the rows, to keep their order.
    pub fn query(&self, rows: usize) -> String {
        let mut number = 0;
        let mut row = |at: usize| {
            let mut values = String::new();
            for input in &self.inputs {
                number += 1;
                let _ = write!(values, "${number}");
                if let Some(collation) = &input.collation {
                    let _ = write!(values, " COLLATE {collation}");
                }
                values.push_str(", ");
            }
            format!("({values}{at})")
        };
        let rows: Vec<String> = (0..rows).map(&mut row).collect();
        let expressions: Vec<&str> =
            self.expressions.iter().map(|expression| expression.sql.as_str()).collect();
        let names: String = self.inputs.iter().map(|input| quote(&input.name) + ", ").collect();
        format!(
            "SELECT pg_catalog.record_send(ROW({})) FROM (VALUES {}) x ({names}\"atone at\") ORDER BY x.\"atone at\"",
            expressions.join(", "),
            rows.join(", ")
        )
    }
}

/// Rewrites strings with backslashes so that standard_conforming_strings does not affect them.
fn in_any_session(sql: &str, tokens: &[Token]) -> String {
    let mut spelled = String::with_capacity(sql.len());
    let mut end = 0;
    for token in tokens {
        let text = &sql[token.span()];
        spelled.push_str(&sql[end..token.start]);
        end = token.end;
        match text.starts_with('\'') && text.contains('\\') {
            true => spelled.extend(["E", &text.replace('\\', "\\\\")]),
            false => spelled.push_str(text),
        }
    }
    spelled.push_str(&sql[end..]);
    spelled
}

/// The values that a write returns to identify a row's keys.
#[derive(Debug, Clone, Default)]
pub struct KeyParts<'t> {
    /// Columns.
    pub columns: Vec<String>,
    /// Index expressions.
    pub others: Option<&'t IndexValues>,
}

impl KeyParts<'_> {
    /// The expression for the parts as a binary record in hexadecimal, given the row's alias.
    pub fn in_hexadecimal(&self, row: &str) -> String {
        sent(row, Some(self))
    }

    /// The parts as a ROW expression, given the row's alias.
    pub(super) fn of(&self, row: &str) -> String {
        let columns = self.columns.iter().map(|name| format!("{row}.{}", quote(name)));
        let others = self.others.into_iter().flat_map(|others| others.of(row));
        format!("ROW({})", columns.chain(others).collect::<Vec<_>>().join(", "))
    }
}

/// The expression that gives the row with this alias as a binary record in hexadecimal. With `keys`, the record has only those
/// parts.
pub(super) fn sent(row: &str, keys: Option<&KeyParts<'_>>) -> String {
    let what = keys.map_or_else(|| format!("{row}.*"), |keys| keys.of(row));
    format!("pg_catalog.encode(pg_catalog.record_send({what}), 'hex')")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(expressions: &[&str]) -> IndexValues {
        let columns = [("id", None), ("Email", Some("pg_catalog.\"C\"")), ("gone", None)];
        let columns = columns.map(|(name, collation)| (name.to_owned(), collation.map(str::to_owned)));
        let named =
            expressions.iter().enumerate().map(|(at, sql)| (index_value("i", Some(at)), (*sql).to_owned()));
        IndexValues::new("s", &columns, named)
    }

    #[test]
    fn query_needs_only_the_input_columns() {
        let expressions = of(&["lower(\"Email\")", "CASE WHEN (gone IS NULL) THEN true END"]);
        assert_eq!(
            expressions.query(2),
            "SELECT pg_catalog.record_send(ROW(lower(\"Email\"), CASE WHEN (gone IS NULL) THEN true END)) FROM \
             (VALUES ($1 COLLATE pg_catalog.\"C\", $2, 0), ($3 COLLATE pg_catalog.\"C\", $4, 1)) \
             x (\"Email\", \"gone\", \"atone at\") ORDER BY x.\"atone at\""
        );
        let beside: Vec<String> = expressions.of("t").collect();
        assert_eq!(beside[0], "(SELECT lower(\"Email\") FROM (SELECT t.*) x)");
        assert_eq!(of(&["1"]).query(1).matches('$').count(), 0);
    }

    #[test]
    fn user_functions_are_detected() {
        assert!(of(&["lower(\"Email\")", "gone = 'a.b'::s.mood", "id * 1.5"]).for_all());
        for sql in ["other.f(id)", "s.f(id)", "gone = 'a'::other.mood", "id::s.wide", "id OPERATOR(s.=) 1"] {
            assert!(!of(&[sql]).for_all(), "{sql}");
        }
        assert!(of(&["s.f(t.*)"]).is_empty());
    }

    #[test]
    fn columns_may_have_moved() {
        let expressions = of(&["lower(\"Email\")"]);
        let moved = expressions.moved(&["Email".to_owned(), "id".to_owned()]);
        assert_eq!((moved.query(1), moved.inputs[0].place), (expressions.query(1), 0));
        assert!(expressions.moved(&["id".to_owned()]).is_empty());
    }

    #[test]
    fn strings_mean_the_same_in_every_session() {
        let expressions = of(&[r#"("Email" ~ '^\w+''$'::text)"#]);
        assert!(expressions.of("t").next().unwrap().contains(r#"("Email" ~ E'^\\w+''$'::text)"#));
    }
}
