//! The frame format of the log, without any I/O. Each write is exactly one frame, so only the last frame can be torn.
//!
//! A frame is `magic 4 | length 4 | crc32 4 | sequence 8 | records`, with sizes in bytes and little-endian numbers. The length is
//! that of the records. The checksum covers length, sequence and records. Sequence numbers continue without gaps across
//! *segments*, the files of the log. A segment has zeros after its last frame.

use super::Record;

/// The size of a frame's header.
pub(super) const HEAD: usize = 20;
const MAGIC: [u8; 4] = [0xA7, b'O', b'N', 0x1E];
/// The maximum frame length. A larger value means corruption.
const MAX: usize = 1 << 30;

/// Appends a frame to `out`.
pub(super) fn encode(sequence: u64, records: &[u8], out: &mut Vec<u8>) {
    let length = (records.len() as u32).to_le_bytes();
    let number = sequence.to_le_bytes();
    out.extend_from_slice(&MAGIC);
    out.extend_from_slice(&length);
    out.extend_from_slice(&checksum(&length, &number, records).to_le_bytes());
    out.extend_from_slice(&number);
    out.extend_from_slice(records);
}

/// Appends a record to the body of a frame.
pub(super) fn encode_record(record: &Record, out: Vec<u8>) -> Result<Vec<u8>, postcard::Error> {
    postcard::to_extend(record, out)
}

fn checksum(length: &[u8], number: &[u8], records: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(length);
    crc.update(number);
    crc.update(records);
    crc.finalize()
}

/// An intact frame.
struct Frame<'a> {
    sequence: u64,
    records: &'a [u8],
    /// The size of the whole frame, with its header.
    length: usize,
}

/// The little-endian number at an offset.
fn word(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

/// The frame at the start of `bytes`. `None` if it is incomplete or corrupt.
fn decode(bytes: &[u8]) -> Option<Frame<'_>> {
    let length = word(bytes, 4)? as usize;
    if bytes.get(..4)? != MAGIC || length > MAX {
        return None;
    }
    let records = bytes.get(HEAD..HEAD + length)?;
    let sequence = u64::from_le_bytes(bytes.get(12..HEAD)?.try_into().ok()?);
    let whole = word(bytes, 8)? == checksum(&bytes[4..8], &bytes[12..HEAD], records);
    whole.then_some(Frame { sequence, records, length: HEAD + length })
}

/// Why a log cannot be read.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Damage {
    /// Corruption at this offset. Intact frames follow, so it is not a torn write.
    Middle(usize),
    /// An intact frame that does not decode, so another version wrote it.
    Unreadable(usize),
}

/// The frames of a segment's body.
pub(super) struct Frames {
    pub records: Vec<Record>,
    /// The offset of the last frame.
    pub last: usize,
    /// The offset for the next frame.
    pub end: usize,
    /// The sequence number of the next frame.
    pub next: u64,
    /// Bytes that are not a frame follow the end: a torn write.
    pub torn: bool,
}

/// Reads frames, starting with sequence number `next`, up to the zero fill, the end or a torn write.
pub(super) fn read(bytes: &[u8], mut next: u64) -> Result<Frames, Damage> {
    let mut records = Vec::new();
    let mut last = 0;
    let mut end = 0;
    while let Some(frame) = decode(&bytes[end..]).filter(|frame| frame.sequence == next) {
        let mut rest = frame.records;
        while !rest.is_empty() {
            let (record, behind) = postcard::take_from_bytes(rest).map_err(|_| Damage::Unreadable(end))?;
            records.push(record);
            rest = behind;
        }
        last = end;
        end += frame.length;
        next += 1;
    }
    let torn = bytes[end..].iter().any(|byte| *byte != 0);
    if torn && followed(&bytes[end..], next) {
        return Err(Damage::Middle(end));
    }
    Ok(Frames { records, last, end, next, torn })
}

/// Whether `bytes` contains an intact frame with sequence number `next` or later.
fn followed(bytes: &[u8], next: u64) -> bool {
    bytes
        .windows(MAGIC.len())
        .enumerate()
        .filter(|(_, window)| *window == MAGIC)
        .any(|(at, _)| decode(&bytes[at..]).is_some_and(|frame| frame.sequence >= next))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn frames(sizes: &[u64]) -> (Vec<u8>, Vec<usize>) {
        let (mut out, mut ends) = (Vec::new(), Vec::new());
        for (number, size) in sizes.iter().enumerate() {
            let mut records = Vec::new();
            for index in 0..*size {
                records = encode_record(&Record::Truncate(index << 20), records).unwrap();
            }
            encode(7 + number as u64, &records, &mut out);
            ends.push(out.len());
        }
        (out, ends)
    }

    proptest! {
        #[test]
        fn any_truncation_gives_a_prefix_of_whole_frames(
            sizes in prop::collection::vec(0..5u64, 1..8), cut: prop::sample::Index, zeros in 0..64usize,
        ) {
            let (original, ends) = frames(&sizes);
            let mut bytes = original[..cut.index(original.len() + 1)].to_vec();
            bytes.extend(std::iter::repeat_n(0, zeros));
            let read = read(&bytes, 7).unwrap();
            // The zero fill can complete a frame that ends in zeros.
            let whole = ends.iter().filter(|end| bytes.starts_with(&original[..**end])).count();
            prop_assert_eq!(read.next, 7 + whole as u64);
            prop_assert_eq!(read.records.len() as u64, sizes[..whole].iter().sum::<u64>());
        }

        #[test]
        fn any_flipped_bit_before_the_last_frame_is_damage(
            sizes in prop::collection::vec(0..5u64, 2..8), place: prop::sample::Index, bit in 0..8u8,
        ) {
            let (mut bytes, ends) = frames(&sizes);
            let place = place.index(ends[ends.len() - 2]);
            bytes[place] ^= 1 << bit;
            prop_assert!(matches!(read(&bytes, 7), Err(Damage::Middle(_))));
        }

        #[test]
        fn any_flipped_bit_of_the_last_frame_cuts_it(
            sizes in prop::collection::vec(0..5u64, 1..8), place: prop::sample::Index, bit in 0..8u8,
        ) {
            let (mut bytes, ends) = frames(&sizes);
            let start = if ends.len() > 1 { ends[ends.len() - 2] } else { 0 };
            let place = start + place.index(bytes.len() - start);
            bytes[place] ^= 1 << bit;
            let read = read(&bytes, 7).unwrap();
            prop_assert!(read.torn && read.end == start);
        }

        #[test]
        fn reading_is_total(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            let _ = read(&bytes, 0);
        }
    }
}
