//! What unique indexes hold that no column does, for rows that came whole. The server computes it from the values in them, without
//! touching the table.

use super::{
    BackendError, Entry, Postgres,
    describe::TREE,
    keys::EXPRESSIONS,
    pool::Session,
    tx::{Raw, type_numbered},
};
use atone_undo_log::{
    postgres::{Folds, IndexNames, IndexValues, Layout, index_value, is_index_value},
    table::Table,
};
use quick_cache::sync::Cache;
use std::{collections::BTreeMap, sync::Arc};
use tokio_postgres::types::Type;

/// Rows asked about at once.
const ROWS_PER_QUERY: usize = 200;
/// Answers remembered per table, and how long the values in each may be.
const CAPACITY: usize = 1000;
const LONGEST: usize = 256;
/// Tables of which they are remembered.
const TABLES: usize = 1000;

/// A row of [`EXPRESSIONS`].
type Expression = (String, Option<i32>, Option<String>, bool, Option<String>);
/// The values in a row from which the others follow.
type Inputs = Vec<(u32, Option<Vec<u8>>)>;

/// One of them as a row has it.
type Value<'r> = (u32, Option<&'r [u8]>);

/// What was answered, by the table's number.
#[derive(Clone)]
pub(super) struct Answers(Arc<Cache<u32, Arc<Answered>>>);

impl Default for Answers {
    fn default() -> Self {
        Self(Arc::new(Cache::new(TABLES)))
    }
}

/// Of one table.
struct Answered {
    asked: IndexValues,
    answers: Cache<Inputs, Vec<u8>>,
}

impl Answers {
    /// This is asked of the table's rows from now on.
    fn start(&self, oid: u32, asked: &IndexValues) {
        if self.0.get(&oid).is_none_or(|known| known.asked != *asked) {
            self.0.insert(oid, Arc::new(Answered { asked: asked.clone(), answers: Cache::new(CAPACITY) }));
        }
    }

    fn get(&self, oid: u32, inputs: &Inputs) -> Option<Vec<u8>> {
        self.0.get(&oid)?.answers.get(inputs)
    }

    fn remember(&self, oid: u32, asked: &IndexValues, inputs: Inputs, answer: &[u8]) {
        let length: usize = inputs.iter().map(|(_, value)| value.as_ref().map_or(0, Vec::len)).sum();
        if let Some(table) = self.0.get(&oid).filter(|table| table.asked == *asked && length <= LONGEST) {
            table.answers.insert(inputs, answer.to_vec());
        }
    }
}

impl Postgres {
    /// What is to be asked of a table's rows; what was known, if the server does not tell it now.
    pub(super) async fn index_values(
        &self,
        session: &mut Session,
        entry: &Entry,
    ) -> Result<IndexValues, BackendError> {
        let (Ok(table), Some(layout)) = (&entry.table, &entry.layout) else {
            return Ok(IndexValues::default());
        };
        let wanted: Vec<&str> = table
            .derived
            .iter()
            .flat_map(|index| index.names())
            .filter(|name| is_index_value(name))
            .collect();
        if wanted.is_empty() {
            return Ok(IndexValues::default());
        }
        match session.expressions(table, layout, &wanted).await {
            Err(error) if error.is_answer() => {
                tracing::debug!(table = %entry.name, %error, "the expressions of its unique indexes were not told");
                Ok(self.catalogue.expressions(layout.oid).moved(&names(table, layout)))
            }
            told => {
                let told = told?;
                self.catalogue.remember_expressions(layout.oid, &told);
                Ok(told)
            }
        }
    }
}

/// The columns as they stand in a row.
fn names(table: &Table, layout: &Layout) -> Vec<String> {
    let name = |(column, generated): (Option<usize>, &Option<String>)| match column {
        Some(column) => table.columns[column].name.clone(),
        None => generated.clone().unwrap_or_default(),
    };
    layout.fields.iter().map(|field| name((field.column, &field.generated))).collect()
}

impl Session {
    async fn expressions(
        &mut self,
        table: &Table,
        layout: &Layout,
        wanted: &[&str],
    ) -> Result<IndexValues, BackendError> {
        let rows = self.query(&format!("{TREE}{EXPRESSIONS}"), &[(&layout.oid, Type::OID)]).await?;
        let read = |row: &tokio_postgres::Row| {
            Ok((row.try_get(0)?, row.try_get(1)?, row.try_get(2)?, row.try_get(3)?, row.try_get(4)?))
        };
        let told: Vec<Expression> = self.answered(rows.iter().map(read).collect())?;
        let found = |name: &String, at: Option<i32>| {
            told.iter().find(|told| told.0 == *name && told.1 == at).and_then(|told| told.2.clone())
        };
        let columns = names(table, layout).into_iter().map(|name| {
            let collation = found(&name, Some(-1));
            (name, collation)
        });
        let columns: Vec<_> = columns.collect();
        let asked =
            told.iter().filter(|told| told.1 != Some(-1)).filter_map(|(index, at, text, _, partition)| {
                let name = index_value(index, at.and_then(|at| usize::try_from(at).ok()));
                let text = text.as_ref().filter(|_| wanted.contains(&name.as_str()))?;
                // Of rows that a partial index does not hold its expressions may fail.
                let sql = match (at, found(index, None)) {
                    (None, _) => format!("CASE WHEN {text} THEN true END"),
                    (Some(_), Some(condition)) => format!("CASE WHEN {condition} THEN {text} END"),
                    (Some(_), None) => text.clone(),
                };
                Some((
                    name,
                    partition.iter().fold(sql, |sql, within| format!("CASE WHEN {within} THEN {sql} END")),
                ))
            });
        let values = IndexValues::new(&table.schema, &columns, asked);
        Ok(if told.iter().any(|told| told.3) { values.apart_from_writes() } else { values })
    }

    /// Learns what the unique indexes hold of these rows.
    pub async fn learn_index_values(
        &mut self,
        entry: &Entry,
        records: &[&[u8]],
        folds: &mut Folds,
    ) -> Result<(), BackendError> {
        let (asked, Some(layout)) = (&entry.index_values, &entry.layout) else { return Ok(()) };
        if asked.is_empty() {
            return Ok(());
        }
        let answers = self.answers();
        answers.start(layout.oid, asked);
        let mut open: BTreeMap<_, Vec<&[u8]>> = BTreeMap::new();
        for record in records {
            // One that is not of this table is not decoded either.
            let Some(inputs) = asked.inputs(record) else { continue };
            open.entry(inputs).or_default().push(record);
        }
        let names: IndexNames = asked.names().map(str::to_owned).collect();
        let owned = |inputs: &[Value<'_>]| -> Inputs {
            inputs.iter().map(|(kind, value)| (*kind, value.map(<[u8]>::to_vec))).collect()
        };
        open.retain(|inputs, rows| match answers.get(layout.oid, &owned(inputs)) {
            Some(held) => {
                rows.iter().for_each(|row| folds.learn_row(row, &names, held.clone()));
                false
            }
            None => true,
        });
        let open: Vec<_> = open.into_iter().collect();
        for rows in open.chunks(ROWS_PER_QUERY) {
            let inputs: Vec<_> = rows.iter().map(|(inputs, _)| inputs.as_slice()).collect();
            let told = self.compute(asked, &inputs).await.map_err(|error| match error.is_lasting() {
                true => BackendError::Uncomputed(entry.name.clone(), error.to_string()),
                false => error,
            })?;
            for ((inputs, rows), held) in rows.iter().zip(told) {
                answers.remember(layout.oid, asked, owned(inputs), &held);
                rows.iter().for_each(|row| folds.learn_row(row, &names, held.clone()));
            }
        }
        Ok(())
    }

    /// A record for each of these.
    async fn compute(
        &mut self,
        asked: &IndexValues,
        rows: &[&[Value<'_>]],
    ) -> Result<Vec<Vec<u8>>, BackendError> {
        let values: Vec<_> =
            rows.iter().flat_map(|inputs| inputs.iter()).map(|(kind, value)| (Raw(*value), *kind)).collect();
        let params: Vec<_> = values.iter().map(|(raw, kind)| (raw as _, type_numbered(*kind))).collect();
        let answers = self.query(&asked.query(rows.len()), &params).await?;
        self.answered(answers.iter().map(|row| row.try_get(0)).collect())
    }
}
