//! PostgreSQL's wire protocol: message framing, and decoders for the few messages that the proxy needs. Every length is checked.
//!
//! A message has a *tag* of one byte for its type, a length of four bytes that counts itself but not the tag, and a body. A
//! *command tag* is something else: the text in a CommandComplete, such as `UPDATE 3`.

use crate::wire::text::fields;
use bytes::Bytes;

/// Tag and length before each body.
pub const HEADER: usize = 5;
/// The server's own message size limit.
pub const LIMIT: usize = 1 << 30;

/// A whole message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message {
    /// Its first byte.
    pub tag: u8,
    /// The whole message, including its header.
    pub frame: Bytes,
}

impl Message {
    #[inline]
    pub fn body(&self) -> &[u8] {
        &self.frame[HEADER..]
    }
}

/// The tag and total length of the next message, once its header has arrived. Fails on an invalid length.
#[inline]
pub fn header(bytes: &[u8]) -> Option<Result<(u8, usize), &'static str>> {
    let head = bytes.first_chunk::<HEADER>()?;
    let length = u32::from_be_bytes([head[1], head[2], head[3], head[4]]) as usize;
    if (4..LIMIT).contains(&length) {
        Some(Ok((head[0], length + 1)))
    } else {
        Some(Err("invalid message length"))
    }
}

/// The tag and the frame of each complete message in these bytes.
pub fn messages(mut bytes: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    std::iter::from_fn(move || {
        let (tag, length) = header(bytes)?.ok()?;
        Some((tag, bytes.split_off(..length)?))
    })
}

/// The SQL of a Query or Parse, or the statement name of a Bind.
pub fn subject(tag: u8, body: &[u8]) -> &[u8] {
    // `fields` gives the zero-terminated strings. A Query's SQL is its first. A Parse begins with the statement's name, and a
    // Bind with the portal's.
    fields(body).nth(usize::from(tag != b'Q')).unwrap_or_default()
}

/// A bounds-checked body reader. None means that the body is too short.
#[derive(Debug, Clone, Copy)]
pub struct BodyReader<'a>(pub &'a [u8]);

impl<'a> BodyReader<'a> {
    pub fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(taken)
    }

    /// A zero-terminated string. The terminator is consumed.
    pub fn text(&mut self) -> Option<&'a [u8]> {
        let end = memchr::memchr(0, self.0)?;
        let text = &self.0[..end];
        self.0 = &self.0[end + 1..];
        Some(text)
    }

    pub fn byte(&mut self) -> Option<u8> {
        self.take(1).map(|b| b[0])
    }

    pub(crate) fn short(&mut self) -> Option<u16> {
        self.take(2).map(|b| u16::from_be_bytes([b[0], b[1]]))
    }

    pub fn int(&mut self) -> Option<i32> {
        self.take(4).map(|b| i32::from_be_bytes([b[0], b[1], b[2], b[3]]))
    }

    /// A length-prefixed value. A length of -1 is NULL.
    pub fn value(&mut self) -> Option<Option<&'a [u8]>> {
        match self.int()? {
            -1 => Some(None),
            length => self.take(usize::try_from(length).ok()?).map(Some),
        }
    }

    /// A count, and then as many items.
    fn list<T>(&mut self, mut item: impl FnMut(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let count = usize::from(self.short()?);
        // An item takes at least two bytes.
        let mut items = Vec::with_capacity(count.min(self.0.len() / 2));
        for _ in 0..count {
            items.push(item(self)?);
        }
        Some(items)
    }
}

/// A Parse message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Parse<'a> {
    /// The statement's name; empty for the unnamed one.
    pub name: &'a [u8],
    pub text: &'a [u8],
    /// Types of its parameters, as far as given; 0 leaves one to the server.
    pub types: Vec<u32>,
}

impl<'a> Parse<'a> {
    pub fn read(body: &'a [u8]) -> Option<Self> {
        let mut reader = BodyReader(body);
        let name = reader.text()?;
        let text = reader.text()?;
        let types = reader.list(|reader| reader.int().map(i32::cast_unsigned))?;
        reader.0.is_empty().then_some(Self { name, text, types })
    }
}

/// A Bind message.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Bind {
    /// The portal's name.
    pub portal: Vec<u8>,
    /// The statement's name.
    pub statement: Vec<u8>,
    /// Formats of the parameters: none, one for all, or one each.
    pub formats: Vec<u16>,
    pub values: Vec<Option<Vec<u8>>>,
    /// Formats of the results: none, one for all, or one each.
    pub results: Vec<u16>,
}

impl Bind {
    pub fn read(body: &[u8]) -> Option<Self> {
        let mut reader = BodyReader(body);
        let portal = reader.text()?.to_vec();
        let statement = reader.text()?.to_vec();
        let formats = reader.list(BodyReader::short)?;
        let values = reader.list(|reader| Some(reader.value()?.map(<[u8]>::to_vec)))?;
        let results = reader.list(BodyReader::short)?;
        reader.0.is_empty().then_some(Self { portal, statement, formats, values, results })
    }

    /// The text form of a parameter of the type with this OID, or `None` for NULL.
    pub fn text(&self, at: usize, oid: u32) -> Result<Option<Vec<u8>>, Undecodable> {
        let Some(Some(value)) = self.values.get(at) else { return Ok(None) };
        if self.is_binary(at) {
            binary_to_text(oid, value).map(Some).ok_or(Undecodable)
        } else {
            Ok(Some(value.clone()))
        }
    }

    /// Whether a parameter is in binary format.
    pub fn is_binary(&self, at: usize) -> bool {
        self.formats.get(if self.formats.len() == 1 { 0 } else { at }) == Some(&1)
    }
}

/// A binary value is malformed, or the proxy cannot convert its type.
#[derive(Debug, PartialEq, Eq)]
pub struct Undecodable;

fn binary_to_text(oid: u32, value: &[u8]) -> Option<Vec<u8>> {
    let text = match oid {
        // Unspecified, bytea, name, text, json, xml, unknown, char and varchar.
        0 | 17 | 19 | 25 | 114 | 142 | 705 | 1042 | 1043 => return Some(value.to_vec()),
        // jsonb starts with its version.
        3802 => return value.strip_prefix(&[1]).map(<[u8]>::to_vec),
        // bigint, smallint, integer, real, double precision and uuid.
        20 => i64::from_be_bytes(value.try_into().ok()?).to_string(),
        21 => i16::from_be_bytes(value.try_into().ok()?).to_string(),
        23 => i32::from_be_bytes(value.try_into().ok()?).to_string(),
        700 => f32::from_be_bytes(value.try_into().ok()?).to_string(),
        701 => f64::from_be_bytes(value.try_into().ok()?).to_string(),
        2950 => {
            let uuid = format!("{:032x}", u128::from_be_bytes(value.try_into().ok()?));
            [0..8, 8..12, 12..16, 16..20, 20..32].map(|part| &uuid[part]).join("-")
        }
        _ => return None,
    };
    Some(text.into_bytes())
}

/// The fields of an ErrorResponse or NoticeResponse.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Fault {
    /// The SQLSTATE.
    pub state: String,
    /// The message, in the server's language.
    pub message: String,
    /// The server function that raised it.
    pub routine: String,
    /// The detail, if any.
    pub detail: String,
    /// For the violation of a constraint: the schema of its table.
    pub schema: String,
    /// That table's name.
    pub table: String,
    /// The name of the constraint or index.
    pub constraint: String,
}

impl Fault {
    /// Reads the body of an ErrorResponse or NoticeResponse.
    pub fn read(body: &[u8]) -> Self {
        let mut fault = Self::default();
        let mut reader = BodyReader(body);
        while let Some(field) = reader.byte().filter(|f| *f != 0) {
            let Some(text) = reader.text() else { break };
            let text = String::from_utf8_lossy(text).into_owned();
            match field {
                b'C' => fault.state = text,
                b'M' => fault.message = text,
                b'R' => fault.routine = text,
                b'D' => fault.detail = text,
                b's' => fault.schema = text,
                b't' => fault.table = text,
                b'n' => fault.constraint = text,
                _ => {}
            }
        }
        fault
    }
}

/// The values of a DataRow.
pub fn row(body: &[u8]) -> Option<Vec<Option<&[u8]>>> {
    let mut reader = BodyReader(body);
    let values = reader.list(BodyReader::value)?;
    reader.0.is_empty().then_some(values)
}

/// The values of a DataRow, owned. `None` is NULL.
pub type Row = Vec<Option<Vec<u8>>>;
pub type Rows = Vec<Row>;

/// One value as text. `None` if it is NULL, missing or not UTF-8.
pub fn text_at(row: &Row, column: usize) -> Option<&str> {
    std::str::from_utf8(row.get(column)?.as_deref()?).ok()
}

/// Name and value of a ParameterStatus.
pub fn parameter(body: &[u8]) -> Option<(String, String)> {
    let mut reader = BodyReader(body);
    let name = String::from_utf8_lossy(reader.text()?).into_owned();
    Some((name, String::from_utf8_lossy(reader.text()?).into_owned()))
}

/// The tag of a CommandComplete.
pub fn command_tag(body: &[u8]) -> &str {
    std::str::from_utf8(body.strip_suffix(&[0]).unwrap_or(body)).unwrap_or_default()
}

/// The rows that a command tag counts: the last word, where it is a number.
pub fn rows_of(tag: &str) -> Option<u64> {
    let start = tag.bytes().rposition(|byte| byte == b' ').map_or(0, |space| space + 1);
    tag[start..].parse().ok()
}
