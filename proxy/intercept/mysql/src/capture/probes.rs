//! Looks up the unique values that the rows of an INSERT give.

use super::write_error::{WriteError, altered, rows_of};
use crate::{
    link::{Link, TextRow},
    plan::{GivenValues, RowLiterals},
};
use atone_proxy_database::{ColumnLimits, Visibility};
use atone_sql::table::{Captured, KeyPart, Table};
use atone_undo_log::images::{mysql as mysql_images, mysql::probe};
use std::collections::{BTreeMap, HashSet};

/// The cost of a probe is quadratic in its values.
const VALUES_PER_PROBE: usize = 100;

/// One unique value of one row of the INSERT: indexes into its keys and its rows.
pub(crate) type UniqueValue = (usize, usize);

/// An existing row, and the values that it has.
pub(crate) struct Hit {
    pub row: Captured,
    pub lookups: Vec<UniqueValue>,
}

/// Who reads the rows.
#[derive(Clone, Copy)]
pub(crate) enum ProbeConnection {
    /// The session, with this locking clause.
    Session(&'static str),
    /// The service account, without locks.
    Service(Visibility),
}

/// The evaluated rows of an INSERT.
pub(crate) struct Probes<'a> {
    pub table: &'a Table,
    /// The generated columns of the table.
    pub generated: &'a [(String, String)],
    /// By the column's name in lower case.
    pub limits: &'a BTreeMap<String, ColumnLimits>,
    pub given: &'a GivenValues,
    pub rows: Vec<RowLiterals>,
}

impl Probes<'_> {
    /// Every value that can conflict, ordered by key.
    pub(crate) fn all(&self) -> Vec<UniqueValue> {
        let all = (0..self.given.keys.len()).flat_map(|key| (0..self.rows.len()).map(move |row| (key, row)));
        all.filter(|lookup| self.value(*lookup).is_some()).collect()
    }

    /// The rows that give a unique value which a later row gives too.
    pub(crate) fn repeated_later(&self) -> HashSet<usize> {
        let mut later = HashSet::new();
        self.all()
            .into_iter()
            .rev()
            // Equal inputs of a computed index may give NULL, which conflicts with nothing.
            .filter(|(key, _)| !self.given.is_computed(&self.given.keys[*key]))
            .filter(|lookup| !later.insert((lookup.0, self.value(*lookup))))
            .map(|(_, row)| row)
            .collect()
    }

    fn value(&self, (key, row): UniqueValue) -> Option<Vec<String>> {
        let key = &self.given.keys[key];
        // Outside strict mode, and with IGNORE, the server cuts a value before it looks for a duplicate.
        let stored = |(literal, part): (String, &KeyPart)| match self
            .limits
            .get(&self.table.columns[part.column].name.to_lowercase())
        {
            Some(limits) => limits.cut(literal),
            None => literal,
        };
        Some(self.given.of_key(key, &self.rows[row])?.into_iter().zip(&key.parts).map(stored).collect())
    }
}

/// Finds the rows that have these values, which must be ordered by key.
pub(crate) async fn find_by_values(
    link: &mut Link,
    probes: &Probes<'_>,
    lookups: &[UniqueValue],
    reader: ProbeConnection,
) -> Result<Vec<Hit>, WriteError> {
    let by_key = lookups.chunk_by(|a, b| a.0 == b.0);
    let batches: Vec<&[UniqueValue]> = by_key.flat_map(|lookups| lookups.chunks(VALUES_PER_PROBE)).collect();
    let query = |batch: &&[UniqueValue]| {
        let values: Vec<_> = batch.iter().filter_map(|lookup| probes.value(*lookup)).collect();
        probe::probe(probes.table, probes.generated, &probes.given.keys[batch[0].0], &values)
    };
    let queries = batches.iter().map(query);
    let results: Vec<Vec<TextRow>> = match reader {
        ProbeConnection::Service(visibility) => {
            link.mysql.read_rows(visibility, &Vec::from_iter(queries)).await?
        }
        ProbeConnection::Session(lock) => {
            let queries: Vec<String> = queries.map(|query| format!("{query} {lock}")).collect();
            link.server.query(&queries).await?.into_iter().map(rows_of).collect::<Result<_, _>>()?
        }
    };
    let mut hits = Vec::new();
    for (batch, rows) in batches.into_iter().zip(results) {
        for mut row in rows {
            let digits = row.pop().flatten().unwrap_or_default();
            let lookups = batch
                .iter()
                .zip(digits.iter())
                .filter(|(_, has)| **has == b'1')
                .map(|(lookup, _)| *lookup)
                .collect();
            hits.push(Hit { row: mysql_images::decode(probes.table, row).ok_or_else(altered)?, lookups });
        }
    }
    Ok(hits)
}
