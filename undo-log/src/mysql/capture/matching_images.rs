//! Has the server evaluate a statement's condition on row images.
//!
//! The images are literals in a union with the table itself, which gives each value its column's type and collation.

use super::{
    Literal,
    fragments::marker_number,
    query::{name_of, splice_at},
    restricted::{reads_local_time, restricted, restricted_literal, restricted_with_markers},
};
use crate::{
    condition::{Conditions, Restriction, Routine, Syntax},
    mysql::sql::{SqlMode, identifier, outline, token_list, tokens},
    outline::Outline,
    table::{ColumnKind, Row, Table},
    token::{Dialect, Kind, Token, TokenList},
};
use std::sync::Arc;

/// The column that numbers the images.
const NUMBER: &str = "`atone image`";

/// What decides whether a condition with this value can be evaluated on images.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ValueClass {
    /// A string in quotes, or NULL.
    Text,
    /// A number, or anything else that may compare with an ENUM as one.
    Number,
    /// The service account may not run a query with it.
    Unusable,
}

impl ValueClass {
    /// The class of a literal.
    pub fn of(literal: &str, mode: SqlMode) -> Self {
        if restricted_literal(literal, false, mode).is_none() {
            Self::Unusable
        } else if literal.starts_with(['\'', '"']) || literal == "NULL" {
            Self::Text
        } else {
            Self::Number
        }
    }
}

struct MySql {
    mode: SqlMode,
    /// The class of the value for each numbered marker.
    classes: Vec<ValueClass>,
}

impl Syntax for MySql {
    fn quote(&self, name: &str) -> String {
        crate::mysql::sql::identifier(name)
    }

    fn may_evaluate(&self, expression: &str, table: &Table, columns: &[usize], is_order: bool) -> bool {
        // In the union an ENUM or SET is a string, and no longer compares or sorts by its number.
        let has_labels =
            columns.iter().any(|column| matches!(table.columns[*column].kind, ColumnKind::Labels(_)));
        let class_of = |token: &Token| match token.kind {
            Kind::Number => ValueClass::Number,
            Kind::Param => marker_number(token.text(expression.as_bytes()))
                .and_then(|number| self.classes.get(number).copied())
                .unwrap_or(ValueClass::Unusable),
            Kind::Word | Kind::Quoted | Kind::String | Kind::Variable | Kind::Punct => ValueClass::Text,
        };
        let all = tokens(expression.as_bytes(), self.mode).unwrap_or_default();
        let has = |class: ValueClass| all.iter().any(|token| class_of(token) == class);
        if has(ValueClass::Unusable) || has_labels && (is_order || has(ValueClass::Number)) {
            return false;
        }
        restricted_with_markers(expression, self.mode, table.builtins).is_some()
    }
}

/// The conditions of a statement, for all runs whose values have these classes. Their text has a numbered marker for each
/// value.
pub fn conditions_of(outline: &Outline<'_>, mode: SqlMode, classes: &[ValueClass]) -> Option<Conditions> {
    let all = outline.cursor();
    let mut text = Vec::with_capacity(all.sql().len() + 4 * classes.len());
    let mut tokens = all.tokens().to_vec();
    let mut numbers = 0..classes.len();
    let mut copied = 0;
    for token in &mut tokens {
        let original = token.span();
        text.extend(&all.sql()[copied..original.start]);
        copied = original.end;
        let Some(number) = Some(token.kind).filter(|kind| *kind == Kind::Param).and_then(|_| numbers.next())
        else {
            (token.start, token.end) = (text.len(), text.len() + original.len());
            text.extend(&all.sql()[original]);
            continue;
        };
        // `id=?and v` is valid, but `id=5and v` is not.
        let touches =
            |byte: Option<&u8>| byte.is_some_and(|byte| byte.is_ascii_alphanumeric() || *byte == b'_');
        text.extend(touches(text.last()).then_some(b' '));
        token.start = text.len();
        text.extend(format!("?{number}").bytes());
        token.end = text.len();
        text.extend(touches(all.sql().get(copied)).then_some(b' '));
    }
    let numbered = outline.respelled(TokenList::new(String::from_utf8(text).ok()?, tokens, Dialect::MySql));
    Conditions::new(Arc::new(numbered), Box::new(MySql { mode, classes: classes.to_vec() }))
}

/// Like [`conditions_of`], for a text.
pub fn conditions(sql: &str, mode: SqlMode, classes: &[ValueClass]) -> Option<Conditions> {
    conditions_of(&outline(sql, mode).ok()?, mode, classes)
}

/// The calls in a statement. `params` are its parameters as literals.
pub fn calls(sql: &str, mode: SqlMode, params: &[Literal]) -> Routine {
    searches_and_calls(sql, mode, params).only_calls()
}

/// Like [`calls`], with the statement's own searches.
pub fn searches_and_calls(sql: &str, mode: SqlMode, params: &[Literal]) -> Routine {
    let Ok(all) = tokens(sql.as_bytes(), mode) else { return Routine::default() };
    let places =
        Vec::from_iter(all.iter().filter(|token| token.kind == Kind::Param).map(|token| token.start));
    let list = if places.is_empty() {
        Ok(TokenList::new(sql, all, Dialect::MySql))
    } else {
        token_list(splice_at(sql, 0..sql.len(), &places, params), mode)
    };
    list.map(|list| Routine::read(list.cursor(), None)).unwrap_or_default()
}

/// The body of a routine or trigger with parameters of these names.
pub fn routine(body: &str, mode: SqlMode, parameters: &[String]) -> Routine {
    token_list(body, mode).map(|list| Routine::read(list.cursor(), Some(parameters))).unwrap_or_default()
}

/// A query for the images that a restriction chooses. The service account may run it.
pub struct MatchingImages<'a> {
    table: &'a Table,
    columns: &'a [usize],
    /// From WHERE on, written anew.
    clauses: String,
    has_limit: bool,
}

impl<'a> MatchingImages<'a> {
    /// `None` if the restriction cannot be written anew.
    pub fn new(table: &'a Table, restriction: &'a Restriction, mode: SqlMode) -> Option<Self> {
        let Restriction { filter, first, columns, .. } = restriction;
        let clauses =
            format!("WHERE {} {}", filter.as_deref().unwrap_or("TRUE"), first.as_deref().unwrap_or_default());
        Some(Self {
            table,
            columns,
            clauses: restricted(&clauses, mode, table.builtins)?,
            has_limit: first.is_some(),
        })
    }

    /// The same query on the table itself. An account that may run it may learn which images match.
    pub fn on_table(&self) -> String {
        format!("{} {}", self.select(), self.clauses)
    }

    /// The query for the indexes of the chosen images. With a limit they compete with the table's rows, which show as -1.
    /// Each image has the values of the restriction's columns.
    pub fn query(&self, images: &[Row]) -> Option<String> {
        let own = if self.has_limit { self.on_table() } else { format!("{} LIMIT 0", self.select()) };
        let mut union = format!("({own})");
        for (at, image) in images.iter().enumerate() {
            union += &format!(" UNION ALL SELECT {at}");
            for (column, value) in self.columns.iter().zip(&image.0) {
                let literal =
                    value.as_ref().map_or(Some("NULL".to_owned()), |value| self.literal(*column, value))?;
                union += &format!(", {literal}");
            }
        }
        Some(format!("SELECT {NUMBER} FROM ({union}) t {}", self.clauses))
    }

    /// Whether the result may depend on the session's time zone.
    pub fn has_times(&self) -> bool {
        self.columns.iter().any(|column| self.table.columns[*column].kind.is_temporal())
            || reads_local_time(&self.clauses)
    }

    fn select(&self) -> String {
        let columns =
            self.columns.iter().map(|column| format!(", {}", identifier(&self.table.columns[*column].name)));
        format!("SELECT -1 AS {NUMBER}{} FROM {}", String::from_iter(columns), name_of(self.table))
    }

    /// A literal that leaves the union with the column's type. A string would turn a date into text.
    fn literal(&self, column: usize, value: &[u8]) -> Option<String> {
        let kind = &self.table.columns[column].kind;
        let literal = kind.literal(value)?;
        Some(if let ColumnKind::Labels(full_type) = kind {
            let (type_name, labels) = full_type.split_once('(')?;
            let function = if type_name.eq_ignore_ascii_case("set") { "MAKE_SET" } else { "ELT" };
            format!(
                "IFNULL({function}({literal}, {}, '')",
                restricted(labels, SqlMode::default(), self.table.builtins)?
            )
        } else if kind.is_temporal() {
            format!("CAST({literal} AS {})", self.table.storage(column).cast()?)
        } else if *kind == ColumnKind::Json {
            format!("CAST({literal} AS JSON)")
        } else {
            literal
        })
    }
}
