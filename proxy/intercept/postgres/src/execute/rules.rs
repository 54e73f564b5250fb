//! Local writes to a table or view with rules, in a simple Query.
//!
//! A rule may turn a write into a SELECT. The server returns those rows only in the simple protocol, so the statement
//! is sent as a Query. A block keeps it from committing before its lock check.

use crate::{
    link::{Link, Stop},
    round_trip::{rely_on_counts, send},
    statement::Statement,
    transaction::Transaction,
};

/// Runs such a write. It returns no keys, so the server's row counters must show which tables it has changed.
pub(crate) async fn write_with_rules(
    link: &mut Link,
    txn: &mut Transaction,
    statement: &Statement,
) -> Result<(), Stop> {
    link.ensure_block();
    rely_on_counts(link, txn, false);
    send(link, txn).await?;
    link.proceed()?;
    Ok(link.simple_query(&statement.text, |_| true).await?)
}
