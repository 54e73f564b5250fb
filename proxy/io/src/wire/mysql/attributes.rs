//! Query attributes in COM_QUERY and COM_STMT_EXECUTE: reads them, and removes them for a server that has none.
//!
//! An attribute is a named value that a client sends with a statement, such as the xid. Attributes travel like parameters, and
//! follow the statement's own parameters in the same list. That list has these parts:
//!
//! 1. The number of values. A COM_QUERY adds the number of parameter sets, which is always 1.
//! 2. A bitmap of the NULLs, with one bit for each value.
//! 3. A byte that is 1 if types follow, and 0 if those of the statement's last execution apply.
//! 4. For each value, two bytes for its type, and its name.
//! 5. The values, except for NULLs and *long data*, which the client has sent ahead with COM_STMT_SEND_LONG_DATA.
//!
//! MySQL splits a payload of `MAX_PAYLOAD` bytes or more into several *frames*. A shortened command must keep their number,
//! because the sequence ids of the server's reply continue from the last frame. `lenenc` reads one of the protocol's
//! length-encoded integers.

use super::{
    packet::{MAX_PAYLOAD, PayloadReader},
    params::ParamType,
};

/// A flag of COM_STMT_EXECUTE: the number of values follows even if the statement has no parameters.
const COUNT_AVAILABLE: u8 = 8;
/// The offset of that flag byte.
const FLAGS: usize = 5;
/// The command byte, statement id, flags and iteration count.
const EXECUTE_HEAD: usize = 10;

/// A name and a value that is not NULL.
pub type Attribute<'a> = (&'a [u8], &'a [u8]);

/// One parameter or attribute.
struct Value<'a> {
    kind: ParamType,
    name: &'a [u8],
    null: bool,
    /// As sent.
    encoded: &'a [u8],
    /// Without its length prefix.
    bytes: &'a [u8],
}

/// The attributes of a COM_QUERY, and the offset of its SQL. `None`: it is malformed.
pub fn of_query(payload: &[u8]) -> Option<(Vec<Attribute<'_>>, usize)> {
    let mut reader = PayloadReader(payload.get(1..)?);
    let count = usize::try_from(reader.lenenc()?).ok()?;
    reader.lenenc()?;
    let values = if count == 0 { Vec::new() } else { values(&mut reader, count, &[])? };
    Some((attributes(&values), payload.len() - reader.0.len()))
}

/// The attributes of a COM_STMT_EXECUTE. `long` has one entry per parameter: whether it was sent as long data.
pub fn of_execution<'a>(payload: &'a [u8], long: &[bool]) -> Option<Vec<Attribute<'a>>> {
    let (mut reader, sent) = counted(payload, long.len())?;

    // All values are the statement's own parameters.
    if sent <= long.len() {
        return Some(Vec::new());
    }
    Some(attributes(&values(&mut reader, sent, long)?[long.len()..]))
}

/// A COM_QUERY without its attributes. Its SQL starts at `sql_at`. In a payload of several frames, blanks replace the attributes,
/// so that the number of frames stays the same.
pub fn query_without(payload: &[u8], sql_at: usize) -> Vec<u8> {
    let blanks = if payload.len() < MAX_PAYLOAD { 0 } else { sql_at - 1 };
    [&payload[..1], &vec![b' '; blanks], &payload[sql_at..]].concat()
}

/// A COM_STMT_EXECUTE without its attributes, value count and names. `long` is as in `of_execution`. `None`: it is malformed.
pub fn execution_without(payload: &[u8], long: &[bool]) -> Option<Vec<u8>> {
    let (mut reader, sent) = counted(payload, long.len())?;
    let mut plain = payload[..EXECUTE_HEAD].to_vec();
    plain[FLAGS] &= !COUNT_AVAILABLE;
    if sent == long.len() && reader.0.get(sent.div_ceil(8)) == Some(&0) {
        // The byte after the bitmap is 0, so it relies on the types of an earlier execution. It has no names to remove.
        plain.extend(reader.0);
    } else if !long.is_empty() {
        // Write the list again with the statement's own parameters only: the bitmap, the byte 1, the types and the values.
        let all = values(&mut reader, sent, long)?;
        let own = all.get(..long.len())?;
        let bits =
            |eight: &[Value<'_>]| eight.iter().rev().fold(0, |bits, value| bits << 1 | u8::from(value.null));
        plain.extend(own.chunks(8).map(bits));
        plain.push(1);
        plain.extend(own.iter().flat_map(|value| value.kind));
        own.iter().for_each(|value| plain.extend(value.encoded));
    }
    if payload.len() >= MAX_PAYLOAD {
        // Padding keeps the number of frames the same. The server ignores what follows the last value.
        plain.resize(payload.len(), 0);
    }
    Some(plain)
}

/// The number of values in a COM_STMT_EXECUTE of a statement that the proxy does not know. It presumes that the statement has a
/// parameter, so that the number is sent.
pub fn value_count(payload: &[u8]) -> usize {
    counted(payload, 1).map_or(0, |(_, sent)| sent.min(usize::from(u16::MAX)))
}

/// Reads the number of values in an execution, and returns it with a reader for what follows. The number is sent only if the
/// statement has `parameters`, or if the flag `COUNT_AVAILABLE` is set.
fn counted(payload: &[u8], parameters: usize) -> Option<(PayloadReader<'_>, usize)> {
    let mut reader = PayloadReader(payload.get(EXECUTE_HEAD..)?);
    let has_count = parameters > 0 || payload[FLAGS] & COUNT_AVAILABLE != 0;
    let sent = if has_count { usize::try_from(reader.lenenc()?).ok()? } else { 0 };
    Some((reader, sent))
}

/// Reads the NULL bitmap, the types with their names, and the values.
fn values<'a>(reader: &mut PayloadReader<'a>, count: usize, long: &[bool]) -> Option<Vec<Value<'a>>> {
    let nulls = reader.take(count.div_ceil(8))?;
    reader.byte().filter(|with_types| *with_types == 1)?;
    let mut values = Vec::new();
    for at in 0..count {
        let kind = [reader.byte()?, reader.byte()?];
        let name = reader.lenenc_bytes()?;
        values.push(Value { kind, name, null: nulls[at / 8] >> (at % 8) & 1 == 1, encoded: &[], bytes: &[] });
    }
    for (at, value) in values.iter_mut().enumerate() {
        if value.null || long.get(at) == Some(&true) {
            continue;
        }
        let rest = reader.0;

        // NULL has no bytes, integers and floats have a fixed size, and every other type has a length prefix.
        value.bytes = match value.kind[0] {
            0x06 => &[],
            0x01 => reader.take(1)?,
            0x02 | 0x0d => reader.take(2)?,
            0x03 | 0x04 | 0x09 => reader.take(4)?,
            0x05 | 0x08 => reader.take(8)?,
            _ => reader.lenenc_bytes()?,
        };
        value.encoded = &rest[..rest.len() - reader.0.len()];
    }
    Some(values)
}

/// The names and bytes of those values that are in the payload. A NULL is not.
fn attributes<'a>(values: &[Value<'a>]) -> Vec<Attribute<'a>> {
    values.iter().filter(|value| !value.encoded.is_empty()).map(|value| (value.name, value.bytes)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_query_keeps_only_its_sql() {
        let payload = b"\x03\x02\x01\x02\x01\xfe\0\x01a\xfe\0\x01b\x02x1SELECT 1";
        let (attributes, at) = of_query(payload).unwrap();
        assert_eq!(attributes, [(&b"a"[..], &b"x1"[..])]);
        assert_eq!(query_without(payload, at), b"\x03SELECT 1");
        assert_eq!(of_query(&payload[..10]), None);
    }

    #[test]
    fn an_execution_keeps_only_its_parameters() {
        let execute = |flags: u8, rest: &[u8]| [&[0x17, 7, 0, 0, 0, flags, 1, 0, 0, 0], rest].concat();
        // A TINYINT, a NULL, long data, and one attribute.
        let payload = execute(9, b"\x04\x02\x01\x01\0\0\x06\0\0\xfc\0\0\xfe\0\x01a\x05\x02x1");
        let long = [false, false, true];
        assert_eq!(of_execution(&payload, &long).unwrap(), [(&b"a"[..], &b"x1"[..])]);
        assert_eq!(
            execution_without(&payload, &long).unwrap(),
            execute(1, b"\x02\x01\x01\0\x06\0\xfc\0\x05")
        );
        // Without types, and without parameters.
        assert_eq!(
            execution_without(&execute(8, b"\x01\0\0\x05"), &[false]).unwrap(),
            execute(0, b"\0\0\x05")
        );
        assert_eq!(execution_without(&execute(8, b"\x01\0\x01\xfe\0\x01a\0"), &[]).unwrap(), execute(0, b""));
        assert_eq!(execution_without(&execute(0, b""), &[]).unwrap(), execute(0, b""));
    }
}
