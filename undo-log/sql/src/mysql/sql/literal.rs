//! Identifiers and literals that mean the same in every `sql_mode`.

/// A name in back quotes.
pub fn identifier(name: &str) -> String {
    let mut quoted = String::with_capacity(name.len() + 2);
    push_identifier(&mut quoted, name);
    quoted
}

/// Appends a name in back quotes.
pub fn push_identifier(sql: &mut String, name: &str) {
    sql.push('`');
    if name.bytes().any(|byte| byte == b'`') {
        sql.push_str(&name.replace('`', "``"));
    } else {
        sql.push_str(name);
    }
    sql.push('`');
}

/// Any bytes, as `x'…'`.
pub fn hex(bytes: &[u8]) -> String {
    ["x'", &const_hex::encode(bytes), "'"].concat()
}

/// A single-quoted string. None if it has characters that some `sql_mode` treats specially.
pub fn quoted(text: &str) -> Option<String> {
    let plain = |b: u8| (b' '..0x7f).contains(&b) && b != b'\'' && b != b'\\';
    text.bytes().all(plain).then(|| format!("'{text}'"))
}
