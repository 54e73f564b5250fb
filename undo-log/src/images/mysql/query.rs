//! Builds image queries and decodes their results.
//!
//! An *image query* is a SELECT that reads rows exactly as they are stored, usually with FOR UPDATE. After the columns it returns
//! the collation weights of string keys, from which the lock keys are made. Strings that the server takes for equal, such as
//! `'a'` and `'A'`, have the same weights. A write's *tail* is its WHERE, ORDER BY and LIMIT.
//!
//! `Write` is the analysed statement, and `splice` copies a part of it with the literals in `params` in place of its parameters.
//! `ALL_ROWS` is the largest possible LIMIT, which overrides the session's `sql_select_limit`. A value is *damaged* if its bytes
//! are not valid for its column's type.

use super::column::MySqlColumn;
use super::query_parts::{ALL_ROWS, condition_by, literals, name_of, splice};
use super::{Literal, key};
use atone_sql::{
    mysql::{
        analyze::{Verb, Write},
        sql::{SqlMode, identifier, push_identifier, tokens},
    },
    table::{Captured, ColumnKind, Datum, KeyPart, Row, Table},
    token::Kind,
};
use std::{collections::HashSet, fmt::Write as _, ops::Range};

/// Maximum rows per query.
pub(super) const ROWS_PER_QUERY: usize = 500;

/// The clause for shared locks that SKIP LOCKED or NOWAIT may follow. MySQL runs only the first version comment, and MariaDB only
/// the second.
pub(super) const SHARED: &str = "/*!80000 FOR SHARE */ /*M! LOCK IN SHARE MODE */";

/// The most rows that `image_of_rows` reads with a query each.
const MAX_SINGLE_LOOKUPS: usize = 32;

/// The statement's WITH clause, if any, to put before a query.
pub(super) fn with_clause(sql: &str, write: &Write, params: &[Literal]) -> String {
    write.with.clone().map(|with| splice(sql, with, write, params) + " ").unwrap_or_default()
}

/// The select list of an image query: each stored column as exact bytes, and then the weights.
pub(super) fn select_list(table: &Table) -> String {
    let mut list = String::with_capacity(40 * table.columns.len());
    let mut name = String::new();
    for column in &table.columns {
        if !list.is_empty() {
            list.push_str(", ");
        }
        name.clear();
        push_identifier(&mut name, &column.name);
        column.kind.push_expression(&mut list, &name);
    }
    for weight in key::weight_expressions(table) {
        list.push_str(", ");
        list.push_str(&weight);
    }
    list
}

/// The same expressions as in `select_list`, for a row that need not be in the table. `spelled(n)` gives the SQL for the value of
/// the column at position `n`.
pub(super) fn image_of(table: &Table, spelled: &dyn Fn(usize) -> String) -> Vec<String> {
    let columns = table.columns.iter().enumerate().map(|(at, c)| c.kind.expression_of(spelled(at)));
    columns.chain(key::weight_expressions_of(table, spelled)).collect()
}

/// The query that locks and reads the rows that an UPDATE or DELETE will change, in the statement's order. `params` are its
/// parameters as literals, and `more` are extra expressions. `max_rows` limits the rows, and requires a tail without LIMIT.
/// `write.target` is the table as the statement names it.
pub fn image_of_write(
    table: &Table,
    sql: &str,
    write: &Write,
    params: &[Literal],
    more: &[String],
    max_rows: Option<usize>,
) -> String {
    let list = std::iter::once(select_list(table)).chain(more.iter().cloned()).collect::<Vec<_>>().join(", ");
    let with = with_clause(sql, write, params);
    let mut query = format!("{with}SELECT {list} FROM {}", &sql[write.target.clone()]);
    if let Some(tail) = write.tail.clone() {
        query.push(' ');
        query.push_str(&splice(sql, tail, write, params));
    }
    // A newline, because the tail may end in a `-- comment`.
    query.push('\n');
    if let Some(max_rows) = max_rows {
        let _ = write!(query, "LIMIT {max_rows} ");
    } else if write.limit.is_none() {
        let _ = write!(query, "{ALL_ROWS} ");
    }
    query.push_str("FOR UPDATE");
    query
}

/// The query that only locks the rows that an UPDATE matches. Without `params` it leaves the tail out and locks all rows of the
/// table, for a condition that must not be evaluated twice.
pub fn lock_matching(sql: &str, write: &Write, params: Option<&[Literal]>) -> String {
    let mut with = String::new();
    let mut tail = String::new();
    if let Some(params) = params {
        with = with_clause(sql, write, params);
        if let Some(span) = write.tail.clone() {
            tail = splice(sql, span, write, params);
        }
    }
    let target = &sql[write.target.clone()];
    // Counting the rows keeps them from being sent. `LIMIT 1` overrides the session's `sql_select_limit`, and the newline ends a
    // `-- comment` in the tail.
    format!("{with}SELECT COUNT(*) FROM (SELECT 1 FROM {target} {tail}\nFOR UPDATE) locked LIMIT 1")
}

/// SQL that evaluates the expression at the range `value` of the statement. It gives the bytes that an image would have if a
/// column of this kind stored the result. `None` if the proxy cannot imitate that conversion.
pub fn computed(
    kind: &ColumnKind,
    sql: &str,
    value: Range<usize>,
    write: &Write,
    params: &[Literal],
) -> Option<String> {
    kind.computed(&splice(sql, value, write, params))
}

/// The query for the AUTO_INCREMENT values that an INSERT generated: those of `column` from `first` on, apart from the `given`
/// ones that it supplied. It requests one row more than `expected`, to detect a surplus. It takes no locks.
pub fn generated_keys(table: &Table, column: usize, first: u64, given: &[String], expected: usize) -> String {
    let name = identifier(&table.columns[column].name);
    let mut query = format!(
        "SELECT {} FROM {}.{} WHERE {name} >= {first}",
        table.columns[column].kind.expression(&table.columns[column].name),
        identifier(&table.schema),
        identifier(&table.name)
    );
    if !given.is_empty() {
        let _ = write!(query, " AND {name} NOT IN ({})", given.join(", "));
    }
    let _ = write!(query, " ORDER BY {name} LIMIT {}", expected + 1);
    query
}

/// The UPDATE or DELETE, with the keys of the captured rows in place of its WHERE and LIMIT. It runs instead of a statement whose
/// tail might select other rows than in the image query. `None` if a key value is damaged.
pub fn on_captured_rows(
    table: &Table,
    sql: &str,
    write: &Write,
    params: &[Literal],
    captured: &[Captured],
) -> Option<String> {
    let mut text = splice(sql, 0..write.tail.as_ref().map_or(sql.len(), |tail| tail.start), write, params);
    if write.tail.is_none() {
        // The statement may end in a comment.
        text.push('\n');
    }
    let keys =
        captured.iter().map(|c| literals(table, &table.key_values(&c.row))).collect::<Option<Vec<_>>>()?;
    let _ = write!(text, " WHERE {}", condition(table, &keys));
    // The order of the writes still matters. `SET id = id + 1 ORDER BY id DESC` would otherwise fail on a duplicate key.
    if let Some(order) = write.order.clone() {
        text.push(' ');
        text.push_str(&splice(sql, order, write, params));
    }
    debug_assert!(write.verb != Verb::Insert);
    Some(text)
}

/// Locks and reads rows by key; several queries when there are many. None when a key's value is damaged.
pub fn image_of_rows(table: &Table, keys: &[Vec<Datum>]) -> Option<Vec<String>> {
    let mut literals = literals_of_keys(table, keys)?;
    // If the key's index has all the columns, the server scans a small table despite FORCE INDEX, and locks every row. So a few
    // rows of such a table are read with a query each.
    if table.columns.len() == table.key.parts.len() && (2..=MAX_SINGLE_LOOKUPS).contains(&keys.len()) {
        let mut seen = HashSet::new();
        literals.retain(|key| seen.insert(key.clone()));
        return Some(literals.chunks(1).flat_map(|key| image_of_inserts(table, key)).collect());
    }
    Some(image_of_inserts(table, &literals))
}

/// Like [`image_of_rows`], for the service account and without locking.
pub fn image_without_lock(table: &Table, keys: &[Vec<Datum>]) -> Option<Vec<String>> {
    let queries = image_of_inserts(table, &literals_of_keys(table, keys)?);
    // The LIMIT is removed too, so that a caller can append its own. `ALL_ROWS` only overrides a client's `sql_select_limit`, and
    // the service account's sessions have no such limit.
    let end = format!(" {ALL_ROWS} FOR UPDATE");
    Some(queries.into_iter().map(|q| q.trim_end_matches(&end).to_owned()).collect())
}

fn literals_of_keys(table: &Table, keys: &[Vec<Datum>]) -> Option<Vec<Vec<String>>> {
    keys.iter().map(|key| literals(table, key)).collect()
}

/// The queries that lock and read rows by their keys, given as one SQL literal for each key column. It serves any rows with such
/// keys, and not only inserted ones.
pub fn image_of_inserts(table: &Table, keys: &[Vec<String>]) -> Vec<String> {
    keys.chunks(ROWS_PER_QUERY).map(|keys| by_keys(table, &select_list(table), keys)).collect()
}

/// The most INSERTs whose rows one query reads. Each row is compared with the keys of all of them.
const INSERTS_PER_QUERY: usize = 64;

/// How many INSERTs from the start of `inserts` [`image_of_several`] can read with one query. Each item has the key literals of
/// one INSERT's rows. If the result is 0 or 1, the caller uses [`image_of_inserts`] instead.
pub fn inserts_at_once<'k>(table: &Table, inserts: impl Iterator<Item = &'k [Vec<String>]>) -> usize {
    // If the key's index has all the columns, the server may scan and lock the whole table for several keys.
    let max_inserts = if table.columns.len() == table.key.parts.len() { 1 } else { INSERTS_PER_QUERY };
    let mut rows = 0;
    let mut count = 0;
    for keys in inserts.take(max_inserts) {
        rows += keys.len();
        if rows > ROWS_PER_QUERY {
            break;
        }
        count += 1;
    }
    count
}

/// Locks and reads the rows of several INSERTs. A last column has the position of each row's INSERT.
pub fn image_of_several(table: &Table, inserts: &[&[Vec<String>]]) -> String {
    let mut list = select_list(table) + ", CAST(CASE";
    for (at, keys) in inserts.iter().enumerate() {
        let _ = write!(list, " WHEN {} THEN {at}", condition(table, keys));
    }
    by_keys(table, &(list + " END AS BINARY)"), &inserts.concat())
}

/// The query that locks the rows with these key literals, and selects this list.
fn by_keys(table: &Table, list: &str, keys: &[Vec<String>]) -> String {
    let name = name_of(table);
    let index = identifier(&table.key.name);
    let rows = condition(table, keys);
    [
        "SELECT ",
        list,
        " FROM ",
        &name,
        " FORCE INDEX (",
        &index,
        ") WHERE ",
        &rows,
        " ",
        ALL_ROWS,
        " FOR UPDATE",
    ]
    .concat()
}

/// Whether these key literals spell exactly the row's own key. `false` proves nothing: under a collation, `'A'` may still name
/// the row `'a'`.
pub fn is_named_by(table: &Table, row: &Row, key: &[String]) -> bool {
    let spells = |(part, literal): (&KeyPart, &String)| {
        let kind = &table.columns[part.column].kind;
        let Some(value) = &row.0[part.column] else { return false };

        // A literal counts if it is the one that the proxy would write for the value. A quoted string also counts if it has the
        // value's bytes, and the column's character set extends ASCII.
        let extends_ascii =
            |charset: &str| ["utf8", "latin1", "ascii"].iter().any(|name| charset.starts_with(name));
        let is_text =
            matches!(kind, ColumnKind::Char(charset) | ColumnKind::Text(charset) if extends_ascii(charset));
        let quoted = literal.strip_prefix('\'').and_then(|rest| rest.strip_suffix('\''));
        let has_same_bytes = is_text && quoted.is_some_and(|text| text.as_bytes() == value.as_slice());
        has_same_bytes || kind.literal(value).as_ref() == Some(literal)
    };
    key.len() == table.key.parts.len() && table.key.parts.iter().zip(key).all(spells)
}

/// The queries with which the service account *holds* undecided rows: it locks them, so that a client's statement with SKIP
/// LOCKED passes them. The queries have SKIP LOCKED themselves, and read no data. `created` is the output of SHOW CREATE TABLE.
/// None if the table has no key, or a key value is damaged.
///
/// The queries lock the rows' entries in the other indexes too. A read through such an index would keep its lock on the entry of
/// a row that it skips, and so hold up the row's undo.
pub fn hold_rows(table: &Table, created: &str, keys: &[Vec<Datum>], exclusive: bool) -> Option<Vec<String>> {
    if table.is_keyless() {
        return None;
    }
    let name = name_of(table);
    let lock = if exclusive { "FOR UPDATE" } else { SHARED };
    // One query locks the rows themselves. Each other index gets a query that joins each row to its own entry there.
    let mut joins = vec![String::new()];
    for SecondaryIndex { name: index, columns } in created.lines().filter_map(secondary_index) {
        let own = table.key.parts.iter().map(|part| identifier(&table.columns[part.column].name));
        let same: Vec<_> =
            columns.into_iter().chain(own).map(|column| format!("b.{column} <=> a.{column}")).collect();
        joins.push(format!(" STRAIGHT_JOIN {name} b FORCE INDEX ({index}) ON {}", same.join(" AND ")));
    }
    let from = format!("{name} a FORCE INDEX ({})", identifier(&table.key.name));
    let mut queries = Vec::new();
    for keys in keys.chunks(ROWS_PER_QUERY) {
        let rows = condition_by(table, &table.key, "a.", &literals_of_keys(table, keys)?);
        queries.extend(
            joins.iter().map(|join| format!("SELECT 1 FROM {from}{join} WHERE {rows} {lock} SKIP LOCKED")),
        );
    }
    Some(queries)
}

/// An index other than the primary key. All names are quoted.
struct SecondaryIndex {
    name: String,
    columns: Vec<String>,
}

/// The index that a line of SHOW CREATE TABLE defines, if rows can be looked up in it.
fn secondary_index(line: &str) -> Option<SecondaryIndex> {
    let definition = line.strip_prefix("  KEY ").or_else(|| line.strip_prefix("  UNIQUE KEY "))?;
    // `((` and `,(` begin an expression in the index. The other marks show an index in which rows cannot be looked up.
    if ["((", ",(", "INVISIBLE", " IGNORED", "USING HASH"].iter().any(|mark| line.contains(mark)) {
        return None;
    }
    let all = tokens(definition.as_bytes(), SqlMode::default()).ok()?;
    let mut names = all
        .iter()
        .filter(|token| token.kind == Kind::Quoted)
        .map(|token| definition[token.start..token.end].to_owned());
    let name = names.next()?;
    Some(SecondaryIndex { name, columns: names.collect() })
}

/// `WHERE` of a row by its key, for reverse SQL.
pub(crate) fn where_key(table: &Table, key: &[Datum]) -> Option<String> {
    let literals = literals(table, key)?;
    Some(condition(table, &[literals]))
}

/// The condition that a row has one of these row keys, given as literals.
pub(super) fn condition(table: &Table, keys: &[Vec<String>]) -> String {
    condition_by(table, &table.key, "", keys)
}

/// Decodes one row of an image query. None if it does not have the expected columns.
pub fn decode(table: &Table, mut values: Vec<Option<Datum>>) -> Option<Captured> {
    if values.len() != table.columns.len() + key::weight_count(table) {
        return None;
    }
    let weights = values.split_off(table.columns.len());
    key::canonical_keys(table, Row(values), &weights)
}

/// The key values of captured rows, for reading them again.
pub fn keys_of<'r>(table: &Table, rows: impl IntoIterator<Item = &'r Captured>) -> Vec<Vec<Datum>> {
    rows.into_iter().map(|captured| table.key_of(&captured.row)).collect()
}
