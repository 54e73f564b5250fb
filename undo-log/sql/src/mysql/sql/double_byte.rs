//! Client character sets in which the second byte of a character may be a backslash or a back quote.
//!
//! The lexer must skip such a character as a whole. In gbk, for example, the bytes `0x95 0x5c` are one character. Read alone,
//! `0x5c` is a backslash, and would escape the quote that ends the string.

/// Such a character set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum DoubleByte {
    /// gbk and gb18030. A four-byte character of gb18030 has digits as its second and fourth byte, so it needs no special care.
    Gbk,
    /// big5.
    Big5,
    /// sjis and cp932.
    ShiftJis,
}

impl DoubleByte {
    /// None for any other character set.
    pub fn named(charset: &str) -> Option<Self> {
        match charset {
            "gbk" | "gb18030" => Some(Self::Gbk),
            "big5" => Some(Self::Big5),
            "sjis" | "cp932" => Some(Self::ShiftJis),
            _ => None,
        }
    }

    /// Whether the text begins with a character of two bytes.
    pub(super) fn begins(self, text: &[u8]) -> bool {
        matches!(
            (self, text),
            (Self::Gbk, [0x81..=0xfe, 0x40..=0x7e | 0x80..=0xfe, ..])
                | (Self::Big5, [0xa1..=0xf9, 0x40..=0x7e | 0xa1..=0xfe, ..])
                | (Self::ShiftJis, [0x81..=0x9f | 0xe0..=0xfc, 0x40..=0x7e | 0x80..=0xfc, ..])
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mysql::sql::{SqlMode, in_utf8, tokens};

    #[test]
    fn a_second_byte_is_no_escape() {
        let mode = |charset| SqlMode { double_byte: DoubleByte::named(charset), ..SqlMode::default() };
        let converted = in_utf8(b"SET a = '\xbf\\', b = '\xbf\xbf\\''", mode("gbk"), "gbk");
        assert_eq!(converted.as_deref(), Some("SET a = _gbk x'bf5c', b = _gbk x'bfbf27'"));
        // In Shift JIS this byte is a character of its own.
        assert!(tokens(b"'\xbf\\'", mode("sjis")).is_err());
        assert!(tokens(b"SELECT `\xbf`, 1", mode("gbk")).is_err());
    }
}
