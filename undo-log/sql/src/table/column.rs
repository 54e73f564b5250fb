//! Column types, classified by how their values are read and written without loss.
//!
//! Each variant says in which form a row image holds such a value. All but `Postgres` are types of MySQL and MariaDB.

/// How a column's values are read and written exactly.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum ColumnKind {
    /// Integers, DECIMAL, YEAR: decimal digits.
    Number,
    /// FLOAT and DOUBLE: the shortest digits that round-trip.
    Float,
    /// BIT: its number. Undo records before format version 3 also use it for ENUM and SET.
    Ordinal,
    /// CHAR: bytes in the column's character set, without the padding. The string names that character set.
    Char(String),
    /// VARCHAR and TEXT: bytes in the column's character set, which the string names.
    Text(String),
    /// BINARY, VARBINARY, BLOB: bytes.
    Binary,
    /// DATE, DATETIME, TIME: text at full precision.
    Temporal,
    /// TIMESTAMP: seconds since 1970, with the fraction.
    Timestamp,
    /// MySQL's JSON: its text. A leading zero byte marks a value with a type that text loses, such as a
    /// decimal or a date.
    Json,
    /// Spatial values: SRID and WKB.
    Geometry,
    /// UUID, INET4, INET6: canonical text.
    Name,
    /// ENUM and SET: the number. The full type from the catalog, with its labels, defines the numbers.
    Labels(String),
    /// Any type of PostgreSQL, by its qualified and quoted name: its binary form.
    Postgres(String),
}

impl ColumnKind {
    /// Whether this image's text alone restores the value exactly. That fails only for a JSON value that is marked by a leading
    /// zero byte.
    pub fn is_exact(&self, value: &[u8]) -> bool {
        *self != Self::Json || value.first() != Some(&0)
    }

    /// Whether this image has only the leading zero byte of an inexact JSON value and no text, because the text of that value
    /// exceeded `max_allowed_packet`.
    pub fn is_unread(&self, value: &[u8]) -> bool {
        *self == Self::Json && value == [0]
    }

    /// Whether the server must confirm that this image gives the value back. The text of MySQL's JSON does not tell a decimal from a
    /// double, or a signed integer from an unsigned one.
    pub fn needs_confirmation(&self, value: &[u8]) -> bool {
        *self == Self::Json && (!self.is_exact(value) || has_json_number(value))
    }

    /// Whether it is one of these built-in types of PostgreSQL.
    pub fn is_postgres_type(&self, types: &[&str]) -> bool {
        matches!(self, Self::Postgres(name) if name.strip_prefix("pg_catalog.").is_some_and(|name| types.contains(&name)))
    }

    /// Whether it is a string of MySQL that has a collation.
    pub fn is_mysql_text(&self) -> bool {
        matches!(self, Self::Char(_) | Self::Text(_))
    }

    /// Whether it is a date or a time.
    pub fn is_temporal(&self) -> bool {
        matches!(self, Self::Temporal | Self::Timestamp)
    }

    /// Whether a value that an undo record holds as this kind means the same in the column's current kind, `now`.
    pub fn means_the_same_as(&self, now: &Self) -> bool {
        match (self, now) {
            // An old record has only the number of an ENUM or SET, and no labels that could be compared.
            (Self::Ordinal, Self::Labels(_)) => true,
            // Appended labels do not change existing numbers: `enum('a','b')` may have become `enum('a','b','c')`.
            (Self::Labels(then), Self::Labels(now)) => {
                let more = then.strip_suffix(')').and_then(|then| now.strip_prefix(then));
                more.is_some_and(|more| more.starts_with([',', ')']))
            }
            (then, now) => then == now,
        }
    }

    /// The kind as an undo record stores it: a number, and the variant's string if it has one. Numbers are never reused.
    pub fn code(&self) -> (u8, &str) {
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

    /// The kind with this stored [code](Self::code). `charset` is the stored string, which may also be a type's name.
    pub fn from_code(code: u8, charset: String) -> Option<Self> {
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

/// Whether a JSON text has a digit outside its strings.
fn has_json_number(text: &[u8]) -> bool {
    let mut is_in_string = false;
    let mut bytes = text.iter();
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => drop(bytes.next()),
            b'"' => is_in_string = !is_in_string,
            b'0'..=b'9' if !is_in_string => return true,
            _ => {}
        }
    }
    false
}
