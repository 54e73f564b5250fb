//! Conversions between bytes and their written forms.

/// Like `String::from_utf8_lossy`, which is slower for valid text.
pub fn lossy_text(bytes: &[u8]) -> std::borrow::Cow<'_, str> {
    std::str::from_utf8(bytes).map_or_else(|_| String::from_utf8_lossy(bytes), Into::into)
}

/// Decodes pairs of hexadecimal digits. `None` for anything else, including a prefix such as `0x`.
pub fn decode_hex(digits: impl AsRef<[u8]>) -> Option<Vec<u8>> {
    const_hex::check_raw(&digits).then(|| const_hex::decode(digits).ok())?
}

/// The bytes of a UUID that is written as 32 hexadecimal digits, with all of its usual dashes or none.
pub fn uuid_bytes(text: &[u8]) -> Option<[u8; 16]> {
    if text.len() == 32 {
        return const_hex::decode_to_array(text).ok();
    }
    if text.len() != 36 || [8, 13, 18, 23].iter().any(|at| text[*at] != b'-') {
        return None;
    }
    let mut digits = [0; 32];
    for (digit, byte) in digits.iter_mut().zip(text.iter().filter(|byte| **byte != b'-')) {
        *digit = *byte;
    }
    const_hex::decode_to_array(digits).ok()
}
