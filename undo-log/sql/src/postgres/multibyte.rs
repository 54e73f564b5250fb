//! Client encodings in which a trailing byte of a character may look like ASCII, such as a backslash.
//!
//! Source: PostgreSQL manual, 23.3.1 (client-only encodings).

/// Such an encoding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Multibyte {
    /// Half-width katakana are single bytes.
    shift_jis: bool,
}

impl Multibyte {
    /// By its name, as the server reports it.
    pub fn named(encoding: &str) -> Option<Self> {
        let shift_jis = matches!(encoding, "SJIS" | "SHIFT_JIS_2004");
        (shift_jis || matches!(encoding, "BIG5" | "GBK" | "UHC" | "GB18030")).then_some(Self { shift_jis })
    }

    /// Returns a text of the same length with the high bit set on trailing bytes, so that the lexer cannot take one for ASCII. A
    /// four-byte GB18030 character counts as two pairs.
    pub fn masked(self, text: &[u8]) -> Vec<u8> {
        // Whether the next byte is the trailing byte of a character.
        let mut second = false;
        let mask = |byte: &u8| {
            let masked = if second { byte | 0x80 } else { *byte };

            // A non-ASCII byte begins a pair, unless it is a trailing byte itself, or a half-width katakana of Shift JIS.
            second = !(second || byte.is_ascii() || self.shift_jis && (0xa1..=0xdf).contains(byte));
            masked
        };
        text.iter().map(mask).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_real_backslash_stays() {
        let masked = |encoding, text| Multibyte::named(encoding).unwrap().masked(text);
        assert_eq!(masked("SJIS", b"\x95\\\\\xb1\\"), b"\x95\xdc\\\xb1\\");
        assert_eq!(masked("GBK", b"\x95\x95\\\xb1\\"), b"\x95\x95\\\xb1\xdc");
    }
}
