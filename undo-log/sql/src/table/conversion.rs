//! Which changes of a column's type an undo record survives.
//!
//! For example, a PostgreSQL column may change from `int4` to `int8` while a branch is undecided. The undo then converts the
//! record's 4-byte values to 8 bytes. `crate::alter` asks here too, to decide whether an `ALTER TABLE` is *additive*, and so may
//! run while branches are undecided.

use super::{ColumnKind, Storage};

/// Turns a recorded value into the same value of the column's current type.
#[derive(Clone, Copy)]
pub enum Conversion {
    /// The value stays as it is.
    None,
    /// MySQL: the value's text is padded with zeros to at least this many fractional digits.
    Fraction(usize),
    /// PostgreSQL: an integer of this many bytes.
    Integer(usize),
    /// PostgreSQL: from real to double precision.
    Double,
}

impl Conversion {
    /// The conversion from the type in the undo record (`then`) to the column's current type (`now`). `storage` gives the current
    /// number of fractional digits. Returns `Option::None` if the current type is neither the same nor a wider one.
    pub fn between(then: &ColumnKind, now: &ColumnKind, storage: Storage) -> Option<Self> {
        Some(match (then, now) {
            // A DECIMAL or a time may have got more fractional digits, so that `1.5` must become `1.50` to equal the column's
            // image.
            _ if then.means_the_same_as(now) => match storage {
                Storage::Scaled(_, digits @ 1..) | Storage::Moment(_, digits @ 1..) => {
                    Self::Fraction(digits.into())
                }
                _ => Self::None,
            },
            // The strings name the character sets. Text in ASCII or utf8mb3 has the same bytes in utf8mb4.
            (ColumnKind::Char(then) | ColumnKind::Text(then), ColumnKind::Text(now))
                if then == now
                    || now == "utf8mb4" && matches!(then.as_str(), "ascii" | "utf8" | "utf8mb3") =>
            {
                Self::None
            }
            (ColumnKind::Postgres(then), ColumnKind::Postgres(now)) => {
                match (then.strip_prefix("pg_catalog.")?, now.strip_prefix("pg_catalog.")?) {
                    ("varchar", "text") => Self::None,
                    ("int2", "int4") => Self::Integer(4),
                    ("int2" | "int4", "int8") => Self::Integer(8),
                    ("float4", "float8") => Self::Double,
                    _ => return None,
                }
            }
            _ => return None,
        })
    }

    /// Converts one value.
    pub fn apply(self, mut value: Vec<u8>) -> Vec<u8> {
        match self {
            Self::None => {}
            Self::Fraction(digits) => {
                let point = value.iter().position(|byte| *byte == b'.').unwrap_or(value.len());
                value.resize(value.len().max(point + 1 + digits), b'0');
                value[point] = b'.';
            }
            Self::Integer(bytes) => {
                // The value is a big-endian integer. Extend its sign.
                let sign = if value.first().is_some_and(|byte| *byte >= 0x80) { 0xff } else { 0 };
                value.splice(..0, std::iter::repeat_n(sign, bytes.saturating_sub(value.len())));
            }
            Self::Double => {
                if let Ok(bytes) = value[..].try_into() {
                    value = f64::from(f32::from_be_bytes(bytes)).to_be_bytes().into();
                }
            }
        }
        value
    }
}
