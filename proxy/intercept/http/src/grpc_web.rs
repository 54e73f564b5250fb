//! The status of a gRPC-Web call. Browsers cannot read HTTP trailers, so the protocol puts them in the body's last frame.
//!
//! A failed gRPC call usually has the HTTP status 200. Only its `grpc-status` tells the HTTP gateway whether the call has
//! succeeded.

use base64::{Engine, engine::general_purpose::STANDARD_NO_PAD};
use hyper::{
    HeaderMap,
    header::{ACCEPT_ENCODING, CONTENT_TYPE, HeaderValue},
};
use std::io::Read;

/// The flag of the frame that holds the trailers.
const TRAILERS: u8 = 0x80;
/// The flag of a compressed frame.
const COMPRESSED: u8 = 0x01;
/// The most bytes of trailers that are decompressed.
const MAX_TRAILERS: u64 = 1 << 20;

fn has_type(headers: &HeaderMap, prefix: &str) -> bool {
    let start = headers.get(CONTENT_TYPE).and_then(|value| value.as_bytes().get(..prefix.len()));
    start.is_some_and(|start| start.eq_ignore_ascii_case(prefix.as_bytes()))
}

pub(crate) fn is_grpc_web(headers: &HeaderMap) -> bool {
    has_type(headers, "application/grpc-web")
}

/// Asks for a response whose frames the gateway can read.
pub(crate) fn request_uncompressed(headers: &mut HeaderMap) {
    headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
    headers.remove("grpc-accept-encoding");
}

/// The `grpc-status` in a response's body. None if it is missing or cannot be read.
pub(crate) fn status(headers: &HeaderMap, body: &[u8]) -> Option<HeaderValue> {
    if !has_type(headers, "application/grpc-web-text") {
        return status_in_frames(body);
    }

    // This variant has the frames in base64. Each flush of the server is padded separately, so the pieces are decoded one by one.
    let mut frames = Vec::new();
    for piece in body.trim_ascii().split(|byte| *byte == b'=') {
        STANDARD_NO_PAD.decode_vec(piece, &mut frames).ok()?;
    }
    status_in_frames(&frames)
}

/// The `grpc-status` in the trailer frame. Each frame has one byte of flags, a big-endian length of four bytes, and its data.
fn status_in_frames(mut frames: &[u8]) -> Option<HeaderValue> {
    let (flags, mut trailers) = loop {
        let (&[flags, length @ ..], rest) = frames.split_first_chunk::<5>()?;
        let (frame, rest) = rest.split_at_checked(u32::from_be_bytes(length) as usize)?;
        if flags & TRAILERS != 0 {
            break (flags, frame);
        }
        frames = rest;
    };
    let mut plain = Vec::new();
    // A server may compress its answer to a compressed request, despite `request_uncompressed`.
    if flags & COMPRESSED != 0 {
        flate2::read::GzDecoder::new(trailers).take(MAX_TRAILERS).read_to_end(&mut plain).ok()?;
        trailers = &plain;
    }
    String::from_utf8_lossy(trailers).lines().find_map(|line| {
        let (_, code) = line.split_once(':').filter(|(name, _)| name.eq_ignore_ascii_case("grpc-status"))?;
        code.trim().parse().ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use base64::engine::general_purpose::STANDARD;

    fn frame(flags: u8, data: &[u8]) -> Vec<u8> {
        [&[flags][..], &(data.len() as u32).to_be_bytes(), data].concat()
    }

    #[test]
    fn the_status_comes_from_the_trailer_frame_in_every_encoding() {
        let of = |kind, body: &[u8]| {
            status(&HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static(kind))]), body)
        };
        let (trailers, mut packed) = (&b"grpc-message: no\r\nGrpc-Status:9\r\n"[..], Vec::new());
        flate2::read::GzEncoder::new(trailers, flate2::Compression::fast()).read_to_end(&mut packed).unwrap();
        let message = frame(0, b"grpc-status: 0");
        for end in [frame(TRAILERS, trailers), frame(TRAILERS | COMPRESSED, &packed)] {
            let (binary, text) =
                ([&message[..], &end].concat(), STANDARD.encode(&message) + &STANDARD.encode(&end));
            assert_eq!(of("application/grpc-web+proto", &binary).unwrap(), "9");
            assert_eq!(of("application/grpc-web-text", text.as_bytes()).unwrap(), "9");
            assert_eq!(of("application/grpc-web", &binary[..binary.len() - 1]), None);
        }
        assert_eq!(of("application/grpc-web", &message), None);
    }
}
