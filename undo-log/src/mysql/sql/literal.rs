//! Identifiers and literals that mean the same in every `sql_mode`.

/// A name in back quotes.
pub fn identifier(name: &str) -> String {
    ["`", &name.replace('`', "``"), "`"].concat()
}

/// Any bytes, as `x'…'`.
pub fn hex(bytes: &[u8]) -> String {
    ["x'", &::hex::encode(bytes), "'"].concat()
}

/// A single-quoted string. None if it has characters that some `sql_mode` treats specially.
pub fn quoted(text: &str) -> Option<String> {
    let plain = |b: u8| (b' '..0x7f).contains(&b) && b != b'\'' && b != b'\\';
    text.bytes().all(plain).then(|| format!("'{text}'"))
}
