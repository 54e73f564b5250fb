//! Encoders for the messages of PostgreSQL's wire protocol that the proxy writes, to the server or to the client.
//!
//! The crate `postgres_protocol` does not serve here. It has no backend messages. It takes names and SQL as UTF-8, and a client's
//! may be in any encoding. It also writes only to a `BytesMut`, where each field costs two function calls.

use super::message::Bind;
use bytes::BufMut;

/// Appends a message: its tag, its length, and what `body` writes.
fn message(out: &mut Vec<u8>, tag: u8, body: impl FnOnce(&mut Vec<u8>)) {
    out.put_u8(tag);
    let at = out.len();
    out.put_u32(0);
    body(out);
    let length = (out.len() - at) as u32;
    out[at..at + 4].copy_from_slice(&length.to_be_bytes());
}

fn text(out: &mut Vec<u8>, text: &[u8]) {
    out.put_slice(text);
    out.put_u8(0);
}

/// A count, followed by these 16-bit numbers and then by `zeros` further ones that are 0. In a list of formats, 0 means text.
fn shorts(out: &mut Vec<u8>, numbers: &[u16], zeros: usize) {
    out.put_u16((numbers.len() + zeros) as u16);
    numbers.iter().for_each(|n| out.put_u16(*n));
    (0..zeros).for_each(|_| out.put_u16(0));
}

fn value(out: &mut Vec<u8>, value: Option<&[u8]>) {
    out.put_i32(value.map_or(-1, |bytes| bytes.len() as i32));
    out.put_slice(value.unwrap_or_default());
}

/// A message with this body.
pub fn framed(tag: u8, body: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    message(&mut out, tag, |out| out.extend(body));
    out
}

pub fn parse(out: &mut Vec<u8>, name: &str, sql: &[u8], types: &[u32]) {
    message(out, b'P', |out| {
        text(out, name.as_bytes());
        text(out, sql);
        out.put_u16(types.len() as u16);
        types.iter().for_each(|t| out.put_u32(*t));
    });
}

pub fn bind(out: &mut Vec<u8>, bind: &Bind) {
    bind_as(out, &bind.portal, &bind.statement, bind, 0);
}

/// A Bind with the values of `bind`, for another portal and statement. That statement returns `added_columns` more columns than
/// the client's, all of type text.
pub fn bind_as(out: &mut Vec<u8>, portal: &[u8], statement: &[u8], bind: &Bind, added_columns: usize) {
    message(out, b'B', |out| {
        text(out, portal);
        text(out, statement);
        shorts(out, &bind.formats, 0);
        out.put_u16(bind.values.len() as u16);
        bind.values.iter().for_each(|v| value(out, v.as_deref()));

        // `results` has the formats of the result's columns. If the client has listed one for each column, the added columns get
        // the text format. A single format applies to all columns, which does no harm: a value of type text is the same in both
        // formats.
        shorts(out, &bind.results, if bind.results.len() > 1 { added_columns } else { 0 });
    });
}

/// A Describe of a statement (kind `S`) or a portal (kind `P`).
pub fn describe(out: &mut Vec<u8>, kind: u8, name: &str) {
    message(out, b'D', |out| {
        out.push(kind);
        text(out, name.as_bytes());
    });
}

/// A Close of a statement (kind `S`) or a portal (kind `P`).
pub fn close(out: &mut Vec<u8>, kind: u8, name: &str) {
    message(out, b'C', |out| {
        out.push(kind);
        text(out, name.as_bytes());
    });
}

/// An Execute. A `max_rows` of 0 means no limit.
pub fn execute(out: &mut Vec<u8>, portal: &str, max_rows: i32) {
    message(out, b'E', |out| {
        text(out, portal.as_bytes());
        out.put_i32(max_rows);
    });
}

pub fn sync(out: &mut Vec<u8>) {
    message(out, b'S', |_| {});
}

pub fn flush(out: &mut Vec<u8>) {
    message(out, b'H', |_| {});
}

pub fn empty_query(out: &mut Vec<u8>) {
    message(out, b'Q', |out| text(out, b""));
}

/// An ErrorResponse. `state` is the SQLSTATE, and `sentence` the message. Each field loses its NUL bytes, which would end it, and
/// is cut to 4,096 bytes.
pub fn error(out: &mut Vec<u8>, severity: &str, state: &str, sentence: &str) {
    message(out, b'E', |out| {
        for (field, content) in [(b'S', severity), (b'V', severity), (b'C', state), (b'M', sentence)] {
            out.push(field);
            let plain: Vec<u8> = content.bytes().filter(|b| *b != 0).take(4096).collect();
            text(out, &plain);
        }
        out.push(0);
    });
}

/// ReadyForQuery.
pub fn ready(out: &mut Vec<u8>, status: u8) {
    message(out, b'Z', |out| out.push(status));
}

/// PortalSuspended.
pub fn suspended(out: &mut Vec<u8>) {
    message(out, b's', |_| {});
}

/// CommandComplete.
pub fn complete(out: &mut Vec<u8>, tag: &str) {
    message(out, b'C', |out| text(out, tag.as_bytes()));
}

/// A RowDescription of one column of type text.
pub fn one_column(out: &mut Vec<u8>, name: &str) {
    message(out, b'T', |out| {
        out.extend(1_u16.to_be_bytes());
        text(out, name.as_bytes());

        // No table or column number, then the type `text` (25), a variable size, no modifier, and the text format.
        out.extend([0; 6]);
        out.extend(25_u32.to_be_bytes());
        out.extend((-1_i16).to_be_bytes());
        out.extend((-1_i32).to_be_bytes());
        out.extend([0; 2]);
    });
}

/// A RowDescription of this many columns, which are encoded already.
pub fn row_description(out: &mut Vec<u8>, count: u16, columns: &[u8]) {
    message(out, b'T', |out| {
        out.put_u16(count);
        out.put_slice(columns);
    });
}

/// A DataRow.
pub fn data_row(out: &mut Vec<u8>, values: &[Option<&[u8]>]) {
    message(out, b'D', |out| {
        out.extend((values.len() as u16).to_be_bytes());
        values.iter().for_each(|v| value(out, *v));
    });
}
