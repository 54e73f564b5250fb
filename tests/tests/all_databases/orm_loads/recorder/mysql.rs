//! Finds the statements of a MySQL or MariaDB client.

use super::relay::Decoder;
use crate::orm_loads::recording::{Binding, Statement};
use atone_tests::mysql::packet::PayloadReader;
use std::collections::HashMap;

const HEADER: usize = 4;
const CLIENT_QUERY_ATTRIBUTES: u64 = 1 << 27;

const COM_QUERY: u64 = 0x03;
const COM_STMT_PREPARE: u64 = 0x16;
const COM_STMT_EXECUTE: u64 = 0x17;
const COM_STMT_BULK_EXECUTE: u64 = 0xfa;

/// A flag of COM_STMT_EXECUTE.
const PARAMETER_COUNT_AVAILABLE: u64 = 8;
/// The header and the first byte of COM_STMT_PREPARE_OK.
const PREPARE_OK: [u8; 5] = [12, 0, 0, 1, 0];
/// The id by which MariaDB's drivers execute a statement before its own id has arrived.
const LAST_PREPARED: u64 = 0xffff_ffff;

#[derive(Default)]
pub(super) struct MySqlDecoder {
    /// The client's capability flags, once it has sent them.
    capabilities: Option<u64>,
    /// The text of each prepared statement, by its id.
    prepared: HashMap<u64, String>,
    /// The parameter types of each statement's last execution, by its text.
    types: HashMap<String, Vec<u64>>,
}

impl Decoder for MySqlDecoder {
    fn message_length(&self, bytes: &[u8]) -> Option<usize> {
        let header = bytes.get(..HEADER)?;
        Some(HEADER + PayloadReader(header).number(3) as usize)
    }

    fn read_request(&mut self, message: &[u8]) -> Option<Statement> {
        let mut payload = PayloadReader(&message[HEADER..]);
        if self.capabilities.is_none() {
            self.capabilities = Some(payload.number(4));
            return None;
        }
        // Only a command has the sequence number 0. The other packets belong to the authentication.
        if message[HEADER - 1] != 0 {
            return None;
        }
        match payload.number(1) {
            COM_QUERY => {
                if self.has_attributes() {
                    assert_eq!(payload.take(2), [0, 1], "the programs send no query attributes");
                }
                Some(Statement { sql: text(payload.0), binding: None })
            }
            COM_STMT_PREPARE => {
                self.prepared.insert(LAST_PREPARED, text(payload.0));
                None
            }
            COM_STMT_EXECUTE => Some(self.read_execution(payload)),
            COM_STMT_BULK_EXECUTE => panic!("a bulk execution cannot be recorded"),
            _ => None,
        }
    }

    fn read_response(&mut self, bytes: &[u8]) {
        let Some(rest) = bytes.strip_prefix(&PREPARE_OK) else {
            return;
        };
        if let Some(sql) = self.prepared.get(&LAST_PREPARED).cloned() {
            self.prepared.insert(PayloadReader(rest).number(4), sql);
        }
    }
}

impl MySqlDecoder {
    fn has_attributes(&self) -> bool {
        self.capabilities.is_some_and(|flags| flags & CLIENT_QUERY_ATTRIBUTES != 0)
    }

    fn read_execution(&mut self, mut payload: PayloadReader<'_>) -> Statement {
        let sql = self.prepared[&payload.number(4)].clone();
        let flags = payload.number(1);
        let _iterations = payload.number(4);
        // The programs' literals contain no question mark.
        let count = sql.matches('?').count();
        if self.has_attributes() && (count > 0 || flags & PARAMETER_COUNT_AVAILABLE != 0) {
            payload.lenenc();
        }
        let nulls = payload.take(count.div_ceil(8));
        let has_types = payload.number(1) == 1;
        if has_types {
            let types = (0..count).map(|_| self.read_type(&mut payload)).collect();
            self.types.insert(sql.clone(), types);
        }
        let mut values = Vec::new();
        for index in 0..count {
            if nulls[index / 8] & (1 << (index % 8)) != 0 {
                values.push("NULL".to_owned());
            } else {
                values.push(read_value(self.types[&sql][index], &mut payload));
            }
        }
        Statement { sql, binding: Some(Binding { values, ..Binding::default() }) }
    }

    fn read_type(&self, payload: &mut PayloadReader<'_>) -> u64 {
        let column_type = payload.number(1);
        let _sign = payload.number(1);
        if self.has_attributes() {
            assert_eq!(payload.lenenc(), 0, "a parameter has no name");
        }
        column_type
    }
}

/// Reads a parameter of one of the types that the programs use.
fn read_value(column_type: u64, payload: &mut PayloadReader<'_>) -> String {
    const LONG: u64 = 3;
    const DOUBLE: u64 = 5;
    const LONGLONG: u64 = 8;
    const VARCHAR: u64 = 15;
    const VAR_STRING: u64 = 253;
    const STRING: u64 = 254;
    match column_type {
        LONG => format!("i:{}", payload.number(4)),
        DOUBLE => format!("d:{}", f64::from_bits(payload.number(8))),
        LONGLONG => payload.number(8).to_string(),
        VARCHAR | VAR_STRING | STRING => {
            let length = payload.lenenc() as usize;
            format!("'{}", text(payload.take(length)))
        }
        other => panic!("a parameter of type {other} cannot be recorded"),
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
