//! The canonical bytes and the displayed text of the parts of a key.
//!
//! The *canonical* bytes of two values are equal exactly when the server considers the values equal. Lock keys are made of them.

use crate::images::Compared;
use atone_sql::table::{ColumnKind, KeyBytes};
use compact_str::CompactString;

/// The most characters of a key that are displayed.
pub(super) const SHOWN_LIMIT: usize = 120;

/// Appends one column to a key's bytes: a code for its kind, a length, and the bytes by which the server compares it
/// (`compared`).
#[inline(always)]
pub(crate) fn push_part(bytes: &mut KeyBytes, kind: &ColumnKind, compared: &[u8], usage: Compared) {
    // -0 and 0 are one key.
    let compared = if matches!(kind, ColumnKind::Float) && compared == b"-0" { b"0" } else { compared };
    // ENUM and SET keep the `Ordinal` code, so that their lock keys match those of older versions.
    let (code, _) = if let ColumnKind::Labels(_) = kind { ColumnKind::Ordinal.code() } else { kind.code() };
    // The two columns of a foreign key may be CHAR and VARCHAR, and one of them ZEROFILL.
    let (code, compared) = match (usage, kind) {
        (Compared::AcrossForeignKey, ColumnKind::Char(charset)) => {
            (ColumnKind::Text(charset.clone()).code().0, compared)
        }
        (Compared::AcrossForeignKey, ColumnKind::Number) => (code, without_zeros(compared)),
        _ => (code, compared),
    };
    bytes.append(&[code]);
    bytes.push_value(compared);
}

/// Truncates a key for display.
#[inline]
pub(super) fn cut(mut shown: CompactString) -> CompactString {
    if shown.len() > SHOWN_LIMIT
        && let Some((cut, _)) = shown.char_indices().nth(SHOWN_LIMIT)
    {
        shown.truncate(cut);
        shown.push('…');
    }
    shown
}

/// Strips leading zeros, but keeps one where no other digit follows, as in `0` or `0.5`.
fn without_zeros(digits: &[u8]) -> &[u8] {
    let zeros = digits.iter().take_while(|b| **b == b'0').count();
    let counts = |at: usize| digits.get(at).is_some_and(u8::is_ascii_digit);
    &digits[if counts(zeros) { zeros } else { zeros.saturating_sub(1) }..]
}
