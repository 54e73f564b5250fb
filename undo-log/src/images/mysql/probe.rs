//! Queries that find the rows of an INSERT by the values that it gives, and the rows that reference given ones by a foreign key.
//!
//! A *probe* reads the existing rows that have one of an INSERT's unique values. An upsert or REPLACE will change those rows, so
//! the probe gives their before images.
//!
//! The INSERT's expressions are evaluated first, and converted as their columns would store them (`stored_value`). A value that
//! would differ in a second evaluation, such as `NOW()`, is then written into the statement as a literal (`Place`,
//! `with_values`).
//!
//! A *value* of a key is a list of SQL literals, one for each of its columns. A `Derived` is an index on generated columns or
//! expressions. `ALL_ROWS` is a LIMIT that overrides the session's `sql_select_limit`.
//!
//! Among the `ColumnKind`s, `Ordinal` is BIT, and `Labels` is ENUM or SET. A kind has two ways to write SQL for an image.
//! `expression_of` takes a value that has the column's type already. `computed` also converts it, if the kind's conversion is
//! modelled. Among the numbers, `Storage::Plain` is an integer.

use super::column::MySqlColumn;
use super::column::cast_type;
use super::conversions::{is_string, rounded_to_integer, stored_bits, stored_date};
use super::{
    Literal,
    query::select_list,
    query_parts::{ALL_ROWS, condition_by, name_of, splice},
};
use atone_sql::table::{Derived, KeyPart};
use atone_sql::{
    mysql::{analyze::Write, sql::identifier},
    table::{ColumnKind, Key, Moment, Row, Storage, Table},
};
use std::ops::Range;

/// SQL that gives the image of the value that a column would store for this expression. None if the conversion is not modelled.
pub fn stored_value(table: &Table, column: usize, expression: &str) -> Option<String> {
    let kind = &table.columns[column].kind;
    let storage = table.storage(column);
    // The newlines end trailing comments.
    let cast = |target: &str| Some(kind.expression_of(format!("CAST((\n{expression}\n) AS {target})")));

    // `cast_type` is set for the columns that convert as a CAST does: BINARY(n), DECIMAL, and dates and times. A DATE needs more
    // than that, because the servers differ in rounding to it.
    match (kind, cast_type(storage)) {
        _ if matches!(storage, Storage::Moment(Moment::Day, _)) => {
            Some(kind.expression_of(stored_date(expression)))
        }
        (_, Some(target)) => cast(&target),
        (ColumnKind::Number, None) if storage == Storage::Plain => {
            Some(kind.expression_of(rounded_to_integer(expression)))
        }
        // The string '0' is the year 2000, and the number 0 is the year 0000. `CHARSET` tells them apart, because it gives
        // `binary` for a number.
        (ColumnKind::Number, None) if storage == Storage::Year => {
            let value = format!("(\n{expression}\n)");
            kind.computed(&format!(
                "IF(CHARSET({value}) <> 'binary' AND {value} IN ('0', '00'), 2000, {value})"
            ))
        }
        (ColumnKind::Ordinal, None) => Some(kind.expression_of(stored_bits(expression))),
        (ColumnKind::Labels(labels), None) => Some(kind.expression_of(number_of_label(expression, labels)?)),
        _ => kind.computed(expression),
    }
}

/// A cheaper form of [`stored_value`] for an integer column and a literal that needs no rounding. None for anything else.
pub fn stored_integer(table: &Table, column: usize, literal: &str) -> Option<String> {
    let kind = &table.columns[column].kind;
    let is_integer_column = *kind == ColumnKind::Number && table.storage(column) == Storage::Plain;
    (is_integer_column && is_plain_integer(literal)).then(|| kind.expression_of(literal.to_owned()))
}

/// Whether a literal spells an integer as its image does: without a plus sign, leading zeros or a fraction.
fn is_plain_integer(literal: &str) -> bool {
    literal.parse::<i128>().is_ok_and(|number| itoa::Buffer::new().format(number) == literal)
}

/// SQL for the number that an ENUM stores for a label or a number. None for a SET, or if another session might lex the labels
/// differently.
fn number_of_label(value: &str, full_type: &str) -> Option<String> {
    let labels = full_type.strip_prefix("enum(")?.strip_suffix(')')?;
    if !labels.is_ascii() || labels.contains('\\') {
        return None;
    }
    // Labels may differ only by case, so an exact match comes first, and then one by the collation (`similar`). A string that
    // matches no label is left as it is. A number is a position, even if a label has its digits.
    //
    // `FIELD` gives the label's position, or 0 for none. `value` has its own parentheses, so `CONCAT{value}` is a call. It gives
    // the value as a string, which `FIELD` compares as text.
    let value = format!("(\n{value}\n)");
    let position = |text: String| format!("NULLIF(FIELD({text}, {labels}), 0)");
    let exact = position(format!("CAST({value} AS BINARY)"));
    let similar = position(format!("CONCAT{value}"));
    Some(format!("IF({}, COALESCE({exact}, {similar}, {value}), {value})", is_string(&value)))
}

/// A part of the statement, with its parameters as literals.
pub fn text_of(sql: &str, part: Range<usize>, write: &Write, params: &[Literal]) -> String {
    splice(sql, part, write, params)
}

/// The name by which [`over_query`] knows a column of the INSERT's query.
pub fn query_column(at: usize) -> String {
    format!("`atone {at}`")
}

/// Evaluates expressions for each row of an INSERT's query, which has `width` columns.
pub fn over_query(query: &str, width: usize, expressions: &[String]) -> String {
    let columns: Vec<String> = (0..width).map(query_column).collect();
    format!(
        "WITH `atone rows` ({}) AS ({query}\n) SELECT {} FROM `atone rows` {ALL_ROWS}",
        columns.join(", "),
        expressions.join(", ")
    )
}

/// Where an INSERT's value is replaced or added.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Place {
    /// It replaces this expression.
    Given(Range<usize>),
    /// It is inserted.
    Added {
        /// Where it is inserted.
        offset: usize,
        /// The text that precedes it, such as a comma.
        lead_in: String,
    },
}

impl Place {
    /// The place for a column that the statement omits, in the row whose last value ends at the offset `row_end`. A row without
    /// values has none.
    pub fn of_omitted(write: &Write, column: &str, row_end: Option<usize>) -> Option<Self> {
        // `span` is set if the rows follow VALUES, and `columns_end` if the statement has a column list.
        match (&write.rows.span, write.rows.columns_end) {
            // `INSERT … SET a = 1` gets another assignment.
            (None, _) => {
                Some(Self::Added { offset: row_end?, lead_in: format!(", {} = ", identifier(column)) })
            }
            // `INSERT … (a) VALUES (1)` gets another value, and `with_values` extends the column list.
            (Some(_), Some(_)) => Some(Self::Added { offset: row_end?, lead_in: ", ".into() }),
            // Without a column list, there is no place for it.
            (Some(_), None) => None,
        }
    }
}

/// The INSERT with these literals in their places, and with the `added` columns in its column list.
pub fn with_values(
    sql: &str,
    write: &Write,
    params: &[Literal],
    added: &[String],
    values: Vec<(&Place, &str)>,
) -> String {
    let edit = |(place, literal): (&Place, &str)| match place {
        Place::Given(span) => (span.clone(), format!(" {literal} ")),
        Place::Added { offset, lead_in } => (*offset..*offset, format!("{lead_in}{literal} ")),
    };
    let mut edits: Vec<_> = values.into_iter().map(edit).collect();
    if let Some(end) = write.rows.columns_end {
        let names = added.iter().map(|name| format!(", {}", identifier(name))).collect();
        edits.push((end..end, names));
    }
    edits.sort_by_key(|(span, _)| span.start);

    let mut text = String::with_capacity(sql.len());
    let mut copied_to = 0;
    for (span, replacement) in edits {
        text += &splice(sql, copied_to..span.start, write, params);
        text += &replacement;
        copied_to = span.end;
    }
    text + &splice(sql, copied_to..sql.len(), write, params)
}

/// The query for the rows that have one of these values of a unique key, with all their columns. An extra column has a digit for
/// each value, which is 1 if the row has it: `010` means the second of three values. `generated` are the table's generated
/// columns, each with its expression.
pub fn probe(table: &Table, generated: &[(String, String)], key: &Key, values: &[Vec<String>]) -> String {
    // The key may stand for a unique index on generated columns or expressions. Its parts are then the stored columns from which
    // the index is computed. `table.derived` also has entries for foreign keys, which `links()` marks.
    let computed = table.derived.iter().find(|index| !index.links() && index.name == *key.name);
    let condition = |values: &[Vec<String>]| {
        let conflicts_with = |value: &Vec<String>| match computed {
            Some(index) => has_computed_value(table, generated, index, key, value),
            None => has_prefixes(table, key, value),
        };
        if computed.is_none() && key.parts.iter().all(|part| part.prefix.is_none()) {
            return condition_by(table, key, "", values);
        }
        Vec::from_iter(values.iter().map(|value| format!("({})", conflicts_with(value)))).join(" OR ")
    };

    // `IS TRUE` turns a NULL into 0, and the cast keeps the digits from being converted to the session's character set.
    let digit_for = |value| format!("({}) IS TRUE", condition(std::slice::from_ref(value)));
    format!(
        "SELECT {}, CAST(CONCAT({}) AS BINARY) FROM {} FORCE INDEX ({}) WHERE {} {ALL_ROWS}",
        select_list(table),
        values.iter().map(digit_for).collect::<Vec<_>>().join(", "),
        name_of(table),
        identifier(&key.name),
        condition(values)
    )
}

/// Whether the proxy can tell that a row has a key's value by comparing the text of their literals, without the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Spelling {
    /// A row has the value exactly if its image is spelled alike. That holds for integers.
    Decides,
    /// A row with the same spelling has the value, but a row with another may too, as `'a'` equals `'A'` in many collations.
    Suffices,
    /// Only the server can compare it.
    SaysNothing,
}

impl Spelling {
    /// What the spelling of one value of a key on stored columns says. The weakest of its parts decides.
    pub fn of(table: &Table, key: &Key, value: &[String]) -> Self {
        let of_part = |(part, literal): (&KeyPart, &String)| match &table.columns[part.column].kind {
            _ if part.prefix.is_some() => Self::SaysNothing,
            ColumnKind::Number
                if table.storage(part.column) == Storage::Plain && is_plain_integer(literal) =>
            {
                Self::Decides
            }
            ColumnKind::Char(_) | ColumnKind::Text(_) | ColumnKind::Binary => Self::Suffices,
            _ => Self::SaysNothing,
        };
        key.parts.iter().zip(value).map(of_part).max().unwrap_or(Self::SaysNothing)
    }
}

/// Reads the rows that have one of these values of a unique key on whole stored columns. Unlike [`probe`], it does not say which.
pub fn rows_with_values(table: &Table, key: &Key, values: &[Vec<String>]) -> String {
    let rows = condition_by(table, key, "", values);
    let from = by_index(table, Some(&identifier(&key.name)));
    format!("SELECT {} FROM {from} WHERE {rows} {ALL_ROWS}", select_list(table))
}

/// The literals of a row's value of a key. None if it has a NULL.
pub fn spelled_value(table: &Table, key: &Key, row: &Row) -> Option<Vec<String>> {
    let literal = |part: &KeyPart| table.columns[part.column].kind.literal(row.0[part.column].as_deref()?);
    key.parts.iter().map(literal).collect()
}

/// The condition that a row conflicts with this value in an index that covers only the start of some columns. With `name(3)`, the
/// value `'lamps'` conflicts with `'lame'`.
fn has_prefixes(table: &Table, key: &Key, value: &[String]) -> String {
    let conflicts_in_part = |(part, literal): (&KeyPart, &String)| {
        let key_of_part = Key { name: key.name.clone(), parts: vec![part.clone()] };
        let equals_value = condition_by(table, &key_of_part, "", &[vec![literal.clone()]]);
        let Some(length) = part.prefix else { return equals_value };
        let column = &table.columns[part.column];
        // The wildcard and escape characters get the column's character set, because strings of different collations cannot be
        // joined.
        let in_column_charset = |text: &str| column.kind.literal(text.as_bytes()).unwrap_or_default();

        // A longer value conflicts with every row that begins with its prefix. The wildcards in that are escaped for LIKE.
        let mut start = format!("LEFT({literal}, {length})");
        for special in ["|", "%", "_"] {
            start = format!(
                "REPLACE({start}, {}, CONCAT({}, {0}))",
                in_column_charset(special),
                in_column_charset("|")
            );
        }
        let name = identifier(&column.name);
        format!(
            "({equals_value} OR CHAR_LENGTH({literal}) >= {length} AND {name} LIKE CONCAT({start}, {}) ESCAPE '|')",
            in_column_charset("%")
        )
    };
    Vec::from_iter(key.parts.iter().zip(value).map(conflicts_in_part)).join(" AND ")
}

/// The condition that a row conflicts in this index with a new row that has `value` in the columns of `inputs`.
fn has_computed_value(
    table: &Table,
    generated: &[(String, String)],
    index: &Derived,
    inputs: &Key,
    value: &[String],
) -> String {
    // Build the new row as a derived table. The empty join gives each value its column's type and collation.
    let names = Vec::from_iter(inputs.parts.iter().map(|part| identifier(&table.columns[part.column].name)));
    let typed = Vec::from_iter(
        names.iter().zip(value).map(|(name, literal)| format!("IF(FALSE, t.{name}, {literal}) AS {name}")),
    );
    let mut row = format!(
        "(SELECT {} FROM (SELECT 1) one LEFT JOIN (SELECT {} FROM {} LIMIT 0) t ON FALSE) v",
        typed.join(", "),
        names.join(", "),
        name_of(table)
    );
    // Add the generated columns that the index needs (`index.from`). Each part of the index is an expression, which is then
    // compared between the table's row and the new one.
    for (name, expression) in generated.iter().filter(|(name, _)| index.from.contains(&name.to_lowercase())) {
        row = format!("(SELECT v.*, {expression} AS {} FROM {row}) v", identifier(name));
    }
    let equalities =
        index.parts.iter().map(|part| format!("{0} = (SELECT {0} FROM {row} LIMIT 1)", part.value));
    Vec::from_iter(equalities).join(" AND ")
}

/// The query that locks and reads rows in the order of the AUTO_INCREMENT column, from the number `first` on. It finds the rows
/// that a write has inserted with generated numbers, and skips other sessions' new rows, which are still locked. `index` is the
/// quoted name of an index to force.
pub fn numbered_from(
    table: &Table,
    column: usize,
    index: Option<&str>,
    first: u128,
    max_rows: usize,
) -> String {
    let list = select_list(table);
    let from = by_index(table, index);
    let name = identifier(&table.columns[column].name);
    format!(
        "SELECT {list} FROM {from} WHERE {name} >= {first} ORDER BY {name} LIMIT {max_rows} FOR UPDATE SKIP LOCKED"
    )
}

/// Locks and reads the rows whose foreign key, with these columns, has one of these values.
pub fn children(table: &Table, index: Option<&str>, columns: &[&str], values: &[Vec<String>]) -> String {
    let list = select_list(table);
    let from = by_index(table, index);
    format!("SELECT {list} FROM {from} WHERE {} {ALL_ROWS} FOR UPDATE", has_values(columns, values))
}

/// The condition that these columns have one of these values.
pub fn has_values(columns: &[&str], values: &[Vec<String>]) -> String {
    if let [column] = columns {
        return format!("{} IN ({})", identifier(column), values.concat().join(", "));
    }
    let has = |value: &Vec<String>| {
        let parts =
            columns.iter().zip(value).map(|(column, part)| format!("{} = {part}", identifier(column)));
        format!("({})", parts.collect::<Vec<_>>().join(" AND "))
    };
    values.iter().map(has).collect::<Vec<_>>().join(" OR ")
}

/// The table's name, with a hint for this quoted index if there is one.
fn by_index(table: &Table, index: Option<&str>) -> String {
    name_of(table) + &index.map(|index| format!(" FORCE INDEX ({index})")).unwrap_or_default()
}

/// The quoted name of an index that begins with these columns, from the output of SHOW CREATE TABLE.
pub fn index_on<'c>(created: &'c str, columns: &[&str]) -> Option<&'c str> {
    let list: Vec<String> = columns.iter().map(|column| identifier(column)).collect();
    let list = format!(" ({}", list.join(","));

    for line in created.lines() {
        // A hint cannot name an index that is INVISIBLE, or IGNORED on MariaDB.
        if line.contains("INVISIBLE") || line.contains(" IGNORED") {
            continue;
        }
        let Some((head, after_columns)) = line.split_once(&list) else { continue };
        if !after_columns.starts_with([',', ')', ' ']) {
            continue;
        }
        if head == "  PRIMARY KEY" {
            return Some("PRIMARY");
        }
        // Anything but one quoted name may be a part of a comment or of another name.
        if let Some(name) = head.strip_prefix("  KEY ").or_else(|| head.strip_prefix("  UNIQUE KEY "))
            && name.starts_with('`')
            && name.ends_with('`')
            && name.matches('`').count() == 2
        {
            return Some(name);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_index_is_found_by_its_first_columns() {
        let created = "CREATE TABLE `t` (\n  `a` int,\n  PRIMARY KEY (`a`,`b`),\n  KEY `off` (`c`) /*!80000 INVISIBLE */,\n  \
            KEY `part` (`c`(3)),\n  UNIQUE KEY `u` (`c`,`a`),\n  CONSTRAINT `f` FOREIGN KEY (`b`) REFERENCES `p` (`id`)\n)";
        assert_eq!(index_on(created, &["a"]), Some("PRIMARY"));
        assert_eq!(index_on(created, &["c"]), Some("`u`"));
        assert_eq!(index_on(created, &["b"]), None);
    }
}
