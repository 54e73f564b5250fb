//! Advances a value that optimistic locks compare: a version number, or the time of a row's last change.
//!
//! An undo must not set such a value back. An application that has read the undone row could otherwise pass its optimistic check
//! later, when another write reaches the same version.

use atone_sql::table::ColumnKind;
use bigdecimal::BigDecimal;
use jiff::{SignedDuration, civil::DateTime};

/// The next value that the column can store. `None` if there is none, or it is of another type.
pub(super) fn next_version(kind: &ColumnKind, value: &[u8]) -> Option<Vec<u8>> {
    let text = || std::str::from_utf8(value).ok();
    match kind {
        // MySQL's decimal text, which for a TIMESTAMP is seconds since 1970. The last digit is incremented: 1.50 becomes 1.51.
        ColumnKind::Number | ColumnKind::Timestamp => {
            let (units, scale) = text()?.parse::<BigDecimal>().ok()?.into_bigint_and_exponent();
            Some(BigDecimal::new(units + 1, scale).to_plain_string().into_bytes())
        }
        // MySQL's DATETIME. The step is one unit of the last fractional digit, and the result is cut to the same length.
        ColumnKind::Temporal => {
            let digits = text()?.split_once('.').map_or(0, |(_, fraction)| fraction.len());
            let step = SignedDuration::from_micros(10_i64.pow(6_u32.checked_sub(digits.try_into().ok()?)?));
            let next = text()?.parse::<DateTime>().ok()?.checked_add(step).ok()?;
            Some(next.strftime("%Y-%m-%d %H:%M:%S.%6f").to_string().get(..value.len())?.into())
        }
        ColumnKind::Postgres(name) => {
            match (name.strip_prefix("pg_catalog.")?.trim_matches('"'), value.len()) {
                ("int2", 2) => {
                    Some(i16::from_be_bytes(value.try_into().ok()?).checked_add(1)?.to_be_bytes().into())
                }
                ("int4", 4) => {
                    Some(i32::from_be_bytes(value.try_into().ok()?).checked_add(1)?.to_be_bytes().into())
                }
                ("int8", 8) => {
                    Some(i64::from_be_bytes(value.try_into().ok()?).checked_add(1)?.to_be_bytes().into())
                }
                ("timestamp" | "timestamptz", 8) => {
                    // The column's precision is not known, but it covers the last digit of the value that is not 0. So the step
                    // is one unit of that digit, and at most a second: `12:00:00.25` becomes `12:00:00.26`.
                    let micros = i64::from_be_bytes(value.try_into().ok()?);
                    let step =
                        (0..=6).rev().map(|digits| 10_i64.pow(digits)).find(|step| micros % step == 0)?;
                    Some(micros.checked_add(step)?.to_be_bytes().into())
                }
                _ => None,
            }
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_advances_by_its_last_digit() {
        for (kind, value, next) in [
            (ColumnKind::Number, "9", Some("10")),
            (ColumnKind::Timestamp, "1700000000.990", Some("1700000000.991")),
            (ColumnKind::Temporal, "2026-12-31 23:59:59", Some("2027-01-01 00:00:00")),
            (ColumnKind::Temporal, "2026-12-31 23:59:59.999", Some("2027-01-01 00:00:00.000")),
            (ColumnKind::Temporal, "0000-00-00 00:00:00", None),
        ] {
            assert_eq!(next_version(&kind, value.as_bytes()), next.map(Vec::from), "{value}");
        }
        let kind = ColumnKind::Postgres("pg_catalog.timestamptz".into());
        for (micros, next) in [(7_000_000_i64, 8_000_000_i64), (7_123_000, 7_124_000), (7_000_001, 7_000_002)]
        {
            assert_eq!(next_version(&kind, &micros.to_be_bytes()), Some(next.to_be_bytes().into()));
        }
    }
}
