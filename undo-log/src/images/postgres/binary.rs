//! Decodes the output of `record_send`, and the few value types needed to compare keys.
//!
//! A record is the column count, then each column's type and length-prefixed value (-1 for NULL). Dropped
//! columns are omitted. Source: `record_send` and the types' send functions in PostgreSQL's source.

/// The length that stands for NULL.
const NULL_LENGTH: i32 = -1;

/// A column's type OID and value.
pub(crate) type Value<'a> = (u32, Option<&'a [u8]>);

/// The value of each column and its type.
pub fn record(bytes: &[u8]) -> Option<Vec<Value<'_>>> {
    // A column takes at least eight bytes.
    let count = u32::from_be_bytes(*bytes.first_chunk()?) as usize;
    let mut values = Vec::with_capacity(count.min(bytes.len() / 8));
    for_each_value(bytes, |value| {
        values.push(value);
        Some(())
    })?;
    Some(values)
}

/// Visits the columns of a record in order. `None` if it is malformed, or if `visit` says so.
pub(super) fn for_each_value<'a>(
    bytes: &'a [u8],
    mut visit: impl FnMut(Value<'a>) -> Option<()>,
) -> Option<()> {
    let (count, mut rest) = bytes.split_first_chunk()?;
    for _ in 0..i32::from_be_bytes(*count) {
        let (kind, after_kind) = rest.split_first_chunk()?;
        let (length, after_length) = after_kind.split_first_chunk()?;
        rest = after_length;
        let value = match i32::from_be_bytes(*length) {
            NULL_LENGTH => None,
            length => Some(rest.split_off(..usize::try_from(length).ok()?)?),
        };
        visit((u32::from_be_bytes(*kind), value))?;
    }
    rest.is_empty().then_some(())
}

/// The values alone.
pub fn record_values(bytes: &[u8]) -> Option<Vec<Option<Vec<u8>>>> {
    Some(record(bytes)?.into_iter().map(|(_, v)| v.map(<[u8]>::to_vec)).collect())
}

/// Where the values of a type contain arrays. An image needs that to normalize them (see `normalize`).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Nesting {
    /// Nowhere.
    #[default]
    None,
    /// A value is an array with such elements.
    Array(Box<Nesting>),
    /// A value is a composite with such fields.
    Record(Vec<Nesting>),
}

impl Nesting {
    /// Normalizes the has-nulls flag of each array in a value. After a NULL element is overwritten, the flag stays set until the array
    /// is stored again, as an undo does. Source: `array_set_element` and `array_recv` in PostgreSQL's source.
    ///
    /// `None` if the value is malformed. Its flags then stay as they are from there on.
    pub(super) fn normalize(&self, value: &mut [u8]) -> Option<()> {
        match self {
            Self::None => {}
            Self::Array(element) => {
                // The header has 12 bytes, with the flag at 4..8, and then 8 bytes for each dimension.
                let mut at = 12 + 8 * usize::try_from(int_at(value, 0)?).ok()?;
                let mut has_null = false;
                while at != value.len() {
                    has_null |= int_at(value, at)? == NULL_LENGTH;
                    at = element.normalize_part(value, at)?;
                }
                value[4..8].copy_from_slice(&i32::from(has_null).to_be_bytes());
            }
            // The count of the fields comes first, and each field begins with its type.
            Self::Record(fields) => {
                let mut at = 4;
                for field in fields {
                    at = field.normalize_part(value, at + 4)?;
                }
            }
        }
        Some(())
    }

    /// Normalizes one element or field of `value`, whose four length bytes begin at `at`. Returns the offset after it.
    fn normalize_part(&self, value: &mut [u8], at: usize) -> Option<usize> {
        let length = int_at(value, at)?;
        let start = at + 4;
        if length == NULL_LENGTH {
            return Some(start);
        }
        let end = start + usize::try_from(length).ok()?;
        self.normalize(value.get_mut(start..end)?)?;
        Some(end)
    }
}

fn int_at(bytes: &[u8], at: usize) -> Option<i32> {
    Some(i32::from_be_bytes(*bytes.get(at..)?.first_chunk()?))
}

/// A numeric without trailing zeros and display scale, so that 1.0 and 1.00 are one key.
pub(super) fn numeric(value: &[u8]) -> Vec<u8> {
    // The format is the count of digits, the weight, the sign and the scale, and then the digits. Each takes two bytes. A digit
    // is in base 10000, and the weight is the power of that base for the first digit.
    let short = |at: usize| value.get(at..at + 2).map(|b| u16::from_be_bytes([b[0], b[1]]));
    let (Some(count), Some(weight), Some(sign)) = (short(0), short(2), short(4)) else {
        return value.to_vec();
    };
    let mut digits: Vec<u16> = (0..usize::from(count)).filter_map(|n| short(8 + 2 * n)).collect();
    while digits.last() == Some(&0) {
        digits.pop();
    }
    // NaN and the infinities are encoded in the sign. Zero has no weight and no sign.
    let is_nan_or_infinite = sign & 0xC000 == 0xC000;
    let header = if is_nan_or_infinite {
        [sign, 0]
    } else if digits.is_empty() {
        [0, 0]
    } else {
        [sign, weight]
    };
    let mut canonical = header.map(u16::to_be_bytes).concat();
    for digit in digits {
        canonical.extend(digit.to_be_bytes());
    }
    canonical
}

/// A `float4` or `float8` as key bytes. The server considers -0 equal to 0, and all NaNs equal, so each of the two gets one form.
pub(super) fn float(value: &[u8]) -> Vec<u8> {
    let number = match value {
        [a, b, c, d] => f64::from(f32::from_be_bytes([*a, *b, *c, *d])),
        _ => value.try_into().map_or(f64::NAN, f64::from_be_bytes),
    };
    let canonical = if number == 0.0 { 0.0 } else { number };
    if canonical.is_nan() { f64::NAN.to_be_bytes().to_vec() } else { canonical.to_be_bytes().to_vec() }
}

/// A date, given as the days since 2000-01-01. `None` for `infinity`, and for years that are not written with four digits.
fn shown_date(days: i64) -> Option<String> {
    let date = jiff::civil::date(2000, 1, 1).checked_add(jiff::Span::new().try_days(days).ok()?).ok()?;
    (date.year() >= 1000).then(|| format!("'{date}'"))
}

/// A key value, formatted for display.
pub(super) fn shown(type_name: &str, value: &[u8]) -> String {
    let int = || -> Option<i64> {
        Some(match value.len() {
            2 => i64::from(i16::from_be_bytes(value.try_into().ok()?)),
            4 => i64::from(i32::from_be_bytes(value.try_into().ok()?)),
            8 => i64::from_be_bytes(value.try_into().ok()?),
            _ => return None,
        })
    };
    let hex = || const_hex::encode(&value[..value.len().min(64)]);

    // `citext` comes from an extension, and so may be in any schema.
    let extension_type = if type_name.ends_with(".\"citext\"") { "citext" } else { "" };
    match type_name.strip_prefix("pg_catalog.").unwrap_or(extension_type) {
        "int2" | "int4" | "int8" => int().map_or_else(hex, |n| n.to_string()),
        "text" | "varchar" | "bpchar" | "name" | "citext" => match std::str::from_utf8(value) {
            Ok(text) => format!("'{}'", text.chars().take(120).collect::<String>()),
            Err(_) => hex(),
        },
        "date" => int().and_then(shown_date).unwrap_or_else(|| format!("\\x{}", hex())),
        "bool" => (value == [1]).to_string(),
        // The text follows a byte with the format's version.
        "jsonb" => match value.get(1..).map(std::str::from_utf8) {
            Some(Ok(text)) => format!("'{}'", text.chars().take(120).collect::<String>()),
            _ => hex(),
        },
        "uuid" if value.len() == 16 => {
            let h = hex();
            format!("'{}-{}-{}-{}-{}'", &h[..8], &h[8..12], &h[12..16], &h[16..20], &h[20..])
        }
        // An enum's label.
        _ if !value.is_empty() && value.iter().all(|b| b.is_ascii_graphic()) => {
            format!("'{}'", String::from_utf8_lossy(&value[..value.len().min(120)]))
        }
        _ => format!("\\x{}", hex()),
    }
}

#[cfg(test)]
mod tests {
    use super::{Nesting, float, numeric, record};

    fn array(value: &[u8]) -> Vec<u8> {
        let mut value = value.to_vec();
        Nesting::Array(Box::default()).normalize(&mut value);
        value
    }
    use proptest::prelude::*;

    /// A one-dimensional array with the given has-nulls flag.
    fn sent(says: i32, elements: &[Option<&[u8]>]) -> Vec<u8> {
        let mut bytes: Vec<u8> =
            [1, says, 25, elements.len() as i32, 1].into_iter().flat_map(i32::to_be_bytes).collect();
        for element in elements {
            bytes.extend(element.map_or(-1, |e| e.len() as i32).to_be_bytes());
            bytes.extend(element.unwrap_or_default());
        }
        bytes
    }

    #[test]
    fn an_array_without_nulls_is_the_same_after_it_had_one() {
        let (plain, empty) = ([Some(&b"ab"[..]), Some(b"")], [0, 1, 25].map(i32::to_be_bytes).concat());
        assert_eq!(array(&sent(1, &plain)), sent(0, &plain));
        assert_eq!(array(&sent(1, &[None, plain[0]])), sent(1, &[None, plain[0]]));
        assert_eq!(array(&empty), [0, 0, 25].map(i32::to_be_bytes).concat());
        // Invalid input is returned unchanged.
        for other in [&b""[..], b"\0\0\0\x01", &sent(1, &plain)[..27], &[0xff; 30]] {
            assert_eq!(array(other), other);
        }
    }

    #[test]
    fn equal_keys_have_one_form() {
        // 1.0, 1.00 and 1; 0.0 and -0; 100 and 100.0
        let number = |digits: &[u16], weight: u16, sign: u16, scale: u16| {
            let head = [digits.len() as u16, weight, sign, scale];
            head.iter().chain(digits).flat_map(|n| n.to_be_bytes()).collect::<Vec<u8>>()
        };
        assert_eq!(numeric(&number(&[1, 0], 0, 0, 1)), numeric(&number(&[1], 0, 0, 0)));
        assert_eq!(numeric(&number(&[], 0, 0, 2)), numeric(&number(&[0], 3, 0x4000, 0)));
        assert_ne!(numeric(&number(&[1], 0, 0, 0)), numeric(&number(&[1], 1, 0, 0)));
        assert_ne!(numeric(&number(&[], 0, 0xC000, 0)), numeric(&number(&[], 0, 0xD000, 0)));
        assert_eq!(float(&(-0.0_f64).to_be_bytes()), float(&0.0_f64.to_be_bytes()));
        assert_eq!(float(&1.5_f32.to_be_bytes()), float(&1.5_f64.to_be_bytes()));
    }

    proptest! {
        #[test]
        fn decoding_is_total(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
            let _ = (record(&bytes), numeric(&bytes), float(&bytes));
        }
    }
}
