//! Identifiers and literals that mean the same in every `sql_mode`.

use std::fmt::Write;

/// A name in back quotes.
pub fn identifier(name: &str) -> String {
    format!("`{}`", name.replace('`', "``"))
}

/// Any bytes, as `x'…'`.
pub fn hex(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len() * 2 + 3);
    text.push_str("x'");
    for byte in bytes {
        let _ = write!(text, "{byte:02x}");
    }
    text.push('\'');
    text
}

/// A single-quoted string. None if it has characters that some `sql_mode` treats specially.
pub fn quoted(text: &str) -> Option<String> {
    let plain = |b: u8| (b' '..0x7f).contains(&b) && b != b'\'' && b != b'\\';
    text.bytes().all(plain).then(|| format!("'{text}'"))
}
