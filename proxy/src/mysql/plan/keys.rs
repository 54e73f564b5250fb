//! Plans how to find the keys that a statement writes: from its literals, by a query for its expressions, or
//! from generated numbers.

use super::planner::{NoPlan, Planner};
use crate::wire::mysql::params::Param;
use atone_undo_log::{
    Unsupported,
    mysql::{
        analyze::{Value, ValueKind, Write, assigns_itself, check_insert_key, check_update_key},
        capture::{self, KeyChange, KeyValue, NewPart, key_literal, naming_literal},
    },
    table::{ColumnDefault, KeyPart, Storage, Table},
};

/// The key parts of an INSERT's rows, and the expressions to evaluate first.
pub type InsertedKeys = (Vec<Inserted>, Vec<KeyExpression>);

/// A statement with its parameters, both as values and as literals.
pub struct Text<'a> {
    pub sql: &'a str,
    pub write: &'a Write,
    pub params: &'a [Param],
    pub literals: &'a [String],
}

impl Planner<'_> {
    /// Plans how to find the rows of an INSERT.
    pub fn inserted(&self, table: &Table, text: &Text<'_>) -> Result<InsertedKeys, NoPlan> {
        let names = text.write.rows.columns.as_ref().unwrap_or(&table.insert_order);
        let places: Vec<(usize, Option<usize>)> = table
            .key
            .parts
            .iter()
            .map(|part| {
                let name = table.columns[part.column].name.to_lowercase();
                (part.column, names.iter().position(|n| n.to_lowercase() == name))
            })
            .collect();
        let (mut rows, mut expressions) = (Vec::with_capacity(text.write.rows.count), Vec::new());
        for row in text.write.rows.iter(text.sql.as_bytes(), self.settings.mode) {
            check_width(row.len(), names.len())?;
            let mut keys = Inserted::with_capacity(places.len());
            for (column, place) in &places {
                let value = place.and_then(|p| row.get(p));
                keys.push(self.key(table, *column, text, value, &mut expressions)?);
            }
            rows.push(keys);
        }
        Ok((rows, expressions))
    }

    fn key(
        &self,
        table: &Table,
        column: usize,
        text: &Text<'_>,
        value: Option<&Value>,
        expressions: &mut Vec<KeyExpression>,
    ) -> Result<KeyGiven, NoPlan> {
        let (name, kind) = (&table.columns[column].name, &table.columns[column].kind);
        let auto = table.auto_increment == Some(column);
        let given = match value.map(|v| (v.kind, v)) {
            None | Some((ValueKind::Default, _)) => match table.defaults.get(column) {
                Some(Some(ColumnDefault::Literal(default))) if !auto => {
                    return Ok(KeyGiven::Literal(default.clone()));
                }
                _ => None,
            },
            Some((ValueKind::Expression, v)) => {
                check_insert_key(text.sql, self.settings.mode, text.write, v, name)?;
                let expression = capture::computed(kind, text.sql, v.span.clone(), text.write, text.literals);
                let why = || {
                    let why = format!("the INSERT computes its key column {name}; give a plain value");
                    NoPlan::Table(table.full_name(), why)
                };
                expressions.push(KeyExpression { expression: expression.ok_or_else(why)?, column, auto });
                return Ok(KeyGiven::Computed(expressions.len() - 1));
            }
            Some((_, v)) => self.plain(text, v),
        };
        // In this mode DEFAULT generates nothing: the server stores 0.
        let given = match value.map(|v| v.kind) {
            Some(ValueKind::Default) if auto && self.settings.no_auto_value_on_zero => {
                Some(KeyValue::Number("0".into()))
            }
            _ => given,
        };
        let zero = |v: &KeyValue| match v {
            KeyValue::Number(text) | KeyValue::String { text: Some(text), .. } => is_zero(text),
            KeyValue::String { text: None, .. } => false,
        };
        let year = matches!(table.storage(column), Storage::Year);
        if given.as_ref().is_some_and(|v| year && matches!(v, KeyValue::String { .. }) && zero(v)) {
            let why =
                format!("the INSERT gives a string of zeros to its key column {name}, a YEAR; give a number");
            return Err(NoPlan::Table(table.full_name(), why));
        }
        match given {
            Some(value) if !(auto && zero(&value) && !self.settings.no_auto_value_on_zero) => {
                Ok(KeyGiven::Literal(key_literal(name, kind, &value)?))
            }
            _ if auto => Ok(KeyGiven::Generated),
            _ => {
                let why = format!("the INSERT gives no value for its key column {name}");
                Err(NoPlan::Table(table.full_name(), why))
            }
        }
    }

    /// The key, if the WHERE clause gives all of its columns.
    pub fn named(&self, table: &Table, text: &Text<'_>) -> Option<Vec<String>> {
        let part = |part: &KeyPart| {
            let column = &table.columns[part.column];
            let name = column.name.to_lowercase();
            let (_, value) = text.write.pinned.iter().find(|(pinned, _)| pinned.to_lowercase() == name)?;
            let value = self.plain(text, value).filter(|_| part.prefix.is_none())?;
            naming_literal(&column.kind, table.storage(part.column), &value)
        };
        table.key.parts.iter().map(part).collect()
    }

    /// The value of a literal or parameter. `None` for NULL, DEFAULT and expressions.
    pub fn plain(&self, text: &Text<'_>, value: &Value) -> Option<KeyValue> {
        match value.kind {
            ValueKind::Param(at) => text.params.get(at).and_then(|p| p.key_value(&self.settings.charset)),
            ValueKind::Number => {
                Some(KeyValue::Number(text.sql[value.span.clone()].split_whitespace().collect()))
            }
            ValueKind::Text => {
                let literal = text.sql[value.span.clone()].to_owned();
                let inner = literal.get(1..literal.len() - 1).filter(|t| !t.contains(['\\', '\'', '"']));
                let text = inner.map(str::to_owned);
                Some(KeyValue::String { literal, text })
            }
            ValueKind::Null | ValueKind::Default | ValueKind::Expression => None,
        }
    }

    /// Plans an UPDATE's effect on the key. `None` if it does not assign the key.
    pub fn key_change(&self, table: &Table, text: &Text<'_>) -> Result<Option<KeyChange>, NoPlan> {
        let Text { sql, write, .. } = *text;
        let mut change = KeyChange {
            parts: vec![NewPart::Kept; table.key.parts.len()],
            expressions: Vec::new(),
            plain: true,
            assigned: write.assigned.iter().filter_map(|a| table.column(a)).collect(),
        };
        for (at, (column, value)) in write.assigned.iter().zip(&write.values).enumerate() {
            let Some(index) = table.column(column) else { continue };
            let Some(part) = table.key.parts.iter().position(|p| p.column == index) else { continue };
            if assigns_itself(sql, self.settings.mode, write, at) {
                continue;
            }
            let refused = |why: String| NoPlan::Table(table.full_name(), why);
            if table.key.parts[part].prefix.is_some() {
                let why = format!("the statement assigns {column}, whose key is a prefix index");
                return Err(refused(why));
            }
            check_update_key(sql, self.settings.mode, write, at)?;
            let kind = &table.columns[index].kind;
            let no_value =
                || refused(format!("the statement assigns NULL or DEFAULT to its key column {column}"));
            if matches!(value.kind, ValueKind::Null | ValueKind::Default) {
                return Err(no_value());
            }
            // A plain value is one that would be accepted as the key of an INSERT.
            change.plain &= table.storage(index) != Storage::Year
                && self.plain(text, value).is_some_and(|given| key_literal(column, kind, &given).is_ok());
            let expression = capture::computed(kind, sql, value.span.clone(), write, text.literals);
            change.parts[part] = match expression {
                Some(expression) => {
                    change.expressions.push(expression);
                    NewPart::Computed(change.expressions.len() - 1)
                }
                None if value.kind == ValueKind::Expression => {
                    return Err(refused(format!(
                        "the statement computes its key column {column}; give a plain value"
                    )));
                }
                None => {
                    let given = self.plain(text, value).ok_or_else(no_value)?;
                    NewPart::Literal(key_literal(column, kind, &given)?)
                }
            };
        }
        Ok(change.parts.iter().any(|p| *p != NewPart::Kept).then_some(change))
    }
}

/// Whether an AUTO_INCREMENT column reads this as 0, which requests the next number.
pub fn is_zero(text: &str) -> bool {
    text.trim().parse::<f64>().is_ok_and(|n| n == 0.0)
}

/// The number of key expressions per query.
pub const VALUES_PER_QUERY: usize = 500;

/// The key parts of one row to insert.
pub type Inserted = Vec<KeyGiven>;

/// The source of one key part in an INSERT.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeyGiven {
    /// A literal that matches the stored value.
    Literal(String),
    /// An AUTO_INCREMENT number.
    Generated,
    /// An index into the plan's key expressions.
    Computed(usize),
}

/// A key expression that the server evaluates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyExpression {
    pub expression: String,
    /// The column's index.
    pub column: usize,
    /// The column is AUTO_INCREMENT, so NULL or 0 requests a number.
    pub auto: bool,
}

/// Refuses a row that does not give a value for each column. `VALUES ()` gives every column its default.
pub fn check_width(values: usize, columns: usize) -> Result<(), Unsupported> {
    match values == 0 || values == columns {
        true => Ok(()),
        false => Err(Unsupported::new(format!("an INSERT of {values} values into {columns} columns"))),
    }
}
