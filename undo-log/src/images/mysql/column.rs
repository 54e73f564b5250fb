//! Lossless access to a column: the expression that reads it and the literal that writes it back.
//!
//! Selecting the column directly loses information. The server converts TIMESTAMP to the session's time zone
//! (ambiguous for an hour a year), converts strings to the session's character set, and prints FLOAT with six
//! digits.
//!
//! A `ColumnKind` is a family of types whose values are read and written alike. `Ordinal` is BIT, `Labels` is ENUM or SET, and
//! `Name` is UUID, INET4 or INET6. `Char` and `Text` hold the name of their character set. `Storage` says how a column pads or
//! rounds a value when it stores it.

use super::json;
use atone_sql::{
    mysql::sql::{hex, identifier, quoted},
    table::{ColumnKind, Moment, Storage},
};

/// How MySQL reads and writes the values of a [`ColumnKind`].
pub trait MySqlColumn: Sized {
    /// From the catalog's `DATA_TYPE`, `CHARACTER_SET_NAME` and `COLUMN_TYPE`. None for a type that cannot be
    /// captured exactly.
    fn of_mysql_type(data_type: &str, charset: Option<&str>, full_type: &str) -> Option<Self>;

    /// The expression that reads the column as exact bytes; NULL stays NULL.
    fn expression(&self, column: &str) -> String;

    /// Like [`Self::expression`], for an SQL expression in place of the column.
    fn expression_of(&self, column: String) -> String;

    /// Appends [`Self::expression_of`] to `sql`.
    fn push_expression(&self, sql: &mut String, column: &str);

    /// Wraps the SQL for a CHAR value so that it loses the spaces that PAD_CHAR_TO_FULL_LENGTH adds. NO PAD collations would
    /// compare those. The SQL for any other kind stays as it is.
    fn unpadded(&self, value: String) -> String;

    /// SQL that evaluates `expression` and gives the image that the column would have after storing it. `None` for a kind whose
    /// conversion is not modelled. The SQL has line breaks around the expression, which end any comment at its end.
    fn computed(&self, expression: &str) -> Option<String>;

    /// The literal that stores exactly this value, which `expression` has read. It is meant for a UTC session without strict
    /// mode. None if the bytes are invalid, which means a damaged record.
    fn literal(&self, value: &[u8]) -> Option<String>;
}

impl MySqlColumn for ColumnKind {
    fn of_mysql_type(data_type: &str, charset: Option<&str>, full_type: &str) -> Option<Self> {
        let charset = || charset.map(str::to_owned);
        Some(match data_type.to_ascii_lowercase().as_str() {
            "tinyint" | "smallint" | "mediumint" | "int" | "bigint" | "decimal" => Self::Number,
            // Only four digits show every value. MariaDB's YEAR(2) shows 0000 and 2000 alike.
            "year" if matches!(full_type, "year" | "year(4)") => Self::Number,
            "float" | "double" => Self::Float,
            "bit" => Self::Ordinal,
            "enum" | "set" => Self::Labels(full_type.to_owned()),
            "char" => Self::Char(charset()?),
            "varchar" | "tinytext" | "text" | "mediumtext" | "longtext" => Self::Text(charset()?),
            "binary" | "varbinary" | "tinyblob" | "blob" | "mediumblob" | "longblob" => Self::Binary,
            "date" | "datetime" | "time" => Self::Temporal,
            "timestamp" => Self::Timestamp,
            "json" => Self::Json,
            "geometry" | "point" | "linestring" | "polygon" | "multipoint" | "multilinestring"
            | "multipolygon" | "geometrycollection" | "geomcollection" => Self::Geometry,
            "uuid" | "inet4" | "inet6" => Self::Name,
            _ => return None,
        })
    }

    fn expression(&self, column: &str) -> String {
        self.expression_of(identifier(column))
    }

    fn expression_of(&self, column: String) -> String {
        let mut expression = String::with_capacity(column.len() + 24);
        self.push_expression(&mut expression, &column);
        expression
    }

    fn push_expression(&self, sql: &mut String, column: &str) {
        let (before, after) = match self {
            Self::Number | Self::Temporal => ("CAST(", " AS BINARY)"),
            // CONVERT is used because CAST would give NULL and a warning for a value above `max_allowed_packet`.
            Self::Text(_) => ("CONVERT(", " USING binary)"),
            // The factor turns a FLOAT into a DOUBLE, which is printed with all digits. Adding 0 instead would turn -0 into 0.
            Self::Float => ("CAST(", " * 1e0 AS BINARY)"),
            // An ENUM is read as the position of its label, and a SET as its bit mask. Assigning that number stores the same
            // value again.
            Self::Ordinal | Self::Labels(_) => ("CAST(CAST(", " AS UNSIGNED) AS BINARY)"),
            Self::Char(_) => ("CAST(TRIM(TRAILING ' ' FROM ", ") AS BINARY)"),
            Self::Timestamp => ("CAST(UNIX_TIMESTAMP(", ") AS BINARY)"),
            Self::Name => ("CAST(CAST(", " AS CHAR CHARACTER SET utf8mb4) AS BINARY)"),
            Self::Binary | Self::Geometry | Self::Postgres(_) => ("", ""),
            Self::Json => {
                // The image is the document's text. If parsing that text does not give the same document and the same text again,
                // the image gets a leading zero byte, which marks it as inexact.
                let text = format!("CAST({column} AS CHAR CHARACTER SET utf8mb4)");
                let again = format!("CAST(NULLIF({text}, '') AS JSON)");
                let exact =
                    format!("{again} = {column} AND CAST({again} AS CHAR CHARACTER SET utf8mb4) = {text}");
                let image =
                    format!("IF({exact}, CAST({text} AS BINARY), CONCAT(x'00', CAST({text} AS BINARY)))");
                // A text above `max_allowed_packet` is NULL or empty. It gets the mark of an inexact value, and no text.
                sql.push_str(&format!("IFNULL({image}, IF({column} IS NULL, NULL, x'00'))"));
                return;
            }
        };
        sql.extend([before, column, after]);
    }

    fn unpadded(&self, value: String) -> String {
        if matches!(self, Self::Char(_)) { format!("TRIM(TRAILING ' ' FROM {value})") } else { value }
    }

    fn computed(&self, expression: &str) -> Option<String> {
        Some(match self {
            Self::Number | Self::Temporal | Self::Binary => format!("CAST((\n{expression}\n) AS BINARY)"),
            Self::Float => format!("CAST((\n{expression}\n) * 1e0 AS BINARY)"),
            Self::Char(charset) => {
                format!("CAST(TRIM(TRAILING ' ' FROM CONVERT((\n{expression}\n) USING {charset})) AS BINARY)")
            }
            Self::Text(charset) => format!("CAST(CONVERT((\n{expression}\n) USING {charset}) AS BINARY)"),
            Self::Name => format!("CAST(CAST((\n{expression}\n) AS CHAR CHARACTER SET utf8mb4) AS BINARY)"),
            Self::Ordinal
            | Self::Labels(_)
            | Self::Timestamp
            | Self::Json
            | Self::Geometry
            | Self::Postgres(_) => return None,
        })
    }

    fn literal(&self, value: &[u8]) -> Option<String> {
        let ascii = || std::str::from_utf8(value).ok();
        match self {
            Self::Number | Self::Ordinal | Self::Labels(_) => {
                ascii().filter(|t| is_number(t)).map(str::to_owned)
            }
            Self::Float => {
                let text = ascii().filter(|t| is_number(t))?;
                // An exponent makes it a double literal, which keeps the sign of zero.
                Some(if text.contains(['e', 'E']) { text.to_owned() } else { format!("{text}e0") })
            }
            Self::Char(charset) | Self::Text(charset) => Some(format!("_{charset} {}", hex(value))),
            Self::Binary | Self::Geometry => Some(hex(value)),
            Self::Temporal | Self::Name => quoted(ascii()?),
            Self::Timestamp => {
                let text = ascii().filter(|t| is_number(t))?;

                // The image counts seconds since 1970. The value 0 stands for the zero TIMESTAMP, which FROM_UNIXTIME does not
                // give.
                let zero = text.bytes().all(|b| matches!(b, b'0' | b'.'));
                Some(if zero { "'0000-00-00 00:00:00'".to_owned() } else { format!("FROM_UNIXTIME({text})") })
            }
            // PostgreSQL values are sent as parameters.
            Self::Postgres(_) => None,
            // After its leading zero byte, an inexact image has a text that does not show the types of all its values.
            Self::Json if !self.is_exact(value) => json::with_types(std::str::from_utf8(&value[1..]).ok()?),
            Self::Json => Some(format!("CONVERT({} USING utf8mb4)", hex(value))),
        }
    }
}

/// Whether the text consists of digits with an optional sign, point and exponent, so that it can stand in SQL without quotes.
pub(super) fn is_number(text: &str) -> bool {
    let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
    if unsigned.bytes().all(|byte| byte.is_ascii_digit()) {
        return !unsigned.is_empty();
    }
    let mut parts = unsigned.splitn(2, ['e', 'E']);
    let digits = parts.next().unwrap_or_default();
    let exponent = parts.next().map(|e| e.strip_prefix(['-', '+']).unwrap_or(e));
    let mantissa_right = digits.bytes().all(|b| b.is_ascii_digit() || b == b'.')
        && digits.bytes().any(|b| b.is_ascii_digit())
        && digits.bytes().filter(|b| *b == b'.').count() <= 1;
    mantissa_right && exponent.is_none_or(|e| !e.is_empty() && e.bytes().all(|b| b.is_ascii_digit()))
}

/// The CAST type that converts a value as storing it would, if there is one.
pub(super) fn cast_type(storage: Storage) -> Option<String> {
    Some(match storage {
        Storage::Plain | Storage::Year | Storage::Padded => return None,
        Storage::Filled(width) => format!("BINARY({width})"),
        Storage::Scaled(digits, scale) => format!("DECIMAL({digits}, {scale})"),
        Storage::Moment(Moment::Day, _) => "DATE".to_owned(),
        Storage::Moment(Moment::Time, digits) => format!("TIME({digits})"),
        Storage::Moment(Moment::Both, digits) => format!("DATETIME({digits})"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_mean_the_same_while_none_is_changed() {
        let labels = |text: &str| ColumnKind::Labels(text.to_owned());
        let then = labels("enum('a','b')");
        assert!(then.means_the_same_as(&then) && ColumnKind::Ordinal.means_the_same_as(&then));
        assert!(then.means_the_same_as(&labels("enum('a','b','c')")));
        for changed in ["enum('b','a')", "enum('a')", "set('a','b')", "enum('a','b''c')"] {
            assert!(!then.means_the_same_as(&labels(changed)), "{changed}");
        }
        assert!(
            !then.means_the_same_as(&ColumnKind::Ordinal) && !then.means_the_same_as(&ColumnKind::Number)
        );
    }

    #[test]
    fn literals_reject_invalid_values() {
        let number = ColumnKind::Number;
        assert_eq!(number.literal(b"-12.50").as_deref(), Some("-12.50"));
        for wrong in [&b""[..], b"1;DROP", b"1e", b"e5", b"--1", b"1.2.3", b"1 OR 1", b"\xff"] {
            assert_eq!(number.literal(wrong), None, "{wrong:?}");
        }
        assert_eq!(
            ColumnKind::Temporal.literal(b"2024-05-30 18:51:50.148381").as_deref(),
            Some("'2024-05-30 18:51:50.148381'")
        );
        assert_eq!(ColumnKind::Temporal.literal(b"' OR '"), None);
    }

    #[test]
    fn literals_are_lossless() {
        assert_eq!(ColumnKind::Float.literal(b"-0").as_deref(), Some("-0e0"));
        assert_eq!(ColumnKind::Float.literal(b"1e-45").as_deref(), Some("1e-45"));
        assert_eq!(ColumnKind::Timestamp.literal(b"0.000000").as_deref(), Some("'0000-00-00 00:00:00'"));
        assert_eq!(ColumnKind::Timestamp.literal(b"1.5").as_deref(), Some("FROM_UNIXTIME(1.5)"));
        assert_eq!(ColumnKind::Text("latin1".into()).literal(b"\xe9'").as_deref(), Some("_latin1 x'e927'"));
    }
}
