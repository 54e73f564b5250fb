//! Equality of PostgreSQL values: canonical bytes that match exactly when the server considers two values
//! equal.
//!
//! Sources: the types' send and comparison functions in PostgreSQL's source (`interval_cmp_value`,
//! `btarraycmp`, `range_cmp`, `multirange_cmp`, `btrecordcmp`, `compareJsonbContainers`).
//!
//! A lock key is made of these bytes, so that the `numeric` values 1.0 and 1.00 share one lock. The input is a value in
//! PostgreSQL's binary format.

use super::binary::{float, numeric, record};

/// Maximum nesting depth of arrays and composite values.
const DEPTH_LIMIT: usize = 16;

/// How values of a type compare.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Form {
    /// Equal values have equal bytes.
    Plain,
    /// Like `Plain`, but the type belongs to an extension (hstore, ltree), and is compared by that extension's own `=`.
    Sent,
    /// `citext`: values are equal when the server's `lower()` of them is, by the database's collation.
    Folded,
    /// `numeric`: 1.0 and 1.00 are equal.
    Numeric,
    /// `real` and `double precision`: 0 equals -0, and all NaNs are equal.
    Float,
    /// `character`: trailing spaces are ignored.
    Padded,
    /// `interval`: a month is 30 days, a day 24 hours.
    Interval,
    /// `jsonb`, whose numbers are numeric.
    Json,
    /// An array whose elements have this form.
    Array(Box<Form>),
    /// A range whose bounds have this form.
    Range(Box<Form>),
    /// A multirange whose bounds have this form.
    Multirange(Box<Form>),
    /// A composite value, with the form of each field.
    Record(Vec<Form>),
}

impl Form {
    /// The form of a built-in base type. None if equal values may differ in an unknown way. `has_equal_bytes` says that the
    /// server reports equal values of this type to have equal bytes.
    pub fn of_base(oid: u32, has_equal_bytes: bool) -> Option<Self> {
        match oid {
            // The OIDs of `numeric`, of `real` and `double precision`, of `character`, of `interval` and of `jsonb`.
            1700 => Some(Self::Numeric),
            700 | 701 => Some(Self::Float),
            1042 => Some(Self::Padded),
            1186 => Some(Self::Interval),
            3802 => Some(Self::Json),
            _ => has_equal_bytes.then_some(Self::Plain),
        }
    }

    /// The form of an extension type, by its comparison function and library. `citext_cmp` compares `lower()`
    /// of both values bytewise, under a deterministic collation. `hstore_send` and `ltree_send` give one
    /// encoding to values that `hstore_cmp` and `ltree_cmp` consider equal.
    pub fn of_extension(function: &str, library: &str) -> Option<Self> {
        match (function, library) {
            ("citext_cmp", "$libdir/citext") => Some(Self::Folded),
            ("hstore_cmp", "$libdir/hstore") | ("ltree_cmp", "$libdir/ltree") => Some(Self::Sent),
            _ => None,
        }
    }

    /// The canonical bytes of a value. `None` if it is not of this form, is nested too deeply, or has a `citext`, which only the
    /// server can fold.
    pub fn canonical(&self, value: &[u8]) -> Option<Vec<u8>> {
        self.canonical_to_depth(value, DEPTH_LIMIT)
    }

    /// Like `Self::canonical`. `depth` is the nesting that is still allowed.
    fn canonical_to_depth(&self, value: &[u8], depth: usize) -> Option<Vec<u8>> {
        let depth = depth.checked_sub(1)?;
        let mut rest = Reader(value);
        let mut out = Vec::with_capacity(value.len());
        match self {
            Self::Plain | Self::Sent => return Some(value.to_vec()),
            // Only the server can compute `lower()` by its collation.
            Self::Folded => return None,
            Self::Numeric => return Some(numeric(value)),
            Self::Float => return Some(float(value)),
            Self::Padded => {
                let padding = value.iter().rev().take_while(|b| **b == b' ').count();
                return Some(value[..value.len() - padding].to_vec());
            }
            Self::Interval => {
                // An interval is microseconds, days and months. Reduce it to microseconds.
                let time = i128::from(i64::from_be_bytes(rest.take(8)?.try_into().ok()?));
                let days = i128::from(rest.int()?);
                let months = i128::from(rest.int()?);
                out.extend((time + (days + months * 30) * 86_400_000_000).to_be_bytes());
            }
            Self::Json => return json(value),
            Self::Array(element) => {
                let dimensions = rest.int()?;
                // Skip the has-nulls flag, which may be set without any NULL, and the element type.
                rest.take(8)?;
                out.extend(dimensions.to_be_bytes());
                // Each dimension has a length and a lower bound.
                for _ in 0..dimensions {
                    out.extend(rest.take(8)?);
                }
                while !rest.0.is_empty() {
                    rest.element(element, depth, &mut out)?;
                }
            }
            Self::Range(bound) => {
                // A byte of flags comes before the bounds.
                out.extend(rest.take(1)?);
                while !rest.0.is_empty() {
                    rest.element(bound, depth, &mut out)?;
                }
            }
            Self::Multirange(bound) => {
                let range = Self::Range(bound.clone());
                // The number of ranges comes first.
                out.extend(rest.take(4)?);
                while !rest.0.is_empty() {
                    rest.element(&range, depth, &mut out)?;
                }
            }
            Self::Record(forms) => {
                let values = record(value)?;
                if values.len() != forms.len() {
                    return None;
                }
                for ((_, value), form) in values.into_iter().zip(forms) {
                    append_with_length(form, value, depth, &mut out)?;
                }
                return Some(out);
            }
        }
        rest.0.is_empty().then_some(out)
    }
}

/// Appends the canonical bytes of a value after their length, or the length -1 for NULL.
fn append_with_length(form: &Form, value: Option<&[u8]>, depth: usize, out: &mut Vec<u8>) -> Option<()> {
    match value {
        None => out.extend((-1_i32).to_be_bytes()),
        Some(value) => {
            let canonical = form.canonical_to_depth(value, depth)?;
            out.extend(i32::try_from(canonical.len()).ok()?.to_be_bytes());
            out.extend(canonical);
        }
    }
    Some(())
}

/// The bytes of a value that have not been read yet.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(taken)
    }

    fn int(&mut self) -> Option<i32> {
        Some(i32::from_be_bytes(self.take(4)?.try_into().ok()?))
    }

    /// Reads one length-prefixed value, and appends its canonical form.
    fn element(&mut self, form: &Form, depth: usize, out: &mut Vec<u8>) -> Option<()> {
        let length = self.int()?;
        let value = if length == -1 { None } else { Some(self.take(usize::try_from(length).ok()?)?) };
        append_with_length(form, value, depth, out)
    }
}

/// The jsonb text, whose object keys are already ordered, without trailing zeros in fractions.
fn json(value: &[u8]) -> Option<Vec<u8>> {
    // The binary form is the version byte 1, and then the text.
    let text = value.strip_prefix(&[1])?;
    let mut out = Vec::with_capacity(text.len());

    // Copy everything but the numbers as it is.
    let mut at = 0;
    let mut is_in_string = false;
    while at < text.len() {
        let byte = text[at];
        if is_in_string && byte == b'\\' {
            out.extend(text.get(at..at + 2)?);
            at += 2;
            continue;
        }
        is_in_string ^= byte == b'"';
        if is_in_string || !(byte.is_ascii_digit() || byte == b'-') {
            out.push(byte);
            at += 1;
            continue;
        }

        // A number begins here.
        let is_in_number =
            |byte: &&u8| byte.is_ascii_digit() || matches!(byte, b'-' | b'+' | b'.' | b'e' | b'E');
        let length = text[at..].iter().take_while(is_in_number).count();
        out.extend(without_trailing_zeros(&text[at..at + length]));
        at += length;
    }
    Some(out)
}

/// A number without the trailing zeros of its fraction, and without a point that has no digit left.
fn without_trailing_zeros(number: &[u8]) -> &[u8] {
    if !number.contains(&b'.') {
        return number;
    }
    let zeros = number.iter().rev().take_while(|byte| **byte == b'0').count();
    let shorter = &number[..number.len() - zeros];
    shorter.strip_suffix(b".").unwrap_or(shorter)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn element(value: &[u8]) -> Vec<u8> {
        [&(value.len() as i32).to_be_bytes(), value].concat()
    }

    /// Base-10000 digits with weight 0, and a display scale.
    fn decimal(digits: &[u16], shown: u16) -> Vec<u8> {
        let head = [digits.len() as u16, 0, 0, shown];
        head.iter().chain(digits).flat_map(|n| n.to_be_bytes()).collect()
    }

    #[test]
    fn intervals_compare_by_length() {
        let interval = |time: i64, days: i32, months: i32| {
            let bytes = [&time.to_be_bytes()[..], &days.to_be_bytes(), &months.to_be_bytes()].concat();
            Form::Interval.canonical(&bytes).unwrap()
        };
        assert_eq!(interval(0, 30, 0), interval(0, 0, 1));
        assert_eq!(interval(86_400_000_000, -1, 0), interval(0, 0, 0));
        assert_ne!(interval(1, 0, 0), interval(0, 0, 0));
        assert_ne!(interval(i64::MAX, i32::MAX, i32::MAX), interval(i64::MIN, i32::MIN, i32::MIN));
        assert_eq!(Form::Interval.canonical(&[0; 15]), None);
    }

    #[test]
    fn json_numbers_lose_their_scale_and_texts_nothing() {
        let json = |text: &str| Form::Json.canonical(&[b"\x01", text.as_bytes()].concat());
        assert_eq!(json(r#"{"a": [1.50, -0.0, 10, 0.10]}"#), json(r#"{"a": [1.5, -0, 10, 0.1]}"#));
        assert_ne!(json("10"), json("1"));
        assert_ne!(json("[1]"), json("1"));
        assert_ne!(json(r#""1.50""#), json(r#""1.5""#));
        assert_ne!(json(r#""\"1.50""#), json(r#""\"1.5""#));
        assert_ne!(json(r#"["\\", 1.50]"#), json(r#"["\\", 1.51]"#));
        assert_eq!(json(r#"["\\", 1.50]"#), json(r#"["\\", 1.5]"#));
        assert_eq!(Form::Json.canonical(b"\x02{}"), None);
    }

    #[test]
    fn containers_compare_by_element() {
        let numeric = || Box::new(Form::Numeric);
        let (one, same) = (decimal(&[1, 5000], 1), decimal(&[1, 5000, 0], 8));
        let array = |nulls: i32, first: i32, value: &[u8]| {
            let head: Vec<u8> = [1, nulls, 1700, 1, first].iter().flat_map(|n| n.to_be_bytes()).collect();
            Form::Array(numeric()).canonical(&[head, element(value)].concat()).unwrap()
        };
        assert_eq!(array(0, 1, &one), array(1, 1, &same));
        assert_ne!(array(0, 1, &one), array(0, 0, &one));
        assert_ne!(array(0, 1, &one), array(0, 1, &decimal(&[2], 0)));
        let range = |flags: u8, value: &[u8]| [&[flags][..], &element(value)].concat();
        let canonical = |bytes: &[u8]| Form::Range(numeric()).canonical(bytes).unwrap();
        assert_eq!(canonical(&range(2, &one)), canonical(&range(2, &same)));
        assert_ne!(canonical(&range(2, &one)), canonical(&range(0, &one)));
        assert_ne!(canonical(&range(8, &one)), canonical(&range(16, &one)));
        let several = |value: &[u8]| {
            let bytes = [&1_i32.to_be_bytes()[..], &element(&range(2, value))].concat();
            Form::Multirange(numeric()).canonical(&bytes).unwrap()
        };
        assert_eq!(several(&one), several(&same));
        let composite = |values: &[Option<&[u8]>]| {
            let mut bytes = (values.len() as i32).to_be_bytes().to_vec();
            for value in values {
                bytes.extend(1700_u32.to_be_bytes());
                bytes.extend(value.map_or_else(|| (-1_i32).to_be_bytes().to_vec(), element));
            }
            Form::Record(vec![Form::Numeric, Form::Numeric]).canonical(&bytes)
        };
        assert_eq!(composite(&[Some(&one), None]), composite(&[Some(&same), None]));
        assert_ne!(composite(&[Some(&one), None]), composite(&[None, Some(&one)]));
        assert_eq!(composite(&[Some(&one)]), None);
    }
}
