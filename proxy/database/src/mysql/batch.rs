//! Runs several statements in one round trip.

use mysql_async::{Conn, Error, Row, prelude::Queryable};

/// The rows of each statement. Nothing runs after an error.
pub(super) async fn batch(conn: &mut Conn, statements: &[String]) -> Result<Vec<Vec<Row>>, Error> {
    let (mut results, mut rows) = (conn.query_iter(statements.join("; ")).await?, Vec::new());
    for _ in statements {
        rows.push(results.collect().await?);
    }
    results.drop_result().await?;
    Ok(rows)
}
