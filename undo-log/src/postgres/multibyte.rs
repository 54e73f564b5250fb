//! Client encodings in which a later byte of a character may look like ASCII: like a backslash, for one.
//!
//! Source: PostgreSQL manual, 23.3.1 (the encodings that no server may have).

/// One of them.
#[derive(Debug, Clone, Copy)]
pub struct Wide {
    /// Half-width katakana are single bytes.
    shift_jis: bool,
}

impl Wide {
    /// By its name, as the server reports it.
    pub fn named(encoding: &str) -> Option<Self> {
        let shift_jis = matches!(encoding, "SJIS" | "SHIFT_JIS_2004");
        (shift_jis || matches!(encoding, "BIG5" | "GBK" | "UHC" | "GB18030")).then_some(Self { shift_jis })
    }

    /// A text of the same length in which only ASCII looks like ASCII. GB18030's four bytes are two such pairs.
    pub fn masked(self, text: &[u8]) -> Vec<u8> {
        let mut second = false;
        let mask = |byte: &u8| {
            let masked = if second { byte | 0x80 } else { *byte };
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
        let masked = |encoding, text| Wide::named(encoding).unwrap().masked(text);
        assert_eq!(masked("SJIS", b"\x95\\\\\xb1\\"), b"\x95\xdc\\\xb1\\");
        assert_eq!(masked("GBK", b"\x95\x95\\\xb1\\"), b"\x95\x95\\\xb1\xdc");
    }
}
