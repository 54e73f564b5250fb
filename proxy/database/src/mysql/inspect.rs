//! Reads and formats a branch for an operator, on MySQL and MariaDB.

use super::text_query::with_values;
use super::tx::Tx;
use crate::{BackendError, Stored, own_tables::UNDO_LOG};
use atone_protocol::{BranchId, Xid};
use atone_sql::table::ColumnKind;
use atone_undo_log::images::display::{Formatted, bytes, formatted, text};
use mysql_async::{Row, Value, prelude::Queryable};

const VALUES_PER_QUERY: usize = 200;

impl Tx {
    /// Reads a branch's undo record, which may be split over several rows. Returns its status and, for each row, the total number
    /// of parts and the bytes of that part. `None` if there is no record.
    pub(crate) async fn read_record(
        &mut self,
        xid: Xid,
        branch: BranchId,
    ) -> Result<Option<Stored>, BackendError> {
        let query = format!(
            "SELECT status, parts, record FROM {UNDO_LOG} WHERE xid = ? AND branch_id = ? ORDER BY part"
        );
        let rows = self.conn.query(with_values(query, (xid.to_string(), branch.as_u64()))).await;
        let rows: Vec<(String, u16, Vec<u8>)> = rows.map_err(|e| self.wrap(e))?;
        let status = rows.first().map(|row| row.0.clone());
        Ok(status.map(|status| (status, rows.into_iter().map(|row| (row.1, row.2)).collect())))
    }

    /// Formats image values as text for an operator. The server converts those that the proxy cannot format itself.
    pub(crate) async fn display_values(
        &mut self,
        values: &[(&ColumnKind, &[u8])],
    ) -> Result<Vec<String>, BackendError> {
        // Format what the proxy can. A `Computed` value has an SQL expression for the server, and is shown as bytes until that
        // has run.
        let mut words = Vec::with_capacity(values.len());
        let mut pending = Vec::new();
        for (at, (kind, value)) in values.iter().enumerate() {
            words.push(match formatted(kind, value) {
                Formatted::Ready(said) => said,
                Formatted::Computed(expression) => {
                    pending.push((at, expression));
                    bytes(value)
                }
                // Only PostgreSQL's values have this form.
                Formatted::Printed(..) => bytes(value),
            });
        }
        for pending in pending.chunks(VALUES_PER_QUERY) {
            let list: Vec<&str> = pending.iter().map(|(_, expression)| expression.as_str()).collect();
            let row = match self.conn.query_first::<Row, _>(format!("SELECT {}", list.join(", "))).await {
                Ok(row) => row,
                // The server cannot convert a value. Show them as bytes.
                Err(mysql_async::Error::Server(_)) => continue,
                Err(error) => return Err(self.wrap(error)),
            };
            for ((at, _), value) in pending.iter().zip(row.map(Row::unwrap).unwrap_or_default()) {
                if let Value::Bytes(printed) = value {
                    words[*at] = text(&String::from_utf8_lossy(&printed));
                }
            }
        }
        Ok(words)
    }
}
