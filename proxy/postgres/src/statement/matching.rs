//! The query that evaluates a statement's condition on row images instead of on its table.

use super::execution::{Execution, Param};
use atone_proxy_io::wire::postgres::{Rows, text_at};
use atone_proxy_txn::isolation::matching::Restricted;
use atone_undo_log::{
    condition::Equality,
    postgres::{EVALUATED, image_value, matching_images},
    table::{Datum, Row},
};

/// The most parameters in a Bind message.
const MAX_PARAMETERS: usize = i16::MAX as usize;

/// The query for the images that a statement would choose, and its parameters.
pub(crate) fn matching_query(
    table: &Restricted,
    images: &[Row],
    execution: &Execution,
) -> Option<(String, Vec<Param>)> {
    let statement = &execution.statement;
    let standard = statement.plan.standard_strings();
    let query = matching_images(table.table()?, &table.by, images.len(), statement.values(), standard)?;
    let mut params = execution.params(&query.params);
    params.extend(
        images
            .iter()
            .flat_map(|image| &image.0)
            .map(|value| Param::binary(0, value.as_deref().map(Vec::from))),
    );
    (params.len() <= MAX_PARAMETERS).then_some((query.sql, params))
}

/// The bytes that an image must have in a column that the statement equates with one of its values.
///
/// This also serves under row security, where the server evaluates no condition on images.
pub(crate) fn equated_value(table: &Restricted, equality: &Equality, execution: &Execution) -> Option<Datum> {
    let described = table.table()?;
    if table
        .entry
        .as_postgres()
        .nondeterministic_collations
        .contains_key(&described.columns[equality.column].name)
    {
        return None;
    }
    image_value(equality, described, &|marker| execution.argument(marker))
}

/// The indexes in the result of that query. `None` if it has not evaluated the condition.
pub(crate) fn matched_images(rows: &Rows) -> Option<Vec<usize>> {
    let numbers = || rows.iter().filter_map(|row| text_at(row, 0));
    numbers()
        .any(|number| number == EVALUATED)
        .then(|| numbers().filter_map(|number| number.parse().ok()).collect())
}
