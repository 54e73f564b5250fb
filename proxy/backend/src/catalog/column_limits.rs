//! The values that a MySQL column can hold. The server cuts or rejects others, depending on `sql_mode`.

/// The limits of one column.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ColumnLimits {
    is_nullable: bool,
    range: Range,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Range {
    /// Strings of at most this many characters, or bytes.
    Length(u32),
    /// The smallest and the largest integer.
    Integers(i128, i128),
    Other,
}

impl ColumnLimits {
    /// From the catalog's `DATA_TYPE` and `COLUMN_TYPE`.
    pub(crate) fn of(data_type: &str, full_type: &str, is_nullable: bool) -> Self {
        let integers = |bits: u32| match full_type.contains("unsigned") {
            true => Range::Integers(0, (1 << bits) - 1),
            false => Range::Integers(-(1 << (bits - 1)), (1 << (bits - 1)) - 1),
        };
        let range = match data_type {
            "char" | "varchar" | "binary" | "varbinary" => {
                let length = full_type.split(['(', ')']).nth(1).and_then(|digits| digits.parse().ok());
                length.map_or(Range::Other, Range::Length)
            }
            "text" | "blob" => Range::Length(u16::MAX.into()),
            "mediumtext" | "mediumblob" => Range::Length((1 << 24) - 1),
            "longtext" | "longblob" => Range::Length(u32::MAX),
            "tinyint" => integers(8),
            "smallint" => integers(16),
            "mediumint" => integers(24),
            "int" => integers(32),
            "bigint" => integers(64),
            _ => Range::Other,
        };
        Self { is_nullable, range }
    }

    /// The value that the column stores for this literal outside strict mode, as SQL. A string's literal is in hexadecimal.
    pub fn cut(self, literal: String) -> String {
        let bytes = literal.split('\'').nth(1).map_or(0, |digits| digits.len() / 2);
        match (self.range, literal.parse::<i128>()) {
            (Range::Length(length), _) if bytes > length as usize => format!("LEFT({literal}, {length})"),
            (Range::Integers(least, most), Ok(number)) => number.clamp(least, most).to_string(),
            (Range::Length(_) | Range::Integers(..) | Range::Other, _) => literal,
        }
    }

    pub(crate) fn is_nullable(self) -> bool {
        self.is_nullable
    }

    /// Whether it holds shorter strings than the other column.
    pub(crate) fn is_shorter_than(self, other: Self) -> bool {
        matches!((self.range, other.range), (Range::Length(own), Range::Length(other)) if own < other)
    }
}
