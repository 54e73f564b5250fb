//! Evaluates a statement's condition on row images, with the client's rights and settings.

use super::side_query::{self, Place, Stop};
use crate::{
    isolation::matching::Restricted,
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

/// The indexes of the images that the statement would choose. `None` if that cannot be evaluated.
pub async fn choose(
    conn: &mut Connection,
    txn: &mut Transaction,
    (statement, bind): (&Prepared, &Bind),
    place: Place,
    table: &Restricted,
    images: &[Row],
) -> Result<Option<Vec<usize>>, Stop> {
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
    let rows = side_query::run(conn, txn, place, &sql, &params, 0).await?;
    let numbers = || rows.iter().filter_map(|row| text(row, 0));
    Ok(numbers()
        .any(|number| number == EVALUATED)
        .then(|| numbers().filter_map(|number| number.parse().ok()).collect()))
}
