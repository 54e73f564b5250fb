//! Exact arithmetic on the numbers in row images.
//!
//! MySQL's images have numbers as decimal text. PostgreSQL's have the binary form: big-endian integers, and `numeric` in digits
//! of base 10,000.

use atone_sql::table::ColumnKind;
use bigdecimal::{
    BigDecimal,
    num_bigint::{BigInt, Sign},
};

/// PostgreSQL's `numeric` has digits of this base, and this sign for negative values. Source: `numeric_send`.
const BASE: u16 = 10_000;
const NEGATIVE: u16 = 0x4000;

/// Takes one change out of a column's current value: `now - (after - before)`. If a branch has changed 50 to 49 and the column
/// has 47 now, the result is 48. NULL counts as 0. `None` if one of the three is no finite number, or the result does not fit its
/// type.
pub(super) fn without_change(
    kind: &ColumnKind,
    [now, before]: [Option<&[u8]>; 2],
    after: &[u8],
) -> Option<Vec<u8>> {
    let sum = |read: fn(&[u8]) -> Option<BigDecimal>| {
        let number = |value: Option<&[u8]>| value.map_or(Some(BigDecimal::default()), read);
        let terms = [number(now)?, number(before)?, read(after)?];
        let scale = terms.iter().map(BigDecimal::fractional_digit_count).max()?;
        let [now, before, after] = terms;
        Some((now + before - after).with_scale(scale))
    };
    match kind {
        ColumnKind::Postgres(name) if name.contains("numeric") => to_numeric(&sum(from_numeric)?),
        // An integer. The result is sign-extended to the width of `after`, and does not fit if it needs more bytes.
        ColumnKind::Postgres(_) => {
            let (units, _) =
                sum(|bytes| Some(BigInt::from_signed_bytes_be(bytes).into()))?.into_bigint_and_exponent();
            let bytes = units.to_signed_bytes_be();
            let fill = if units.sign() == Sign::Minus { 0xff } else { 0 };
            Some([vec![fill; after.len().checked_sub(bytes.len())?], bytes].concat())
        }
        _ => Some(sum(from_text)?.to_plain_string().into_bytes()),
    }
}

/// Reads a decimal number. `None` if it has an exponent, which marks a floating-point value, whose sums are not exact.
pub(crate) fn from_text(text: &[u8]) -> Option<BigDecimal> {
    std::str::from_utf8(text).ok().filter(|text| !text.contains(['e', 'E']))?.parse().ok()
}

/// Reads PostgreSQL's binary `numeric`: the count of digits, the weight, the sign and the scale, and then the digits. `None` for
/// NaN and the infinities.
///
/// The weight is the power of 10,000 of the first digit, and the scale is the number of decimal places. So 12345.67 has the
/// digits 1, 2345 and 6700, the weight 1 and the scale 2.
pub(crate) fn from_numeric(bytes: &[u8]) -> Option<BigDecimal> {
    let words = Vec::from_iter(bytes.chunks_exact(2).map(|pair| u16::from_be_bytes([pair[0], pair[1]])));
    let (&[count, weight, sign @ (0 | NEGATIVE), scale], digits) = words.split_first_chunk()? else {
        return None;
    };
    let digits = digits.iter().fold(BigInt::ZERO, |sum, digit| sum * BASE + *digit);

    // `count - weight - 1` digits follow the decimal point, and each stands for four decimal places.
    let stored_scale = 4 * (i64::from(count) - i64::from(weight.cast_signed()) - 1);
    Some(
        BigDecimal::new(if sign == NEGATIVE { -digits } else { digits }, stored_scale)
            .with_scale(scale.into()),
    )
}

/// Writes a number as PostgreSQL's binary `numeric`, which `from_numeric` describes. `None` if it does not fit that format.
pub(crate) fn to_numeric(number: &BigDecimal) -> Option<Vec<u8>> {
    let scale = u16::try_from(number.fractional_digit_count()).ok()?;

    // Pad the fraction to whole digits of base 10,000, and collect the digits from the least significant one.
    let fractional = scale.div_ceil(4);
    let (sign, mut rest) =
        number.with_scale(4 * i64::from(fractional)).into_bigint_and_exponent().0.into_parts();
    let mut digits = Vec::new();
    while rest.bits() > 0 {
        digits.push(u16::try_from(&rest % BASE).ok()?);
        rest /= BASE;
    }
    let weight = if digits.is_empty() {
        0
    } else {
        i16::try_from(digits.len()).ok()? - 1 - i16::try_from(fractional).ok()?
    };

    // The format omits trailing zero digits, which are the first ones here.
    let digits = Vec::from_iter(digits.into_iter().skip_while(|digit| *digit == 0));
    let header = [
        digits.len().try_into().ok()?,
        weight.cast_unsigned(),
        if sign == Sign::Minus { NEGATIVE } else { 0 },
        scale,
    ];
    Some(header.into_iter().chain(digits.into_iter().rev()).flat_map(u16::to_be_bytes).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_keeps_its_scale() {
        for (values, result) in [
            (["7", "10", "9"], "8"),
            (["0.25", "1.00", "1.30"], "-0.05"),
            (["-0.50", "1.00", "0.50"], "0.00"),
        ] {
            let [now, before, after] = values.map(str::as_bytes);
            assert_eq!(
                without_change(&ColumnKind::Number, [Some(now), Some(before)], after),
                Some(result.into())
            );
        }
    }

    #[test]
    fn a_binary_integer_does_not_wrap() {
        let undo = |values: [i16; 3]| {
            let [now, before, after] = values.map(i16::to_be_bytes);
            without_change(
                &ColumnKind::Postgres("pg_catalog.int2".into()),
                [Some(&now), Some(&before)],
                &after,
            )
        };
        assert_eq!((undo([0, 1, 2]), undo([i16::MAX, 2, 1])), (Some(vec![0xff, 0xff]), None));
    }

    #[test]
    fn numerics_have_the_form_of_the_server() {
        for (text, sent) in [
            ("0.00", "0000000000000002"),
            ("10000", "00010001000000000001"),
            ("-12.50", "0002000040000002000c1388"),
            ("0.00005", "0001fffe000000051388"),
        ] {
            assert_eq!(const_hex::encode(to_numeric(&from_text(text.as_bytes()).unwrap()).unwrap()), sent);
            assert_eq!(from_numeric(&const_hex::decode(sent).unwrap()).unwrap().to_plain_string(), text);
        }
    }
}
