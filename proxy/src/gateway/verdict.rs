//! Decides from the application's response whether its transaction commits.

use super::upstream::Complete;
use crate::config::Success;
use flate2::read::{DeflateDecoder, MultiGzDecoder, ZlibDecoder};
use hyper::{
    HeaderMap, StatusCode,
    header::{CONTENT_ENCODING, HeaderName},
};
use serde_json::Value;
use std::{borrow::Cow, io::Read};

const DECISION: HeaderName = HeaderName::from_static("atone-decision");

/// The reason for a rollback, if the response reports a failure. It takes the decision header out. A decompressed body may
/// have `limit` bytes.
pub async fn failure_of(complete: &mut Complete, rules: &[Success], limit: usize) -> Option<String> {
    let Complete { response, grpc_status, body } = complete;
    let (status, headers) = (response.status(), response.headers_mut());
    let decision = headers
        .get_all(DECISION)
        .iter()
        .find(|value| !value.as_bytes().eq_ignore_ascii_case(b"commit"))
        .cloned();
    headers.remove(DECISION);
    if !status.is_success() && !status.is_redirection() {
        return Some(format!("the upstream answered {}", status.as_u16()));
    } else if let Some(code) = grpc_status.as_ref().filter(|code| *code != "0") {
        return Some(format!("the upstream answered with gRPC status {}", code.to_str().unwrap_or("?")));
    } else if let Some(decision) = decision {
        if !decision.as_bytes().eq_ignore_ascii_case(b"rollback") {
            tracing::warn!(
                ?decision,
                "unknown Atone-Decision, so the request is rolled back; expected rollback or commit"
            );
        }
        return Some("the upstream asked for it with Atone-Decision".to_owned());
    } else if rules.is_empty()
        || status.is_redirection()
        || [StatusCode::NO_CONTENT, StatusCode::RESET_CONTENT].contains(&status)
    {
        return None;
    }
    let (headers, body) = (headers.clone(), body.clone());
    let read = tokio::task::spawn_blocking(move || {
        json_of(&headers, body.as_deref().ok_or("it has trailers")?, limit)
    });
    match read.await.unwrap_or_else(|error| Err(error.to_string())) {
        Ok(json) => rules
            .iter()
            .find(|rule| !holds(rule, &json))
            .map(|rule| format!("the upstream's response reports a failure at {}", rule.pointer)),
        Err(why) => {
            tracing::warn!(why, "the success rule cannot read a response, so the request is rolled back");
            Some(format!("the success rule cannot read the upstream's response: {why}"))
        }
    }
}

/// Some servers send `null` or an empty list for no errors.
fn holds(rule: &Success, json: &Value) -> bool {
    match json.pointer(&rule.pointer) {
        found if rule.absent => {
            found.is_none_or(|value| value.is_null() || value.as_array().is_some_and(Vec::is_empty))
        }
        found => found.is_some_and(|value| rule.values.contains(value)),
    }
}

fn json_of(headers: &HeaderMap, body: &[u8], limit: usize) -> Result<Value, String> {
    let codings = headers
        .get_all(CONTENT_ENCODING)
        .iter()
        .flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    let mut body = Cow::Borrowed(body);
    for coding in Vec::from_iter(codings).into_iter().rev() {
        body = decompress(&coding.trim_ascii().to_ascii_lowercase(), &body, limit)?.into();
    }
    // The parser's message could quote the body.
    match serde_json::from_slice(body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&body)) {
        Ok(json @ Value::Object(_)) | Ok(json @ Value::Array(_)) => Ok(json),
        Ok(_) | Err(_) => Err("it is not a JSON object or array".to_owned()),
    }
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
            assert_eq!(json_of(&headers, &body, 100).unwrap()["code"], 0, "{coding}");
            assert!(json_of(&headers, &body, 5).unwrap_err().contains("max_response_bytes"), "{coding}");
            assert!(json_of(&headers, &body[..body.len() / 2], 100).is_err(), "{coding}");
        }
    }

    #[test]
    fn a_rule_wants_one_of_its_values_or_none() {
        let rule = |keys: &str| toml::from_str::<Success>(keys).unwrap();
        let (code, errors) =
            (rule("pointer = '/a/code'\nvalues = [0, 'ok']"), rule("pointer = '/errors'\nabsent = true"));
        for (rule, body, expected) in [
            (&code, r#"{"a":{"code":0}}"#, true),
            (&code, r#"{"a":{"code":"ok"}}"#, true),
            (&code, r#"{"a":{"code":"0"}}"#, false),
            (&code, "{}", false),
            (&errors, r#"{"data":1}"#, true),
            (&errors, r#"{"errors":[]}"#, true),
            (&errors, r#"{"errors":[{}]}"#, false),
        ] {
            assert_eq!(holds(rule, &serde_json::from_str(body).unwrap()), expected, "{body}");
        }
    }
}
