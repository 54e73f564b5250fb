//! What unique indexes hold that no column does: the values of expressions, and whether a partial index holds a row at all. Only
//! the server can tell. A write returns it beside the columns of keys; for rows that came whole it is asked.
//!
//! Source: PostgreSQL manual, 11.7 (indexes on expressions) and 11.8 (partial indexes).

use super::{
    analyze::Words,
    binary::{Value, record},
    layout::quote,
    lexer::tokens,
};
use crate::token::{Kind, Token};
use std::{collections::BTreeSet, fmt::Write as _};

/// What is to be asked of the rows of a table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IndexValues {
    asked: Vec<Asked>,
    /// The columns in these.
    inputs: Vec<Input>,
}

/// Something that an index holds.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Asked {
    /// See [`index_value`].
    name: String,
    /// An expression over the table's columns.
    sql: String,
    /// It is made of what everybody may use, whatever else their session is like.
    common: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Input {
    /// Its place in the row.
    place: usize,
    name: String,
    /// If it is another than its type's.
    collation: Option<String>,
}

/// The name of what an index holds in its column of this number, where no column of the table is; without a number, of whether it
/// holds the row. It has a character that no column's name has.
pub fn index_value(index: &str, at: Option<usize>) -> String {
    format!("{index}\0{}", at.map_or_else(String::new, |at| at.to_string()))
}

/// Is it such a name?
pub fn is_index_value(name: &str) -> bool {
    name.contains('\0')
}

impl IndexValues {
    /// Of a table in this schema with these columns and their collations. Expressions come as the server writes them with nothing
    /// but `pg_catalog` in the search path; those that cannot be asked of a row alone are left out.
    pub fn new(
        schema: &str,
        columns: &[(String, Option<String>)],
        asked: impl IntoIterator<Item = (String, String)>,
    ) -> Self {
        let (mut values, mut used) = (Self::default(), BTreeSet::new());
        for (name, sql) in asked {
            let Ok(tokens) = tokens(sql.as_bytes(), true) else { continue };
            let words = Words { sql: sql.as_bytes(), tokens: &tokens };
            let dots: Vec<usize> = (1..tokens.len()).filter(|at| words.is_punct(*at, b'.')).collect();
            if dots.iter().any(|at| words.is_punct(at + 1, b'*')) {
                // A function of whole rows of this very table.
                continue;
            }
            // The label of an enum that stands where the table does is known to all who write there. Functions are not: an account may
            // have no right to them, or a search path by which they find nothing.
            let label = |at: usize| {
                words.name(at - 1).is_some_and(|qualifier| qualifier == schema)
                    && at >= 4
                    && words.is_punct(at - 2, b':')
                    && tokens[at - 4].kind == Kind::String
            };
            let native = |at: usize| words.name(at - 1).is_none_or(|qualifier| qualifier == "pg_catalog");
            let common = dots.iter().all(|at| native(*at) || label(*at));
            let names: Vec<String> = (0..tokens.len()).filter_map(|at| words.name(at)).collect();
            used.extend((0..columns.len()).filter(|at| names.contains(&columns[*at].0)));
            values.asked.push(Asked { name, sql: in_any_session(&sql, &tokens), common });
        }
        let input = |place: usize| {
            let (name, collation) = columns[place].clone();
            Input { place, name, collation }
        };
        values.inputs = used.into_iter().map(input).collect();
        values
    }

    /// The same where there may be rows that an index has never seen, for which its expressions could make a write fail.
    pub fn apart_from_writes(mut self) -> Self {
        self.asked.iter_mut().for_each(|asked| asked.common = false);
        self
    }

    /// The same of the table as it is now; nothing if a column in them is gone.
    pub fn moved(&self, columns: &[String]) -> Self {
        let input = |input: &Input| {
            let place = columns.iter().position(|name| *name == input.name)?;
            Some(Input { place, ..input.clone() })
        };
        let inputs: Option<Vec<Input>> = self.inputs.iter().map(input).collect();
        inputs.map_or_else(Self::default, |inputs| Self { asked: self.asked.clone(), inputs })
    }

    /// There is nothing to ask.
    pub fn is_empty(&self) -> bool {
        self.asked.is_empty()
    }

    /// May a write return them, whoever runs it?
    pub fn for_all(&self) -> bool {
        self.asked.iter().all(|asked| asked.common)
    }

    /// The names of what is asked.
    pub fn names(&self) -> impl ExactSizeIterator<Item = &str> {
        self.asked.iter().map(|asked| asked.name.as_str())
    }

    /// What a write asks of a row that it calls by this name.
    fn of(&self, row: &str) -> impl Iterator<Item = String> {
        self.asked.iter().map(move |asked| format!("(SELECT {} FROM (SELECT {row}.*) x)", asked.sql))
    }

    /// The values of a row in binary form from which they follow; None when it is not of this table.
    pub fn inputs<'r>(&self, row: &'r [u8]) -> Option<Vec<Value<'r>>> {
        let values = record(row)?;
        self.inputs.iter().map(|input| values.get(input.place).copied()).collect()
    }

    /// Asks for them: a record per row, from the inputs of so many rows as parameters.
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
        let asked: Vec<&str> = self.asked.iter().map(|asked| asked.sql.as_str()).collect();
        let names: String = self.inputs.iter().map(|input| quote(&input.name) + ", ").collect();
        format!(
            "SELECT pg_catalog.record_send(ROW({})) FROM (VALUES {}) x ({names}\"atone at\") ORDER BY x.\"atone at\"",
            asked.join(", "),
            rows.join(", ")
        )
    }
}

/// Strings with backslashes mean the same whatever standard_conforming_strings is.
fn in_any_session(sql: &str, tokens: &[Token]) -> String {
    let (mut spelled, mut end) = (String::with_capacity(sql.len()), 0);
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

/// What a write tells of a row so that its keys are known.
#[derive(Debug, Clone, Default)]
pub struct KeyParts<'t> {
    /// Columns.
    pub columns: Vec<String>,
    /// And what indexes hold besides.
    pub others: Option<&'t IndexValues>,
}

impl KeyParts<'_> {
    /// As a record, of a row that the statement calls by this name.
    pub(super) fn of(&self, row: &str) -> String {
        let columns = self.columns.iter().map(|name| format!("{row}.{}", quote(name)));
        let others = self.others.into_iter().flat_map(|others| others.of(row));
        format!("ROW({})", columns.chain(others).collect::<Vec<_>>().join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(asked: &[&str]) -> IndexValues {
        let columns = [("id", None), ("Email", Some("pg_catalog.\"C\"")), ("gone", None)];
        let columns = columns.map(|(name, collation)| (name.to_owned(), collation.map(str::to_owned)));
        let named = asked.iter().enumerate().map(|(at, sql)| (index_value("i", Some(at)), (*sql).to_owned()));
        IndexValues::new("s", &columns, named)
    }

    #[test]
    fn they_are_asked_with_their_columns_alone() {
        let asked = of(&["lower(\"Email\")", "CASE WHEN (gone IS NULL) THEN true END"]);
        assert_eq!(
            asked.query(2),
            "SELECT pg_catalog.record_send(ROW(lower(\"Email\"), CASE WHEN (gone IS NULL) THEN true END)) FROM \
             (VALUES ($1 COLLATE pg_catalog.\"C\", $2, 0), ($3 COLLATE pg_catalog.\"C\", $4, 1)) \
             x (\"Email\", \"gone\", \"atone at\") ORDER BY x.\"atone at\""
        );
        let beside: Vec<String> = asked.of("t").collect();
        assert_eq!(beside[0], "(SELECT lower(\"Email\") FROM (SELECT t.*) x)");
        assert_eq!(of(&["1"]).query(1).matches('$').count(), 0);
    }

    #[test]
    fn what_not_everybody_may_use_is_noticed() {
        assert!(of(&["lower(\"Email\")", "gone = 'a.b'::s.mood", "id * 1.5"]).for_all());
        for sql in ["other.f(id)", "s.f(id)", "gone = 'a'::other.mood", "id::s.wide", "id OPERATOR(s.=) 1"] {
            assert!(!of(&[sql]).for_all(), "{sql}");
        }
        assert!(of(&["s.f(t.*)"]).is_empty());
    }

    #[test]
    fn columns_may_have_moved() {
        let asked = of(&["lower(\"Email\")"]);
        let moved = asked.moved(&["Email".to_owned(), "id".to_owned()]);
        assert_eq!((moved.query(1), moved.inputs[0].place), (asked.query(1), 0));
        assert!(asked.moved(&["id".to_owned()]).is_empty());
    }

    #[test]
    fn strings_mean_the_same_in_every_session() {
        let asked = of(&[r#"("Email" ~ '^\w+''$'::text)"#]);
        assert!(asked.of("t").next().unwrap().contains(r#"("Email" ~ E'^\\w+''$'::text)"#));
    }
}
