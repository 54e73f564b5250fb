//! One run of a statement. A simple Query and an Execute both become this value, so the stages need not tell them apart.

use super::text::Statement;
use atone_proxy_io::wire::postgres::Bind;
use atone_proxy_isolation::restricted::Constants;
use atone_sql::postgres::MarkerValue;
use atone_sql::table::{Datum, Table};
use atone_undo_log::images::postgres::Argument;
use atone_undo_log::images::postgres::{array_values, list_items, operand_value};
use bytes::Bytes;
use std::{
    borrow::Cow,
    sync::{Arc, LazyLock},
};

/// The name under which the statement of a simple Query is prepared. It is closed before each use.
pub(crate) const QUERY: &str = "atone query";

/// Execute of all rows of the unnamed portal.
pub(crate) const EXECUTE_ALL: &[u8] = b"E\0\0\0\x09\0\0\0\0\0";

/// A statement with its parameters.
#[derive(Clone)]
pub(crate) struct Execution {
    pub statement: Arc<Statement>,
    /// The Bind message of its portal, with the parameters' values. For a simple Query it has none.
    pub bind: Arc<Bind>,
    /// The most rows to return, or 0 for all.
    pub limit: usize,
    /// The client's Execute message. `None`: the statement came in a simple Query.
    pub message: Option<Bytes>,
}

impl Execution {
    /// A statement of a simple Query. It runs in the unnamed portal.
    pub(crate) fn simple(statement: Arc<Statement>) -> Self {
        static BIND: LazyLock<Arc<Bind>> =
            LazyLock::new(|| Arc::new(Bind { statement: QUERY.into(), ..Bind::default() }));
        Self { statement, bind: BIND.clone(), limit: 0, message: None }
    }

    pub(crate) fn is_simple(&self) -> bool {
        self.message.is_none()
    }

    /// The Execute message that runs it unchanged.
    pub(crate) fn frame(&self) -> &[u8] {
        self.message.as_deref().unwrap_or(EXECUTE_ALL)
    }

    /// The value for a marker of its plan. `None` if it is NULL or cannot be read.
    ///
    /// A *marker* is a `$n` in the plan's template, counted from 0. It stands for a literal or for a parameter of the client. In
    /// `WHERE a = 7 AND b = $1`, one marker stands for the 7, and another for the client's `$1`.
    pub(crate) fn argument(&self, marker: usize) -> Option<Argument<'_>> {
        let operand = self.statement.values().get(marker)?;
        let MarkerValue::Parameter(at) = operand else { return Argument::of_literal(operand) };
        let value = Cow::Borrowed(self.bind.values.get(at)?.as_deref()?);
        Some(Argument { kind: self.declared_type(at), binary: self.format(at) == 1, value })
    }

    /// The client's parameters at these positions, as they were sent.
    pub(crate) fn params(&self, positions: &[usize]) -> Vec<Param> {
        let param = |at: usize| Param {
            kind: self.declared_type(at),
            format: self.format(at),
            value: self.bind.values.get(at).cloned().flatten(),
        };
        positions.iter().copied().map(param).collect()
    }

    /// The OID of a parameter's type, or 0 if the server infers it.
    pub(crate) fn declared_type(&self, at: usize) -> u32 {
        self.statement.types.get(at).copied().unwrap_or(0)
    }

    /// 0 if a parameter is sent as text, and 1 if in binary format. A single format code in a Bind applies to all parameters.
    pub(crate) fn format(&self, at: usize) -> u16 {
        self.bind.formats.get(at).or(self.bind.formats.first()).copied().unwrap_or(0)
    }
}

// Converts the operands of the statement's conditions to the form that row images have, so that the two can be compared. `values`
// takes single operands, as in `id = $1`. `items` splits the list of an `IN (…)`, and `elements` reads the array of `= ANY($1)`.
impl Constants for Execution {
    fn values(&self, table: &Table, column: usize, operands: &[&str]) -> Option<Vec<Datum>> {
        let kind = &table.columns[column].kind;
        operands.iter().map(|operand| operand_value(kind, operand, &|marker| self.argument(marker))).collect()
    }

    fn items(&self, list: &str) -> Option<Vec<String>> {
        list_items(list)
    }

    fn elements(&self, table: &Table, column: usize, array: &str) -> Option<Vec<Datum>> {
        array_values(&table.columns[column].kind, array, &|marker| self.argument(marker))
    }
}

/// A parameter of one of the proxy's own queries.
pub(crate) struct Param {
    /// The type's OID, or 0 if the server infers it.
    pub kind: u32,
    /// 0 for text format, and 1 for binary.
    pub format: u16,
    /// `None` is NULL.
    pub value: Option<Vec<u8>>,
}

impl Param {
    /// A value in text format, whose type the server infers.
    pub(crate) fn text(text: &str) -> Self {
        Self { kind: 0, format: 0, value: Some(text.into()) }
    }

    /// A value of type `text`, whose binary form is the text itself.
    pub(crate) fn of_type_text(text: &str) -> Self {
        // 25 is the OID of `text`.
        Self::binary(25, Some(text.into()))
    }

    pub(crate) fn binary(kind: u32, value: Option<Vec<u8>>) -> Self {
        Self { kind, format: 1, value }
    }
}
