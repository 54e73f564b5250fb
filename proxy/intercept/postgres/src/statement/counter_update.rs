//! Whether an UPDATE only adds to declared counters, so that it takes counter locks instead of exclusive ones.
//!
//! For example, `UPDATE stock SET sold = sold + 1` on a column that the configuration declares a counter. Several global
//! transactions can hold a counter lock on one row, since their additions can be undone in any order.

use super::execution::Execution;
use atone_proxy_database::{Backend, Entry};
use atone_sql::counter::sign_of;
use atone_undo_log::images::postgres::Argument;
use std::cmp::Ordering;

/// The OID that stands for a type which the server infers.
const INFERRED: u32 = 0;

/// The OIDs of `int8`, `int2` and `int4`.
const INTEGERS: [u32; 3] = [20, 21, 23];

/// The OID of `numeric`.
const NUMERIC: u32 = 1700;

/// Whether this execution of a statement is a counter update of the table `entry`. A counter may be declared for one direction
/// only, so the sign of `$1` in `sold = sold + $1` can decide.
pub(crate) fn is_counter_update(backend: &Backend, entry: &Entry, execution: &Execution) -> bool {
    let sign_at = |marker| sign(execution.argument(marker)?);
    let assignments = || {
        let items = execution.statement.plan.set_list()?;
        Some(items.iter().map(|item| item.assignment(&sign_at)).collect())
    };
    backend.counters().is_counter_update(entry, assignments)
}

/// Whether a parameter is positive (`Greater`) or negative (`Less`). `None` if that cannot be told. `kind` is the OID of its
/// type. In binary format, an integer shows that in its first bit, and a `numeric` in its fifth byte.
fn sign(Argument { kind, binary, value }: Argument<'_>) -> Option<Ordering> {
    match value[..] {
        _ if !binary => sign_of(&value),
        // These bytes are a `numeric` NaN or infinity, which has no digits and so is 8 bytes long. Without a declared type they
        // could also be a `bigint`.
        [0, 0, 0, 0, 0xc0..=0xff, 0, _, _] if kind == INFERRED => None,
        // A binary integer has at most 8 bytes.
        [first, ..] if value.len() <= 8 && (kind == INFERRED || INTEGERS.contains(&kind)) => {
            Some(if first < 0x80 { Ordering::Greater } else { Ordering::Less })
        }
        // A `numeric` starts with its digit count and weight, of two bytes each. Its sign is then 0x0000 or 0x4000.
        [_, _, _, _, 0, ..] if matches!(kind, INFERRED | NUMERIC) => Some(Ordering::Greater),
        [_, _, _, _, 0x40, ..] if matches!(kind, INFERRED | NUMERIC) => Some(Ordering::Less),
        _ => None,
    }
}
