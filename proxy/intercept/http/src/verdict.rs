//! Decides from the application's response whether the HTTP gateway commits the request's global transaction.
//!
//! The first of these that reports a failure decides: the HTTP status, the gRPC status, the header `Atone-Decision`, and the
//! body. The body is judged by the `[[gateway.success]]` rules, or without rules by the conventions of GraphQL and JSON-RPC. A
//! rule has a JSON pointer into the body, and says which values there mean success.
//!
//! The *upstream* is the application behind the gateway. A `Complete` is its response, read to the end. The `body` of that is
//! `None` if the response has trailers.

use super::{rpc_error, success_rule, upstream::Complete};
use atone_proxy_config::Success;
use bytes::Bytes;
use flate2::read::{DeflateDecoder, MultiGzDecoder, ZlibDecoder};
use hyper::{
    HeaderMap,
    header::{CONTENT_ENCODING, HeaderName},
};
use std::{borrow::Cow, io::Read};

const DECISION: HeaderName = HeaderName::from_static("atone-decision");
/// An uncompressed body of up to this size is parsed in the request's own task.
const SMALL_BODY: usize = 16 << 10;

/// What a response says about its request.
pub(crate) enum ResponseVerdict {
    Succeeded,
    /// The response reports a failure, so the client may see it. The text is the reason for the rollback.
    Failed(String),
    /// A success rule cannot be checked, or the body cannot be read. The response may look like a success, so the client must not
    /// see it.
    Unreadable(String),
}

/// Judges a response, and takes the decision header out. A decompressed body may have `limit` bytes.
pub(crate) async fn of(complete: &mut Complete, rules: &[Success], limit: usize) -> ResponseVerdict {
    let Complete { response, grpc_status, body } = complete;
    let status = response.status();
    let headers = response.headers_mut();

    // Any value of the header other than `commit` asks for a rollback.
    let decision = headers
        .get_all(DECISION)
        .iter()
        .find(|value| !value.as_bytes().eq_ignore_ascii_case(b"commit"))
        .cloned();
    let has_decided = headers.remove(DECISION).is_some();
    if !status.is_success() && !status.is_redirection() {
        return ResponseVerdict::Failed(format!("the upstream answered {}", status.as_u16()));
    }
    if let Some(code) = grpc_status.as_ref().filter(|code| *code != "0") {
        let code = code.to_str().unwrap_or("?");
        return ResponseVerdict::Failed(format!("the upstream answered with gRPC status {code}"));
    }
    if let Some(decision) = decision {
        if !decision.as_bytes().eq_ignore_ascii_case(b"rollback") {
            tracing::warn!(
                ?decision,
                "unknown Atone-Decision, so the request is rolled back; expected rollback or commit"
            );
        }
        return ResponseVerdict::Failed("the upstream asked for it with Atone-Decision".to_owned());
    }
    // The body of a redirect is not judged, and an empty body cannot report a failure.
    if status.is_redirection() || body.as_ref().is_some_and(|body| body.is_empty()) {
        return ResponseVerdict::Succeeded;
    }
    if rules.is_empty() {
        return match body {
            Some(body) if !has_decided => without_rules(headers, body, limit).await,
            // The application has asked for the commit, or has sent trailers, as only gRPC does.
            Some(_) | None => ResponseVerdict::Succeeded,
        };
    }

    // Check the rules on a blocking thread, since the body may be large or compressed.
    let headers = headers.clone();
    let body = body.clone();
    let rules = rules.to_vec();
    let check = tokio::task::spawn_blocking(move || {
        check_rules(&rules, &plain_body(&headers, body.as_deref().ok_or("it has trailers")?, limit)?)
    });
    check.await.unwrap_or_else(|error| Err(error.to_string())).unwrap_or_else(|why| {
        tracing::warn!(why, "the success rule cannot read a response, so the request is rolled back");
        ResponseVerdict::Unreadable(format!("the success rule cannot read the upstream's response: {why}"))
    })
}

/// Judges a body by the conventions of GraphQL and JSON-RPC.
async fn without_rules(headers: &HeaderMap, body: &Bytes, limit: usize) -> ResponseVerdict {
    let failed_protocol = if body.len() <= SMALL_BODY && !headers.contains_key(CONTENT_ENCODING) {
        rpc_error::failed_protocol(body)
    } else {
        // The body is large or compressed, so it is read on a blocking thread.
        let headers = headers.clone();
        let body = body.clone();
        // A route without a rule may return any body, such as a large download. If it cannot be decompressed, the status decides.
        let read = move || rpc_error::failed_protocol(&plain_body(&headers, &body, limit).ok()?);
        match tokio::task::spawn_blocking(read).await {
            Ok(failed_protocol) => failed_protocol,
            Err(error) => {
                return ResponseVerdict::Unreadable(format!("cannot read the upstream's response: {error}"));
            }
        }
    };
    match failed_protocol {
        Some(protocol) => ResponseVerdict::Failed(format!("the upstream answered with a {protocol} error")),
        None => ResponseVerdict::Succeeded,
    }
}

/// Judges a decompressed body by the rules, all of which must hold. The error says why the body cannot be read.
fn check_rules(rules: &[Success], body: &[u8]) -> Result<ResponseVerdict, String> {
    for rule in rules {
        if !success_rule::holds(rule, body).ok_or("it is not a JSON object or array")? {
            let reason = format!("the upstream's response reports a failure at {}", rule.pointer);
            return Ok(ResponseVerdict::Failed(reason));
        }
    }
    Ok(ResponseVerdict::Succeeded)
}

/// The body without its `Content-Encoding`.
fn plain_body<'b>(headers: &HeaderMap, body: &'b [u8], limit: usize) -> Result<Cow<'b, [u8]>, String> {
    let codings = headers
        .get_all(CONTENT_ENCODING)
        .iter()
        .flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    let mut body = Cow::Borrowed(body);

    // The codings are listed in the order in which they were applied.
    for coding in Vec::from_iter(codings).into_iter().rev() {
        body = decompress(&coding.trim_ascii().to_ascii_lowercase(), &body, limit)?.into();
    }
    Ok(body)
}

fn decompress(coding: &[u8], packed: &[u8], limit: usize) -> Result<Vec<u8>, String> {
    let damaged = |error: std::io::Error| format!("it cannot be decompressed: {error}");
    let decoder: Box<dyn Read + '_> = match coding {
        b"" | b"identity" => Box::new(packed),
        b"gzip" | b"x-gzip" => Box::new(MultiGzDecoder::new(packed)),
        // Some servers leave out the zlib header, whose low four bits are 8.
        b"deflate" if packed.first().is_some_and(|first| first & 0x0f == 8) => {
            Box::new(ZlibDecoder::new(packed))
        }
        b"deflate" => Box::new(DeflateDecoder::new(packed)),
        b"br" => Box::new(brotli_decompressor::Decompressor::new(packed, 4096)),
        b"zstd" => Box::new(zstd::Decoder::new(packed).map_err(damaged)?),
        _ => return Err("its Content-Encoding is unknown".to_owned()),
    };
    let mut plain = Vec::new();
    decoder.take(limit as u64 + 1).read_to_end(&mut plain).map_err(damaged)?;
    if plain.len() > limit {
        Err("decompressed, it exceeds max_response_bytes".to_owned())
    } else {
        Ok(plain)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flate2::{Compression, read};
    use hyper::header::HeaderValue;

    const BODY: &[u8] = br#"{"code":0}"#;

    #[test]
    fn every_usual_coding_is_read_within_the_limit() {
        let packed = |mut encoder: Box<dyn Read>| {
            let mut packed = Vec::new();
            encoder.read_to_end(&mut packed).map(|_| packed).unwrap()
        };
        for (coding, body) in [
            ("gzip", packed(Box::new(read::GzEncoder::new(BODY, Compression::fast())))),
            ("deflate", packed(Box::new(read::ZlibEncoder::new(BODY, Compression::fast())))),
            ("Deflate", packed(Box::new(read::DeflateEncoder::new(BODY, Compression::fast())))),
            ("zstd", zstd::encode_all(BODY, 1).unwrap()),
            // One uncompressed block, and an empty last one.
            ("identity, br", [b"\x8b\x04\x80", BODY, b"\x03"].concat()),
        ] {
            let headers = HeaderMap::from_iter([(CONTENT_ENCODING, HeaderValue::from_static(coding))]);
            assert_eq!(plain_body(&headers, &body, 100).unwrap(), BODY, "{coding}");
            assert!(plain_body(&headers, &body, 5).unwrap_err().contains("max_response_bytes"), "{coding}");
            let half = plain_body(&headers, &body[..body.len() / 2], 100);
            assert!(half.is_err() || half.is_ok_and(|half| half != BODY), "{coding}");
        }
    }
}
