//! Evaluates a statement's condition on row images, with the client's rights and settings.

use super::side_query::{self, Place, Stop};
use crate::{
    isolation::matching::{Evaluator, Restricted},
    postgres::{
        Connection, Transaction,
        missed_rows::queries::{self, Param, text},
        prepared::Prepared,
    },
    wire::postgres::Bind,
};
use atone_undo_log::{
    postgres::{EVALUATED, matching_images},
    table::Row,
};

/// The most parameters in a Bind message.
const MAX_PARAMETERS: usize = i16::MAX as usize;

/// A statement in its session.
pub struct InSession<'a> {
    pub conn: &'a mut Connection,
    pub txn: &'a mut Transaction,
    pub statement: &'a Prepared,
    pub bind: &'a Bind,
    pub place: Place,
}

impl Evaluator for InSession<'_> {
    type Stop = Stop;

    async fn choose(&mut self, table: &Restricted, images: &[Row]) -> Result<Option<Vec<usize>>, Stop> {
        let Some((sql, params)) = query(table, images, (self.statement, self.bind)) else { return Ok(None) };
        Ok(chosen(&side_query::run(self.conn, self.txn, self.place, &sql, &params, 0).await?))
    }
}

/// The query for the images that a statement would choose, and its parameters.
pub fn query(
    table: &Restricted,
    images: &[Row],
    (statement, bind): (&Prepared, &Bind),
) -> Option<(String, Vec<Param>)> {
    let (sql, own) = matching_images(table.table()?, &table.by, images.len(), statement.standard_strings())?;
    let values = images.iter().flat_map(|image| &image.0).map(|value| Param {
        kind: 0,
        format: 1,
        value: value.clone(),
    });
    let params: Vec<_> =
        own.into_iter().map(|at| Param::of_client(statement, bind, at)).chain(values).collect();
    (params.len() <= MAX_PARAMETERS).then_some((sql, params))
}

/// The indexes in the result of that query. `None` if it has not evaluated the condition.
pub fn chosen(rows: &[queries::Row]) -> Option<Vec<usize>> {
    let numbers = || rows.iter().filter_map(|row| text(row, 0));
    numbers()
        .any(|number| number == EVALUATED)
        .then(|| numbers().filter_map(|number| number.parse().ok()).collect())
}
