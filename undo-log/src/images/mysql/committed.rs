//! The query that gives a table's [committed rows](crate::images::committed): its rows, with those of undecided transactions
//! replaced by their before images. The query takes the table's place in the client's read, and the server merges it into that
//! read.
//!
//! For example, an undecided transaction has changed `due` of row 1 from 10, and has inserted row 5:
//!
//! ```sql
//! SELECT id, CASE WHEN id = 1 THEN CAST(10 AS SIGNED) ELSE due END AS due FROM bill WHERE NOT (id = 5)
//! ```
//!
//! A `CASE` cannot bring back a deleted row. So if there is one, the query leaves out all undecided rows, and adds their images
//! by `UNION ALL`. There too, each value is in a `CASE` with its column, whose collation it then takes. That is needed because
//! MariaDB pushes the read's conditions into each part of a union, and would compare a bare literal in the literal's own
//! collation.
//!
//! Either form makes an expression of a column, and MySQL compares some expressions in another way than a column of the same
//! type. So [`widest_use`] lists what a generated test has shown to be safe. `ColumnUse` grades what a read does with a column:
//! it only returns it (`Returned`), also sorts by it (`Sorted`), or uses it in any other way (`Computed`).
//!
//! An `OldRow` is one undecided row. Its `image` is its committed version, which an inserted row lacks. `changed` has the columns
//! that an update has changed, and is `None` if the row was inserted or deleted.
//!
//! A `ColumnKind` is a family of types: `Ordinal` is BIT, `Labels` is ENUM or SET, and `Name` is UUID, INET4 or INET6. Among the
//! numbers, `Storage::Plain` is an integer and `Storage::Scaled` is a DECIMAL.

use super::MySqlColumn;
use crate::images::committed::OldRow;
use atone_sql::{
    condition::ColumnUse,
    mysql::sql::{hex, identifier},
    table::{ColumnKind, Datum, Moment, Row, Storage, Table},
};

/// What is known of a column of the table, and of the read that uses it.
pub struct ReadColumn<'a> {
    /// The index into [`Table::columns`].
    pub index: usize,
    /// The catalog's `COLUMN_TYPE`.
    pub full_type: &'a str,
    /// What the read does with it.
    pub used: ColumnUse,
    /// It is text with a check for valid JSON, which is MariaDB's JSON type. MariaDB's JSON functions do not quote its values.
    pub is_json_text: bool,
}

/// What is known of the whole read.
#[derive(Clone, Copy)]
pub struct ReadContext<'a> {
    /// Its index hints for this table.
    pub hints: &'a str,
    /// `sql_mode` has PAD_CHAR_TO_FULL_LENGTH.
    pub pads_char: bool,
    /// All its values [compare exactly](compares_exactly).
    pub has_exact_values: bool,
    /// It has a function or a cast that may convert a value to JSON.
    pub may_make_json: bool,
}

/// Whether a BIGINT expression compares with this literal as a BIGINT column does. The column converts a string or a fraction to an
/// integer, but the expression is converted to a double, which has only 15 exact digits.
pub fn compares_exactly(literal: &str) -> bool {
    const EXACT_DIGITS: usize = 15;
    let is_digits = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    let Some(text) = literal.strip_prefix('\'') else { return is_digits(literal) || literal == "NULL" };
    // Only the start of a string that can be read as a number matters.
    let may_be_in_number = |c: char| c.is_ascii_digit() || c.is_ascii_whitespace() || "+-.eE".contains(c);
    let number_end = text.find(|c| !may_be_in_number(c)).unwrap_or(text.len());
    let number = &text[..number_end];
    let has_exponent = number.contains(['e', 'E']) && number.contains(|c: char| c.is_ascii_digit());
    !text.contains('\\')
        && !has_exponent
        && number.split(|c: char| !c.is_ascii_digit()).all(|digits| digits.len() <= EXACT_DIGITS)
}

/// The most that a read may do with a column which has become an expression. `None` if it may not even return it.
fn widest_use(table: &Table, column: &ReadColumn<'_>, context: ReadContext<'_>) -> Option<ColumnUse> {
    let is_unsigned = column.full_type.contains("unsigned");
    Some(match (&table.columns[column.index].kind, table.storage(column.index)) {
        // An expression would lose the leading zeros.
        _ if column.full_type.contains("zerofill") => return None,
        // A BIGINT expression may be compared as a double (see `compares_exactly`).
        (ColumnKind::Number, Storage::Plain)
            if column.full_type.starts_with("bigint") && !context.has_exact_values =>
        {
            ColumnUse::Sorted
        }
        // MySQL's JSON has the exact type of a binary value, and an expression has another type than a BINARY or BLOB column.
        (ColumnKind::Binary, _) if context.may_make_json => ColumnUse::Sorted,
        // A CAST cannot make an unsigned DECIMAL, so the expression is signed.
        (ColumnKind::Number, Storage::Scaled(..)) if is_unsigned => ColumnUse::Sorted,
        (ColumnKind::Number, Storage::Plain | Storage::Scaled(..)) | (ColumnKind::Binary, _) => {
            ColumnUse::Computed
        }
        // The session expects the padding, which an image lacks.
        (ColumnKind::Char(_), _) if context.pads_char => return None,
        (ColumnKind::Char(_) | ColumnKind::Text(_), _) if !column.is_json_text => ColumnUse::Computed,
        (ColumnKind::Temporal, _) => ColumnUse::Sorted,
        (ColumnKind::Char(_) | ColumnKind::Text(_) | ColumnKind::Timestamp | ColumnKind::Labels(_), _)
        | (ColumnKind::Ordinal | ColumnKind::Json | ColumnKind::Name, _) => ColumnUse::Returned,
        // The number that is left here is YEAR.
        (ColumnKind::Number | ColumnKind::Float | ColumnKind::Geometry | ColumnKind::Postgres(_), _) => {
            return None;
        }
    })
}

/// The literal for an image's value. `None` for text in any character set but UTF-8, latin1 and ASCII, because MySQL gives the
/// client a warning for the names of several others.
fn literal(kind: &ColumnKind, value: &[u8]) -> Option<String> {
    let (ColumnKind::Char(charset) | ColumnKind::Text(charset)) = kind else { return kind.literal(value) };
    match charset.as_str() {
        "utf8mb4" | "utf8mb3" | "utf8" => Some(format!("_utf8mb4 {}", hex(value))),
        "latin1" | "ascii" => kind.literal(value),
        _ => None,
    }
}

/// An image's value as an expression of its column's type. Text takes the column's collation.
fn typed_value(table: &Table, column: &ReadColumn<'_>, value: Option<&Datum>) -> Option<String> {
    let kind = &table.columns[column.index].kind;
    let is_unsigned_integer = match (kind, table.storage(column.index)) {
        (ColumnKind::Number, Storage::Scaled(..)) => false,
        (ColumnKind::Number, _) => column.full_type.contains("unsigned"),
        _ => *kind == ColumnKind::Ordinal,
    };
    let Some(value) = value else {
        // MariaDB takes a bare NULL for signed, and would give the whole CASE a signed or decimal type.
        return Some(if is_unsigned_integer { "CAST(NULL AS UNSIGNED)" } else { "NULL" }.to_owned());
    };
    let literal = literal(kind, value)?;
    Some(match (kind, table.storage(column.index)) {
        (ColumnKind::Number, Storage::Scaled(digits, scale)) => {
            format!("CAST({literal} AS DECIMAL({digits}, {scale}))")
        }
        _ if is_unsigned_integer => format!("CAST({literal} AS UNSIGNED)"),
        (ColumnKind::Number, _) => format!("CAST({literal} AS SIGNED)"),
        (ColumnKind::Json, _) => format!("CAST({literal} AS JSON)"),
        // The zero TIMESTAMP is a string, which would make a string of every value.
        (ColumnKind::Timestamp, _) if literal.starts_with('\'') => return None,
        (ColumnKind::Labels(_), _) => {
            // Turn the number back into its labels. `labels` ends with the type's closing parenthesis, which closes the call. The
            // catalog escapes a label by the rules of one `sql_mode`, so only plain labels are accepted. A `?` may stand for a
            // character that the catalog cannot show. ELT gives NULL for the number 0, which an ENUM shows as the empty string.
            let (name, labels) = column.full_type.split_once('(')?;
            if !labels.is_ascii() || labels.contains(['\\', '?']) {
                return None;
            }
            if name == "set" {
                format!("MAKE_SET({literal}, {labels}")
            } else {
                format!("COALESCE(ELT({literal}, {labels}, '')")
            }
        }
        _ => comparable(table, column.index, literal),
    })
}

/// Gives a literal of a date, a time or bytes the type of its column.
fn comparable(table: &Table, column: usize, literal: String) -> String {
    match (&table.columns[column].kind, table.storage(column)) {
        (ColumnKind::Binary, _) => format!("_binary {literal}"),
        (ColumnKind::Temporal, Storage::Moment(Moment::Day, _)) => format!("DATE {literal}"),
        (ColumnKind::Temporal, Storage::Moment(Moment::Time, _)) => format!("TIME {literal}"),
        (ColumnKind::Temporal, _) => format!("TIMESTAMP {literal}"),
        _ => literal,
    }
}

/// A row's key as SQL.
struct RowKey {
    /// The condition that finds the row.
    condition: String,
    /// The literal of its first column.
    first_value: String,
}

impl RowKey {
    /// `None` if a literal may not find the row in the client's session.
    fn of(table: &Table, row: &OldRow, context: ReadContext<'_>) -> Option<Self> {
        let mut literals = Vec::new();
        let mut equalities = Vec::new();
        for (part, value) in table.key.parts.iter().zip(&row.key) {
            let column = &table.columns[part.column];

            // These kinds have a literal that finds its row in any session. A TIMESTAMP, for example, depends on the time zone.
            let is_exact = match column.kind {
                ColumnKind::Number
                | ColumnKind::Text(_)
                | ColumnKind::Binary
                | ColumnKind::Temporal
                | ColumnKind::Name => true,
                ColumnKind::Char(_) => !context.pads_char,
                _ => false,
            };
            if !is_exact {
                return None;
            }
            let literal = comparable(table, part.column, literal(&column.kind, value)?);
            equalities.push(format!("{} = {literal}", identifier(&column.name)));
            literals.push(literal);
        }
        Some(Self { condition: equalities.join(" AND "), first_value: literals.into_iter().next()? })
    }
}

/// A cheap condition that all rows with these keys meet. The server tries the parts of a CASE or an OR one by one on each row that
/// it scans, but searches a list of constants by bisection. `None` for a few keys, and for types whose `IN` may differ from their `=`.
fn prefilter(table: &Table, keys: &[&RowKey]) -> Option<String> {
    const FEW_KEYS: usize = 4;
    let first = table.key.parts.first()?.column;
    let is_listed = match table.columns[first].kind {
        ColumnKind::Number => table.storage(first) == Storage::Plain,
        ColumnKind::Char(_) | ColumnKind::Text(_) | ColumnKind::Binary => true,
        _ => false,
    };
    if !is_listed || keys.len() <= FEW_KEYS {
        return None;
    }
    let values = Vec::from_iter(keys.iter().map(|key| key.first_value.as_str()));
    Some(format!("{} IN ({})", identifier(&table.columns[first].name), values.join(", ")))
}

/// The query for these `columns`, with the undecided `rows` as they were. `None` if a key or value has no reliable literal, or if
/// a column would become an expression that is not listed as safe for its use.
/// A BIT column becomes a number.
pub fn committed_rows(
    table: &Table,
    columns: &[ReadColumn<'_>],
    rows: &[OldRow],
    context: ReadContext<'_>,
) -> Option<String> {
    let keys = rows.iter().map(|row| RowKey::of(table, row, context)).collect::<Option<Vec<_>>>()?;

    // A row with an image and no changed columns was deleted.
    let has_deleted_row = rows.iter().any(|row| row.image.is_some() && row.changed.is_none());

    // Build the select list for the table's own rows.
    let mut items = Vec::new();
    for column in columns {
        let item = if has_deleted_row {
            // The union makes an expression of every column.
            if !is_safe_as_expression(table, column, context) {
                return None;
            }
            format!("{} AS {}", own_value(table, column), identifier(&table.columns[column.index].name))
        } else {
            column_with_old_values(table, column, rows, &keys, context)?
        };
        items.push(item);
    }
    let mut query = format!("SELECT {} FROM {} {}", select_list(items), qualified_name(table), context.hints);

    // Leave out the inserted rows. With a deleted row, leave out all undecided rows, and add their images instead.
    let left_out =
        Vec::from_iter(rows.iter().zip(&keys).filter(|(row, _)| has_deleted_row || row.image.is_none()));
    if !left_out.is_empty() {
        let keys = Vec::from_iter(left_out.iter().map(|(_, key)| *key));
        let has_key = || Vec::from_iter(keys.iter().map(|key| key.condition.as_str())).join(" OR ");

        // For a key of one column, the list of first values is already the exact condition.
        let is_left_out = match prefilter(table, &keys) {
            Some(is_listed) if table.key.parts.len() == 1 => is_listed,
            Some(may_be_listed) => format!("{may_be_listed} AND ({})", has_key()),
            None => has_key(),
        };
        query += &format!(" WHERE NOT ({is_left_out})");
    }
    let images = Vec::from_iter(left_out.iter().filter_map(|(row, _)| row.image.as_ref()));
    if !images.is_empty() {
        query += &format!(" UNION ALL {}", rows_of_images(table, columns, &images)?);
    }
    Some(query)
}

/// Whether the read does no more with the column than is safe once it has become an expression.
fn is_safe_as_expression(table: &Table, column: &ReadColumn<'_>, context: ReadContext<'_>) -> bool {
    widest_use(table, column, context).is_some_and(|widest| column.used <= widest)
}

/// The select item for a column, with its committed value in each of the `rows` whose update has changed it. A column that no row
/// has changed stays a plain column. `keys` has the key of each row.
fn column_with_old_values(
    table: &Table,
    column: &ReadColumn<'_>,
    rows: &[OldRow],
    keys: &[RowKey],
    context: ReadContext<'_>,
) -> Option<String> {
    let name = identifier(&table.columns[column.index].name);
    let mut cases = String::new();
    let mut changed_keys = Vec::new();
    for (row, key) in rows.iter().zip(keys) {
        if let (Some(image), Some(changed)) = (&row.image, &row.changed)
            && changed.contains(&column.index)
        {
            let value = typed_value(table, column, image.0[column.index].as_ref())?;
            cases += &format!("WHEN {} THEN {value} ", key.condition);
            changed_keys.push(key);
        }
    }
    if cases.is_empty() {
        return Some(name);
    }
    if !is_safe_as_expression(table, column, context) {
        return None;
    }
    let own = own_value(table, column);
    Some(match prefilter(table, &changed_keys) {
        Some(may_be_changed) => {
            format!("CASE WHEN {may_be_changed} THEN CASE {cases}ELSE {own} END ELSE {own} END AS {name}")
        }
        None => format!("CASE {cases}ELSE {own} END AS {name}"),
    })
}

/// A query that returns these images. It numbers them in a derived table, and picks each value by that number. Its join reads no
/// row of the table, and only lends it the columns' collations.
fn rows_of_images(table: &Table, columns: &[ReadColumn<'_>], images: &[&Row]) -> Option<String> {
    let mut items = Vec::new();
    for column in columns {
        let mut cases = String::new();
        for (number, image) in images.iter().enumerate() {
            let value = typed_value(table, column, image.0[column.index].as_ref())?;
            cases += &format!("WHEN {number} THEN {value} ");
        }
        items.push(format!("CASE `atone row` {cases}ELSE {} END", own_value(table, column)));
    }
    let numbers = String::from_iter((1..images.len()).map(|number| format!(" UNION ALL SELECT {number}")));
    Some(format!(
        "SELECT {} FROM (SELECT 0 AS `atone row`{numbers}) AS `atone rows` LEFT JOIN {} ON FALSE",
        select_list(items),
        qualified_name(table)
    ))
}

/// A column's value in the table's own rows, in the type of [`typed_value`].
fn own_value(table: &Table, column: &ReadColumn<'_>) -> String {
    let column = &table.columns[column.index];
    let name = identifier(&column.name);
    if column.kind == ColumnKind::Ordinal { format!("CAST({name} AS UNSIGNED)") } else { name }
}

/// Joins the items. A select list must not be empty, so a constant stands in if the read uses no column.
fn select_list(items: Vec<String>) -> String {
    if items.is_empty() { "1 AS `atone 0`".to_owned() } else { items.join(", ") }
}

fn qualified_name(table: &Table) -> String {
    format!("{}.{}", identifier(&table.schema), identifier(&table.name))
}

#[cfg(test)]
mod tests {
    use super::compares_exactly;

    #[test]
    fn only_a_value_that_a_double_holds_compares_exactly_unless_it_is_an_integer() {
        for literal in ["9007199254740993", "NULL", "'5'", "'publish'", "'e-mail'", "'2025-04-01 06:30:00'"] {
            assert!(compares_exactly(literal), "{literal}");
        }
        for literal in
            ["'9007199254740993'", "' 9007199254740993x'", "'1e16'", "9007199254740993e0", "_latin1 x'39'"]
        {
            assert!(!compares_exactly(literal), "{literal}");
        }
    }
}
