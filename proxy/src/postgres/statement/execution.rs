//! One run of a statement. A simple Query and an Execute both become this value, so the stages need not tell them apart.

use super::facts::Statement;
use crate::wire::postgres::Bind;
use bytes::Bytes;
use std::sync::Arc;

/// The name under which the statement of a simple Query is prepared. It is closed before each use.
pub const QUERY: &str = "atone query";

/// Execute of all rows of the unnamed portal.
pub const EXECUTE_ALL: &[u8] = b"E\0\0\0\x09\0\0\0\0\0";

/// A statement with its parameters.
#[derive(Clone)]
pub struct Execution {
    pub statement: Arc<Statement>,
    pub bind: Arc<Bind>,
    /// The most rows to return, or 0 for all.
    pub limit: usize,
    /// The client's Execute message. `None`: the statement came in a simple Query.
    pub message: Option<Bytes>,
}

impl Execution {
    /// A statement of a simple Query. It runs in the unnamed portal.
    pub fn simple(statement: Arc<Statement>) -> Self {
        let bind = Arc::new(Bind { statement: QUERY.into(), ..Bind::default() });
        Self { statement, bind, limit: 0, message: None }
    }

    pub fn is_simple(&self) -> bool {
        self.message.is_none()
    }

    /// The Execute message that runs it unchanged.
    pub fn frame(&self) -> &[u8] {
        self.message.as_deref().unwrap_or(EXECUTE_ALL)
    }

    /// One of the client's parameters, as it was sent.
    pub fn param(&self, at: usize) -> Param {
        Param {
            kind: self.statement.types.get(at).copied().unwrap_or(0),
            format: self.bind.formats.get(at).or(self.bind.formats.first()).copied().unwrap_or(0),
            value: self.bind.values.get(at).cloned().flatten(),
        }
    }

    /// Those at these positions.
    pub fn params(&self, positions: &[usize]) -> Vec<Param> {
        positions.iter().map(|at| self.param(*at)).collect()
    }
}

/// A parameter of one of the proxy's own queries.
pub struct Param {
    /// The type's OID, or 0 if the server infers it.
    pub kind: u32,
    pub format: u16,
    pub value: Option<Vec<u8>>,
}

impl Param {
    /// A value in text format, whose type the server infers.
    pub fn text(text: &str) -> Self {
        Self { kind: 0, format: 0, value: Some(text.into()) }
    }

    /// A value of type `text`, whose binary form is the text itself.
    pub fn of_type_text(text: &str) -> Self {
        Self::binary(25, Some(text.into()))
    }

    pub fn binary(kind: u32, value: Option<Vec<u8>>) -> Self {
        Self { kind, format: 1, value }
    }
}
