//! The rows that a write or locking read is expected to lock, before it runs. This is a prediction: it may miss rows.

use super::{
    LockingRead,
    key::canonical,
    query::{ALL_ROWS, image_of, name_of, splice, splice_at},
    restricted::restricted,
};
use crate::{
    mysql::{
        analyze::{Locking, Value, ValueKind, Verb, Write, pinned},
        sql::{SqlMode, identifier, tokens},
    },
    table::{ColumnKind, GivenKeys, Intent, Key, Row, Storage, Table},
};

/// A statement with its tables, which have only their key columns.
pub struct ExpectedRows<'a> {
    /// What happens to the rows.
    pub intent: Intent,
    /// The values that it gives for rows of its only table.
    pub given: Vec<GivenRow>,
    /// `INSERT … SELECT`: the key columns that it selects. [`Self::query`] then returns an image for each new row.
    pub selected: Option<GivenRow>,
    /// The given values name all rows that it can match.
    pub complete: bool,
    query: Box<dyn Fn() -> Option<String> + Send + Sync + 'a>,
    mode: SqlMode,
}

/// The literals that a statement gives for some columns of a row.
pub struct GivenRow {
    values: Vec<Option<String>>,
    /// The row will get them. Otherwise it has them.
    new: bool,
}

impl<'a> ExpectedRows<'a> {
    /// For a write. Each table comes with the text that qualifies its columns in a join. At most `most` rows are given.
    pub fn of_write(
        sql: &'a str,
        mode: SqlMode,
        write: &'a Write,
        params: &'a [String],
        tables: Vec<(&'a Table, Option<&'a str>)>,
        most: usize,
    ) -> Self {
        let literal = |value: &Value| {
            matches!(value.kind, ValueKind::Number | ValueKind::Text | ValueKind::Param(_))
                .then(|| splice(sql, value.span.clone(), write, params))
        };
        if let ([(table, None)], Some(source)) = (&tables[..], write.rows.query.clone()) {
            let names = write.rows.columns.as_ref().unwrap_or(&table.insert_order);
            return Self::of_selected(table, names, splice(sql, source, write, params), mode);
        }
        let (mut given, mut complete) = (Vec::new(), write.verb == Verb::Insert);
        if let [(table, None)] = tables[..] {
            let names = write.rows.columns.as_ref().unwrap_or(&table.insert_order);
            let rows = write.rows.iter(sql.as_bytes(), mode).take(most);
            given.extend(rows.map(|row| GivenRow::new(table, names.iter().zip(row.iter()), literal, true)));
            given.push(GivenRow::new(table, write.assigned.iter().zip(&write.values), literal, true));
            let matched =
                GivenRow::new(table, write.pinned.iter().map(|(name, value)| (name, value)), literal, false);
            complete |= matched.has(&table.key);
            given.push(matched);
        }
        let query = move || {
            let keys = tables.iter().flat_map(|(table, reference)| {
                let qualifier = reference.map(|reference| format!("{reference}.")).unwrap_or_default();
                image_of(table, &|column| format!("{qualifier}{}", identifier(&table.columns[column].name)))
            });
            let [from, tail] = [Some(&write.target), write.tail.as_ref()]
                .map(|part| part.map(|part| splice(sql, part.clone(), write, params)).unwrap_or_default());
            write
                .with
                .is_none()
                .then(|| format!("SELECT {} FROM {from} {tail}", keys.collect::<Vec<_>>().join(", ")))
        };
        let intent = match write.verb {
            Verb::Insert => Intent::Insert,
            Verb::Update => Intent::Update,
            Verb::Delete => Intent::Delete,
        };
        Self { intent, given, selected: None, complete, query: Box::new(query), mode }
    }

    /// For an insert of these columns from a query.
    fn of_selected(table: &'a Table, names: &[String], source: String, mode: SqlMode) -> Self {
        let mut row = GivenRow { values: vec![None; table.columns.len()], new: true };
        for (at, column) in names.iter().enumerate().filter_map(|(at, name)| Some((at, table.column(name)?)))
        {
            row.values[column] = Some(format!("s.c{at}"));
        }
        let has_key = std::iter::once(&table.key).chain(&table.uniques).any(|key| row.has(key));
        let (values, width) = (row.values.clone(), names.len());
        let query = move || {
            // The union names the columns.
            let names: Vec<String> = (0..width).map(|at| format!("NULL AS c{at}")).collect();
            let rows = format!("((SELECT {} LIMIT 0) UNION ALL ({source})) s", names.join(", "));
            Some(images_of_values(table, &rows, |column| values[column].clone()))
        };
        let selected = has_key.then_some(row);
        Self {
            intent: Intent::Insert,
            given: Vec::new(),
            selected,
            complete: !has_key,
            query: Box::new(query),
            mode,
        }
    }

    /// For a locking read.
    pub fn of_read(read: LockingRead<'a>, mode: SqlMode) -> Self {
        let locking = read.locking;
        let filter = locking.filter.clone().filter(|_| locking.single && locking.nested.is_none());
        let matched = filter.zip(read.tables.first()).map(|(filter, table)| {
            let text = format!("WHERE {}", splice_at(read.sql, filter, &locking.params, read.params));
            let values = pinned(text.as_bytes(), &tokens(text.as_bytes(), mode).unwrap_or_default(), 0);
            GivenRow::new(
                table,
                values.iter().map(|(name, value)| (name, value)),
                |value| Some(text[value.span.clone()].to_owned()),
                false,
            )
        });
        let complete = matched.as_ref().is_some_and(|row| row.has(&read.tables[0].key));
        let query = move || {
            let unlocked = Locking { clause: locking.clause.start..locking.clause.start, ..locking.clone() };
            let query = LockingRead { locking: &unlocked, tables: read.tables.clone(), ..read }.keys(&[])?;
            locking.nested.is_none().then(|| query.trim_end().trim_end_matches(ALL_ROWS).to_owned())
        };
        let intent = if locking.exclusive { Intent::Update } else { Intent::Share };
        Self {
            intent,
            given: matched.into_iter().collect(),
            selected: None,
            complete,
            query: Box::new(query),
            mode,
        }
    }

    /// The query for the keys of the rows that match, table after table. It locks nothing and calls no stored function by
    /// name. `None` if the condition cannot be written so.
    pub fn query(&self) -> Option<String> {
        restricted(&(self.query)()?, self.mode)
    }

    /// The query for the image of a given row, if that has other values than integers. It reads no row.
    pub fn image_query(&self, table: &Table, row: &GivenRow) -> Option<String> {
        if (0..row.values.len())
            .all(|column| row.values[column].is_none() || row.integer(table, column).is_some())
        {
            return None;
        }
        Some(images_of_values(table, "(SELECT 1) one", |column| {
            restricted(row.values[column].as_ref()?, self.mode)
        }))
    }

    /// The keys of a given row. Without the result of [`Self::image_query`], only those of integers.
    pub fn keys(&self, table: &Table, given: &GivenRow, image: Option<Vec<Option<Vec<u8>>>>) -> GivenKeys {
        let width = table.columns.len();
        let mut values = image
            .filter(|image| image.len() >= width)
            .unwrap_or_else(|| (0..width).map(|column| Some(given.integer(table, column)?.into())).collect());
        let weights = values.split_off(width);
        let (row, mut weights) = (Row(values), weights.iter());
        let mut value =
            |key: &Key, across| canonical(table, key, &row, &mut weights, across).filter(|_| given.has(key));
        let mut own: Vec<_> =
            std::iter::once(&table.key).chain(&table.uniques).filter_map(|key| value(key, false)).collect();
        own.extend(
            table
                .referenced
                .iter()
                .filter_map(|key| value(key, true))
                .filter(|_| self.intent == Intent::Delete),
        );
        let parents = |across| {
            let mut weights = weights.clone();
            let values = table.parents.iter().filter(|_| given.new).filter_map(|parent| {
                let value = canonical(table, &parent.key, &row, &mut weights, across)?;
                given.has(&parent.key).then(|| (parent.table.clone(), value))
            });
            values.collect()
        };
        GivenKeys {
            names_rows: !given.new && !own.is_empty(),
            own,
            parents: parents(true),
            parent_rows: parents(false),
        }
    }
}

/// The query for the images of rows with these values, one for each row of `from`.
fn images_of_values(table: &Table, from: &str, value: impl Fn(usize) -> Option<String>) -> String {
    // This gives each value its column's type and collation.
    let spelled = |column: usize| {
        let name = identifier(&table.columns[column].name);
        format!("IF(FALSE, t.{name}, {})", value(column).as_deref().unwrap_or("NULL"))
    };
    // If the table itself were joined, MariaDB would leave all its partitions marked as pruned, and a later UPDATE of
    // any session could find no rows.
    let columns: Vec<String> = table.columns.iter().map(|column| identifier(&column.name)).collect();
    format!(
        "SELECT {} FROM {from} LEFT JOIN (SELECT {} FROM {} LIMIT 0) t ON FALSE",
        image_of(table, &spelled).join(", "),
        columns.join(", "),
        name_of(table)
    )
}

impl GivenRow {
    /// Keeps the values that complete a key.
    fn new<'v>(
        table: &Table,
        named: impl Iterator<Item = (&'v String, &'v Value)>,
        literal: impl Fn(&Value) -> Option<String>,
        new: bool,
    ) -> Self {
        let mut row = Self { values: vec![None; table.columns.len()], new };
        for (column, value) in named.filter_map(|(name, value)| Some((table.column(name)?, value))) {
            let is_generated =
                |text: &str| new && table.auto_increment == Some(column) && text.trim_matches('\'') == "0";
            row.values[column] = literal(value).filter(|text| text != "NULL" && !is_generated(text));
        }
        let parents = table.parents.iter().filter(|_| new).map(|parent| &parent.key);
        let keys =
            std::iter::once(&table.key).chain(&table.uniques).chain(parents).filter(|key| row.has(key));
        let used: Vec<usize> = keys.flat_map(|key| &key.parts).map(|part| part.column).collect();
        for (column, value) in row.values.iter_mut().enumerate() {
            value.take_if(|_| !used.contains(&column));
        }
        row
    }

    fn has(&self, key: &Key) -> bool {
        !key.parts.is_empty() && key.parts.iter().all(|part| self.values[part.column].is_some())
    }

    /// The value of an integer column, as its image has it.
    fn integer(&self, table: &Table, column: usize) -> Option<String> {
        let plain =
            table.columns[column].kind == ColumnKind::Number && table.storage(column) == Storage::Plain;
        Some(
            self.values[column]
                .as_ref()
                .filter(|_| plain)?
                .trim_matches('\'')
                .parse::<i128>()
                .ok()?
                .to_string(),
        )
    }
}
