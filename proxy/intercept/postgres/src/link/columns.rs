//! Separates the columns that the proxy added to a write or locking read from the client's own.
//!
//! The proxy adds four columns for each table. They are the OID of the table that the statement names, the OID of the row's own
//! table or partition, the row in hexadecimal, and the row as it was before the write.

use super::{
    end::invalid,
    run_result::{CapturedRow, Stamp},
};
use atone_proxy_branch::Before;
use atone_proxy_io::wire::postgres::{Message, build, row};
use atone_sql::decode_hex;
use std::io;

/// The number of columns added per table, after the client's.
pub(crate) const ADDED_COLUMNS: usize = 4;

/// Gives the captured rows of a DataRow to `capture`, and appends the client's part to `reply`. `reads` is the number of tables
/// of a locking read, or 0 for a write.
///
/// `write` is the index of the statement among the pipeline's captured ones. A write without a `RETURNING` of its own gives the
/// client no row.
pub(crate) fn split_row(
    message: &Message,
    write: usize,
    reads: usize,
    reply: &mut Vec<u8>,
    mut capture: impl FnMut(CapturedRow),
) -> io::Result<()> {
    let malformed = || invalid("a malformed row of a write");
    let values = row(message.body()).ok_or_else(malformed)?;
    let client_columns = values.len().checked_sub(ADDED_COLUMNS * reads.max(1)).ok_or_else(malformed)?;
    let (of_client, added) = values.split_at(client_columns);
    let (of_each_table, _) = added.as_chunks::<ADDED_COLUMNS>();
    for &[named_table, storing_table, new_row, old_row] in of_each_table {
        if reads > 0 && storing_table.is_none() {
            // An outer join found no row in this table.
            continue;
        }

        // The first column may have two more values after the OID, each behind a space: the *stamp*, which is when the server
        // last analysed the statement, and the setting `atone.lock_wait`.
        let mut named = as_text(named_table).unwrap_or_default().splitn(3, ' ');
        let target = named.next().and_then(|oid| oid.parse().ok());
        let stamp =
            named.next().zip(named.next()).map(|(analysed, lock_wait)| Stamp::read(analysed, lock_wait));
        let found = as_text(storing_table).and_then(|oid| oid.parse().ok());
        let (Some(target), Some(found), Some(row)) = (target, found, new_row.and_then(decode_hex)) else {
            return Err(malformed());
        };

        // NULL means that the row did not exist before. An empty text means that the old version was not returned.
        let old = match old_row {
            None => Before::Absent,
            Some([]) => Before::Unknown,
            Some(digits) => Before::Row(decode_hex(digits).ok_or_else(malformed)?),
        };
        capture(CapturedRow { write, target, found, row, old, stamp });
    }

    // A locking read gives the client its row even if that has no columns.
    if !of_client.is_empty() || reads > 0 {
        build::data_row(reply, of_client);
    }
    Ok(())
}

fn as_text(value: Option<&[u8]>) -> Option<&str> {
    std::str::from_utf8(value?).ok()
}

/// Appends the RowDescription of the client's own columns, if it has any. `reads` is as in `split_row`.
pub(crate) fn split_description(message: &Message, reads: usize, reply: &mut Vec<u8>) -> io::Result<()> {
    let body = message.body();
    let malformed = || invalid("a malformed RowDescription");
    let count = body.get(..2).map(|c| usize::from(u16::from_be_bytes([c[0], c[1]]))).ok_or_else(malformed)?;
    let own = count.checked_sub(ADDED_COLUMNS * reads.max(1)).ok_or_else(malformed)?;
    if own == 0 && reads == 0 {
        return Ok(());
    }

    // The columns follow the two bytes of their count.
    let mut end = 2;
    for _ in 0..own {
        let name = body[end..].iter().position(|b| *b == 0).ok_or_else(malformed)?;

        // A column has its name, a zero byte, and 18 bytes of fixed fields.
        end += name + 1 + 18;
        if end > body.len() {
            return Err(malformed());
        }
    }
    build::row_description(reply, own as u16, &body[2..end]);
    Ok(())
}
