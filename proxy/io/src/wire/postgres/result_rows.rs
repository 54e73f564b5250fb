//! Finds the results of queries in a sequence of PostgreSQL's reply messages, and reads which table column each value comes from.

use super::message::{BodyReader, HEADER, messages};

/// One column of a RowDescription.
#[derive(Debug, Clone, Copy)]
pub struct ResultColumn {
    /// The OID of its table, or 0 for a computed value.
    pub table: u32,
    /// Its `attnum` in that table.
    pub number: i16,
    /// The OID of its type.
    pub kind: u32,
    /// 0 for text, and 1 for binary.
    pub format: u16,
}

/// The result of one query.
#[derive(Debug)]
pub struct ResultSet<'a> {
    /// `None` if the client has not asked for a description of the portal.
    pub columns: Option<Vec<ResultColumn>>,
    /// The body of each DataRow. `None` if the result is incomplete: the portal is suspended at a row limit, or the bytes end
    /// early.
    pub rows: Option<Vec<&'a [u8]>>,
}

/// The columns in the body of a RowDescription.
pub fn result_columns(body: &[u8]) -> Option<Vec<ResultColumn>> {
    let short = |reader: &mut BodyReader<'_>| reader.take(2)?.try_into().ok().map(u16::from_be_bytes);
    let mut reader = BodyReader(body);
    let count = short(&mut reader)?;
    let column = |_| {
        let _name = reader.text()?;
        let table = reader.int()?.cast_unsigned();
        let number = short(&mut reader)?.cast_signed();
        let kind = reader.int()?.cast_unsigned();
        let _size_and_modifier = reader.take(6)?;
        Some(ResultColumn { table, number, kind, format: short(&mut reader)? })
    };
    (0..count).map(column).collect()
}

/// Whether these replies have a row, an empty result or a new cursor.
pub fn has_result(bytes: &[u8]) -> bool {
    messages(bytes).any(|(tag, frame)| match tag {
        // A DataRow or CopyData. `C` is a CommandComplete.
        b'D' | b'd' => true,
        b'C' => [&b"SELECT"[..], b"DECLARE"].iter().any(|command| frame[HEADER..].starts_with(command)),
        _ => false,
    })
}

/// The results of the queries among these replies.
pub fn result_sets(bytes: &[u8]) -> Vec<ResultSet<'_>> {
    let mut sets = Vec::new();
    let mut columns = None;
    let mut rows = Vec::new();
    let mut previous = 0;
    for (tag, frame) in messages(bytes) {
        let body = &frame[HEADER..];

        // `T` is RowDescription, `D` DataRow, `C` CommandComplete and `s` PortalSuspended. `N`, `A` and `S` may arrive at any
        // time.
        match tag {
            // After a ParameterDescription it describes a statement, which need not be the one that runs next.
            b'T' if previous != b't' => columns = result_columns(body),
            b'D' => rows.push(body),
            b'C' if body.starts_with(b"SELECT") => {
                sets.push(ResultSet { columns: columns.take(), rows: Some(std::mem::take(&mut rows)) })
            }
            b's' => {
                rows.clear();
                sets.push(ResultSet { columns: columns.take(), rows: None });
            }
            b'N' | b'A' | b'S' => {}
            _ => {
                columns = None;
                rows.clear();
            }
        }
        previous = tag;
    }

    // The bytes end inside a result.
    if columns.is_some() || !rows.is_empty() {
        sets.push(ResultSet { columns, rows: None });
    }
    sets
}
