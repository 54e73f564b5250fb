//! The check of the fuzz target `seata_wire`, and its seeded test.
//!
//! Seata is another system for global transactions, whose Java clients can use this coordinator. They send binary *frames*, each
//! with a head of 16 bytes and a body that begins with the message's type in two bytes. `super::codec` decodes them.

#![allow(unreachable_pub, reason = "the fuzz targets include this file, and export its checks")]

use super::codec::{MAX_FRAME, Message, decode};

/// Puts a valid head before this body. `kind` is 0 for a request, 1 for a response, and 2 for a one-way request.
///
/// The head has the magic number `0xdada`, the version 1 and the frame's length. Then come the head's length (`0, 16`), `kind`,
/// the default codec (1), no compression (0) and the frame's id (`0, 0, 0, 7`).
fn framed(kind: u8, body: &[u8]) -> Vec<u8> {
    [&[0xda, 0xda, 1][..], &(16 + body.len() as u32).to_be_bytes(), &[0, 16, kind, 1, 0, 0, 0, 0, 7], body]
        .concat()
}

/// Decodes the input as a stream, as a request and as a response. A frame must not depend on how the stream is split.
pub fn seata_wire(input: &[u8]) {
    for bytes in [input.to_vec(), framed(0, input), framed(1, input)] {
        let Ok(Some(frame)) = decode(&bytes, MAX_FRAME) else { continue };
        let own = &bytes[..frame.length];
        for cut in [1, own.len() / 2, own.len() - 1] {
            assert_eq!(decode(&own[..cut], MAX_FRAME), Ok(None));
        }

        // A merged message packs several requests into one frame. It has an id for each of them, or for none.
        if let Message::Merged(requests, ids) = &frame.message {
            assert!(ids.is_empty() || ids.len() == requests.len());
        }
        assert_eq!(decode(&[own, input].concat(), MAX_FRAME), Ok(Some(frame)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{
        collection::vec,
        prelude::*,
        sample::{Index, select},
    };

    /// Valid bodies, each with its kind of frame. A string follows its length, which has two or four bytes.
    const SAMPLES: &[(u8, &[u8])] = &[
        // Type 103: a client of version 1.6 registers, with the application `a`, the group `g` and the resources `r,s`.
        (0, b"\0\x67\0\x031.6\0\x01a\0\x01g\0\0\0\0\0\x03r,s"),
        // Type 1: begin a transaction named `n`, with a timeout of 60,000 ms.
        (0, b"\0\x01\0\0\xea\x60\0\x01n"),
        // Type 13: report the status 3 for a branch of the xid `x`. `12345678` is the eight bytes of the branch's id.
        (0, b"\0\x0d\0\x01x12345678\x03\0\0\0\0\0\x02{}\0"),
        // Type 59 merges two requests with the ids `aaaa` and `bbbb`: commit `x`, and register a branch that locks `t:1`.
        (2, b"\0\x3b\0\0\0\x25\0\x02\0\x07\0\x01x\0\0\0\x0b\0\x01x\0\0\x01r\0\0\0\x03t:1\0\0\0\0aaaabbbb"),
        // Type 6: a client answers that the rollback of a branch has failed, with the message `no`.
        (1, b"\0\x06\0\0\x02no\x04\0\x01x12345678\x09"),
    ];

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(5_000))]
        #[test]
        fn damaged_frames_are_decoded_or_refused(
            (kind, body) in select(SAMPLES),
            changes in vec(any::<(Index, u8)>(), 0..4),
            cut: Index,
        ) {
            let mut bytes = framed(kind, body);
            prop_assert_eq!(decode(&bytes, MAX_FRAME).unwrap().unwrap().length, bytes.len());
            changes.into_iter().for_each(|(at, byte)| *at.get_mut(&mut bytes) = byte);
            seata_wire(&bytes);
            seata_wire(&body[..cut.index(body.len())]);
        }
    }
}
