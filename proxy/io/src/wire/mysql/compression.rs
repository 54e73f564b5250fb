//! The server's side of MySQL's compressed protocol.
//!
//! A *frame* is the unit of the ordinary protocol: a four-byte header (length, sequence number) and a payload. A
//! *packet* is the unit of the compressed one: a seven-byte header (length, sequence number, uncompressed length or
//! 0) and a piece of the stream of frames.
//!
//! Compression ends at the proxy, so the database numbers its frames as on a plain connection. That is a frame's *plain* number.
//! Said of bytes or a length, `plain` means uncompressed. A compressing peer numbers them differently: whenever the direction
//! changes, it continues with the number of the compressed packet. The codec translates between the two:
//!
//! * A query is frame 0 in packet 0. The database's reply starts with frame 1, and the client expects frame 1 in packet 1.
//! * A large query is frame 0 in the packets 0 to 2. The reply still starts with the plain number 1, but the client
//!   expects frame 3 in packet 3.
//! * With LOAD DATA LOCAL the direction changes once more, so the frames of the client's file are given plain numbers.

use super::{
    capability::MORE_RESULTS,
    packet::{HEADER, MAX_PAYLOAD, PayloadReader, header},
};
use flate2::{Compress, Compression, Decompress, FlushCompress, FlushDecompress, Status};

/// Bytes before each compressed payload.
const PACKET_HEADER: usize = 7;
/// Frames are collected into packets of about this size, as the server does.
const PACKET_SIZE: usize = 16 << 10;
/// Shorter payloads are sent as they are.
const MIN_COMPRESSED: usize = 50;
/// Higher levels would let one client take much CPU time and memory from all others.
const MAX_ZSTD_LEVEL: u8 = 9;
/// The first byte of a request for a file (LOAD DATA LOCAL).
const FILE_REQUEST: u8 = 0xfb;

/// What the client has chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Algorithm {
    Zlib,
    Zstd { level: u8 },
}

/// A compressed packet does not hold what its header says.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("a compressed packet is damaged")]
pub struct Damaged;

/// Both directions of one connection.
pub struct Codec {
    engine: Engine,
    incoming: Incoming,
    outgoing: Outgoing,
}

enum Engine {
    Zlib(Compress),
    Zstd(zstd::bulk::Compressor<'static>),
}

/// The position in the client's frames, which may be split anywhere.
#[derive(Default)]
struct Incoming {
    /// The header bytes seen so far, and the length that they give.
    header_bytes: usize,
    length: usize,
    /// Payload bytes until the next header.
    left: usize,
    /// The previous frame was full, so this one continues it.
    continued: bool,
    /// While a file is sent: the number that the database expects next.
    file: Option<u8>,
    /// The plain number with which the reply to the last frame starts, until that reply has started.
    reply_frame: Option<u8>,
    /// The number of that reply's first packet.
    reply_packet: u8,
}

/// The position in the frames that go to the client.
#[derive(Default)]
struct Outgoing {
    /// The start of a frame that is not complete yet.
    pending: Vec<u8>,
    /// The bytes that remain of a frame that is larger than a packet.
    left: usize,
    /// The plain number that continues the current reply.
    next_plain: Option<u8>,
    /// The sequence number that the client expects on the next frame.
    next_frame: u8,
    /// The sequence number of the next packet.
    next_packet: u8,
    /// The last frame looks like the end of a result that another follows.
    between_results: bool,
    /// The last frame starts like a request for a file. A row may start with the same byte, so `decode` decides.
    requests_file: bool,
}

impl Codec {
    pub fn new(algorithm: Algorithm) -> std::io::Result<Self> {
        let engine = match algorithm {
            // `true` selects the zlib format, with its header, and not raw deflate.
            Algorithm::Zlib => Engine::Zlib(Compress::new(Compression::default(), true)),
            Algorithm::Zstd { level } => {
                Engine::Zstd(zstd::bulk::Compressor::new(level.min(MAX_ZSTD_LEVEL).into())?)
            }
        };
        Ok(Self { engine, incoming: Incoming::default(), outgoing: Outgoing::default() })
    }

    /// Decodes the first packet, if all of it has arrived. Returns its length and its content, at most 16 MiB.
    pub fn decode(&mut self, bytes: &[u8]) -> Result<Option<(usize, Vec<u8>)>, Damaged> {
        let mut reader = PayloadReader(bytes);
        let (Some(length), Some(number), Some(plain_length)) =
            (reader.number(3), reader.byte(), reader.number(3))
        else {
            return Ok(None);
        };
        let Some(payload) = reader.take(length as usize) else { return Ok(None) };
        let mut plain = match plain_length {
            0 => payload.to_vec(),
            _ => self.engine.decompress(payload, plain_length as usize).ok_or(Damaged)?,
        };

        // The packet starts a file if the last frame looked like a request for one, and the packet continues the numbering. A
        // client that pipelines may speak after any frame, but a new command starts at 0.
        if std::mem::take(&mut self.outgoing.requests_file) && number == self.outgoing.next_packet {
            self.incoming.file = self.outgoing.next_plain;
        }
        self.incoming.renumber(&mut plain);
        self.incoming.reply_packet = number.wrapping_add(1);
        Ok(Some((PACKET_HEADER + payload.len(), plain)))
    }

    /// Appends the packets for these bytes to `out`. The start of a small frame waits for its end.
    pub fn encode(&mut self, bytes: &[u8], out: &mut Vec<u8>) {
        let mut pending = std::mem::take(&mut self.outgoing.pending);
        pending.extend_from_slice(bytes);
        let mut done = 0;
        loop {
            let length = self.outgoing.fill_packet(&mut pending[done..], &mut self.incoming);
            if length == 0 {
                break;
            }
            let plain = &pending[done..done + length];
            let compressed = if length < MIN_COMPRESSED { None } else { self.engine.compress(plain) };
            let (payload, plain_length) = compressed.as_deref().map_or((plain, 0), |small| (small, length));
            out.extend(&payload.len().to_le_bytes()[..3]);
            out.push(self.outgoing.next_packet);
            out.extend(&plain_length.to_le_bytes()[..3]);
            out.extend(payload);
            self.outgoing.next_packet = self.outgoing.next_packet.wrapping_add(1);
            done += length;
        }
        pending.drain(..done);
        self.outgoing.pending = pending;
    }
}

impl Engine {
    /// The compressed bytes, or `None` if they would be no shorter.
    fn compress(&mut self, plain: &[u8]) -> Option<Vec<u8>> {
        // Neither compressor grows the buffer, so output that is no shorter does not fit.
        let mut out = Vec::with_capacity(plain.len() - 1);
        let fits = match self {
            Self::Zlib(zlib) => {
                zlib.reset();
                matches!(zlib.compress_vec(plain, &mut out, FlushCompress::Finish), Ok(Status::StreamEnd))
            }
            Self::Zstd(zstd) => zstd.compress_to_buffer(plain, &mut out).is_ok(),
        };
        fits.then_some(out)
    }

    /// The original bytes, or `None` unless they have exactly this `length`. It never produces more than that.
    fn decompress(&self, payload: &[u8], length: usize) -> Option<Vec<u8>> {
        let mut out = Vec::with_capacity(length);
        let whole = match self {
            Self::Zlib(_) => {
                let status = Decompress::new(true).decompress_vec(payload, &mut out, FlushDecompress::Finish);
                matches!(status, Ok(Status::StreamEnd))
            }
            Self::Zstd(_) => {
                zstd::bulk::Decompressor::new().ok()?.decompress_to_buffer(payload, &mut out).is_ok()
            }
        };
        (whole && out.len() == length).then_some(out)
    }
}

impl Incoming {
    /// Follows the frames, and gives those of a file the numbers that the database expects.
    fn renumber(&mut self, mut bytes: &mut [u8]) {
        loop {
            let skipped = self.left.min(bytes.len());
            self.left -= skipped;
            let Some((byte, rest)) = bytes[skipped..].split_first_mut() else { return };
            bytes = rest;

            // The first three bytes of a header are the length, and the fourth is the sequence number.
            if self.header_bytes < HEADER - 1 {
                self.length |= usize::from(*byte) << (8 * self.header_bytes);
                self.header_bytes += 1;
                continue;
            }
            let length = std::mem::take(&mut self.length);
            if let Some(number) = self.file {
                *byte = number;

                // An empty frame ends the file, unless it only ends a payload whose last frame was full.
                self.file = (length > 0 || self.continued).then_some(number.wrapping_add(1));
            }
            self.reply_frame = Some(byte.wrapping_add(1));
            self.header_bytes = 0;
            self.left = length;
            self.continued = length == MAX_PAYLOAD;
        }
    }
}

impl Outgoing {
    /// Numbers the frames of the next packet in place, and returns its length. That is 0 if more bytes must arrive first.
    fn fill_packet(&mut self, bytes: &mut [u8], incoming: &mut Incoming) -> usize {
        // The packet starts with the rest of a large frame, if there is one. `end` is its length so far.
        let mut end = self.left.min(bytes.len()).min(PACKET_SIZE);
        self.left -= end;
        while self.left == 0 && end < PACKET_SIZE {
            let Some((length, plain)) = header(&bytes[end..]) else { break };

            // `here` is the part of this frame that goes into this packet: all of it, unless it is larger than a packet.
            let here = (HEADER + length).min(PACKET_SIZE);
            if bytes.len() < end + here {
                break;
            }

            // The numbering restarts with each reply, where it follows the client's last packet. A frame starts a reply if its
            // plain number follows the client's last frame, or does not follow the previous frame of the database.
            let starts_reply = incoming.reply_frame == Some(plain) || self.next_plain != Some(plain);
            if starts_reply {
                // A reply starts a new packet too.
                if end > 0 {
                    break;
                }
                incoming.reply_frame = None;
                self.next_packet = incoming.reply_packet;
                self.next_frame = incoming.reply_packet;
            } else if end == 0 && self.between_results && here == HEADER + length {
                // The server flushes between two results, after which its frames continue with the number of the packet. Some
                // clients expect that numbering. The codec imitates it only where its own packet begins with the first frame of
                // the next result (`end == 0`), and has all of that frame. Elsewhere the numbers just continue.
                self.next_frame = self.next_packet;
            }

            // Give the frame its new number, and note what it means for the next one.
            bytes[end + HEADER - 1] = self.next_frame;
            let payload = &bytes[end + HEADER..end + here];
            self.between_results =
                announces_result(payload, starts_reply || self.between_results).unwrap_or(false);
            self.requests_file = payload.first() == Some(&FILE_REQUEST);
            (self.next_plain, self.next_frame) =
                (Some(plain.wrapping_add(1)), self.next_frame.wrapping_add(1));
            self.left = HEADER + length - here;
            end += here;
        }
        end
    }
}

/// Whether this OK or EOF says that another result follows. `None` if the payload is neither. `starts_result`: no result is under
/// way. Inside a result, a leading 0 starts a row.
fn announces_result(payload: &[u8], starts_result: bool) -> Option<bool> {
    let mut reader = PayloadReader(payload);

    // Skip to the status flags. An EOF has five bytes, with the warning count first. An OK has the affected rows and
    // the insert id.
    match reader.byte()? {
        0xfe if payload.len() == 5 => reader.number(2)?,
        0x00 if !starts_result => return None,
        0x00 | 0xfe => reader.lenenc().and(reader.lenenc())?,
        _ => return None,
    };
    Some(reader.number(2)? & u64::from(MORE_RESULTS) != 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::mysql::packet::{frames, ok};
    use proptest::prelude::*;

    const ALGORITHMS: [Algorithm; 2] = [Algorithm::Zlib, Algorithm::Zstd { level: 3 }];

    fn stored(number: u8, plain: &[u8]) -> Vec<u8> {
        [&plain.len().to_le_bytes()[..3], &[number, 0, 0, 0], plain].concat()
    }

    fn receive(codec: &mut Codec, packet: u8, frame: u8, payload: &[u8]) -> Vec<u8> {
        codec.decode(&stored(packet, &frames(payload, frame).0)).unwrap().unwrap().1
    }

    /// The numbers of the packet and of the frame.
    fn send(codec: &mut Codec, frame: u8, payload: &[u8]) -> (u8, u8) {
        let mut out = Vec::new();
        codec.encode(&frames(payload, frame).0, &mut out);
        (out[3], out[PACKET_HEADER + 3])
    }

    #[test]
    fn a_file_gets_the_numbers_of_the_plain_connection() {
        let mut codec = Codec::new(Algorithm::Zlib).unwrap();
        receive(&mut codec, 0, 0, b"\x03DO 1; LOAD DATA LOCAL");
        let both = [frames(&ok(0, 0, MORE_RESULTS), 1).0, frames(b"\xfbname", 2).0].concat();
        codec.encode(&both, &mut Vec::new());
        assert_eq!(receive(&mut codec, 2, 2, b"line"), frames(b"line", 3).0);
        assert_eq!(receive(&mut codec, 3, 3, b""), frames(b"", 4).0);
        assert_eq!(send(&mut codec, 5, &ok(1, 0, 0)), (4, 4));
        assert_eq!(receive(&mut codec, 0, 0, b"\x0e"), frames(b"\x0e", 0).0);
    }

    #[test]
    fn each_reply_to_pipelined_commands_starts_anew() {
        let mut codec = Codec::new(Algorithm::Zlib).unwrap();
        receive(&mut codec, 0, 0, b"\x03first");
        assert_eq!(send(&mut codec, 1, b"\x01"), (1, 1));
        receive(&mut codec, 0, 0, b"\x03second");
        assert_eq!(send(&mut codec, 2, b"rest"), (2, 2));
        assert_eq!(send(&mut codec, 1, &ok(0, 0, 0)), (1, 1));
    }

    #[test]
    fn numbering_restarts_between_results_but_not_between_rows() {
        let mut codec = Codec::new(Algorithm::Zlib).unwrap();
        let more = ok(0, 0, MORE_RESULTS);
        receive(&mut codec, 0, 0, b"\x03query");
        codec.encode(&[frames(&more, 1).0, frames(&more, 2).0].concat(), &mut Vec::new());
        assert_eq!(send(&mut codec, 3, b"\x01"), (2, 2));
        // A binary row that looks like an OK.
        codec.encode(&[frames(b"\x03def", 4).0, frames(&more, 5).0].concat(), &mut Vec::new());
        assert_eq!(send(&mut codec, 6, b"\x00\x00"), (4, 5));
    }

    #[test]
    fn a_wrong_uncompressed_length_is_an_error() {
        for algorithm in ALGORITHMS {
            let (mut codec, mut packet) = (Codec::new(algorithm).unwrap(), Vec::new());
            codec.encode(&frames(&[7; 1000], 0).0, &mut packet);
            assert!(packet.len() < 100);
            for wrong in [1_usize, 1003, 1005, MAX_PAYLOAD] {
                packet[4..PACKET_HEADER].copy_from_slice(&wrong.to_le_bytes()[..3]);
                assert_eq!(codec.decode(&packet), Err(Damaged), "{algorithm:?} {wrong}");
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn frames_survive_however_they_are_split(
            lengths in prop::collection::vec(prop_oneof![0..100_usize, 16_000..40_000_usize], 1..8),
            step in 1..30_000_usize,
        ) {
            let plain: Vec<u8> =
                lengths.iter().zip(0..).flat_map(|(length, number)| frames(&vec![1; *length], number).0).collect();
            for algorithm in ALGORITHMS {
                let (mut sender, mut receiver) = (Codec::new(algorithm).unwrap(), Codec::new(algorithm).unwrap());
                let (mut packets, mut received) = (Vec::new(), Vec::new());
                plain.chunks(step).for_each(|piece| sender.encode(piece, &mut packets));
                while let Some((length, content)) = receiver.decode(&packets).unwrap() {
                    packets.drain(..length);
                    received.extend(content);
                }
                prop_assert!(packets.is_empty() && received == plain);
            }
        }

        #[test]
        fn arbitrary_packets_do_not_panic(payload in prop::collection::vec(any::<u8>(), 0..200), length in 0..300_u16) {
            let mut packet = stored(0, &payload);
            packet[4..6].copy_from_slice(&length.to_le_bytes());
            for algorithm in ALGORITHMS {
                if let Ok(decoded) = Codec::new(algorithm).unwrap().decode(&packet) {
                    prop_assert_eq!(decoded.map(|(used, _)| used), Some(packet.len()));
                }
            }
        }
    }
}
