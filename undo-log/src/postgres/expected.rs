//! The rows that a write or locking read is expected to lock, before it runs. This is a prediction: it may miss rows.

use super::{
    analyze::{Class, Columns, Tokens, Verb, Write, sent},
    folds::Folds,
    fragment::{Fragment, MarkerValue},
    index_values::KeyParts,
    layout::{Layout, quote},
    lexer::tokens,
    locking::Locking,
    proposed::{Evaluated, ProposedRows, Source, TableKeys},
};
use crate::{
    table::{ColumnDefault, ColumnKind, Datum, Derived, GivenKeys, Intent, Key, KeyPart, Row, Table},
    token::{Kind, LISTED, Token},
};
use std::{borrow::Cow, collections::BTreeMap, ops::Range};

/// The most combinations of listed values.
const MAX_COMBINATIONS: usize = 1000;
/// Parts of the names of built-in functions that must not run twice, or would not give the same rows.
const VOLATILE: [&str; 7] = ["advisory", "nextval", "pg_sleep", "random", "set_config", "setseed", "setval"];

/// The words of the casts that keep an integer, a string or a UUID as it is.
const PLAIN_CASTS: &str =
    "smallint int integer bigint int2 int4 int8 numeric uuid text varchar varying bpchar";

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
pub(super) type Arguments<'f, 'a> = &'f dyn Fn(usize) -> Option<Argument<'a>>;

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

    /// The rows that a write will store, if the server must compute some of their unique keys. `None` too if that would repeat
    /// something that cannot run twice.
    pub fn proposed_rows(&self, sql: &str, keys: &TableKeys<'_>) -> Option<ProposedRows> {
        let Class::Write(write) = &self.class else { return None };
        let all = statement_tokens(sql, self.standard)?;
        let words = Tokens { sql: sql.as_bytes(), tokens: &all };
        match write.verb {
            Verb::Insert => self.inserted_rows(&words, sql, write, keys),
            Verb::Update => self.updated_rows(&words, sql, write, keys),
            Verb::Delete => None,
        }
    }

    fn inserted_rows(
        &self,
        words: &Tokens<'_>,
        sql: &str,
        write: &Write,
        keys: &TableKeys<'_>,
    ) -> Option<ProposedRows> {
        let table = keys.table;
        let names = if self.columns.is_empty() { &table.insert_order } else { &self.columns };
        let is_written = |column: usize| names.contains(&table.columns[column].name);
        if !self.needs_server(keys, is_written) {
            return None;
        }

        // Find the tokens between the column list and ON CONFLICT or RETURNING.
        let all = words.tokens;
        let after_table = all.iter().position(|token| token.span() == write.reference)? + 1;
        let has_list = !self.columns.is_empty();
        let start = words.enclosed(after_table).filter(|_| has_list).map_or(after_table, |list| list.end + 1);
        let ends =
            |at: &usize| words.is(*at, "RETURNING") || words.is(*at, "ON") && words.is(at + 1, "CONFLICT");
        let end = words.top_level(start..all.len()).find(ends).unwrap_or(all.len());
        if let Some(source) = words.listed_rows(sql, start..end, Evaluated::BuiltIns) {
            return Some(ProposedRows { columns: self.columns.clone(), source });
        }

        // Otherwise a query computes the rows.
        let start = words.next_clause(after_table, &["SELECT", "WITH"]);
        let insert = words.next_clause(0, &["INSERT"]);
        let is_repeatable = |at: usize| words.may_run_twice(at) && !words.is_locking_clause(at);
        if start >= end || !(0..insert).chain(start..end).all(is_repeatable) {
            return None;
        }
        let type_at = |place: usize| Some(keys.type_of(keys.column_named(names.get(place)?)?));
        let source = words.with_typed_values(sql, start..end, type_at);
        let query = format!("{} SELECT * FROM ({source}) s", &sql[..all[insert].start]);
        Some(ProposedRows { columns: self.columns.clone(), source: Source::Query(self.fragment(&query)?) })
    }

    fn updated_rows(
        &self,
        words: &Tokens<'_>,
        sql: &str,
        write: &Write,
        keys: &TableKeys<'_>,
    ) -> Option<ProposedRows> {
        let table = keys.table;
        let is_written = |column: usize| write.assigned.contains(&table.columns[column].name);
        if !self.needs_server(keys, is_written) {
            return None;
        }
        let list = words.set_list();
        let assignments = words.separated(list.start + 1..list.end, |at| words.is_punct(at, b','));
        let mut columns = Vec::new();
        let mut values = Vec::new();
        for column in keys.columns() {
            let name = &table.columns[column].name;
            columns.push(name.clone());
            if !is_written(column) {
                values.push(format!("{}.{}", &sql[write.reference.clone()], quote(name)));
                continue;
            }
            let assigns_it = |one: &&Range<usize>| {
                words.name(one.start).as_ref() == Some(name) && words.is_punct(one.start + 1, b'=')
            };
            let assignment = assignments.iter().find(assigns_it)?;
            let value = assignment.start + 2..assignment.end;
            if value.is_empty()
                || words.is(value.start, "DEFAULT")
                || !value.clone().all(|at| words.may_run_twice(at))
            {
                return None;
            }
            let text = &sql[words.tokens[value.start].start..words.tokens[value.end - 1].end];
            values.push(format!("({text})::{}", keys.type_of(column)));
        }
        Some(ProposedRows { columns, source: Source::Query(self.select(sql, &values.join(", "))?) })
    }

    /// Whether a write to these columns may give a row a unique value that [`KeySources`] cannot compute.
    fn needs_server(&self, keys: &TableKeys<'_>, is_written: impl Fn(usize) -> bool) -> bool {
        let table = keys.table;
        let names = if self.columns.is_empty() { &table.insert_order } else { &self.columns };
        let is_given = |column: usize| {
            let place = names.iter().position(|name| *name == table.columns[column].name);
            let has_constant =
                |row: &Vec<Option<Constant>>| place.and_then(|at| row.get(at)).is_some_and(Option::is_some);
            !self.values.is_empty()
                && self.values.iter().all(has_constant)
                && Constant::has_binary_form(&table.columns[column].kind)
        };
        let needs_plain = |key: &Key| {
            let columns = || key.parts.iter().map(|part| part.column);
            // A key with a generated number is new.
            let has_generated = self.intent == Intent::Insert
                && columns().any(|column| {
                    !is_written(column)
                        && matches!(keys.defaults.get(column), Some(Some(ColumnDefault::Expression(_))))
                });
            !has_generated && columns().any(&is_written) && !columns().all(is_given)
        };
        let derived = keys.derived().flat_map(Derived::names).filter_map(|name| keys.column_named(name));
        own_keys(table).any(needs_plain) || derived.chain(keys.inputs()).any(&is_written)
    }

    /// For an UPDATE or DELETE: the query for all columns of the rows that it would match now.
    pub fn matching_rows(&self, sql: &str) -> Option<Fragment> {
        let Class::Write(write @ Write { verb: Verb::Update | Verb::Delete, .. }) = &self.class else {
            return None;
        };
        self.select(sql, &format!("{}.*", &sql[write.reference.clone()]))
    }

    /// An UPDATE or DELETE as a query for this select list, which waits for no row lock.
    fn select(&self, sql: &str, list: &str) -> Option<Fragment> {
        let Class::Write(write) = &self.class else { return None };
        let all = statement_tokens(sql, self.standard)?;
        self.unlocked(sql, &Tokens { sql: sql.as_bytes(), tokens: &all }.as_select(sql, write, list)?)
    }

    /// A query with the statement's condition, without its locking clauses. `None` if the condition cannot be evaluated twice.
    fn unlocked(&self, sql: &str, select: &str) -> Option<Fragment> {
        let original = statement_tokens(sql, self.standard)?;
        let original = Tokens { sql: sql.as_bytes(), tokens: &original };
        if !original.is_repeatable(&self.class) {
            return None;
        }
        let all = statement_tokens(select, self.standard)?;
        self.fragment(&Tokens { sql: select.as_bytes(), tokens: &all }.without_waits(select))
    }

    fn fragment(&self, query: &str) -> Option<Fragment> {
        Fragment::of(query, &statement_tokens(query, self.standard)?)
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
        match &self.class {
            Class::Locking(Some(locking)) => {
                self.unlocked(sql, &locking.rewrite(sql, Columns::default(), keys).apply_to_template(sql))
            }
            Class::Write(write) => self
                .select(sql, &format!("{}, ''", sent(&sql[write.reference.clone()], keys.first()?.as_ref()))),
            _ => None,
        }
    }
}

/// The row key, unless the whole row serves as one, and the other unique keys.
fn own_keys(table: &Table) -> impl Iterator<Item = &Key> {
    Some(&table.key).filter(|_| !table.is_keyless()).into_iter().chain(&table.uniques)
}

impl KeySources {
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
            let mut row = Row::of_nulls(table);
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
            let mut row = Row::of_nulls(table);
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
    /// Whether [`Self::binary`] knows this type.
    fn has_binary_form(kind: &ColumnKind) -> bool {
        let ColumnKind::Postgres(name) = kind else { return false };
        matches!(
            name.strip_prefix("pg_catalog."),
            Some("int2" | "int4" | "int8" | "uuid" | "text" | "varchar" | "bpchar")
        )
    }

    /// The value in the binary format of a column's type.
    fn binary(&self, kind: &ColumnKind, arguments: Arguments<'_, '_>) -> Option<Datum> {
        let ColumnKind::Postgres(name) = kind else { return None };
        let argument = match self {
            Self::Literal(text) => Argument { kind: 0, binary: false, value: Cow::Borrowed(text) },
            Self::Marker(at) => arguments(*at)?,
        };
        argument.into_binary(name.strip_prefix("pg_catalog.")?)
    }
}

impl Argument<'_> {
    /// The value in the binary format of the built-in type with this name.
    pub(super) fn into_binary(self, name: &str) -> Option<Datum> {
        let Self { kind, binary, value } = self;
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
        Some(match name {
            "int2" => i16::try_from(integer()?).ok()?.to_be_bytes().into(),
            "int4" => i32::try_from(integer()?).ok()?.to_be_bytes().into(),
            "int8" => integer()?.to_be_bytes().into(),
            "uuid" if !binary || value.len() != 16 => {
                u128::from_str_radix(&text()?.replace('-', ""), 16).ok()?.to_be_bytes().into()
            }
            "uuid" | "text" | "varchar" | "bpchar" => value.as_ref().into(),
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
        // A cast to another type may change the value.
        let is_cast = |at: usize| {
            self.is_punct(at, b':')
                || self.is_punct(at, b')')
                || self.is(at, "CHARACTER") && self.is(at + 1, "VARYING")
                || self.name(at).is_some_and(|name| PLAIN_CASTS.split(' ').any(|plain| plain == name))
        };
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
    fn as_select(&self, sql: &str, write: &Write, list: &str) -> Option<String> {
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
        let comma = if joins { "," } else { "" };
        Some(format!("{with} SELECT {list} FROM {target}{comma} {rest}"))
    }

    /// The text of the query of an INSERT, with a cast for each bare value in its select list. The INSERT would give that value its
    /// column's type, but in a subquery it would be text.
    fn with_typed_values<'t>(
        &self,
        sql: &str,
        query: Range<usize>,
        type_at: impl Fn(usize) -> Option<&'t str>,
    ) -> String {
        let mut text = String::new();
        let mut copied = self.tokens[query.start].start;
        if self.is(query.start, "SELECT") {
            let end = self
                .next_clause(query.start, &["FROM", "WHERE", "UNION", "EXCEPT", "INTERSECT"])
                .min(query.end);
            let items = self.separated(query.start + 1..end, |at| self.is_punct(at, b','));
            // After a star, the positions are unknown.
            let before_star = items.into_iter().take_while(|item| !self.is_punct(item.end - 1, b'*'));
            for (place, item) in before_star.enumerate() {
                // An alias, as in `1 AS n`, cannot stand inside the cast.
                if item.len() <= 2
                    && self.is_constant(item.clone())
                    && let Some(kind) = type_at(place)
                {
                    let value = self.tokens[item.start].start..self.tokens[item.end - 1].end;
                    text += &format!("{}({})::{kind}", &sql[copied..value.start], &sql[value.clone()]);
                    copied = value.end;
                }
            }
        }
        text + &sql[copied..self.tokens[query.end - 1].end]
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
