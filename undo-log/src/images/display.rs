//! Formats image values for operators: quoted text, hexadecimal bytes, always short and on one line.

use crate::images::mysql::MySqlColumn;
use atone_sql::{mysql::sql::hex, table::ColumnKind};

/// Longer text is truncated.
const MAX_CHARACTERS: usize = 120;
/// Longer binary values are truncated.
const MAX_BYTES: usize = 60;
/// Larger values are not sent to the server for formatting.
const MAX_SERVER_BYTES: usize = 65_536;

/// A formatted value, or how to have the server format it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Formatted {
    /// The final text.
    Ready(String),
    /// MySQL: evaluate this expression and quote the result.
    Computed(String),
    /// PostgreSQL: cast the value to this type and then to text. The flag says whether to quote it.
    Printed(String, bool),
}

/// Formats a `value` as a row image has it. `kind` is that of its column. Every kind but `Postgres` belongs to MySQL and MariaDB.
pub fn formatted(kind: &ColumnKind, value: &[u8]) -> Formatted {
    match kind {
        // `Ordinal` is the number of a BIT, and `Labels` that of an ENUM or SET.
        ColumnKind::Number | ColumnKind::Float | ColumnKind::Ordinal => Formatted::Ready(bare(&lossy(value))),
        ColumnKind::Labels(full_type) => {
            let labels = labelled(full_type, value).map(|labels| text(&labels));
            Formatted::Ready(labels.unwrap_or_else(|| bare(&lossy(value))))
        }
        ColumnKind::Char(charset) | ColumnKind::Text(charset) => match charset.as_str() {
            "utf8mb4" | "utf8mb3" | "utf8" | "ascii" => Formatted::Ready(text(&lossy(value))),
            _ if value.len() > MAX_SERVER_BYTES => Formatted::Ready(bytes(value)),
            _ => Formatted::Computed(format!("CONVERT(_{charset} {} USING utf8mb4)", hex(value))),
        },
        // `Name` is a UUID or an IP address. The image of a TIMESTAMP has the seconds since 1970, which the server must convert.
        ColumnKind::Temporal | ColumnKind::Name => Formatted::Ready(text(&lossy(value))),
        ColumnKind::Timestamp => match kind.literal(value) {
            Some(literal) => Formatted::Computed(format!("CAST({literal} AS CHAR)")),
            None => Formatted::Ready(bytes(value)),
        },
        // A leading zero byte is no part of the text. It marks an image whose text would not give the same document again.
        ColumnKind::Json => Formatted::Ready(text(&lossy(value.strip_prefix(&[0]).unwrap_or(value)))),
        ColumnKind::Binary | ColumnKind::Geometry => Formatted::Ready(bytes(value)),
        // The image is in the type's binary format, which is readable only for the text types.
        ColumnKind::Postgres(name) => match name.strip_prefix("pg_catalog.").unwrap_or_default() {
            "bytea" => Formatted::Ready(bytes(value)),
            "text" | "varchar" | "bpchar" | "name" | "json" => Formatted::Ready(text(&lossy(value))),
            _ if value.len() > MAX_SERVER_BYTES => Formatted::Ready(bytes(value)),
            "bool" | "int2" | "int4" | "int8" | "float4" | "float8" | "numeric" | "oid" => {
                Formatted::Printed(name.clone(), false)
            }
            _ => Formatted::Printed(name.clone(), true),
        },
    }
}

/// The label of an ENUM number, or the labels of a SET. For example, the value 3 with the `full_type` `set('a','b')` gives `a,b`.
fn labelled(full_type: &str, value: &[u8]) -> Option<String> {
    let number: u64 = std::str::from_utf8(value).ok()?.parse().ok()?;
    let (word, list) = full_type.split_once('(')?;
    let labels = labels(list)?;
    if word.eq_ignore_ascii_case("enum") {
        // The server stores 0 for an invalid label.
        let at = usize::try_from(number).ok()?.checked_sub(1);
        return at.map_or(Some(String::new()), |at| labels.get(at).cloned());
    }

    // A SET has one bit for each label.
    let is_set = |at: usize| at < 64 && number >> at & 1 == 1;
    let set: Vec<String> =
        labels.into_iter().enumerate().filter(|(at, _)| is_set(*at)).map(|l| l.1).collect();
    Some(set.join(","))
}

/// Parses `'a','it''s'`, as the catalog writes it.
fn labels(list: &str) -> Option<Vec<String>> {
    let mut labels = Vec::new();
    let mut rest = list.strip_prefix('\'')?.chars().peekable();
    let mut label = String::new();
    loop {
        match rest.next()? {
            '\'' if rest.next_if_eq(&'\'').is_some() => label.push('\''),
            '\'' => {
                labels.push(std::mem::take(&mut label));
                match rest.next()? {
                    ',' => rest.next_if_eq(&'\'')?,
                    _ => return Some(labels),
                };
            }
            '\\' => label.push(match rest.next()? {
                'n' => '\n',
                'r' => '\r',
                '0' => '\0',
                other => other,
            }),
            other => label.push(other),
        }
    }
}

fn lossy(value: &[u8]) -> String {
    String::from_utf8_lossy(value).into_owned()
}

/// Quoted text. Long text is truncated and followed by its length.
pub fn text(value: &str) -> String {
    let shown: String =
        value.chars().take(MAX_CHARACTERS).map(|c| if c.is_control() { ' ' } else { c }).collect();
    match value.chars().count() {
        length if length > MAX_CHARACTERS => format!("'{shown}…' ({length} characters)"),
        _ => format!("'{shown}'"),
    }
}

/// A value that needs no quotes, such as a number. One that is truncated keeps the quotes that `text` gives it.
pub fn bare(value: &str) -> String {
    let quoted = text(value);
    match quoted.strip_prefix('\'').and_then(|rest| rest.strip_suffix('\'')) {
        Some(whole) => whole.to_owned(),
        None => quoted,
    }
}

/// Hexadecimal bytes. A long value is truncated and followed by its length.
pub fn bytes(value: &[u8]) -> String {
    let shown = hex(&value[..value.len().min(MAX_BYTES)]);
    match value.len() {
        length if length > MAX_BYTES => format!("{}…' ({length} bytes)", shown.trim_end_matches('\'')),
        _ => shown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_text_and_bytes_are_bytes() {
        let said = |kind: &ColumnKind, value: &[u8]| match formatted(kind, value) {
            Formatted::Ready(said) => said,
            other => panic!("{other:?}"),
        };
        let utf8 = ColumnKind::Text("utf8mb4".into());
        assert_eq!(said(&utf8, "é".as_bytes()), "'é'");
        assert_eq!(said(&utf8, b""), "''");
        assert_eq!(said(&utf8, b"NULL"), "'NULL'");
        assert_eq!(said(&utf8, b"a\x1b[2J\nb"), "'a [2J b'");
        assert_eq!(said(&utf8, &[b'x'; 500]), format!("'{}…' (500 characters)", "x".repeat(120)));
        assert_eq!(said(&ColumnKind::Number, b"-1.50"), "-1.50");
        assert_eq!(said(&ColumnKind::Binary, &[0, 255]), "x'00ff'");
        assert_eq!(said(&ColumnKind::Binary, &[1; 100]), format!("x'{}…' (100 bytes)", "01".repeat(60)));
        assert_eq!(said(&ColumnKind::Postgres("pg_catalog.text".into()), b"a"), "'a'");
        assert_eq!(said(&ColumnKind::Json, b"\0[1.5]"), "'[1.5]'");
    }

    #[test]
    fn labels_are_shown_instead_of_numbers() {
        let said = |full_type: &str, value: &str| match formatted(
            &ColumnKind::Labels(full_type.into()),
            value.as_bytes(),
        ) {
            Formatted::Ready(said) => said,
            other => panic!("{other:?}"),
        };
        let full_type = "enum('new','it''s \\\\ paid','a,b')";
        assert_eq!(
            [said(full_type, "1"), said(full_type, "2"), said(full_type, "3")],
            ["'new'", "'it's \\ paid'", "'a,b'"]
        );
        assert_eq!([said(full_type, "0"), said(full_type, "4")], ["''", "4"]);
        assert_eq!([said("set('a','b','c')", "5"), said("set('a')", "0")], ["'a,c'", "''"]);
        assert_eq!(said("odd", "5"), "5");
    }

    #[test]
    fn some_types_are_formatted_by_the_server() {
        let latin = formatted(&ColumnKind::Char("latin1".into()), b"\xe9");
        assert_eq!(latin, Formatted::Computed("CONVERT(_latin1 x'e9' USING utf8mb4)".into()));
        let time = formatted(&ColumnKind::Timestamp, b"1.5");
        assert_eq!(time, Formatted::Computed("CAST(FROM_UNIXTIME(1.5) AS CHAR)".into()));
        let number = ColumnKind::Postgres("pg_catalog.int4".into());
        assert_eq!(formatted(&number, &[0; 4]), Formatted::Printed("pg_catalog.int4".into(), false));
        assert_eq!(formatted(&ColumnKind::Timestamp, b"1;2"), Formatted::Ready("x'313b32'".into()));
    }
}
