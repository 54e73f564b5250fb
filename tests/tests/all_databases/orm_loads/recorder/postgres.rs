//! Finds the statements of a PostgreSQL client. Each Bind counts as one execution.

use super::relay::Decoder;
use crate::orm_loads::recording::{Binding, Statement};
use std::collections::HashMap;

/// The first two bytes of the code of SSLRequest and GSSENCRequest, which precede the startup message.
const ENCRYPTION_REQUEST: [u8; 2] = 1234_u16.to_be_bytes();
const TEXT_FORMAT: i16 = 0;

#[derive(Clone, Copy, Default)]
enum Phase {
    /// Messages have no type byte.
    #[default]
    Startup,
    Session,
}

struct Parsed {
    sql: String,
    types: Vec<u32>,
}

#[derive(Default)]
pub(super) struct PostgresDecoder {
    phase: Phase,
    /// The prepared statements, by name.
    parsed: HashMap<String, Parsed>,
}

impl Decoder for PostgresDecoder {
    fn message_length(&self, bytes: &[u8]) -> Option<usize> {
        let start = match self.phase {
            Phase::Startup => 0,
            Phase::Session => 1,
        };
        let length = bytes.get(start..)?.first_chunk()?;
        Some(start + u32::from_be_bytes(*length) as usize)
    }

    fn read_request(&mut self, message: &[u8]) -> Option<Statement> {
        if let Phase::Startup = self.phase {
            if !message[4..].starts_with(&ENCRYPTION_REQUEST) {
                self.phase = Phase::Session;
            }
            return None;
        }
        let mut body = Body(&message[5..]);
        match message[0] {
            b'Q' => Some(Statement { sql: body.text(), binding: None }),
            b'P' => {
                let name = body.text();
                let sql = body.text();
                let types = body.list(|body| u32::from_be_bytes(body.array()));
                self.parsed.insert(name, Parsed { sql, types });
                None
            }
            b'B' => Some(self.read_bind(body)),
            _ => None,
        }
    }

    fn read_response(&mut self, _bytes: &[u8]) {}
}

impl PostgresDecoder {
    fn read_bind(&self, mut body: Body<'_>) -> Statement {
        let _portal = body.text();
        let parsed = &self.parsed[&body.text()];
        let formats = body.list(Body::int16);
        let parameters = body.list(Body::parameter);
        let result_formats = body.list(Body::int16);
        let mut values = Vec::new();
        for (index, parameter) in parameters.into_iter().enumerate() {
            // A single format applies to all parameters.
            let format = formats.get(index).or(formats.first()).copied().unwrap_or(TEXT_FORMAT);
            values.push(notation(format, parameter));
        }
        let binding = Binding { values, types: parsed.types.clone(), result_formats };
        Statement { sql: parsed.sql.clone(), binding: Some(binding) }
    }
}

/// Writes a parameter down. A binary value of an integer's length is shown as one, which keeps its bytes in any case.
fn notation(format: i16, parameter: Option<&[u8]>) -> String {
    let Some(bytes) = parameter else {
        return "NULL".to_owned();
    };
    if format == TEXT_FORMAT {
        return format!("'{}", String::from_utf8_lossy(bytes));
    }
    match bytes.len() {
        2 => format!("s:{}", Body(bytes).int16()),
        4 => format!("i:{}", i32::from_be_bytes(Body(bytes).array())),
        8 => i64::from_be_bytes(Body(bytes).array()).to_string(),
        _ => bytes.iter().fold("x:".to_owned(), |text, byte| format!("{text}{byte:02x}")),
    }
}

/// The unread part of a message.
struct Body<'a>(&'a [u8]);

impl<'a> Body<'a> {
    fn take(&mut self, count: usize) -> &'a [u8] {
        self.0.split_off(..count).expect("the message is complete")
    }

    fn array<const N: usize>(&mut self) -> [u8; N] {
        self.take(N).try_into().expect("it has that length")
    }

    fn int16(&mut self) -> i16 {
        i16::from_be_bytes(self.array())
    }

    fn text(&mut self) -> String {
        let length = self.0.iter().position(|byte| *byte == 0).expect("a string ends with a zero");
        String::from_utf8_lossy(&self.take(length + 1)[..length]).into_owned()
    }

    /// A value after its length, which is negative for NULL.
    fn parameter(&mut self) -> Option<&'a [u8]> {
        let length = usize::try_from(i32::from_be_bytes(self.array())).ok()?;
        Some(self.take(length))
    }

    /// Items after their count.
    fn list<T>(&mut self, read_item: impl Fn(&mut Self) -> T) -> Vec<T> {
        (0..self.int16()).map(|_| read_item(self)).collect()
    }
}
