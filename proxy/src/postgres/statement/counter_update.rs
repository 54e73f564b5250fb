//! Whether an UPDATE only adds to declared counters, so that it takes counter locks instead of exclusive ones.

use super::execution::{Execution, Param};
use crate::backend::{Backend, Entry};
use atone_undo_log::{
    counter::{assignments, sign_of},
    postgres::tokens,
};
use std::cmp::Ordering;

/// The OIDs of an inferred type, `int8`, `int2`, `int4` and `numeric`.
const INFERRED: u32 = 0;

const INTEGERS: [u32; 3] = [20, 21, 23];

const NUMERIC: u32 = 1700;

pub fn is_counter_update(backend: &Backend, entry: &Entry, execution: &Execution) -> bool {
    let statement = &execution.statement;
    let (sql, sign) = (statement.text.as_bytes(), |at| sign(execution.param(at)));
    backend.counters().is_counter_update(entry, || {
        assignments(sql, &tokens(sql, statement.standard_strings()).ok()?, &sign)
    })
}

fn sign(Param { kind, format, value }: Param) -> Option<Ordering> {
    let value = value?;
    match value[..] {
        _ if format == 0 => sign_of(&value),
        // A numeric without digits is as long as a bigint. These are NaN and the infinities.
        [0, 0, 0, 0, 0xc0..=0xff, 0, _, _] if kind == INFERRED => None,
        [first, ..] if value.len() <= 8 && (kind == INFERRED || INTEGERS.contains(&kind)) => {
            Some(if first < 0x80 { Ordering::Greater } else { Ordering::Less })
        }
        [_, _, _, _, 0, ..] if matches!(kind, INFERRED | NUMERIC) => Some(Ordering::Greater),
        [_, _, _, _, 0x40, ..] if matches!(kind, INFERRED | NUMERIC) => Some(Ordering::Less),
        _ => None,
    }
}
