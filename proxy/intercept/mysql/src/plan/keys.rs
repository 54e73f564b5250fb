//! Plans how to find the keys that a statement writes: from its literals, by a query for its expressions, or
//! from generated numbers.
//!
//! A *table plan* is built once for a statement's template and its table's definition, and each *run* fills in its values. A
//! *guard* is a test of those values that each run makes (`crate::plan`). A *part* of a key is one of its columns. The *image
//! query* locks and reads the rows of an UPDATE or DELETE before that runs.
//!
//! There is one type for each case. Each has `plan`, which builds the table plan, and a method that applies it to a run:
//!
//! | type | statement | a run gets |
//! |---|---|---|
//! | `InsertedKeys` | `INSERT INTO t (id) VALUES (?)` | the key of each new row |
//! | `NamedKey` | `UPDATE t … WHERE id = ?` | the key of the only row that can match |
//! | `AssignedKey` | `UPDATE t SET id = ? …` | a `KeyChange`, which gives each row's new key |
//!
//! A `Value` is an expression in the plan's text. A literal of the client is usually a `ValueKind::Param` there, since the
//! template has a marker in its place. A `KeyValue` is the number or string that a run has for it. `NoPlan` is the reason why a
//! write cannot be captured.

use super::{
    planner::NoPlan,
    values::{Values, constant_key_value},
};
use crate::settings::Settings;
use atone_sql::{
    Unsupported,
    mysql::analyze::{Value, ValueKind, Write, assigns_itself, check_insert_key, check_update_key},
    table::{ColumnDefault, KeyPart, Storage, Table},
};
use atone_undo_log::images::{
    mysql as mysql_images,
    mysql::{Fragments, KeyChange, KeyValue, Literal, NewPart, key_literal, naming_literal},
};

/// A write while its table plan is built. Its values are not known, so the numbered `markers` `?0`, `?1` and so on stand for
/// them.
pub(crate) struct Text<'a> {
    pub sql: &'a str,
    pub write: &'a Write,
    pub markers: &'a [Literal],
    pub settings: &'a Settings,
}

/// A write in one of its runs.
pub(crate) struct Run<'a> {
    /// The plan's text.
    pub sql: &'a str,
    pub values: &'a Values,
    pub settings: &'a Settings,
}

impl Run<'_> {
    /// The value of a literal or parameter. `None` for NULL, DEFAULT and expressions.
    pub(crate) fn plain(&self, value: &Value) -> Option<KeyValue> {
        self.values.key_value(self.sql, value, &self.settings.charset)
    }
}

/// Where an INSERT has the keys of its rows.
pub(crate) struct InsertedKeys {
    /// For each row, the source of each key part.
    rows: Vec<Vec<KeySource>>,
    /// The key expressions that the server evaluates before the INSERT runs.
    expressions: Vec<PlannedExpression>,
}

/// A [`KeyExpression`] with holes for a run's values.
struct PlannedExpression {
    sql: Fragments,
    column: usize,
}

/// Where one key part of one inserted row comes from.
enum KeySource {
    /// The part is the same in every run.
    Constant(KeyGiven),
    /// Each run has a value for it here.
    Value(Value),
}

impl InsertedKeys {
    /// Fails if the proxy could not know the key of every row.
    pub(crate) fn plan(table: &Table, text: &Text<'_>) -> Result<Self, NoPlan> {
        // A *place* is a position in the INSERT's column list. `insert_order` stands in for an omitted list.
        let names = text.write.rows.columns.as_ref().unwrap_or(&table.insert_order);
        let place_of = |part: &KeyPart| {
            let name = table.columns[part.column].name.to_lowercase();
            names.iter().position(|given| given.to_lowercase() == name)
        };
        let places: Vec<Option<usize>> = table.key.parts.iter().map(place_of).collect();
        let mut keys = Self { rows: Vec::with_capacity(text.write.rows.count), expressions: Vec::new() };
        for row in text.write.rows.iter(text.sql.as_bytes(), text.settings.mode) {
            check_width(row.len(), names.len())?;
            let mut sources = Vec::with_capacity(places.len());
            for (part, place) in table.key.parts.iter().zip(&places) {
                let value = place.and_then(|place| row.get(place));
                sources.push(keys.plan_part(table, part.column, text, value)?);
            }
            keys.rows.push(sources);
        }
        Ok(keys)
    }

    /// Plans one key part of one row. `value` is what the row gives to this column, and `None` if the INSERT omits the column.
    fn plan_part(
        &mut self,
        table: &Table,
        column: usize,
        text: &Text<'_>,
        value: Option<&Value>,
    ) -> Result<KeySource, NoPlan> {
        let name = &table.columns[column].name;
        let is_auto_increment = table.auto_increment == Some(column);
        let given = match value.map(|value| (value.kind, value)) {
            Some((ValueKind::Param(_), value)) => return Ok(KeySource::Value(value.clone())),
            // The server will evaluate the expression beforehand. `check_insert_key` refuses one that does not allow that.
            // `computed` converts the result as the column would, and gives `None` for a type whose conversion is not modelled.
            Some((ValueKind::Expression, value)) => {
                check_insert_key(text.sql, text.settings.mode, text.write, value, name)?;
                let kind = &table.columns[column].kind;
                let Some(expression) =
                    mysql_images::computed(kind, text.sql, value.span.clone(), text.write, text.markers)
                else {
                    let why = format!("the INSERT computes its key column {name}; give a plain value");
                    return Err(NoPlan::Table(table.full_name(), why));
                };
                self.expressions
                    .push(PlannedExpression { sql: Fragments::of(expression, text.settings.mode), column });
                return Ok(KeySource::Constant(KeyGiven::Computed(self.expressions.len() - 1)));
            }
            // With NO_AUTO_VALUE_ON_ZERO, DEFAULT generates no number. The server stores 0.
            Some((ValueKind::Default, _)) if is_auto_increment && text.settings.no_auto_value_on_zero => {
                Some(KeyValue::Number("0".into()))
            }
            // The column gets its default, which is known only if it is a literal.
            None | Some((ValueKind::Default, _)) => match table.defaults.get(column) {
                Some(Some(ColumnDefault::Literal(default))) if !is_auto_increment => {
                    return Ok(KeySource::Constant(KeyGiven::Literal(default.clone())));
                }
                _ => None,
            },
            Some((ValueKind::Number | ValueKind::Text | ValueKind::Null, value)) => {
                constant_key_value(text.sql, value)
            }
        };
        key_given(table, column, given, text.settings).map(KeySource::Constant)
    }

    /// The key parts of each row in one run. This is a guard: it fails if the column would convert a value in a way that the
    /// proxy cannot predict, such as a number for a date.
    pub(crate) fn keys(&self, table: &Table, run: &Run<'_>) -> Result<Vec<Inserted>, NoPlan> {
        let part = |(source, part): (&KeySource, &KeyPart)| match source {
            KeySource::Constant(given) => Ok(given.clone()),
            KeySource::Value(value) => key_given(table, part.column, run.plain(value), run.settings),
        };
        self.rows.iter().map(|sources| sources.iter().zip(&table.key.parts).map(part).collect()).collect()
    }

    /// The key expressions of one run.
    pub(crate) fn expressions(&self, table: &Table, run: &Run<'_>) -> Vec<KeyExpression> {
        let fill = |PlannedExpression { sql, column }: &PlannedExpression| KeyExpression {
            expression: sql.fill(run.values.literals()),
            column: *column,
            auto: table.auto_increment == Some(*column),
        };
        self.expressions.iter().map(fill).collect()
    }
}

/// Whether the server stores the key literals of an INSERT unchanged, unless it gives a warning. A lookup by those literals then
/// finds the inserted rows.
pub(super) fn are_stored_as_given(table: &Table, rows: &[Inserted], run: &Run<'_>) -> bool {
    let is_proven = |(given, part): (&KeyGiven, &KeyPart)| match given {
        KeyGiven::Literal(literal) => {
            mysql_images::proof::names_stored_key(table, part.column, literal, run.settings.mode)
        }
        KeyGiven::Generated | KeyGiven::Computed(_) => true,
    };

    // A parameter of the type DATE may carry a time. Its literal keeps that time, although the server may ignore it.
    !run.values.has_date_with_time() && rows.iter().all(|row| row.iter().zip(&table.key.parts).all(is_proven))
}

/// The key part that an INSERT stores for a plain value. `given` is `None` for NULL, or for no value.
fn key_given(
    table: &Table,
    column: usize,
    given: Option<KeyValue>,
    settings: &Settings,
) -> Result<KeyGiven, NoPlan> {
    let name = &table.columns[column].name;
    let refused = |why: String| Err(NoPlan::Table(table.full_name(), why));
    let is_auto_increment = table.auto_increment == Some(column);
    let is_zero = |value: &KeyValue| match value {
        KeyValue::Number(text) | KeyValue::String { text: Some(text), .. } => is_zero(text),
        KeyValue::String { text: None, .. } => false,
    };
    match given {
        // A YEAR column stores the string '0' as 2000, and the number 0 as 0000. So the stored key would be uncertain.
        Some(value @ KeyValue::String { .. })
            if table.storage(column) == Storage::Year && is_zero(&value) =>
        {
            refused(format!(
                "the INSERT gives a string of zeros to its key column {name}, a YEAR; give a number"
            ))
        }
        Some(value) if is_auto_increment && is_zero(&value) && !settings.no_auto_value_on_zero => {
            Ok(KeyGiven::Generated)
        }
        Some(value) => Ok(KeyGiven::Literal(key_literal(name, &table.columns[column].kind, &value)?)),
        None if is_auto_increment => Ok(KeyGiven::Generated),
        None => refused(format!("the INSERT gives no value for its key column {name}")),
    }
}

/// Where the condition of an UPDATE or DELETE has a value for each part of the key.
pub(crate) struct NamedKey {
    values: Vec<Value>,
}

impl NamedKey {
    /// `None` unless the condition gives a plain value for each of the key's columns, and the key has no prefix index.
    pub(crate) fn plan(table: &Table, write: &Write) -> Option<Self> {
        let mut values = Vec::new();
        for part in &table.key.parts {
            let name = table.columns[part.column].name.to_lowercase();

            // `pinned` has the columns that the condition sets equal to a value.
            let (_, value) = write.pinned.iter().find(|(pinned, _)| pinned.to_lowercase() == name)?;
            if part.prefix.is_some() || value.kind == ValueKind::Expression {
                return None;
            }
            values.push(value.clone());
        }
        Some(Self { values })
    }

    /// The key literals of the only row that a run can match. This is a guard: `None` if a value may match several rows, as the
    /// number 0 does in a column of strings.
    pub(crate) fn literals(&self, table: &Table, run: &Run<'_>) -> Option<Vec<String>> {
        let literal = |(value, part): (&Value, &KeyPart)| {
            naming_literal(&table.columns[part.column].kind, table.storage(part.column), &run.plain(value)?)
        };
        self.values.iter().zip(&table.key.parts).map(literal).collect()
    }
}

/// The key columns that an UPDATE assigns.
pub(crate) struct AssignedKey {
    /// What all runs have in common. Its expressions have numbered markers, and are added to the select list of the image query.
    pub change: KeyChange,
    /// Each assigned value, with the index of its part in the key.
    values: Vec<(usize, Value)>,
}

impl AssignedKey {
    /// `None` if the UPDATE does not assign the key.
    pub(crate) fn plan(table: &Table, text: &Text<'_>) -> Result<Option<Self>, NoPlan> {
        let Text { sql, write, markers, settings } = *text;
        let refused = |why: String| Err(NoPlan::Table(table.full_name(), why));
        let mut change = KeyChange {
            parts: vec![NewPart::Kept; table.key.parts.len()],
            expressions: Vec::new(),
            plain: true,
            assigned: write.assigned.iter().filter_map(|name| table.column(name)).collect(),
        };

        // For each assigned key column, try to add an expression to the image query that computes the row's new value.
        let mut values = Vec::new();
        for (at, (name, value)) in write.assigned.iter().zip(&write.values).enumerate() {
            let Some(column) = table.column(name) else { continue };
            let Some(part) = table.key.parts.iter().position(|part| part.column == column) else { continue };

            // `SET id = id` changes nothing.
            if assigns_itself(sql, settings.mode, write, at) {
                continue;
            }
            if table.key.parts[part].prefix.is_some() {
                return refused(format!("the statement assigns {name}, whose key is a prefix index"));
            }

            // Refuse a value that cannot be evaluated before the UPDATE runs.
            check_update_key(sql, settings.mode, write, at)?;
            match mysql_images::computed(&table.columns[column].kind, sql, value.span.clone(), write, markers)
            {
                Some(expression) => {
                    change.parts[part] = NewPart::Computed(change.expressions.len());
                    change.expressions.push(expression);
                }
                None if value.kind == ValueKind::Expression => {
                    return refused(format!(
                        "the statement computes its key column {name}; give a plain value"
                    ));
                }
                // The image query cannot compute this type, such as ENUM. The part stays `Kept` here, and `change` fills in each
                // run's literal.
                None => {}
            }
            values.push((part, value.clone()));
        }
        Ok((!values.is_empty()).then_some(Self { change, values }))
    }

    /// How one run changes the key.
    pub(crate) fn change(&self, table: &Table, run: &Run<'_>) -> Result<KeyChange, NoPlan> {
        let mut change = self.change.clone();
        for (part, value) in &self.values {
            let column = table.key.parts[*part].column;
            let name = &table.columns[column].name;
            let no_value = || {
                NoPlan::Table(
                    table.full_name(),
                    format!("the statement assigns NULL or DEFAULT to its key column {name}"),
                )
            };
            if run.values.is_null_or_default(value) {
                return Err(no_value());
            }
            // `plain` says that a lookup by each new value finds a row only if the column stores exactly that value. That needs a
            // value that would be accepted as the key of an INSERT, and a column that is no YEAR.
            let literal =
                run.plain(value).map(|given| key_literal(name, &table.columns[column].kind, &given));
            change.plain &= table.storage(column) != Storage::Year && matches!(literal, Some(Ok(_)));

            // This part is assigned, so `Kept` means that the plan has no expression for it. It needs the run's literal.
            if change.parts[*part] == NewPart::Kept {
                let Some(converted) = literal else { return Err(no_value()) };
                change.parts[*part] = NewPart::Literal(converted?);
            }
        }
        Ok(change)
    }
}

/// Whether an AUTO_INCREMENT column reads this as 0, which requests the next number.
pub(crate) fn is_zero(text: &str) -> bool {
    text.trim().parse::<f64>().is_ok_and(|n| n == 0.0)
}

/// The most key expressions that one query evaluates.
pub(crate) const VALUES_PER_QUERY: usize = 500;

/// The key parts of one row to insert.
pub(crate) type Inserted = Vec<KeyGiven>;

/// One key part of an inserted row, as far as it is known before the INSERT runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum KeyGiven {
    /// A literal that matches the stored value.
    Literal(String),
    /// An AUTO_INCREMENT number.
    Generated,
    /// An index into the plan's key expressions.
    Computed(usize),
}

/// A key expression that the server evaluates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeyExpression {
    pub(crate) expression: String,
    /// The column's index.
    pub(crate) column: usize,
    /// The column is AUTO_INCREMENT, so NULL or 0 requests a number.
    pub(crate) auto: bool,
}

/// Refuses a row that does not give a value for each column. `VALUES ()` gives every column its default.
pub(crate) fn check_width(values: usize, columns: usize) -> Result<(), Unsupported> {
    match values == 0 || values == columns {
        true => Ok(()),
        false => Err(Unsupported::new(format!("an INSERT of {values} values into {columns} columns"))),
    }
}
