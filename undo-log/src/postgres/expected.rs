//! The rows that a write or locking read is expected to lock, before it runs. This is a prediction: it may miss rows.

use super::{
    analyze::{Class, Columns, Tokens, Verb, Write, sent},
    folds::Folds,
    fragment::{Fragment, MarkerValue},
    index_values::KeyParts,
    layout::Layout,
    lexer::tokens,
    locking::Locking,
};
use crate::{
    table::{ColumnKind, GivenKeys, Intent, Key, KeyPart, Row, Table},
    token::{Kind, LISTED, Token},
};
use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

/// The most combinations of listed values.
const MAX_COMBINATIONS: usize = 1000;
/// Parts of the names of built-in functions that must not run twice, or would not give the same rows.
const VOLATILE: [&str; 7] = ["advisory", "nextval", "pg_sleep", "random", "set_config", "setseed", "setval"];

/// A longer string is not read as a key.
const MAX_STRING: usize = 1024;

/// A value that is not NULL, as the client sent it.
pub struct Argument<'a> {
    /// The OID of its declared type, or 0.
    pub kind: u32,
    /// It is in binary format.
    pub binary: bool,
    /// Its bytes.
    pub value: Cow<'a, [u8]>,
}

impl<'a> Argument<'a> {
    /// The value of a number or plain string. `None` for any other operand.
    pub fn of_literal(operand: MarkerValue<'a>) -> Option<Self> {
        let value = match operand {
            MarkerValue::Number(written) => Cow::Borrowed(written.as_bytes()),
            MarkerValue::String(written) if written.len() > MAX_STRING || written.contains('\\') => {
                return None;
            }
            MarkerValue::String(written) => match written.strip_prefix('\'')?.strip_suffix('\'')? {
                inner if inner.contains('\'') => Cow::Owned(inner.replace("''", "'").into_bytes()),
                inner => Cow::Borrowed(inner.as_bytes()),
            },
            MarkerValue::Null | MarkerValue::Parameter(_) => return None,
        };
        Some(Self { kind: 0, binary: false, value })
    }
}

/// Gives the value for a marker, by its index.
type Arguments<'f, 'a> = &'f dyn Fn(usize) -> Option<Argument<'a>>;

#[derive(Debug, Clone, PartialEq, Eq)]
enum Constant {
    /// The content of a literal that the template has kept.
    Literal(Vec<u8>),
    Marker(usize),
}

/// Which of a statement's values make which keys of one table.
#[derive(Debug, PartialEq, Eq)]
pub struct KeySources {
    intent: Intent,
    /// The keys whose values the WHERE clause lists.
    matched: Vec<MatchedKey>,
    /// For each inserted row, or for the SET list: the key columns to which it gives a constant.
    assigned: Vec<Vec<(usize, Constant)>>,
}

#[derive(Debug, PartialEq, Eq)]
struct MatchedKey {
    /// Its position in [`own_keys`].
    key: usize,
    /// The values that the clause allows for each of its parts.
    alternatives: Vec<Vec<Constant>>,
}

/// For `INSERT … SELECT`: the query for the values that it gives to key columns.
#[derive(Debug, PartialEq, Eq)]
pub struct SourceQuery {
    /// The query.
    pub query: Fragment,
    /// The table's column for each column of the result.
    columns: Vec<usize>,
}

/// What the text of a statement says of its rows.
#[derive(Debug, PartialEq, Eq)]
pub struct ExpectedRows {
    /// What happens to the rows.
    pub intent: Intent,
    /// The values that the WHERE clause allows for a column.
    conditions: BTreeMap<String, Vec<Constant>>,
    /// The columns of `values`. Empty for an INSERT without a column list.
    columns: Vec<String>,
    /// The inserted rows, or the assignments of an UPDATE.
    values: Vec<Vec<Option<Constant>>>,
    class: Class,
    standard: bool,
}

impl ExpectedRows {
    /// `None` for a statement that waits for no rows, or whose tables are unknown.
    pub fn of(sql: &str, standard: bool, class: &Class) -> Option<Self> {
        let intent = match class {
            Class::Write(write) => match write.verb {
                Verb::Insert => Intent::Insert,
                Verb::Update => Intent::Update,
                Verb::Delete => Intent::Delete,
            },
            Class::Locking(Some(locking)) if locking.skips => return None,
            Class::Locking(Some(locking)) if locking.exclusive => Intent::Update,
            Class::Locking(Some(_)) => Intent::Share,
            _ => return None,
        };
        let all = statement_tokens(sql, standard)?;
        let words = Tokens { sql: sql.as_bytes(), tokens: &all };
        let (reference, values) = match class {
            Class::Write(write) if write.verb == Verb::Insert => (None, words.inserted(write)),
            Class::Write(write) => (Some(&write.reference), words.assignments()),
            Class::Locking(Some(Locking { tables, derived: None, .. })) if tables.len() == 1 => {
                (Some(&tables[0].1), None)
            }
            _ => (None, None),
        };
        let conditions =
            reference.filter(|_| all.len() < LISTED).and_then(|reference| words.column_conditions(reference));
        let mut conditions: BTreeMap<_, _> =
            conditions.into_iter().flatten().filter_map(|range| words.alternatives(range)).collect();
        // A limit may spare most of the listed rows.
        conditions.retain(|_, values| values.len() == 1 || !(words.has("LIMIT") || words.has("FETCH")));
        let (columns, values) = values.unwrap_or_default();
        Some(Self { intent, conditions, columns, values, class: class.clone(), standard })
    }

    /// Whether it is a locking read with NOWAIT.
    pub fn is_nowait(&self) -> bool {
        matches!(&self.class, Class::Locking(Some(locking)) if !locking.waits)
    }

    /// Whether it is a locking read.
    pub fn is_read(&self) -> bool {
        matches!(self.class, Class::Locking(_))
    }

    /// The query of an `INSERT … SELECT`. `None` if its values complete no unique key, or if it cannot run twice.
    pub fn source_query(&self, sql: &str, table: &Table) -> Option<SourceQuery> {
        let Class::Write(write @ Write { verb: Verb::Insert, values: false, .. }) = &self.class else {
            return None;
        };
        let names = if self.columns.is_empty() { &table.insert_order } else { &self.columns };
        let place = |part: &KeyPart| names.iter().position(|name| *name == table.columns[part.column].name);
        let keys = std::iter::once(&table.key).chain(&table.uniques);
        let places: BTreeSet<usize> = keys
            .filter_map(|key| key.parts.iter().map(place).collect::<Option<Vec<_>>>())
            .flatten()
            .collect();
        let all = statement_tokens(sql, self.standard)?;
        let words = Tokens { sql: sql.as_bytes(), tokens: &all };
        let target = all.iter().position(|token| token.span() == write.reference)?;
        let start = words.next_clause(target, &["SELECT", "WITH"]);
        let ends =
            |at: &usize| words.is(*at, "RETURNING") || words.is(*at, "ON") && words.is(at + 1, "CONFLICT");
        let end = words.top_level(start..all.len()).find(ends).unwrap_or(all.len());
        let insert = words.next_clause(0, &["INSERT"]);
        let is_repeatable = |at: usize| words.may_run_twice(at) && !words.is_locking_clause(at);
        if start >= end || !(0..insert).chain(start..end).all(is_repeatable) {
            return None;
        }
        let list = |places: &mut dyn Iterator<Item = usize>| {
            Vec::from_iter(places.map(|at| format!("c{at}"))).join(", ")
        };
        let query = format!(
            "{} SELECT {} FROM ({}) s ({})",
            &sql[..all[insert].start],
            list(&mut places.iter().copied()),
            &sql[all[start].start..all[end - 1].end],
            list(&mut (0..=*places.last()?)),
        );
        Some(SourceQuery {
            query: Fragment::of(&query, &statement_tokens(&query, self.standard)?)?,
            columns: places.into_iter().map(|at| table.column(&names[at])).collect::<Option<_>>()?,
        })
    }

    /// Works out which of its values make which keys of this table.
    pub fn key_sources(&self, table: &Table, layout: &Layout) -> KeySources {
        let mut matched = Vec::new();
        for (position, key) in own_keys(table).enumerate() {
            let allowed = |part: &KeyPart| self.conditions.get(&table.columns[part.column].name).cloned();
            let Some(alternatives) = key.parts.iter().map(allowed).collect::<Option<Vec<_>>>() else {
                continue;
            };
            let combinations =
                alternatives.iter().fold(1_usize, |all, values| all.saturating_mul(values.len()));
            if !key.parts.is_empty() && combinations <= MAX_COMBINATIONS {
                matched.push(MatchedKey { key: position, alternatives });
            }
        }

        let names = if self.columns.is_empty() { &table.insert_order } else { &self.columns };
        let place = |column: usize| {
            Some((column, names.iter().position(|name| *name == table.columns[column].name)?))
        };
        let places = Vec::from_iter(layout.key_columns(table).into_iter().filter_map(place));
        let constants = |values: &Vec<Option<Constant>>| {
            Vec::from_iter(
                places.iter().filter_map(|(column, at)| Some((*column, values.get(*at)?.clone()?))),
            )
        };
        let assigned = self.values.iter().map(constants).filter(|row| !row.is_empty()).collect();
        KeySources { intent: self.intent, matched, assigned }
    }

    /// The query for the rows that match, which waits for no row lock. It ends with the columns of [`Locking::rewrite`]. `None`
    /// if the condition cannot be evaluated twice.
    pub fn query(&self, sql: &str, keys: &[Option<KeyParts<'_>>]) -> Option<Fragment> {
        let select = match &self.class {
            Class::Locking(Some(locking)) => {
                locking.rewrite(sql, Columns::default(), keys).apply_to_template(sql)
            }
            Class::Write(write) => {
                Tokens { sql: sql.as_bytes(), tokens: &statement_tokens(sql, self.standard)? }.as_select(
                    sql,
                    write,
                    keys.first()?.as_ref(),
                )?
            }
            _ => return None,
        };
        let original = statement_tokens(sql, self.standard)?;
        let original = Tokens { sql: sql.as_bytes(), tokens: &original };
        if !original.is_repeatable(&self.class) {
            return None;
        }
        let all = statement_tokens(&select, self.standard)?;
        let unlocked = Tokens { sql: select.as_bytes(), tokens: &all }.without_waits(&select);
        Fragment::of(&unlocked, &statement_tokens(&unlocked, self.standard)?)
    }
}

/// The row key, unless the whole row serves as one, and the other unique keys.
fn own_keys(table: &Table) -> impl Iterator<Item = &Key> {
    Some(&table.key).filter(|_| !table.is_keyless()).into_iter().chain(&table.uniques)
}

impl KeySources {
    /// The keys of the rows that a [`SourceQuery`] has returned, in text format.
    pub fn of_selected(source: &SourceQuery, rows: Vec<Vec<Option<Vec<u8>>>>) -> Self {
        let constants = |row: Vec<Option<Vec<u8>>>| {
            let values = source.columns.iter().zip(row);
            values.filter_map(|(column, value)| Some((*column, Constant::Literal(value?)))).collect()
        };
        Self {
            intent: Intent::Insert,
            matched: Vec::new(),
            assigned: rows.into_iter().map(constants).collect(),
        }
    }

    /// The keys that consist of integers, strings and UUIDs in one run of the statement, and whether they name all rows that it
    /// can match.
    pub fn given_keys(
        &self,
        table: &Table,
        layout: &Layout,
        arguments: Arguments<'_, '_>,
    ) -> (GivenKeys, bool) {
        let canonical = |key: &Key, row: &Row, across| {
            let is_given = !key.parts.is_empty() && key.parts.iter().all(|part| row.0[part.column].is_some());
            is_given.then(|| layout.canonical(table, key, row, &Folds::default(), across))?
        };
        let mut given = GivenKeys::default();
        let mut complete = self.intent == Intent::Insert;

        // The keys of the rows that the statement finds.
        for matched in &self.matched {
            let Some(key) = own_keys(table).nth(matched.key) else { continue };
            for row in matched.rows(table, key, arguments).unwrap_or_default() {
                let Some(value) = canonical(key, &row, false) else { continue };
                given.own.push(value);
                complete |= std::ptr::eq(key, &table.key);
                given.names_rows = true;
                if self.intent == Intent::Delete {
                    given.own.extend(table.referenced.iter().filter_map(|key| canonical(key, &row, true)));
                }
            }
        }

        // The keys that it gives to rows, and those of the parents that they will reference.
        for constants in &self.assigned {
            let mut row = Row(vec![None; table.columns.len()]);
            for (column, constant) in constants {
                row.0[*column] = constant.binary(&table.columns[*column].kind, arguments);
            }
            given.own.extend(own_keys(table).filter_map(|key| canonical(key, &row, false)));
            for parent in &table.parents {
                given
                    .parents
                    .extend(canonical(&parent.key, &row, true).map(|key| (parent.table.clone(), key)));
            }
        }
        (given, complete)
    }
}

impl MatchedKey {
    /// All values of the key that the WHERE clause allows, each in a row of its own.
    fn rows(&self, table: &Table, key: &Key, arguments: Arguments<'_, '_>) -> Option<Vec<Row>> {
        let combinations: usize = self.alternatives.iter().map(Vec::len).product();
        let mut rows = Vec::with_capacity(combinations);
        for mut combination in 0..combinations {
            let mut row = Row(vec![None; table.columns.len()]);
            for (part, values) in key.parts.iter().zip(&self.alternatives) {
                let value = &values[combination % values.len()];
                row.0[part.column] = Some(value.binary(&table.columns[part.column].kind, arguments)?);
                combination /= values.len();
            }
            rows.push(row);
        }
        Some(rows)
    }
}

fn statement_tokens(sql: &str, standard: bool) -> Option<Vec<Token>> {
    let mut all = tokens(sql.as_bytes(), standard).ok()?;
    all.retain(|token| !token.is_punct(sql.as_bytes(), b';'));
    Some(all)
}

impl Constant {
    /// The value in the binary format of a column's type.
    fn binary(&self, kind: &ColumnKind, arguments: Arguments<'_, '_>) -> Option<Vec<u8>> {
        let ColumnKind::Postgres(name) = kind else { return None };
        let Argument { kind, binary, value } = match self {
            Self::Literal(text) => Argument { kind: 0, binary: false, value: Cow::Borrowed(text) },
            Self::Marker(at) => arguments(*at)?,
        };
        let text = || std::str::from_utf8(&value).ok().map(str::trim);
        let integer = || match (binary, kind, value.len()) {
            (false, ..) => text()?.parse().ok(),
            (true, 0 | 21, 2) | (true, 0 | 23, 4) | (true, 0 | 20, 8) => Some(
                value[1..]
                    .iter()
                    .fold(i64::from(value[0].cast_signed()), |sum, byte| sum << 8 | i64::from(*byte)),
            ),
            (true, ..) => None,
        };
        Some(match name.strip_prefix("pg_catalog.")? {
            "int2" => i16::try_from(integer()?).ok()?.to_be_bytes().into(),
            "int4" => i32::try_from(integer()?).ok()?.to_be_bytes().into(),
            "int8" => integer()?.to_be_bytes().into(),
            "uuid" if !binary || value.len() != 16 => {
                u128::from_str_radix(&text()?.replace('-', ""), 16).ok()?.to_be_bytes().into()
            }
            "uuid" | "text" | "varchar" | "bpchar" => value.into_owned(),
            _ => return None,
        })
    }
}

type Values = (Vec<String>, Vec<Vec<Option<Constant>>>);

impl Tokens<'_> {
    /// The first top-level token from `start` on that is one of these words, or the end.
    fn next_clause(&self, start: usize, words: &[&str]) -> usize {
        let opens = |at: &usize| {
            words.iter().any(|word| self.is(*at, word)) && (*at == 0 || !self.is(at - 1, "DISTINCT"))
        };
        self.top_level(start..self.tokens.len()).find(opens).unwrap_or(self.tokens.len())
    }

    /// A number, plain string or parameter, perhaps in parentheses and with a cast.
    fn constant(&self, range: Range<usize>) -> Option<Constant> {
        let mut rest = range.clone().skip_while(|at| self.is_punct(*at, b'(')).peekable();
        let sign = if rest.next_if(|at| self.is_punct(*at, b'-')).is_some() { "-" } else { "" };
        let token = self.tokens.get(rest.next()?)?;
        let is_cast =
            |at: usize| self.is_punct(at, b':') || self.is_punct(at, b')') || self.name(at).is_some();
        if !rest.all(is_cast) || !self.is_constant(range) {
            return None;
        }
        let text = std::str::from_utf8(token.text(self.sql)).ok()?;
        match token.kind {
            Kind::Number => Some(Constant::Literal(format!("{sign}{text}").into_bytes())),
            _ if !sign.is_empty() => None,
            Kind::Param => Some(Constant::Marker(text[1..].parse::<usize>().ok()?.checked_sub(1)?)),
            Kind::String => {
                Some(Constant::Literal(Argument::of_literal(MarkerValue::String(text))?.value.into_owned()))
            }
            Kind::Word | Kind::Quoted | Kind::Variable | Kind::Punct => None,
        }
    }

    /// Reads `column = constant` or `column IN (constants)`.
    fn alternatives(&self, range: Range<usize>) -> Option<(String, Vec<Constant>)> {
        let (at, rest) = (range.start, range.start + 2..range.end);
        let values = if self.is_punct(at + 1, b'=') {
            vec![rest]
        } else {
            self.tuple(rest).filter(|_| self.is(at + 1, "IN"))?
        };
        Some((self.name(at)?, values.into_iter().map(|value| self.constant(value)).collect::<Option<_>>()?))
    }

    fn inserted(&self, write: &Write) -> Option<Values> {
        let at = self.tokens.iter().position(|token| token.span() == write.reference)? + 1;
        let columns =
            self.enclosed(at).map_or(Some(Vec::new()), |inside| self.column_list(at..inside.end + 1))?;
        let first = self.next_clause(at, &["VALUES"]) + 1;
        let rows = self
            .separated(first..self.next_clause(first, &["ON", "RETURNING"]), |at| self.is_punct(at, b','));
        let values = |row| Some(self.tuple(row)?.into_iter().map(|value| self.constant(value)).collect());
        Some((columns, rows.into_iter().filter_map(values).collect()))
    }

    fn set_list(&self) -> Range<usize> {
        let set = self.next_clause(0, &["SET"]);
        set..self.next_clause(set, &["FROM", "WHERE", "RETURNING"])
    }

    fn assignments(&self) -> Option<Values> {
        let list = self.set_list();
        let all = self.separated(list.start + 1..list.end, |at| self.is_punct(at, b','));
        let (columns, values): (Vec<_>, _) = all
            .into_iter()
            .filter_map(|one| self.alternatives(one))
            .map(|(name, mut values)| (name, values.pop()))
            .unzip();
        (!columns.is_empty()).then(|| (columns, vec![values]))
    }

    /// Whether all but the SET and RETURNING lists can be evaluated twice.
    fn is_repeatable(&self, class: &Class) -> bool {
        let (set, end) = match class {
            Class::Write(_) => (self.set_list(), self.next_clause(0, &["RETURNING"])),
            _ => (0..0, self.tokens.len()),
        };
        (0..end).all(|at| set.contains(&at) || self.may_run_twice(at))
    }

    /// False for the call of a function with effects or varying results, and for WHERE CURRENT OF.
    pub(super) fn may_run_twice(&self, at: usize) -> bool {
        let is_volatile = |name: String| VOLATILE.iter().any(|part| name.contains(part));
        match self.is_punct(at + 1, b'(') {
            true => !self.is_unknown(at) && !self.name(at).is_some_and(is_volatile),
            false => !(self.is(at, "CURRENT") && self.is(at + 1, "OF")),
        }
    }

    /// An UPDATE or DELETE as a query.
    fn as_select(&self, sql: &str, write: &Write, keys: Option<&KeyParts<'_>>) -> Option<String> {
        let start = |at: usize| self.tokens.get(at).map_or(write.end, |token| token.start);
        let verb = self.next_clause(0, &["UPDATE", "DELETE"]);
        let table = verb + 1 + usize::from(write.verb == Verb::Delete);
        let (table_end, end) = (
            self.next_clause(table, &["SET", "USING", "WHERE", "RETURNING"]),
            self.next_clause(table, &["RETURNING"]),
        );
        let rest = if write.verb == Verb::Update { self.set_list().end } else { table_end };
        let joins = self.is(rest, "FROM") || self.is(rest, "USING");
        let (with, target) = (&sql[..start(verb)], sql.get(start(table)..start(table_end))?);
        let rest = sql.get(start(rest + usize::from(joins))..start(end))?;
        let (row, comma) = (sent(&sql[write.reference.clone()], keys), if joins { "," } else { "" });
        Some(format!("{with} SELECT {row}, '' FROM {target}{comma} {rest}"))
    }

    /// The text without its locking clauses. Those with SKIP LOCKED stay, because they choose the rows.
    fn without_waits(&self, sql: &str) -> String {
        let (mut text, mut copied) = (String::new(), 0);
        for at in (0..self.tokens.len()).filter(|at| self.is_locking_clause(*at)) {
            let ends = |at: usize| ["LIMIT", "OFFSET", "FETCH", "FOR"].iter().any(|word| self.is(at, word));
            let last =
                self.top_level(at + 1..self.tokens.len()).take_while(|at| !ends(*at)).last().unwrap_or(at);
            if !self.is(last, "LOCKED")
                && let Some(before) = sql.get(copied..self.tokens[at].start)
            {
                text += before;
                copied = self.tokens[last].end;
            }
        }
        text + &sql[copied..]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        postgres::{Values, classify},
        template::Lexed,
    };

    #[test]
    fn the_query_has_the_statements_condition_and_waits_for_no_row() {
        for (sql, expected) in [
            ("UPDATE t SET v = f($1) WHERE s = $2 RETURNING v;", Some("t WHERE s = $1")),
            (
                "UPDATE ONLY t x SET v = a IS DISTINCT FROM b FROM u WHERE x.a = u.a",
                Some("ONLY t x , u WHERE x.a = u.a"),
            ),
            ("DELETE FROM t USING u WHERE t.a = u.a", Some("t , u WHERE t.a = u.a")),
            ("DELETE FROM t", Some("t")),
            ("SELECT v FROM t ORDER BY v FOR UPDATE OF t LIMIT 1", Some("t ORDER BY v LIMIT 1")),
            (
                "DELETE FROM t WHERE a = (SELECT a FROM t FOR UPDATE SKIP LOCKED)",
                Some("t WHERE a = (SELECT a FROM t FOR UPDATE SKIP LOCKED)"),
            ),
            ("DELETE FROM t WHERE a = nextval('s')", None),
            ("DELETE FROM t WHERE f(a)", None),
            ("DELETE FROM t WHERE CURRENT OF c", None),
        ] {
            let query =
                ExpectedRows::of(sql, true, &classify(sql.as_bytes(), true)).unwrap().query(sql, &[None]);
            let values = Values { text: sql, lexed: &Lexed::default() };
            let from = query.and_then(|query| query.filled(values)).map(|query| {
                query
                    .sql
                    .split_whitespace()
                    .skip_while(|word| *word != "FROM")
                    .skip(1)
                    .collect::<Vec<_>>()
                    .join(" ")
            });
            assert_eq!(from.as_deref(), expected, "{sql}");
        }
    }
}
