//! Exact arithmetic on the numbers in row images.

use crate::table::ColumnKind;
use num_bigint::{BigInt, Sign};

/// PostgreSQL's `numeric` has digits of this base, and this sign for negative values. Source: `numeric_send`.
const BASE: u16 = 10_000;
const NEGATIVE: u16 = 0x4000;

/// `units` times ten to the power of `-scale`.
struct Decimal {
    units: BigInt,
    scale: u32,
}

/// `now - (after - before)`. `None` if one is no finite number, or the result does not fit its type.
pub(super) fn without_change(kind: &ColumnKind, [now, before, after]: [&[u8]; 3]) -> Option<Vec<u8>> {
    let sum = |read: fn(&[u8]) -> Option<Decimal>| {
        let terms = [read(now)?, read(before)?, read(after)?];
        let scale = terms.iter().map(|term| term.scale).max()?;
        let [now, before, after] = terms.map(|term| term.units * power(scale - term.scale));
        Some(Decimal { units: now + before - after, scale })
    };
    match kind {
        ColumnKind::Postgres(name) if name.contains("numeric") => sum(Decimal::from_numeric)?.to_numeric(),
        ColumnKind::Postgres(_) => {
            let units =
                sum(|bytes| Some(Decimal { units: BigInt::from_signed_bytes_be(bytes), scale: 0 }))?.units;
            let bytes = units.to_signed_bytes_be();
            let fill = if units.sign() == Sign::Minus { 0xff } else { 0 };
            Some([vec![fill; now.len().checked_sub(bytes.len())?], bytes].concat())
        }
        _ => Some(sum(Decimal::from_text)?.to_text().into_bytes()),
    }
}

fn power(exponent: u32) -> BigInt {
    BigInt::from(10).pow(exponent)
}

impl Decimal {
    fn from_text(text: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(text).ok()?;
        let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
        Some(Self {
            units: format!("{whole}{fraction}").parse().ok()?,
            scale: fraction.len().try_into().ok()?,
        })
    }

    fn to_text(&self) -> String {
        let (scale, sign) = (self.scale as usize, if self.units.sign() == Sign::Minus { "-" } else { "" });
        let mut text = format!("{sign}{:0>1$}", self.units.magnitude().to_string(), scale + 1);
        if scale > 0 {
            text.insert(text.len() - scale, '.');
        }
        text
    }

    fn from_numeric(bytes: &[u8]) -> Option<Self> {
        let words = Vec::from_iter(bytes.chunks_exact(2).map(|pair| u16::from_be_bytes([pair[0], pair[1]])));
        let (&[count, weight, sign @ (0 | NEGATIVE), scale], digits) = words.split_first_chunk()? else {
            return None;
        };
        let digits = digits.iter().fold(BigInt::ZERO, |sum, digit| sum * BASE + *digit);
        let shift = 4 * (i32::from(weight.cast_signed()) + 1 - i32::from(count)) + i32::from(scale);
        let units = if shift < 0 {
            digits / power(shift.unsigned_abs())
        } else {
            digits * power(shift.unsigned_abs())
        };
        Some(Self { units: if sign == NEGATIVE { -units } else { units }, scale: scale.into() })
    }

    fn to_numeric(&self) -> Option<Vec<u8>> {
        let fractional = self.scale.div_ceil(4);
        let mut rest = (&self.units * power(4 * fractional - self.scale)).into_parts().1;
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
        let digits = Vec::from_iter(digits.into_iter().skip_while(|digit| *digit == 0));
        let sign = if self.units.sign() == Sign::Minus { NEGATIVE } else { 0 };
        let header =
            [digits.len().try_into().ok()?, weight.cast_unsigned(), sign, self.scale.try_into().ok()?];
        Some(header.into_iter().chain(digits.into_iter().rev()).flat_map(u16::to_be_bytes).collect())
    }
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
            assert_eq!(without_change(&ColumnKind::Number, values.map(str::as_bytes)), Some(result.into()));
        }
    }

    #[test]
    fn a_binary_integer_does_not_wrap() {
        let undo = |values: [i16; 3]| {
            let values = values.map(i16::to_be_bytes);
            without_change(
                &ColumnKind::Postgres("pg_catalog.int2".into()),
                values.each_ref().map(|value| &value[..]),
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
            assert_eq!(hex::encode(Decimal::from_text(text.as_bytes()).unwrap().to_numeric().unwrap()), sent);
            assert_eq!(Decimal::from_numeric(&hex::decode(sent).unwrap()).unwrap().to_text(), text);
        }
    }
}
