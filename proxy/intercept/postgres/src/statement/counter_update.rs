//! Whether an UPDATE only adds to declared counters, so that it takes counter locks instead of exclusive ones.

use super::execution::Execution;
use atone_proxy_database::{Backend, Entry};
use atone_sql::counter::sign_of;
use atone_undo_log::images::postgres::Argument;
use std::cmp::Ordering;

/// The OIDs of an inferred type, `int8`, `int2`, `int4` and `numeric`.
const INFERRED: u32 = 0;

const INTEGERS: [u32; 3] = [20, 21, 23];

const NUMERIC: u32 = 1700;

pub(crate) fn is_counter_update(backend: &Backend, entry: &Entry, execution: &Execution) -> bool {
    let sign_at = |marker| sign(execution.argument(marker)?);
    let assignments = || {
        let items = execution.statement.plan.set_list()?;
        Some(items.iter().map(|item| item.assignment(&sign_at)).collect())
    };
    backend.counters().is_counter_update(entry, assignments)
}

fn sign(Argument { kind, binary, value }: Argument<'_>) -> Option<Ordering> {
    match value[..] {
        _ if !binary => sign_of(&value),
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
