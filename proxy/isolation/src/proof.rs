//! The two proofs that an undecided change cannot affect a statement.
//!
//! 1. **Columns.** The change is an update of columns that the statement does not mention.
//! 2. **Values.** The statement's condition on that table is false for the row's images.
//!
//! Without a proof, a write or locking read waits for the change's decision. A plain read waits only briefly, and is then usually
//! answered from [before images](crate::before_images).
//!
//! The proxy evaluates the condition itself, since an image on the server would lack its column's type, collation and time zone. So
//! only the comparisons that it can repeat exactly count. Every other part of the condition may be true.
//!
//! | column | comparisons with constants of its own kind |
//! |---|---|
//! | Integer or boolean | `=`, `<>`, `<`, `<=`, `>`, `>=`, BETWEEN, IN, `= ANY`, IS NULL |
//! | UUID or binary string | `=`, IN, `= ANY` |
//! | PostgreSQL's text under a deterministic collation | The same. Trailing spaces are ignored. |
//! | MySQL's text under one of the [`PLAIN_COLLATIONS`] | `=` and IN, if both sides are printable ASCII. Case and trailing spaces are ignored. |
//! | Date, DATETIME or DECIMAL in a unique key | `=`, IN |
//! | PostgreSQL's `numeric`, `timestamp` and `timestamptz` | `=`, IN |
//!
//! For example, a branch has changed the note of order 7. That cannot affect `SELECT total FROM orders` by the first proof, or
//! `SELECT * FROM orders WHERE id = 8` by the second. A change is *undecided* while its global transaction may still roll back.
//! An `Effect` is one row's before and after image, and a `Shape` is its table's columns as the undo record has them.
//!
//! A `Predicate` is the condition as the parser has read it, with column names and the text of its operands. `Binder` turns it
//! into a `Tree`, with column indexes and the values of one run in the form that images have. A *counter update* only adds to
//! declared counter columns, which several undecided transactions may do at once.

use super::restricted::{Constants, Restricted};
use crate::locks::lock_key;
use atone_protocol::LockKey;
use atone_proxy_database::Entry;
use atone_sql::{
    condition::{Comparator, Operand, PLAIN_COLLATIONS, Predicate, Test, ValueType},
    table::{ColumnKind, Datum, Row, Storage, Table},
};
use atone_undo_log::record::{Effect, Shape};
use std::{collections::HashSet, ops::RangeInclusive};

/// MySQL may convert both sides of `n < 5` to doubles. If the constant is smaller than this, that gives the same result as a
/// comparison of integers.
const EXACT_AS_DOUBLE: i128 = 1_000_000_000_000_000;

/// Shows that a change cannot affect a statement. Only [`prove_harmless`] makes one.
#[derive(Debug)]
pub struct Proof(());

/// Which versions of a changed row a statement depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Versions {
    /// Only the before image, as for a write or locking read. If the after image matches, the statement locks that row, and its
    /// lock check finds the global lock.
    Before,
    /// Both images, as for a plain read. A change that has only added to counters does not count.
    Both,
}

/// A statement's condition on one table, with the values of one run.
#[derive(Default)]
pub struct Condition<'a> {
    table: Option<&'a Table>,
    tree: Tree,
    /// The columns whose changes matter. `None` stands for all.
    columns: Option<&'a [String]>,
}

/// Whether a row meets a condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Match {
    No,
    /// That depends on a part which the proxy cannot evaluate.
    Perhaps,
    Yes,
}

/// Proves that a change of a row, in a table of this shape, cannot affect a statement with this condition.
pub fn prove_harmless(
    condition: &Condition<'_>,
    versions: Versions,
    shape: &Shape,
    effect: Effect<'_>,
) -> Option<Proof> {
    let after = effect.row.after.as_ref();

    // The first proof. Some changes need no look at their columns. With `Before`, those are the ones that have replaced no before
    // image: inserts, counter updates, and changes that have left the row as it was. With `Both`, an insert counts, and only the
    // last two kinds do not.
    let changes_nothing = match versions {
        Versions::Before => effect.hidden().is_none(),
        Versions::Both => effect.is_counter_update || effect.before == after,
    };
    if changes_nothing || !effect.changes(shape, condition.columns) {
        return Some(Proof(()));
    }

    // The second proof. Others may have added to the same counter, so a changed counter need not have the value of either image.
    let is_reliable = |at: usize| {
        !effect.is_counter_update
            || effect.before.zip(after).is_some_and(|(before, after)| before.0[at] == after.0[at])
    };
    let may_match =
        |image: &Row| condition.evaluate(&condition.tree, shape, image, &is_reliable) != Match::No;
    if effect.before.is_some_and(may_match) {
        return None;
    }
    if versions == Versions::Both && after.is_some_and(may_match) {
        return None;
    }
    Some(Proof(()))
}

impl<'a> Condition<'a> {
    /// The condition in `rows`, which is one use of a table in a statement. `constants` converts this run's values to the form
    /// that images have. `columns` are those whose changes matter.
    pub fn new(rows: &'a Restricted, columns: Option<&'a [String]>, constants: &dyn Constants) -> Self {
        let tree =
            rows.table().map(|table| Binder { entry: &rows.entry, table, constants }.tree(&rows.predicate));
        Self { table: rows.table(), tree: tree.unwrap_or_default(), columns }
    }

    /// A condition that any row may meet, so that only the first proof is possible.
    pub fn on_columns(columns: Option<&'a [String]>) -> Self {
        Self { columns, ..Self::default() }
    }

    /// Whether an image meets it.
    pub fn matches(&self, shape: &Shape, image: &Row) -> Match {
        self.evaluate(&self.tree, shape, image, &|_| true)
    }

    /// Whether an image meets this part of the condition. `is_reliable` tells whether the value at a place in the image may be
    /// used.
    fn evaluate(
        &self,
        tree: &Tree,
        shape: &Shape,
        image: &Row,
        is_reliable: &dyn Fn(usize) -> bool,
    ) -> Match {
        let each = |part: &Tree| self.evaluate(part, shape, image, is_reliable);
        match tree {
            Tree::Unknown => Match::Perhaps,
            // `Match` is ordered as no, perhaps, yes. So AND is the minimum, and OR the maximum.
            Tree::All(parts) => parts.iter().map(each).min().unwrap_or(Match::Yes),
            Tree::Any(parts) => parts.iter().map(each).max().unwrap_or(Match::No),
            Tree::Column(column, domain, comparison) => {
                // The image may be older than its column's definition.
                let place =
                    self.table.and_then(|table| shape.place_of(table, *column)).filter(|at| is_reliable(*at));
                place
                    .and_then(|at| comparison.passes(*domain, image.0[at].as_deref()))
                    .unwrap_or(Match::Perhaps)
            }
        }
    }
}

impl Restricted {
    /// `Restricted` is one use of a table in a statement, with its condition. This returns the lock key of the only row that can
    /// match, if the condition gives one value for each column of the key that identifies the table's rows.
    pub(crate) fn only_row(&self, constants: &dyn Constants) -> Option<LockKey> {
        let table = self.table().filter(|table| !table.is_keyless())?;
        let binder = Binder { entry: &self.entry, table, constants };
        let mut row = Row::of_nulls(table);

        // Each column of the key needs a test for one value, among the parts that AND joins at the top of the condition.
        for part in &table.key.parts {
            let mut tests = self
                .predicate
                .conjuncts()
                .filter(|(name, _)| self.entry.column_named(name) == Some(part.column));
            let operand = tests.find_map(|(_, test)| test.only_value())?;
            // A `numeric` key is left out, because the constant `1.5` does not tell whether the row has `1.5` or `1.50`.
            let domain = binder.domain(part.column).filter(|domain| *domain != Domain::Numeric)?;
            row.0[part.column] = binder.values(part.column, domain, [operand])?.pop();
        }
        Some(lock_key(&self.entry.name, &self.entry.key_of(table, &row)?))
    }
}

/// A [`Predicate`] with its columns and values.
#[derive(Default)]
enum Tree {
    #[default]
    Unknown,
    All(Vec<Tree>),
    Any(Vec<Tree>),
    /// The column is an index into [`Table::columns`].
    Column(usize, Domain, Comparison),
}

/// How the values of a column are compared.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Domain {
    /// MySQL's integers, whose images are digits.
    Digits,
    /// PostgreSQL's integers and booleans.
    BigEndian,
    /// Two values are equal exactly if their images are.
    Bytes,
    /// PostgreSQL's `numeric`: like `Bytes`, apart from the number of digits that it shows.
    Numeric,
    /// Two values are equal only if their images are, apart from trailing spaces.
    Text,
    /// Like `Text`, apart from case too. Only printable ASCII is compared.
    AsciiText,
}

enum Comparison {
    /// Each is in the form of [`Domain::normalized`].
    In(HashSet<Datum>),
    Within(RangeInclusive<i128>),
    NotEqual(i128),
    IsNull,
    IsNotNull,
}

impl Domain {
    /// The number that an image stands for. `None` unless this is a domain of integers.
    fn integer(self, value: &[u8]) -> Option<i128> {
        match self {
            Self::Digits => std::str::from_utf8(value).ok()?.parse().ok(),
            Self::BigEndian => {
                // Start with -1 for a negative number, which extends its sign.
                let sign = i128::from(value.first()?.cast_signed() >> 7);
                Some(value.iter().fold(sign, |number, byte| number << 8 | i128::from(*byte)))
            }
            Self::Bytes | Self::Numeric | Self::Text | Self::AsciiText => None,
        }
    }

    /// A form of the value that is the same for all values which may equal it. `None` if the value has no such form, as non-ASCII
    /// text in `AsciiText`.
    fn normalized(self, value: &[u8]) -> Option<Datum> {
        let unpadded = || &value[..value.iter().rposition(|byte| *byte != b' ').map_or(0, |last| last + 1)];
        match self {
            Self::Digits | Self::BigEndian => Some(self.integer(value)?.to_be_bytes().into()),
            Self::Bytes => Some(value.into()),
            // The fourth pair of bytes is the display scale.
            Self::Numeric => Some([value.get(..6)?, value.get(8..)?].concat().into()),
            Self::Text => Some(unpadded().into()),
            Self::AsciiText => {
                let is_printable_ascii = value.iter().all(|byte| (b' '..=b'~').contains(byte));
                if is_printable_ascii { Some(unpadded().to_ascii_lowercase().into()) } else { None }
            }
        }
    }
}

impl Comparison {
    /// Whether a column's value passes this comparison. `None` if that is not known.
    fn passes(&self, domain: Domain, value: Option<&[u8]>) -> Option<Match> {
        let passes = match (self, value) {
            (Self::IsNull, _) => value.is_none(),
            (Self::IsNotNull, _) => value.is_some(),
            // NULL passes no comparison.
            (_, None) => false,
            (Self::In(values), Some(value)) => values.contains(&domain.normalized(value)?),
            (Self::Within(range), Some(value)) => range.contains(&domain.integer(value)?),
            (Self::NotEqual(other), Some(value)) => domain.integer(value)? != *other,
        };
        if !passes {
            return Some(Match::No);
        }
        Some(match domain {
            // The normalized form ignores differences that the collation may not, so only a mismatch is certain.
            Domain::Text | Domain::AsciiText => Match::Perhaps,
            Domain::Digits | Domain::BigEndian | Domain::Bytes | Domain::Numeric => Match::Yes,
        })
    }
}

/// Turns a [`Predicate`] into a [`Tree`].
struct Binder<'a> {
    entry: &'a Entry,
    table: &'a Table,
    constants: &'a dyn Constants,
}

impl Binder<'_> {
    fn tree(&self, predicate: &Predicate) -> Tree {
        let each = |parts: &[Predicate]| parts.iter().map(|part| self.tree(part)).collect();
        match predicate {
            Predicate::Unknown => Tree::Unknown,
            Predicate::All(parts) => Tree::All(each(parts)),
            Predicate::Any(parts) => Tree::Any(each(parts)),
            Predicate::Column(name, test) => self.comparison(name, test).unwrap_or_default(),
        }
    }

    /// The tree for one test of a column. `None` if the proxy cannot repeat that test exactly.
    fn comparison(&self, name: &str, test: &Test) -> Option<Tree> {
        let column = self.entry.column_named(name)?;
        let domain = self.domain(column)?;
        let in_list = |values: Vec<Datum>| {
            Some(Comparison::In(values.iter().map(|value| domain.normalized(value)).collect::<Option<_>>()?))
        };

        // A bound must be an integer. On MySQL it must also be small enough to be exact as a double.
        let bound = |operand: &Operand| {
            let value = self.values(column, domain, [operand])?.pop()?;
            let number = domain.integer(&value)?;
            let is_exact = domain == Domain::BigEndian || number.abs() < EXACT_AS_DOUBLE;
            is_exact.then_some(number)
        };
        let is_integer = matches!(domain, Domain::Digits | Domain::BigEndian);
        let comparison = match test {
            Test::In(operands) => in_list(self.values(column, domain, operands)?)?,
            // The parser has kept a long list only as its text, which `items` splits.
            Test::InLongList(text) => {
                let items = self.constants.items(text)?;
                let texts = Vec::from_iter(items.iter().map(String::as_str));
                in_list(self.constants.values(self.table, column, &texts)?)?
            }
            Test::InArray(Operand::Constant { text, passed_as }) if passed_as.is_empty() => {
                in_list(self.constants.elements(self.table, column, text)?)?
            }
            Test::Compare(Comparator::Less, value) => Comparison::Within(i128::MIN..=bound(value)? - 1),
            Test::Compare(Comparator::LessOrEqual, value) => Comparison::Within(i128::MIN..=bound(value)?),
            Test::Compare(Comparator::Greater, value) => Comparison::Within(bound(value)? + 1..=i128::MAX),
            Test::Compare(Comparator::GreaterOrEqual, value) => Comparison::Within(bound(value)?..=i128::MAX),
            Test::Compare(Comparator::NotEqual, value) => Comparison::NotEqual(bound(value)?),
            Test::Between(low, high) => Comparison::Within(bound(low)?..=bound(high)?),
            // With `sql_auto_is_null`, IS NULL finds the row that was inserted last.
            Test::IsNull if is_integer && self.table.auto_increment != Some(column) => Comparison::IsNull,
            Test::IsNotNull if is_integer => Comparison::IsNotNull,
            Test::InArray(_) | Test::IsNull | Test::IsNotNull => return None,
        };
        Some(Tree::Column(column, domain, comparison))
    }

    /// How a column's values are compared. `None` for a column whose comparisons only the server can repeat.
    fn domain(&self, column: usize) -> Option<Domain> {
        let kind = &self.table.columns[column].kind;
        let collation = self.entry.loose_collation(&self.table.columns[column].name);
        let is_in_key = self.table.unique_keys().flat_map(|key| &key.parts).any(|part| part.column == column);
        match (kind, self.table.storage(column)) {
            (ColumnKind::Number, Storage::Plain) => Some(Domain::Digits),
            // `Scaled` is MySQL's DECIMAL. Outside a unique key, these types get no domain. A comparison on them then counts as
            // perhaps true, which can only cost a wait.
            (ColumnKind::Number, Storage::Scaled(..)) | (ColumnKind::Temporal, _) if is_in_key => {
                Some(Domain::Bytes)
            }
            // `Name` is MariaDB's UUID, INET4 and INET6, whose text is canonical.
            (ColumnKind::Binary | ColumnKind::Name, _) => Some(Domain::Bytes),
            (ColumnKind::Char(_) | ColumnKind::Text(_), _) => {
                PLAIN_COLLATIONS.contains(&collation?.as_str()).then_some(Domain::AsciiText)
            }
            _ if kind.is_postgres_type(&["int2", "int4", "int8", "bool"]) => Some(Domain::BigEndian),
            _ if kind.is_postgres_type(&["uuid", "bytea", "timestamp", "timestamptz"]) => Some(Domain::Bytes),
            _ if kind.is_postgres_type(&["date"]) && is_in_key => Some(Domain::Bytes),
            _ if kind.is_postgres_type(&["numeric"]) => Some(Domain::Numeric),
            // The entry lists only the collations that are not deterministic.
            _ if kind.is_postgres_type(&["text", "varchar", "bpchar"]) && collation.is_none() => {
                Some(Domain::Text)
            }
            _ => None,
        }
    }

    /// The operands in the form that images have. `None` unless each is a constant.
    ///
    /// A constant may have reached stored code through parameters, whose types are in `passed_as`. A type can change a value, as
    /// a `CHAR(2)` cuts off `'abc'`. So the result is also `None` unless each of those types keeps its value.
    fn values<'o>(
        &self,
        column: usize,
        domain: Domain,
        operands: impl IntoIterator<Item = &'o Operand>,
    ) -> Option<Vec<Datum>> {
        let mut texts = Vec::new();
        let mut parameter_types = Vec::new();
        for operand in operands {
            let Operand::Constant { text, passed_as } = operand else { return None };
            texts.push(text.as_str());
            parameter_types.push(passed_as);
        }
        let values = self.constants.values(self.table, column, &texts)?;
        let kind = &self.table.columns[column].kind;
        for (value, types) in values.iter().zip(parameter_types) {
            if !types.iter().all(|parameter_type| keeps_value(parameter_type, value, kind, domain)) {
                return None;
            }
        }
        Some(values)
    }
}

/// Whether a parameter of this type passes a value on unchanged. `kind` and `domain` are those of the column that the value is
/// compared with.
fn keeps_value(parameter_type: &ValueType, value: &Datum, kind: &ColumnKind, domain: Domain) -> bool {
    match *parameter_type {
        ValueType::Integer(least, greatest) => {
            domain.integer(value).is_some_and(|number| (least..=greatest).contains(&number))
        }
        ValueType::Text(longest) => {
            matches!(domain, Domain::Text | Domain::AsciiText)
                && value.len() <= longest
                && !may_be_respelled(value)
        }
        ValueType::Bytes(shortest, longest) => {
            let is_binary = *kind == ColumnKind::Binary || kind.is_postgres_type(&["bytea"]);
            is_binary && (shortest..=longest).contains(&value.len())
        }
        ValueType::Uuid => *kind == ColumnKind::Name || kind.is_postgres_type(&["uuid"]),
    }
}

/// Whether a text may be a number that the server would write in another way. The number `007` becomes `7` when it is
/// stored as text.
fn may_be_respelled(value: &[u8]) -> bool {
    let text = String::from_utf8_lossy(value);
    text.parse::<f64>().is_ok() && !text.parse::<i64>().is_ok_and(|number| number.to_string() == text)
}
