//! Wraps each column of a query in a record of one field, and takes the values out again.
//!
//! PostgreSQL fails a prepared statement with "cached plan must not change result type" if DDL has changed the type of a result
//! column. The type `record` never changes, so the proxy can keep a wrapped copy of a client's query prepared across DDL. The
//! client still gets the rows and the description that its own query would give.

use super::{HEADER, build, row};
use std::borrow::Cow;

/// The number of bytes that a RowDescription has between a column's name and its format.
const COLUMN_ATTRIBUTES: usize = 16;

/// In binary format, a record begins with the number of its fields and the type of the first.
const RECORD_HEADER: usize = 8;

/// The wrapped form of a query with this many columns, such as `SELECT ROW(c0), ROW(c1) FROM (…) q (c0, c1)`. The newline ends
/// any `--` comment at the end of the query.
pub fn wrapping_query(query: &str, columns: usize) -> String {
    let names = Vec::from_iter((0..columns).map(|at| format!("c{at}")));
    format!("SELECT ROW({}) FROM ({query}\n) q ({})", names.join("), ROW("), names.join(", "))
}

/// The format of a column, given the result formats of a Bind. A single format applies to all columns, and none means text.
fn format_of(formats: &[u16], column: usize) -> u16 {
    formats.get(column).or(formats.first()).copied().unwrap_or(0)
}

/// Appends a portal's RowDescription to `reply`. It is the RowDescription message of its `statement`, with these formats. `None`
/// if that is malformed.
pub fn describe_portal(statement: &[u8], formats: &[u16], reply: &mut Vec<u8>) -> Option<()> {
    let (head, mut rest) = statement.split_at_checked(HEADER + size_of::<u16>())?;
    reply.extend_from_slice(head);
    let mut column = 0;
    while let Some(name) = memchr::memchr(0, rest) {
        let format_at = name + 1 + COLUMN_ATTRIBUTES;
        reply.extend_from_slice(rest.get(..format_at)?);
        reply.extend(format_of(formats, column).to_be_bytes());
        rest = rest.get(format_at + size_of::<u16>()..)?;
        column += 1;
    }
    Some(())
}

/// Appends to `reply` a DataRow with the fields of the records in the DataRow with this `body`. `None` if that is malformed.
pub fn unwrap_row(body: &[u8], formats: &[u16], reply: &mut Vec<u8>) -> Option<()> {
    let mut values = Vec::new();
    for (column, record) in row(body)?.into_iter().enumerate() {
        // Format 0 is text, in which a record is `(field)`. In binary format the field has a length, which is -1 for NULL.
        values.push(if format_of(formats, column) == 0 {
            text_field(record?.strip_prefix(b"(")?.strip_suffix(b")")?)
        } else {
            let (length, value) = record?.get(RECORD_HEADER..)?.split_first_chunk()?;
            (i32::from_be_bytes(*length) >= 0).then_some(Cow::Borrowed(value))
        });
    }
    build::data_row(reply, &Vec::from_iter(values.iter().map(Option::as_deref)));
    Some(())
}

/// Reads a field as `record_out` writes it. NULL is empty. Within quotes, each quote and backslash is doubled.
fn text_field(field: &[u8]) -> Option<Cow<'_, [u8]>> {
    match field {
        [] => None,
        [b'"', quoted @ .., b'"'] => {
            let mut value = Vec::with_capacity(quoted.len());
            let mut bytes = quoted.iter();
            while let Some(&byte) = bytes.next() {
                value.push(byte);
                if matches!(byte, b'"' | b'\\') {
                    bytes.next();
                }
            }
            Some(Cow::Owned(value))
        }
        plain => Some(Cow::Borrowed(plain)),
    }
}
