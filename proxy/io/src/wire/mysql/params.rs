//! Converts binary statement parameters and query attributes to SQL literals with the same value and type. It also builds
//! variants of an execution, such as one with only some of its parameters.
//!
//! In this file, `count` is the statement's number of parameters, and `attributes` means that the client has negotiated query
//! attributes. Those are named values that are sent after the parameters.
//!
//! A COM_STMT_EXECUTE has these parts:
//!
//! 1. The command byte, the statement id (4 bytes), a byte of flags, and an iteration count (4 bytes).
//! 2. With query attributes: the number of values.
//! 3. A bitmap of the NULLs, with one bit for each value.
//! 4. A byte that is 1 if types follow, and 0 if those of the statement's last execution apply.
//! 5. If so, two bytes for each value's type. With query attributes, a name follows each type.
//! 6. The values, except for NULLs and *long data*, which the client has sent ahead with COM_STMT_SEND_LONG_DATA.
//!
//! A `lenenc` is a length-encoded integer.

use super::{
    command::STMT_EXECUTE,
    packet::{PayloadReader, put_lenenc},
};
use atone_sql::mysql::sql::hex;
use atone_undo_log::images::mysql::KeyValue;

/// Just under 2^53. A `f64` holds each whole number up to it exactly.
const EXACT_LIMIT: f64 = 9e15;

/// The byte after the NULL bitmap, if types follow it. Otherwise that byte is 0.
const TYPES_FOLLOW: u8 = 1;

/// A parameter's value.
#[derive(Debug, Clone, PartialEq)]
pub enum Param {
    /// NULL.
    Null,
    /// An integer or decimal: its digits.
    Number(String),
    /// FLOAT or DOUBLE.
    Double(f64),
    /// A string in the client's character set.
    Text(Vec<u8>),
    /// A string of bytes.
    Blob(Vec<u8>),
    /// A date or time: the keyword of its literal, such as `DATE`, and the text between the quotes. The keyword is empty for a
    /// date with a zero month or day.
    Temporal(&'static str, String),
    /// A parameter of the type DATE that has a time too. Some servers ignore that time.
    DateWithTime(String),
}

impl std::hash::Hash for Param {
    fn hash<H: std::hash::Hasher>(&self, hasher: &mut H) {
        std::mem::discriminant(self).hash(hasher);
        match self {
            Self::Null => {}
            Self::Double(number) => number.to_bits().hash(hasher),
            Self::Text(bytes) | Self::Blob(bytes) => bytes.hash(hasher),
            Self::Number(text) | Self::Temporal(_, text) | Self::DateWithTime(text) => text.hash(hasher),
        }
    }
}

/// Type and flags of a parameter, as sent when they are bound.
pub type ParamType = [u8; 2];

impl Param {
    /// Whether it is a string with non-ASCII bytes, whose meaning depends on the character set.
    pub fn is_foreign_text(&self) -> bool {
        matches!(self, Self::Text(bytes) if !bytes.is_ascii())
    }

    /// Whether every column compares it as it compares its literal. A server may round a fraction or drop a time in a parameter, to
    /// fit the column's type, although it does not do that to a literal.
    pub fn compares_as_its_literal(&self) -> bool {
        match self {
            Self::Null => true,
            Self::Number(digits) => !digits.contains(['.', 'e', 'E']),
            Self::Double(number) => number.fract() == 0.0 && number.abs() < EXACT_LIMIT,
            // A string with a dot or a colon may be a fraction or a time.
            Self::Text(bytes) => !bytes.iter().any(|byte| b".:".contains(byte)),
            // MySQL may take such a parameter for text, depending on its place in the statement. Its literal is always bytes.
            Self::Blob(_) => false,
            Self::Temporal(..) | Self::DateWithTime(_) => false,
        }
    }

    /// The SQL literal; `charset` is the client's character set.
    pub fn literal(&self, charset: &str) -> String {
        match self {
            Self::Null => "NULL".into(),
            Self::Number(digits) => digits.clone(),
            // The exponent makes the literal a DOUBLE. Without one, `1.5` would be a DECIMAL.
            Self::Double(number) => format!("{number:e}"),
            // Drivers also send binary data as strings. The server accepts any bytes in a parameter, but only
            // valid characters in a literal.
            Self::Text(bytes) if !is_proper(bytes, charset) => format!("_binary {}", hex(bytes)),
            // A plain literal has the session's collation, like a parameter. Text with a backslash, whose meaning depends on
            // `sql_mode`, or with a control character is written in hexadecimal.
            Self::Text(bytes) => match std::str::from_utf8(bytes) {
                Ok(text)
                    if charset.starts_with("utf8")
                        && !text.contains(|c: char| c == '\\' || c.is_control()) =>
                {
                    format!("'{}'", text.replace('\'', "''"))
                }
                _ => format!("_{charset} {}", hex(bytes)),
            },
            Self::Blob(bytes) => format!("_binary {}", hex(bytes)),
            Self::Temporal(keyword, text) => format!("{keyword}'{text}'"),
            Self::DateWithTime(text) => format!("TIMESTAMP'{text}'"),
        }
    }

    /// The literal for a parameter in LIMIT, which allows only digits. Drivers bind any type there, and the server converts it to
    /// a number. A value that is no whole number keeps its ordinary literal.
    pub fn count(&self, charset: &str) -> String {
        let digits = match self {
            Self::Text(bytes) | Self::Blob(bytes) => std::str::from_utf8(bytes).ok().map(str::trim),
            Self::Double(number) if number.fract() == 0.0 && (0.0..EXACT_LIMIT).contains(number) => {
                return format!("{number:.0}");
            }
            _ => None,
        };
        let digits = digits.filter(|text| !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit()));
        digits.map_or_else(|| self.literal(charset), str::to_owned)
    }

    /// The parameter as the value of a key column, by which a statement names a row. `None` for NULL.
    pub fn key_value(&self, charset: &str) -> Option<KeyValue> {
        match self {
            Self::Null => None,
            Self::Number(digits) => Some(KeyValue::Number(digits.clone())),
            // Drivers for languages without integers send whole numbers this way.
            Self::Double(number) if number.fract() == 0.0 && number.abs() < EXACT_LIMIT => {
                Some(KeyValue::Number(format!("{number:.0}")))
            }
            Self::Double(number) => Some(KeyValue::Number(format!("{number:e}"))),
            Self::Text(bytes) => Some(KeyValue::String {
                literal: self.literal(charset),
                text: String::from_utf8(bytes.clone()).ok(),
            }),
            Self::Blob(_) => Some(KeyValue::String { literal: self.literal(charset), text: None }),
            Self::Temporal(_, text) | Self::DateWithTime(text) => {
                Some(KeyValue::String { literal: format!("'{text}'"), text: None })
            }
        }
    }
}

/// Whether the bytes are valid in this character set, as far as it is known here.
fn is_proper(bytes: &[u8], charset: &str) -> bool {
    match charset {
        "utf8mb4" => std::str::from_utf8(bytes).is_ok(),
        "utf8" | "utf8mb3" => {
            std::str::from_utf8(bytes).is_ok_and(|text| text.chars().all(|c| c < '\u{10000}'))
        }
        _ => true,
    }
}

/// The statement id of a COM_STMT_EXECUTE.
pub fn statement_id(payload: &[u8]) -> Option<u32> {
    let mut reader = PayloadReader(payload.get(1..)?);
    reader.number(4).map(|id| id as u32)
}

/// Reads the parameters of COM_STMT_EXECUTE. `types` are those of the last execution that bound any, and are
/// replaced when this one does. `long` holds what came by COM_STMT_SEND_LONG_DATA.
pub fn execute(
    payload: &[u8],
    count: usize,
    attributes: bool,
    types: &mut Vec<ParamType>,
    long: &[Option<Vec<u8>>],
) -> Option<Vec<Param>> {
    let (mut reader, sent) = read_value_count(payload, count, attributes)?;
    let mut params = values(&mut reader, sent, attributes, types, long)?;
    params.truncate(count);
    (params.len() == count).then_some(params)
}

/// Reads parts 1 and 2 of a COM_STMT_EXECUTE. Returns a reader at its NULL bitmap, and its number of values, which includes query
/// attributes.
fn read_value_count(payload: &[u8], count: usize, attributes: bool) -> Option<(PayloadReader<'_>, usize)> {
    // With this flag, the number of values is sent even if the statement has no parameters.
    const COUNT_AVAILABLE: u8 = 8;
    let mut reader = PayloadReader(payload.get(5..)?);
    let flags = reader.byte()?;
    reader.take(4)?;
    let sent = match attributes {
        true if count > 0 || flags & COUNT_AVAILABLE != 0 => usize::try_from(reader.lenenc()?).ok()?,
        _ => count,
    };
    Some((reader, sent))
}

/// Remembers the types that an execution binds, without reading its values.
pub fn note_types(payload: &[u8], count: usize, attributes: bool, types: &mut Vec<ParamType>) -> Option<()> {
    let (mut reader, sent) = read_value_count(payload, count, attributes)?;
    read_nulls_and_types(&mut reader, sent, attributes, types).map(drop)
}

/// Whether an execution has its parameter types, or needs none.
pub fn has_types(payload: &[u8], count: usize, attributes: bool) -> bool {
    let Some((reader, sent)) = read_value_count(payload, count, attributes) else { return false };
    let bitmap_length = sent.div_ceil(8);
    sent == 0 || reader.0.get(bitmap_length) == Some(&TYPES_FOLLOW)
}

/// The same execution with explicit parameter types, if it relies on those of an earlier one. None if it has
/// them or needs none.
pub fn with_types(payload: &[u8], count: usize, attributes: bool, types: &[ParamType]) -> Option<Vec<u8>> {
    let (reader, sent) = read_value_count(payload, count, attributes)?;
    // Query attributes would need their names too.
    if sent == 0 || sent != count || types.len() < sent {
        return None;
    }

    // Split after the NULL bitmap. The next byte must be 0, and becomes a 1 that is followed by the types.
    let bitmap_end = payload.len() - reader.0.len() + sent.div_ceil(8);
    let (head, [0, values @ ..]) = payload.split_at_checked(bitmap_end)? else { return None };
    let mut whole = [head, &[TYPES_FOLLOW]].concat();
    for kind in &types[..sent] {
        whole.extend_from_slice(kind);
        if attributes {
            whole.push(0);
        }
    }
    whole.extend_from_slice(values);
    Some(whole)
}

/// An execution that has only the `chosen` parameters of another, by their indexes. Its statement id is 0. `types` and `long` are as
/// in [`execute`]. Long data becomes an ordinary value. None if the execution is malformed.
pub fn selection(
    payload: &[u8],
    count: usize,
    attributes: bool,
    mut types: Vec<ParamType>,
    long: &[Option<Vec<u8>>],
    chosen: &[usize],
) -> Option<Vec<u8>> {
    // Find the bytes of each value. A NULL has none.
    let (mut reader, sent) = read_value_count(payload, count, attributes)?;
    let nulls = read_nulls_and_types(&mut reader, sent, attributes, &mut types)?;
    let is_long = |at: usize| long.get(at).is_some_and(Option::is_some);
    let mut values = Vec::with_capacity(count);
    for at in 0..count.min(sent) {
        let rest = reader.0;
        let is_null = has_bit(nulls, at);
        if !is_null && !is_long(at) {
            value(&mut reader, *types.get(at)?)?;
        }
        values.push((!is_null).then(|| &rest[..rest.len() - reader.0.len()]));
    }

    // Build the new execution. It starts with the statement id, no flags, and an iteration count of 1.
    let mut start = vec![STMT_EXECUTE, 0, 0, 0, 0, 0, 1, 0, 0, 0];
    if attributes {
        put_lenenc(&mut start, chosen.len() as u64);
    }
    let mut nulls = vec![0; chosen.len().div_ceil(8)];
    let mut kinds = vec![TYPES_FOLLOW];
    let mut bytes = Vec::new();
    for (place, &at) in chosen.iter().enumerate() {
        kinds.extend(types.get(at)?);

        // With query attributes, each type has a name, which is empty for a parameter.
        if attributes {
            kinds.push(0);
        }
        if let Some(Some(data)) = long.get(at) {
            put_lenenc(&mut bytes, data.len() as u64);
            bytes.extend_from_slice(data);
            continue;
        }
        match values.get(at)? {
            Some(value) => bytes.extend_from_slice(value),
            None => set_bit(&mut nulls, place),
        }
    }
    Some([start, nulls, kinds, bytes].concat())
}

/// Splits MariaDB's COM_STMT_BULK_EXECUTE into one COM_STMT_EXECUTE for each row. `types` are as in [`execute`]. None if it is
/// malformed, asks for a result per row, or has DEFAULT or IGNORE in place of a value.
pub fn bulk_rows(payload: &[u8], count: usize, types: &mut Vec<ParamType>) -> Option<Vec<Vec<u8>>> {
    const SENDS_TYPES: u64 = 128;
    let mut reader = PayloadReader(payload.get(5..)?);
    match reader.number(2)? {
        SENDS_TYPES => *types = reader.take(2 * count)?.chunks(2).map(|kind| [kind[0], kind[1]]).collect(),
        0 => {}
        _ => return None,
    }
    if count == 0 {
        return None;
    }
    let types = types.get(..count)?;
    let mut rows = Vec::new();
    while !reader.0.is_empty() {
        let mut nulls = vec![0; count.div_ceil(8)];
        let mut values = Vec::new();

        // An indicator byte precedes each value: 0 for a value, and 1 for NULL.
        for (at, kind) in types.iter().enumerate() {
            match reader.byte()? {
                0 => {
                    let rest = reader.0;
                    value(&mut reader, *kind)?;
                    values.extend(&rest[..rest.len() - reader.0.len()]);
                }
                1 => set_bit(&mut nulls, at),
                _ => return None,
            }
        }

        // The execution has the same statement id, no flags, and an iteration count of 1.
        let head = [&[STMT_EXECUTE], &payload[1..5], &[0, 1, 0, 0, 0]].concat();
        rows.push([head, nulls, vec![TYPES_FOLLOW], types.concat(), values].concat());
    }
    (!rows.is_empty()).then_some(rows)
}

fn has_bit(bitmap: &[u8], index: usize) -> bool {
    bitmap[index / 8] & (1 << (index % 8)) != 0
}

fn set_bit(bitmap: &mut [u8], index: usize) {
    bitmap[index / 8] |= 1 << (index % 8);
}

/// The offset of the SQL in a COM_QUERY, after its attributes.
pub fn query_text(payload: &[u8], attributes: bool) -> Option<usize> {
    let mut reader = PayloadReader(payload.get(1..)?);
    if attributes {
        let count = usize::try_from(reader.lenenc()?).ok()?;

        // Skip the number of parameter sets, which is always 1.
        reader.lenenc()?;
        if count > 0 {
            values(&mut reader, count, true, &mut Vec::new(), &[])?;
        }
    }
    Some(payload.len() - reader.0.len())
}

/// Reads the NULL bitmap, the types and `count` values. `named`: each type has a name, as with query attributes.
fn values(
    reader: &mut PayloadReader<'_>,
    count: usize,
    named: bool,
    types: &mut Vec<ParamType>,
    long: &[Option<Vec<u8>>],
) -> Option<Vec<Param>> {
    let nulls = read_nulls_and_types(reader, count, named, types)?;
    if types.len() < count {
        return None;
    }
    let mut params = Vec::with_capacity(count);
    for (at, kind) in types[..count].iter().enumerate() {
        params.push(if let Some(Some(data)) = long.get(at) {
            if is_binary(kind[0]) { Param::Blob(data.clone()) } else { Param::Text(data.clone()) }
        } else if has_bit(nulls, at) {
            Param::Null
        } else {
            value(reader, *kind)?
        });
    }
    Some(params)
}

/// Reads the NULL bitmap, and returns it. If this execution binds types, it also reads those into `types`.
fn read_nulls_and_types<'a>(
    reader: &mut PayloadReader<'a>,
    count: usize,
    named: bool,
    types: &mut Vec<ParamType>,
) -> Option<&'a [u8]> {
    if count == 0 {
        return Some(&[]);
    }
    if count > 65535 {
        return None;
    }
    let nulls = reader.take(count.div_ceil(8))?;
    if reader.byte()? == TYPES_FOLLOW {
        types.clear();
        for _ in 0..count {
            types.push([reader.byte()?, reader.byte()?]);
            if named {
                reader.lenenc_bytes()?;
            }
        }
    }
    Some(nulls)
}

/// Reads one binary value. `kind` is its `MYSQL_TYPE_*` code, and the flag 0x80 marks an unsigned integer.
fn value(reader: &mut PayloadReader<'_>, [kind, flags]: ParamType) -> Option<Param> {
    let unsigned = flags & 0x80 != 0;
    let mut integer = |bytes: usize| {
        let raw = reader.number(bytes)?;
        let shift = 64 - 8 * bytes as u32;

        // The two shifts extend the sign.
        let digits = if unsigned { raw.to_string() } else { (((raw << shift) as i64) >> shift).to_string() };
        Some(Param::Number(digits))
    };
    match kind {
        0x06 => Some(Param::Null),
        // TINY, then SHORT and YEAR, LONG and INT24, and LONGLONG.
        0x01 => integer(1),
        0x02 | 0x0d => integer(2),
        0x03 | 0x09 => integer(4),
        0x08 => integer(8),
        // FLOAT and DOUBLE.
        0x04 => Some(Param::Double(f64::from(f32::from_bits(reader.number(4)? as u32)))),
        0x05 => Some(Param::Double(f64::from_bits(reader.number(8)?))),
        // DECIMAL, which is sent as text.
        0x00 | 0xf6 => {
            let text = std::str::from_utf8(reader.lenenc_bytes()?).ok()?;
            let plain = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit() || b"+-.eE".contains(&b));
            plain.then(|| Param::Number(text.to_owned()))
        }
        // TIMESTAMP, DATE, DATETIME and NEWDATE, and then TIME.
        0x07 | 0x0a | 0x0c | 0x0e => date(reader, kind == 0x0a || kind == 0x0e),
        0x0b => time(reader),
        // The string types, ENUM, SET and JSON.
        0x0f | 0xfd | 0xfe | 0xf7 | 0xf8 | 0xf5 => Some(Param::Text(reader.lenenc_bytes()?.to_vec())),
        _ if is_binary(kind) => Some(Param::Blob(reader.lenenc_bytes()?.to_vec())),
        _ => None,
    }
}

/// Whether this `MYSQL_TYPE_*` code is BIT, one of the BLOBs, or GEOMETRY. Their values are bytes, and have no character set.
fn is_binary(kind: u8) -> bool {
    matches!(kind, 0x10 | 0xf9..=0xfc | 0xff)
}

/// Reads a date. Its length is 0 for the zero date, 4 for a date alone, 7 with a time, and 11 with microseconds. `only_date`: the
/// parameter's type is DATE.
fn date(reader: &mut PayloadReader<'_>, only_date: bool) -> Option<Param> {
    let mut parts = PayloadReader(reader.lenenc_bytes()?);
    let (year, month, day) = match parts.0.len() {
        0 => (0, 0, 0),
        4 | 7 | 11 => (parts.number(2)?, parts.byte()?, parts.byte()?),
        _ => return None,
    };
    let mut text = format!("{year:04}-{month:02}-{day:02}");
    let has_time = !only_date || !parts.0.is_empty();
    if has_time {
        let [hour, minute, second] =
            if parts.0.is_empty() { [0; 3] } else { [parts.byte()?, parts.byte()?, parts.byte()?] };
        text += &format!(" {hour:02}:{minute:02}:{second:02}");
        if !parts.0.is_empty() {
            text += &format!(".{:06}", parts.number(4)?);
        }
    }

    // A typed literal cannot hold a zero date; a string is read as one. A text of 10 characters has no time.
    let keyword = if month == 0 || day == 0 {
        ""
    } else if text.len() == 10 {
        "DATE"
    } else if only_date {
        return Some(Param::DateWithTime(text));
    } else {
        "TIMESTAMP"
    };
    Some(Param::Temporal(keyword, text))
}

/// Reads a TIME: a sign, days, hours, minutes, seconds and optional microseconds. An empty value is zero.
fn time(reader: &mut PayloadReader<'_>) -> Option<Param> {
    let mut parts = PayloadReader(reader.lenenc_bytes()?);
    if parts.0.is_empty() {
        return Some(Param::Temporal("TIME", "00:00:00".into()));
    }
    let negative = parts.byte()? == 1;
    let days = parts.number(4)?;
    let hours = parts.byte()?;
    let minutes = parts.byte()?;
    let seconds = parts.byte()?;
    let sign = if negative { "-" } else { "" };
    let mut text = format!("{sign}{:02}:{minutes:02}:{seconds:02}", days * 24 + u64::from(hours));
    if !parts.0.is_empty() {
        text += &format!(".{:06}", parts.number(4)?);
    }
    Some(Param::Temporal("TIME", text))
}
