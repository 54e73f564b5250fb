//! Evaluates a statement's condition on row images, with the client's rights and settings.

use super::side_query::{self, Place, Stop};
use crate::{
    isolation::matching::{Evaluator, Restricted},
    postgres::{
        Connection, Transaction,
        missed_rows::queries::{Param, text},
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
        let (statement, bind) = (self.statement, self.bind);
        let query = table.table().and_then(|described| {
            matching_images(described, &table.by, images.len(), statement.standard_strings())
        });
        let Some((sql, own)) = query else { return Ok(None) };
        let values = images.iter().flat_map(|image| &image.0).map(|value| Param {
            kind: 0,
            format: 1,
            value: value.clone(),
        });
        let params: Vec<_> =
            own.into_iter().map(|at| Param::of_client(statement, bind, at)).chain(values).collect();
        if params.len() > MAX_PARAMETERS {
            return Ok(None);
        }
        let rows = side_query::run(self.conn, self.txn, self.place, &sql, &params, 0).await?;
        let numbers = || rows.iter().filter_map(|row| text(row, 0));
        Ok(numbers()
            .any(|number| number == EVALUATED)
            .then(|| numbers().filter_map(|number| number.parse().ok()).collect()))
    }
}
