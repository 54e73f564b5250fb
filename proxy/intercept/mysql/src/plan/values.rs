//! [`Values`]: what one statement has in place of its template's markers.
//!
//! A value is a literal of the text, or a parameter of a prepared statement. Both kinds of statement share one plan.
//!
//! In the proxy's own queries, each parameter becomes a typed literal, so one path serves text and prepared statements. The
//! client's COM_STMT_EXECUTE is forwarded unchanged. The server may convert a parameter in another way than its literal, so the
//! rows that a literal finds are only a guess. The capture confirms them.
//!
//! Several methods below test the parameters of a *query*. That is one of the proxy's own queries, as `Fragments`: SQL with holes
//! for some of the statement's values. The `has_…` tests look for parameters that the server may treat differently from their
//! literals.

use super::method::PreparedQuery;
use super::sql::Sql;
use crate::settings::Settings;
use atone_proxy_io::wire::mysql::params::Param;
use atone_proxy_isolation::restricted::Constants;
use atone_sql::table::{Datum, Table};
use atone_sql::{
    Unsupported,
    mysql::analyze::{Value, ValueKind},
    template,
};
use atone_undo_log::images::mysql::{Fragments, list_items, operand_values};
use atone_undo_log::images::mysql::{KeyValue, Literal};
use std::{ops::Range, sync::Arc};

pub(crate) const NOT_UTF8: &str = "a statement with names that are not valid UTF-8";

/// The values of one statement, in the order of its markers.
pub(crate) struct Values {
    /// Each as SQL that the proxy's own queries can contain.
    literals: Literals,
    /// Where each of the `literals` has come from.
    origins: Vec<Origin>,
}

/// The values of one statement as SQL. A clone is cheap. The default has no values, so a check that gets it knows nothing about
/// the markers in a condition.
#[derive(Clone, Default)]
pub(crate) struct Literals(Arc<[Literal]>);

impl Literals {
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Literal> {
        self.0.iter()
    }
}

/// The checks compare row images with a statement's conditions. For `n IN (?, 7)`, `items` splits the list into its operands, and
/// `values` converts those to the form that the images of `n` have.
impl Constants for Literals {
    fn values(&self, table: &Table, column: usize, operands: &[&str]) -> Option<Vec<Datum>> {
        operand_values(table, column, operands, &self.0)
    }

    fn items(&self, list: &str) -> Option<Vec<String>> {
        list_items(list)
    }
}

/// Where a value has come from.
enum Origin {
    Number,
    String,
    /// The keyword NULL.
    Null,
    Parameter(Param),
}

impl Origin {
    fn parameter(&self) -> Option<&Param> {
        match self {
            Self::Parameter(param) => Some(param),
            Self::Number | Self::String | Self::Null => None,
        }
    }
}

impl Values {
    /// `params` are the parameters of a prepared statement's execution. `counts` has the indexes of the values that belong to
    /// LIMIT, which must be written as plain numbers. It fails if the number of parameters is wrong, or if a literal is not
    /// UTF-8.
    pub(crate) fn of(
        sql: &Sql,
        params: Vec<Param>,
        counts: Range<usize>,
        settings: &Settings,
    ) -> Result<Self, Unsupported> {
        let unbound = || Unsupported::new("a statement with unbound parameters");

        // Each marker of the template stands for a literal of the text, or for the client's next parameter.
        let mut params = params.into_iter();
        let mut origins = Vec::with_capacity(sql.values().map_or(params.len(), <[_]>::len));
        for value in sql.values().unwrap_or_default() {
            origins.push(match value.kind {
                template::ValueKind::Number => Origin::Number,
                template::ValueKind::String => Origin::String,
                template::ValueKind::Null => Origin::Null,
                template::ValueKind::Parameter(_) => Origin::Parameter(params.next().ok_or_else(unbound)?),
            });
        }
        match sql.values() {
            // Without a template, the only markers are the statement's own.
            None => origins.extend(params.map(Origin::Parameter)),
            Some(_) if params.next().is_some() => return Err(unbound()),
            Some(_) => {}
        }

        let literal_of = |at: usize, origin: &Origin| match origin {
            Origin::Parameter(param) if counts.contains(&at) => Ok(param.count(&settings.charset).into()),
            Origin::Parameter(param) => Ok(param.literal(&settings.charset).into()),
            Origin::Number | Origin::String | Origin::Null => {
                let source = sql.values().map_or(0..0, |values| values[at].source.clone());
                Literal::from_utf8(&sql.text()[source]).map_err(|_| Unsupported::new(NOT_UTF8))
            }
        };
        let mut literals = Vec::with_capacity(origins.len());
        for (at, origin) in origins.iter().enumerate() {
            literals.push(literal_of(at, origin)?);
        }
        Ok(Self { literals: Literals(literals.into()), origins })
    }

    /// The values of a write.
    pub(crate) fn of_write(sql: &Sql, params: Vec<Param>, settings: &Settings) -> Result<Self, Unsupported> {
        let write = sql.plan.write()?;

        // All values from the LIMIT on are row counts. `write.limit` and `write.params` are the offsets of the LIMIT and of the
        // markers in the plan's text.
        let first_count =
            write.limit.map_or(usize::MAX, |limit| write.params.partition_point(|at| *at < limit));
        let values = Self::of(sql, params, first_count..usize::MAX, settings)?;
        if values.literals().len() != write.params.len() {
            return Err(Unsupported::new("a statement with unbound parameters"));
        }
        Ok(values)
    }

    /// The values as SQL, to fill the holes of a query. `constants` gives the same values to the checks of a statement's
    /// conditions.
    pub(crate) fn literals(&self) -> &Arc<[Literal]> {
        &self.literals.0
    }

    /// The values for the operands of the statement's conditions.
    pub(crate) fn constants(&self) -> &Literals {
        &self.literals
    }

    /// Whether a parameter is a string with characters outside ASCII, whose bytes depend on the character set.
    pub(super) fn has_foreign_text(&self) -> bool {
        self.origins.iter().filter_map(Origin::parameter).any(Param::is_foreign_text)
    }

    /// The client's parameters among the values that a query has.
    fn parameters_in(&self, query: &Fragments) -> impl Iterator<Item = &Param> {
        query.values().filter_map(|at| self.origins.get(at)?.parameter())
    }

    /// Whether the server compares each value of a query as it compares the value's literal.
    pub(super) fn compare_as_literals(&self, query: &Fragments) -> bool {
        self.parameters_in(query).all(Param::compares_as_its_literal)
    }

    /// Whether a parameter of a query has a binary type.
    pub(super) fn has_blob(&self, query: &Fragments) -> bool {
        self.parameters_in(query).any(|param| matches!(param, Param::Blob(_)))
    }

    /// Whether one of the values from the index `first` on is a string parameter of one to three zeros. MySQL takes that for the
    /// year 0000, and its literal for 2000.
    pub(super) fn has_zero_as_text(&self, first: usize) -> bool {
        let is_zero = |text: &[u8]| (1..4).contains(&text.len()) && text.iter().all(|digit| *digit == b'0');
        let mut parameters = self.origins.iter().skip(first).filter_map(Origin::parameter);
        parameters.any(|param| matches!(param, Param::Text(text) | Param::Blob(text) if is_zero(text)))
    }

    /// Whether a parameter of a query is a number from 1 to 99, or its text. A YEAR column may take such a value for a year of
    /// two digits.
    pub(super) fn has_short_year(&self, query: &Fragments) -> bool {
        let number = |param: &Param| match param {
            Param::Number(digits) => digits.parse().ok(),
            Param::Double(number) => Some(*number),
            Param::Text(text) | Param::Blob(text) => str::from_utf8(text).ok()?.trim().parse().ok(),
            _ => None,
        };
        self.parameters_in(query).filter_map(number).any(|year: f64| year > 0.0 && year < 100.0)
    }

    /// Whether a parameter of a query is a text that ends like a time with a zone, such as `+05:45`.
    pub(super) fn has_zone(&self, query: &Fragments) -> bool {
        let ends_with_zone = |text: &[u8]| matches!(text, [.., b'+' | b'-', _, _, b':', _, _]);
        self.parameters_in(query).any(|param| matches!(param, Param::Text(text) if ends_with_zone(text)))
    }

    /// Turns a query into a statement to prepare, with markers for the client's parameters and literals for all other values. The
    /// values at `counts` belong to LIMIT, and are always literals. `None` if the query has no marker.
    pub(super) fn prepared(&self, query: &Fragments, counts: Range<usize>) -> Option<PreparedQuery> {
        // `filling` has the text for each value of the statement. `parameter_of` has the index of the client's parameter for each
        // value that becomes a `?`.
        let mut filling = self.literals().to_vec();
        let mut parameter_of = vec![None; filling.len()];
        let mut next_parameter = 0;
        for (at, origin) in self.origins.iter().enumerate() {
            if origin.parameter().is_none() {
                continue;
            }
            if !counts.contains(&at) {
                filling[at] = "?".into();
                parameter_of[at] = Some(next_parameter);
            }
            next_parameter += 1;
        }
        let parameters = Vec::from_iter(query.values().filter_map(|at| *parameter_of.get(at)?));
        (!parameters.is_empty()).then(|| PreparedQuery { text: query.fill(&filling), parameters })
    }

    /// Whether a parameter has the type DATE but carries a time. Its literal keeps the time, and the server may ignore it.
    pub(super) fn has_date_with_time(&self) -> bool {
        self.origins.iter().any(|origin| matches!(origin, Origin::Parameter(Param::DateWithTime(_))))
    }

    /// Whether the statement has the keyword NULL or DEFAULT here.
    pub(super) fn is_null_or_default(&self, value: &Value) -> bool {
        match value.kind {
            ValueKind::Null | ValueKind::Default => true,
            ValueKind::Param(at) => matches!(self.origins.get(at), Some(Origin::Null)),
            ValueKind::Number | ValueKind::Text | ValueKind::Expression => false,
        }
    }

    /// The literal or parameter that a write gives to a column. `None` for NULL, DEFAULT and expressions. `sql` is the plan's text.
    pub(crate) fn key_value(&self, sql: &str, value: &Value, charset: &str) -> Option<KeyValue> {
        let ValueKind::Param(at) = value.kind else { return constant_key_value(sql, value) };
        match self.origins.get(at)? {
            Origin::Number => Some(KeyValue::Number(self.literals()[at].as_str().to_owned())),
            Origin::String => Some(string_value(&self.literals()[at])),
            Origin::Null => None,
            Origin::Parameter(param) => param.key_value(charset),
        }
    }
}

/// A literal that is part of the plan's own text, and so is the same in every run.
pub(super) fn constant_key_value(sql: &str, value: &Value) -> Option<KeyValue> {
    let literal = &sql[value.span.clone()];
    match value.kind {
        // A sign may stand apart from its digits, as in `- 5`.
        ValueKind::Number => Some(KeyValue::Number(literal.split_whitespace().collect())),
        ValueKind::Text => Some(string_value(literal)),
        ValueKind::Param(_) | ValueKind::Null | ValueKind::Default | ValueKind::Expression => None,
    }
}

/// The value of a quoted literal. Its `text` is known only if it has no escape and no inner quote.
fn string_value(literal: &str) -> KeyValue {
    let content = literal.get(1..literal.len() - 1).filter(|content| !content.contains(['\\', '\'', '"']));
    KeyValue::String { literal: literal.to_owned(), text: content.map(str::to_owned) }
}
