//! Column types, classified by how their values are read and written without loss.

/// How a column's values are read and written exactly.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum ColumnKind {
    /// Integers, DECIMAL, YEAR: decimal digits.
    Number,
    /// FLOAT and DOUBLE: the shortest digits that name the double.
    Float,
    /// BIT: the number behind it. ENUM and SET too, in records of before their labels were kept.
    Ordinal,
    /// CHAR: bytes in the column's character set, without the padding.
    Char(String),
    /// VARCHAR and TEXT: bytes in the column's character set.
    Text(String),
    /// BINARY, VARBINARY, BLOB: bytes.
    Binary,
    /// DATE, DATETIME, TIME: text at full precision.
    Temporal,
    /// TIMESTAMP: seconds since 1970, with the fraction.
    Timestamp,
    /// MySQL's JSON: its text; behind a zero byte when a value in it (a decimal, a date) is of a type that text does
    /// not keep.
    Json,
    /// Spatial values: SRID and WKB.
    Geometry,
    /// UUID, INET4, INET6: canonical text.
    Name,
    /// ENUM, SET: the number behind it. The type as the catalogue writes it, labels and all, says what numbers mean.
    Labels(String),
    /// Any type of PostgreSQL, by its qualified and quoted name: its binary form.
    Postgres(String),
}

impl ColumnKind {
    /// Can this value be written back as it was?
    pub fn is_exact(&self, value: &[u8]) -> bool {
        *self != Self::Json || value.first() != Some(&0)
    }

    /// Does a value mean the same in a column of that kind? One of a record is asked about the column as it is now.
    pub(crate) fn means_the_same_as(&self, now: &Self) -> bool {
        match (self, now) {
            (Self::Ordinal, Self::Labels(_)) => true,
            // More labels at the end do no harm.
            (Self::Labels(then), Self::Labels(now)) => {
                let more = then.strip_suffix(')').and_then(|then| now.strip_prefix(then));
                more.is_some_and(|more| more.starts_with([',', ')']))
            }
            (then, now) => then == now,
        }
    }

    /// A code for stored forms. Codes are never reused.
    pub(crate) fn code(&self) -> (u8, &str) {
        match self {
            Self::Number => (1, ""),
            Self::Float => (2, ""),
            Self::Ordinal => (3, ""),
            Self::Char(charset) => (4, charset),
            Self::Text(charset) => (5, charset),
            Self::Binary => (6, ""),
            Self::Temporal => (7, ""),
            Self::Timestamp => (8, ""),
            Self::Json => (9, ""),
            Self::Geometry => (10, ""),
            Self::Name => (11, ""),
            Self::Postgres(name) => (12, name),
            Self::Labels(full_type) => (13, full_type),
        }
    }

    pub(crate) fn from_code(code: u8, charset: String) -> Option<Self> {
        Some(match code {
            1 => Self::Number,
            2 => Self::Float,
            3 => Self::Ordinal,
            4 => Self::Char(charset),
            5 => Self::Text(charset),
            6 => Self::Binary,
            7 => Self::Temporal,
            8 => Self::Timestamp,
            9 => Self::Json,
            10 => Self::Geometry,
            11 => Self::Name,
            12 => Self::Postgres(charset),
            13 => Self::Labels(charset),
            _ => return None,
        })
    }
}
