//! The values that a MySQL column can hold. The server cuts or rejects others, depending on `sql_mode`.
//!
//! The limits serve three purposes:
//!
//! * `cut` predicts the key that an INSERT really stores.
//! * `stores_exactly` tells whether an undo can write an old value back.
//! * The `holds_…` methods tell whether a column of another table, such as a history of changes, accepts what a trigger inserts
//!   there. An undo fires the trigger with the row's old values, and must not fail on them.

/// More characters than the text of any number, date or time has.
const SCALAR_LENGTH: u64 = 70;

/// The SRID, byte order and type with which every spatial value begins.
const GEOMETRY_HEADER: usize = 9;

/// The limits of one column.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ColumnLimits {
    is_nullable: bool,
    range: Range,
    /// The catalog's `COLUMN_TYPE`.
    full_type: String,
    charset: Option<String>,
}

/// The values of a column's type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Range {
    /// Strings of at most this many characters, or bytes.
    Length(u32),
    /// The smallest and the largest integer.
    Integers(i128, i128),
    /// A DECIMAL with this many digits before its point.
    Decimal(u32),
    /// FLOAT(M, D) or DOUBLE(M, D).
    Rounded {
        digits: i32,
        scale: i32,
        is_single: bool,
    },
    /// A date, a time, or another floating-point number.
    Scalar,
    Json,
    Geometry,
    /// ENUM, SET, BIT, and MariaDB's UUID and IP address types.
    Other,
}

impl ColumnLimits {
    /// From the catalog's `DATA_TYPE`, `COLUMN_TYPE` and `CHARACTER_SET_NAME`.
    pub(crate) fn of(data_type: &str, full_type: &str, charset: Option<&str>, is_nullable: bool) -> Self {
        let integers = |bits: u32| {
            if full_type.contains("unsigned") {
                Range::Integers(0, (1 << bits) - 1)
            } else {
                Range::Integers(-(1 << (bits - 1)), (1 << (bits - 1)) - 1)
            }
        };

        // The numbers in parentheses, as in `decimal(10,2)`.
        let arguments = full_type.split(['(', ')']).nth(1).unwrap_or_default().split(',');
        let arguments = Vec::from_iter(arguments.map_while(|number| number.parse::<u16>().ok()));
        let range = match (data_type, &arguments[..]) {
            ("char" | "varchar" | "binary" | "varbinary", [length]) => Range::Length((*length).into()),
            ("tinytext" | "tinyblob", _) => Range::Length(u8::MAX.into()),
            ("text" | "blob", _) => Range::Length(u16::MAX.into()),
            ("mediumtext" | "mediumblob", _) => Range::Length((1 << 24) - 1),
            ("longtext" | "longblob", _) => Range::Length(u32::MAX),
            ("tinyint", _) => integers(8),
            ("smallint", _) => integers(16),
            ("mediumint", _) => integers(24),
            ("int", _) => integers(32),
            ("bigint", _) => integers(64),
            ("decimal", [digits, scale]) => Range::Decimal((digits - scale).into()),
            ("float" | "double", [digits, scale]) => Range::Rounded {
                digits: (*digits).into(),
                scale: (*scale).into(),
                is_single: data_type == "float",
            },
            ("float" | "double" | "date" | "time" | "datetime" | "timestamp" | "year", _) => Range::Scalar,
            ("json", _) => Range::Json,
            _ if ["geom", "point", "linestring", "polygon"].iter().any(|part| data_type.contains(part)) => {
                Range::Geometry
            }
            _ => Range::Other,
        };
        Self { is_nullable, range, full_type: full_type.to_owned(), charset: charset.map(str::to_owned) }
    }

    /// The value that the column stores for this literal outside strict mode, as SQL. The server cuts a string that is too long,
    /// and clamps an integer to the column's range. A string's literal must be in hexadecimal.
    pub fn cut(&self, literal: String) -> String {
        // In `x'6162'`, the digits are between the quotes, two for each byte.
        let bytes = literal.split('\'').nth(1).map_or(0, |digits| digits.len() / 2);
        match (self.range, literal.parse::<i128>()) {
            (Range::Length(length), _) if bytes > length as usize => format!("LEFT({literal}, {length})"),
            (Range::Integers(least, most), Ok(number)) => number.clamp(least, most).to_string(),
            _ => literal,
        }
    }

    pub(crate) fn is_nullable(&self) -> bool {
        self.is_nullable
    }

    pub fn full_type(&self) -> &str {
        &self.full_type
    }

    /// Whether an ALTER TABLE can leave a value in the column that no statement could store there. `stores_exactly` finds such
    /// values.
    pub(crate) fn may_hold_unstorable(&self) -> bool {
        matches!(self.range, Range::Rounded { .. } | Range::Geometry)
    }

    /// Whether the server stores this value from a row's image unchanged, when a statement gives it to the column.
    pub(crate) fn stores_exactly(&self, image: &[u8]) -> bool {
        match self.range {
            // If a NOT NULL spatial column is added to a table, the existing rows get an empty value, which is no valid geometry.
            Range::Geometry => image.len() >= GEOMETRY_HEADER,
            // The server rounds the fraction, and then limits the number. `Field_real::truncate` in its source has the formula.
            Range::Rounded { digits, scale, is_single } => {
                let Some(value) = std::str::from_utf8(image).ok().and_then(|text| text.parse::<f64>().ok())
                else {
                    return false;
                };

                // Round to `scale` decimals, and clamp to the largest value, which is 999.99 for `FLOAT(5,2)`. The image is
                // stored exactly if that changes no bit.
                let power = |exponent: i32| format!("1e{exponent}").parse().unwrap_or(f64::INFINITY);
                let rounded =
                    value.floor() + ((value - value.floor()) * power(scale)).round_ties_even() / power(scale);
                let largest = power(digits - scale) - 1.0 / power(scale);
                let stored = rounded.clamp(-largest, largest);
                let stored = if is_single { f64::from(stored as f32) } else { stored };
                stored.to_bits() == value.to_bits()
            }
            _ => true,
        }
    }

    /// The most characters that the text of one of its values has, if that is known.
    pub(crate) fn text_length(&self) -> Option<u64> {
        match self.range {
            Range::Length(length) => Some(length.into()),
            Range::Integers(least, most) => Some(least.to_string().len().max(most.to_string().len()) as u64),
            Range::Decimal(_) | Range::Rounded { .. } | Range::Scalar => Some(SCALAR_LENGTH),
            Range::Json => Some(u32::MAX.into()),
            // The definition of an ENUM or SET has all of its labels.
            Range::Other => Some(SCALAR_LENGTH.max(self.full_type.len() as u64)),
            Range::Geometry => None,
        }
    }

    /// Whether this column can hold any text of `length` characters that is made of the values of the columns `sources`.
    pub(crate) fn holds_text<'c>(&self, length: u64, mut sources: impl Iterator<Item = &'c Self>) -> bool {
        let Range::Length(capacity) = self.range else { return false };

        // TEXT and binary strings count bytes, of which a character has up to four. LONGTEXT and LONGBLOB (`u32::MAX`) count as
        // long enough for anything.
        let needed = if self.counts_characters() { length } else { length * 4 };
        let is_long_enough = capacity == u32::MAX || needed <= capacity.into();
        is_long_enough && sources.all(|source| self.has_characters_of(source))
    }

    /// Whether this column's character set has every character, or every byte, that the other column may have.
    fn has_characters_of(&self, other: &Self) -> bool {
        let is_bytes = other.charset.is_none() && matches!(other.range, Range::Length(_));
        match (self.charset.as_deref(), other.charset.as_deref()) {
            // This column is binary, so it takes any bytes.
            (None, _) => true,
            (Some(own), Some(other)) => {
                own == other || own == "utf8mb4" || (own == "utf8mb3" && other == "latin1")
            }
            // The other column has no character set. The text of a number or time is ASCII, and JSON needs `utf8mb4`. Raw bytes
            // may be invalid in any character set.
            (Some(own), None) => !is_bytes && (other.range != Range::Json || own == "utf8mb4"),
        }
    }

    /// Whether this column can hold every value of the other column but NULL. It is false when in doubt.
    pub(crate) fn holds_values_of(&self, other: &Self) -> bool {
        if self.full_type == other.full_type && self.charset == other.charset {
            return true;
        }
        let sign_fits = !self.is_unsigned() || other.is_unsigned();
        match (self.range, other.range) {
            (Range::Integers(least, most), Range::Integers(low, high)) => least <= low && high <= most,
            // A DECIMAL needs as many digits before its point as the largest integer has.
            (Range::Decimal(digits), Range::Integers(_, high)) => {
                sign_fits && high.to_string().len() <= digits as usize
            }
            // This column may have fewer decimals, and rounding may then carry into a further digit: 9.99 becomes 10.0. So it
            // needs more digits before its point than the other.
            (Range::Decimal(digits), Range::Decimal(other)) => sign_fits && other < digits,
            // Two strings whose lengths count the same unit, characters or bytes.
            (Range::Length(own), Range::Length(length))
                if self.charset == other.charset && self.counts_characters() == other.counts_characters() =>
            {
                length <= own
            }
            // A string holds any other value whose text fits.
            (Range::Length(_), _) => {
                other.text_length().is_some_and(|length| self.holds_text(length, [other].into_iter()))
            }
            // A DATETIME holds a DATE, a DATETIME or a TIMESTAMP.
            (Range::Scalar, Range::Scalar) if self.full_type.starts_with("datetime") => {
                ["date", "timestamp"].iter().any(|name| other.full_type.starts_with(name))
            }
            // A DOUBLE accepts any integer, DECIMAL or FLOAT.
            (Range::Scalar, _) => {
                self.full_type == "double"
                    && (other.is_exact_number() || other.full_type.starts_with("float"))
            }
            _ => false,
        }
    }

    /// Whether this column can hold a number. It is false when in doubt.
    pub(crate) fn holds_number(&self, number: f64) -> bool {
        // An `f64` is exact up to this size.
        const LARGEST: f64 = 1e15;
        if number.abs() > LARGEST || (number < 0.0 && self.is_unsigned()) {
            return false;
        }

        // The server may round the number away from zero.
        let magnitude = number.abs().ceil();
        match self.range {
            Range::Integers(least, most) => (least..=most).contains(&(magnitude.copysign(number) as i128)),
            Range::Decimal(digits) => magnitude < 10_f64.powf(digits.into()),
            Range::Rounded { digits, scale, .. } => magnitude < 10_f64.powi(digits - scale),
            // In a choice such as `IFNULL(NEW.price, 0)`, the number gets the DECIMAL column's decimals, as in `0.00`. That
            // longer text fits too, because the caller also checks that this column holds the values of `price`.
            Range::Length(_) => self.holds_string(&number.to_string()),
            Range::Scalar => ["float", "double"].iter().any(|name| self.full_type.starts_with(name)),
            Range::Other => self.full_type.starts_with("bit(") && [0.0, 1.0].contains(&number),
            Range::Json | Range::Geometry => false,
        }
    }

    /// Whether this column can hold a string, as it stands between its quotes. It is false when in doubt.
    pub(crate) fn holds_string(&self, text: &str) -> bool {
        match self.range {
            Range::Length(length) => {
                let size = if self.counts_characters() { text.chars().count() } else { text.len() };
                size <= length as usize && (text.is_ascii() || self.charset.as_deref() == Some("utf8mb4"))
            }
            Range::Json => ["{}", "[]"].contains(&text),
            // The definition of an ENUM has its labels in quotes, as in `enum('in','out')`.
            Range::Other => {
                self.full_type.starts_with("enum(")
                    && !text.contains([',', '\''])
                    && self.full_type.contains(&format!("'{text}'"))
            }
            Range::Integers(..)
            | Range::Decimal(_)
            | Range::Rounded { .. }
            | Range::Scalar
            | Range::Geometry => false,
        }
    }

    /// Whether this column can hold the result of `NOW()`.
    pub(crate) fn holds_current_time(&self) -> bool {
        ["date", "timestamp"].iter().any(|name| self.full_type.starts_with(name))
            || self.holds_string("2025-01-01 00:00:00.000000")
    }

    /// Whether this column, if it has accepted a difference between two values of the other column, also accepts its negative. A
    /// trigger that logs `NEW.n - OLD.n` logs the negative in the undo.
    pub(crate) fn holds_differences_of(&self, other: &Self) -> bool {
        // The smallest integer of a type has no negative, so no difference may reach it. For example, the differences of a
        // TINYINT go down to -128 - 127 = -255, which a SMALLINT can negate.
        let is_symmetric = match (self.range, other.range) {
            (Range::Integers(least, _), Range::Integers(low, high)) => least < low - high,
            // A DECIMAL's range is symmetric, but the subtraction of two BIGINTs may itself overflow.
            (Range::Decimal(_), Range::Integers(low, _)) => low > i64::MIN.into(),
            (Range::Decimal(_), Range::Decimal(_)) => true,
            _ => false,
        };
        is_symmetric && !self.is_unsigned() && !other.is_unsigned()
    }

    fn is_unsigned(&self) -> bool {
        self.full_type.contains("unsigned")
    }

    /// Whether a string column's length is in characters, as for CHAR and VARCHAR. The other string types count bytes.
    fn counts_characters(&self) -> bool {
        self.full_type.contains("char")
    }

    fn is_exact_number(&self) -> bool {
        matches!(self.range, Range::Integers(..) | Range::Decimal(_))
    }

    pub(crate) fn is_json(&self) -> bool {
        self.range == Range::Json
    }
}
