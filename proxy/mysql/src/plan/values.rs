//! [`Values`]: what one statement has in place of its template's markers.
//!
//! A value is a literal of the text, or a parameter of a prepared statement. After this module the stages cannot tell them apart,
//! which is why both kinds of statement share one plan.
//!
//! Parameters become typed literals in image queries, so one path serves text and prepared statements. The client's
//! execute is forwarded unchanged.

use super::sql::Sql;
use crate::settings::Settings;
use atone_proxy_io::wire::mysql::params::Param;
use atone_undo_log::{
    Unsupported,
    mysql::{
        analyze::{Value, ValueKind},
        capture::{KeyValue, Literal, ValueClass},
        sql::SqlMode,
    },
    template,
};
use std::{
    ops::Range,
    sync::{Arc, Mutex, PoisonError},
};

pub(crate) const NOT_UTF8: &str = "a statement with names that are not valid UTF-8";

/// The values of one statement, in the order of its markers.
pub(crate) struct Values {
    /// Each as SQL that the proxy's own queries can contain.
    literals: Arc<[Literal]>,
    origins: Vec<Origin>,
}

/// Where a value has come from.
enum Origin {
    Number,
    String,
    /// The keyword NULL.
    Null,
    Parameter(Param),
}

impl Values {
    /// `params` are the parameters of a prepared statement's execution. The values at `counts` belong to LIMIT.
    pub(crate) fn of(
        sql: &Sql,
        params: Vec<Param>,
        counts: Range<usize>,
        settings: &Settings,
    ) -> Result<Self, Unsupported> {
        let unbound = || Unsupported::new("a statement with unbound parameters");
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
        Ok(Self { literals: literals.into(), origins })
    }

    /// The values of a write.
    pub(crate) fn of_write(sql: &Sql, params: Vec<Param>, settings: &Settings) -> Result<Self, Unsupported> {
        let write = sql.plan.write()?;
        let first_count =
            write.limit.map_or(usize::MAX, |limit| write.params.partition_point(|at| *at < limit));
        let values = Self::of(sql, params, first_count..usize::MAX, settings)?;
        if values.literals.len() != write.params.len() {
            return Err(Unsupported::new("a statement with unbound parameters"));
        }
        Ok(values)
    }

    pub(crate) fn literals(&self) -> &Arc<[Literal]> {
        &self.literals
    }

    /// Whether a parameter is a string whose bytes depend on the character set.
    pub(super) fn has_foreign_text(&self) -> bool {
        self.origins
            .iter()
            .any(|origin| matches!(origin, Origin::Parameter(param) if param.is_foreign_text()))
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
            Origin::Number => Some(KeyValue::Number(self.literals[at].as_str().to_owned())),
            Origin::String => Some(string_value(&self.literals[at])),
            Origin::Null => None,
            Origin::Parameter(param) => param.key_value(charset),
        }
    }

    /// The class of each value, which decides whether a condition with it can be evaluated on row images.
    pub(crate) fn classes(&self, mode: SqlMode) -> Vec<ValueClass> {
        self.literals.iter().map(|literal| ValueClass::of(literal, mode)).collect()
    }
}

/// A literal that is part of the plan's own text, and so is the same in every run.
pub(super) fn constant_key_value(sql: &str, value: &Value) -> Option<KeyValue> {
    let literal = &sql[value.span.clone()];
    match value.kind {
        ValueKind::Number => Some(KeyValue::Number(literal.split_whitespace().collect())),
        ValueKind::Text => Some(string_value(literal)),
        ValueKind::Param(_) | ValueKind::Null | ValueKind::Default | ValueKind::Expression => None,
    }
}

fn string_value(literal: &str) -> KeyValue {
    let content = literal.get(1..literal.len() - 1).filter(|content| !content.contains(['\\', '\'', '"']));
    KeyValue::String { literal: literal.to_owned(), text: content.map(str::to_owned) }
}

/// A part of a plan that holds for all runs whose values have the same classes as those that it was built for.
pub(super) struct Guarded<T>(Mutex<Option<(Vec<ValueClass>, T)>>);

impl<T> Default for Guarded<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T: Clone> Guarded<T> {
    /// The part for these classes. An application seldom changes a value's type, so only the latest is kept.
    pub(super) fn get_or_build(&self, classes: Vec<ValueClass>, build: impl FnOnce(&[ValueClass]) -> T) -> T {
        let latest = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, part)) = latest().as_ref().filter(|(built_for, _)| *built_for == classes) {
            return part.clone();
        }
        let part = build(&classes);
        *latest() = Some((classes, part.clone()));
        part
    }
}
