//! The primitive types of Kafka's protocol. Integers are big-endian, and the length -1 means null.

#[derive(Default)]
pub struct Writer(pub Vec<u8>);

impl Writer {
    pub fn raw(mut self, bytes: &[u8]) -> Self {
        self.0.extend_from_slice(bytes);
        self
    }

    pub fn i8(self, value: i8) -> Self {
        self.raw(&value.to_be_bytes())
    }

    pub fn i16(self, value: i16) -> Self {
        self.raw(&value.to_be_bytes())
    }

    pub fn i32(self, value: i32) -> Self {
        self.raw(&value.to_be_bytes())
    }

    pub fn i64(self, value: i64) -> Self {
        self.raw(&value.to_be_bytes())
    }

    pub fn string(self, text: &str) -> Self {
        self.i16(text.len() as i16).raw(text.as_bytes())
    }

    pub fn bytes(self, bytes: &[u8]) -> Self {
        self.i32(bytes.len() as i32).raw(bytes)
    }

    /// The zigzag encoding of Protocol Buffers.
    pub fn varint(mut self, value: i32) -> Self {
        let mut rest = ((value << 1) ^ (value >> 31)).cast_unsigned();
        while rest >= 0x80 {
            self.0.push(rest as u8 | 0x80);
            rest >>= 7;
        }
        self.raw(&[rest as u8])
    }

    /// Bytes after their length as a varint.
    pub fn varbytes(self, bytes: Option<&[u8]>) -> Self {
        self.varint(bytes.map_or(-1, |bytes| bytes.len() as i32)).raw(bytes.unwrap_or_default())
    }
}

/// The rest of a response. Each method returns `None` if that is too short.
pub struct Reader<'a>(pub &'a [u8]);

impl<'a> Reader<'a> {
    pub fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        self.0.split_off(..length)
    }

    pub fn i16(&mut self) -> Option<i16> {
        self.take(2)?.try_into().ok().map(i16::from_be_bytes)
    }

    pub fn i32(&mut self) -> Option<i32> {
        self.take(4)?.try_into().ok().map(i32::from_be_bytes)
    }

    /// Null is read as empty.
    pub fn string(&mut self) -> Option<String> {
        let length = self.i16()?.max(0);
        self.take(length as usize).map(|bytes| String::from_utf8_lossy(bytes).into_owned())
    }

    pub fn bytes(&mut self) -> Option<&'a [u8]> {
        let length = self.i32()?.max(0);
        self.take(length as usize)
    }

    pub fn array<T>(&mut self, mut element: impl FnMut(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        (0..self.i32()?).map(|_| element(self)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn varints_are_zigzag_encoded() {
        let encoded = [0, -1, 1, 63, 64, 1 << 20].map(|value| Writer::default().varint(value).0);
        assert_eq!(encoded, [&[0][..], &[1], &[2], &[126], &[128, 1], &[128, 128, 128, 1]]);
    }
}
