//! Finds the existing rows that have the unique values of an INSERT's rows, and which of those values each has. Those are the
//! rows that an upsert, REPLACE or INSERT IGNORE conflicts with.
//!
//! Where it can, the proxy matches rows with values *by spelling*: it compares the literals with the row's image. The `Spelling`
//! of a value says what that proves:
//!
//! - With `Decides`, as for an integer, a row has the value exactly if it is spelled alike.
//! - With `Suffices`, as for a string, the same spelling proves a match, but `'a'` may also equal `'A'`.
//! - With `SaysNothing`, only the server can compare. That includes a *computed* key, one on generated columns or expressions.
//!
//! The values that remain open go into a *probe*, a query in which the server compares them.

use super::write_error::{WriteError, altered, rows_of};
use crate::{
    link::{Link, TextRow},
    plan::{GivenValues, RowLiterals},
};
use atone_proxy_database::{ColumnLimits, Visibility};
use atone_sql::table::{Captured, KeyPart, Table};
use atone_undo_log::images::mysql::{
    self as mysql_images,
    probe::{self, Spelling},
};
use std::collections::{BTreeMap, HashMap, HashSet};

/// The server compares each row of a probe with each of its values, so the cost is quadratic.
const VALUES_PER_PROBE: usize = 100;
/// The most values of a query whose rows the proxy matches with them by spelling.
const VALUES_PER_QUERY: usize = 500;
/// Strings are matched by spelling only in larger statements, because those that match no row cost a further round trip.
const FEW_STRINGS: usize = 32;

/// One unique value of one row of the INSERT. Values sort by key, and then by row.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct UniqueValue {
    /// An index into `GivenValues::keys`.
    pub key: usize,
    /// An index into `Probes::rows`.
    pub row: usize,
}

/// An existing row, and the INSERT's unique values that it has (`lookups`). Each query covers one key, so a row that conflicts in
/// two keys gives two hits.
pub(crate) struct Hit {
    pub row: Captured,
    pub lookups: Vec<UniqueValue>,
}

/// Who reads the rows.
#[derive(Clone, Copy)]
pub(crate) enum ProbeConnection {
    /// The session, with this locking clause.
    Session(&'static str),
    /// The service account, without locks. `Visibility` says whether it sees uncommitted changes too.
    Service(Visibility),
}

/// The evaluated rows of an INSERT.
pub(crate) struct Probes<'a> {
    pub table: &'a Table,
    /// The generated columns of the table, each with its expression.
    pub generated: &'a [(String, String)],
    /// The limits of what each column can store, by its name in lower case.
    pub limits: &'a BTreeMap<String, ColumnLimits>,
    /// The INSERT's plan, which lists the table's unique `keys`.
    pub given: &'a GivenValues,
    /// For each row of the INSERT, the values that the server has evaluated for it, as literals.
    pub rows: Vec<RowLiterals>,
}

impl Probes<'_> {
    /// Every value that can conflict, ordered by key.
    pub(crate) fn all(&self) -> Vec<UniqueValue> {
        let all = (0..self.given.keys.len())
            .flat_map(|key| (0..self.rows.len()).map(move |row| UniqueValue { key, row }));
        all.filter(|lookup| self.value(*lookup).is_some()).collect()
    }

    /// The indexes of the INSERT's rows that give a unique value which a later row gives too. In a REPLACE, the later row
    /// replaces them.
    pub(crate) fn repeated_later(&self) -> HashSet<usize> {
        let mut later_values = HashSet::new();
        let mut repeated = HashSet::new();
        for id in self.all().into_iter().rev() {
            // Equal inputs of a computed index may give NULL, which conflicts with nothing.
            if self.given.is_computed(&self.given.keys[id.key]) {
                continue;
            }
            let is_new = later_values.insert((id.key, self.value(id)));
            if !is_new {
                repeated.insert(id.row);
            }
        }
        repeated
    }

    /// The literals of a unique value, as the server would store them. `None` if the row gives no value that can conflict in this
    /// key.
    fn value(&self, UniqueValue { key, row }: UniqueValue) -> Option<Vec<String>> {
        let key = &self.given.keys[key];
        // Outside strict mode, and with IGNORE, the server cuts a value before it looks for a duplicate.
        let stored = |(literal, part): (String, &KeyPart)| {
            let column = self.table.columns[part.column].name.to_lowercase();
            match self.limits.get(&column) {
                Some(limits) => limits.cut(literal),
                None => literal,
            }
        };
        Some(self.given.of_key(key, &self.rows[row])?.into_iter().zip(&key.parts).map(stored).collect())
    }
}

/// A unique value with its literals.
struct Lookup {
    id: UniqueValue,
    literals: Vec<String>,
    spelling: Spelling,
}

/// Finds the rows that have these values, which must be ordered by key.
pub(crate) async fn find_by_values(
    link: &mut Link,
    probes: &Probes<'_>,
    values: &[UniqueValue],
    reader: ProbeConnection,
) -> Result<Vec<Hit>, WriteError> {
    let lookup = |id: &UniqueValue| {
        let key = &probes.given.keys[id.key];
        let literals = probes.value(*id)?;
        let is_computed = probes.given.is_computed(key);
        let spelling =
            if is_computed { Spelling::SaysNothing } else { Spelling::of(probes.table, key, &literals) };
        Some(Lookup { id: *id, literals, spelling })
    };
    let lookups = Vec::from_iter(values.iter().filter_map(lookup));

    // A small statement should take only one round trip, so either all of its values are matched by spelling, or none.
    let is_large = lookups.len() > FEW_STRINGS;
    let all_decide = lookups.iter().all(|lookup| lookup.spelling == Spelling::Decides);
    let by_spelling = |lookup: &&Lookup| all_decide || (is_large && lookup.spelling != Spelling::SaysNothing);
    let spelled = Vec::from_iter(lookups.iter().filter(by_spelling));
    let mut hits = match_by_spelling(link, probes, &spelled, reader).await?;

    // The server compares the others, and the strings that no row has matched, since a row may have one in another spelling. A
    // string that has matched is settled: the key is unique, so no second row can have that value.
    let matched: HashSet<UniqueValue> = hits.iter().flat_map(|hit| &hit.lookups).copied().collect();
    let needs_server = |lookup: &&Lookup| {
        let is_settled =
            by_spelling(lookup) && (lookup.spelling == Spelling::Decides || matched.contains(&lookup.id));
        !is_settled
    };
    let remaining = Vec::from_iter(lookups.iter().filter(needs_server));
    hits.extend(match_on_server(link, probes, &remaining, reader).await?);
    Ok(hits)
}

/// Reads the rows with these values, and gives each row the values that are spelled like its own. A row without any is left out.
async fn match_by_spelling(
    link: &mut Link,
    probes: &Probes<'_>,
    lookups: &[&Lookup],
    reader: ProbeConnection,
) -> Result<Vec<Hit>, WriteError> {
    let batches = batches(lookups, VALUES_PER_QUERY);
    let key_of = |batch: &[&Lookup]| &probes.given.keys[batch[0].id.key];
    let queries =
        batches.iter().map(|batch| probe::rows_with_values(probes.table, key_of(batch), &literals(batch)));
    let results = read(link, reader, queries.collect()).await?;

    let mut hits = Vec::with_capacity(results.iter().map(Vec::len).sum());
    for (batch, rows) in batches.into_iter().zip(results) {
        let mut by_literals = HashMap::<&[String], Vec<UniqueValue>>::with_capacity(batch.len());
        for lookup in batch {
            by_literals.entry(&lookup.literals).or_default().push(lookup.id);
        }
        for row in rows {
            let row = mysql_images::decode(probes.table, row).ok_or_else(altered)?;
            let value = probe::spelled_value(probes.table, key_of(batch), &row.row);
            match value.and_then(|value| by_literals.get(value.as_slice())) {
                Some(lookups) => hits.push(Hit { row, lookups: lookups.clone() }),
                // The server has matched the row with one of these integers, and an integer has only one spelling. So the
                // column must have changed its type.
                None if batch.iter().all(|lookup| lookup.spelling == Spelling::Decides) => {
                    return Err(altered());
                }
                None => {}
            }
        }
    }
    Ok(hits)
}

/// Reads the rows with these values. The server says which of them each row has.
async fn match_on_server(
    link: &mut Link,
    probes: &Probes<'_>,
    lookups: &[&Lookup],
    reader: ProbeConnection,
) -> Result<Vec<Hit>, WriteError> {
    let batches = batches(lookups, VALUES_PER_PROBE);
    let query = |batch: &&[&Lookup]| {
        probe::probe(probes.table, probes.generated, &probes.given.keys[batch[0].id.key], &literals(batch))
    };
    let results = read(link, reader, batches.iter().map(query).collect()).await?;

    let mut hits = Vec::new();
    for (batch, rows) in batches.into_iter().zip(results) {
        for mut row in rows {
            // The last column has a digit for each value, which is 1 if the row has it.
            let digits = row.pop().flatten().unwrap_or_default();
            let own = batch.iter().zip(digits.iter()).filter(|(_, has)| **has == b'1');
            let lookups = own.map(|(lookup, _)| lookup.id).collect();
            hits.push(Hit { row: mysql_images::decode(probes.table, row).ok_or_else(altered)?, lookups });
        }
    }
    Ok(hits)
}

/// Splits the lookups into groups of at most `size`, each for one key.
fn batches<'l>(lookups: &'l [&'l Lookup], size: usize) -> Vec<&'l [&'l Lookup]> {
    let by_key = lookups.chunk_by(|one, next| one.id.key == next.id.key);
    by_key.flat_map(|lookups| lookups.chunks(size)).collect()
}

fn literals(batch: &[&Lookup]) -> Vec<Vec<String>> {
    batch.iter().map(|lookup| lookup.literals.clone()).collect()
}

/// The rows of each query.
async fn read(
    link: &mut Link,
    reader: ProbeConnection,
    queries: Vec<String>,
) -> Result<Vec<Vec<TextRow>>, WriteError> {
    if queries.is_empty() {
        return Ok(Vec::new());
    }
    match reader {
        ProbeConnection::Service(visibility) => Ok(link.mysql.read_rows(visibility, &queries).await?),
        ProbeConnection::Session(lock) => {
            let queries = Vec::from_iter(queries.into_iter().map(|query| format!("{query} {lock}")));
            link.server.query(&queries).await?.into_iter().map(rows_of).collect()
        }
    }
}
