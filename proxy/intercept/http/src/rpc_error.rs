//! Recognizes the failures that GraphQL and JSON-RPC report with the HTTP status 200, so that the gateway rolls the request's
//! global transaction back.
//!
//! A response counts as failed only if it has no result at all. A client that gets a result beside an error assumes that this
//! part has been done, so a rollback would mislead it. For the same reason a batch fails only if each of its responses does.

use serde::{
    Deserialize,
    de::{DeserializeOwned, IgnoredAny},
};
use std::collections::BTreeMap;

/// The name of the protocol in which this body reports a failure. `None` for any other body, JSON or not.
pub(crate) fn failed_protocol(body: &[u8]) -> Option<&'static str> {
    // Skip a UTF-8 byte order mark.
    let body = body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(body).trim_ascii_start();
    if all_have_failed(body, GraphQl::has_failed) {
        Some("GraphQL")
    } else if all_have_failed(body, JsonRpc2::has_failed) || all_have_failed(body, JsonRpc1::has_failed) {
        Some("JSON-RPC")
    } else {
        None
    }
}

/// Whether the body is a failed response of the type `R`, or a batch of those. A parse error means that it is of another type.
fn all_have_failed<R: DeserializeOwned>(body: &[u8], has_failed: fn(&R) -> bool) -> bool {
    // serde would also read an array as a struct, so the brace is checked here.
    match body.strip_prefix(b"[") {
        Some(elements) => {
            elements.trim_ascii_start().starts_with(b"{")
                && serde_json::from_slice::<Vec<R>>(body).is_ok_and(|batch| batch.iter().all(has_failed))
        }
        None => body.starts_with(b"{") && serde_json::from_slice(body).is_ok_and(|one| has_failed(&one)),
    }
}

/// A GraphQL response with errors. The specification allows no other members, which tells it from other APIs that list `errors`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct GraphQl {
    data: Option<BTreeMap<String, Option<IgnoredAny>>>,
    errors: Vec<GraphQlError>,
    #[serde(rename = "extensions")]
    _extensions: Option<IgnoredAny>,
}

#[derive(Deserialize)]
struct GraphQlError {
    #[serde(rename = "message")]
    _message: IgnoredAny,
}

impl GraphQl {
    fn has_failed(&self) -> bool {
        // Some clients add `__typename` to every selection. No resolver of the application produces it.
        let has_result =
            self.data.iter().flatten().any(|(field, value)| value.is_some() && field != "__typename");
        !self.errors.is_empty() && !has_result
    }
}

/// A response of JSON-RPC 2.0.
#[derive(Deserialize)]
struct JsonRpc2 {
    #[serde(rename = "jsonrpc")]
    _version: IgnoredAny,
    result: Option<IgnoredAny>,
    error: Option<IgnoredAny>,
}

impl JsonRpc2 {
    fn has_failed(&self) -> bool {
        self.error.is_some() && self.result.is_none()
    }
}

/// A response of JSON-RPC 1.0 without a result. It names no version, so it is recognized by having exactly these members.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct JsonRpc1 {
    #[serde(rename = "id")]
    _id: IgnoredAny,
    #[serde(rename = "result")]
    _null_result: (),
    error: serde_json::Value,
}

impl JsonRpc1 {
    fn has_failed(&self) -> bool {
        // Other APIs with these members send `false`, 0 or an empty string for no error.
        self.error.is_object() || self.error.as_str().is_some_and(|message| !message.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_without_a_result_is_a_failure() {
        for (body, protocol) in [
            (r#"{"data":{"order":null},"errors":[{"message":"no","path":["order"]}]}"#, "GraphQL"),
            (r#"{"errors":[{"message":"no"}],"data":null,"extensions":{"cost":1}}"#, "GraphQL"),
            (r#"{"errors":[{"message":"no"}],"data":{"a":null,"__typename":"Mutation"}}"#, "GraphQL"),
            (r#" [ {"errors":[{"message":"no"}]}, {"errors":[{"message":"\ud83d"}]}]"#, "GraphQL"),
            (r#"{"jsonrpc":"2.0","id":1,"error":{"code":-32000,"message":"no"},"took":3}"#, "JSON-RPC"),
            (r#"[{"jsonrpc":"2.0","id":null,"error":{}}]"#, "JSON-RPC"),
            (r#"{"id":1,"result":null,"error":"no"}"#, "JSON-RPC"),
        ] {
            assert_eq!(failed_protocol(body.as_bytes()), Some(protocol), "{body}");
        }
    }

    #[test]
    fn a_result_or_another_kind_of_body_is_none() {
        for body in [
            r#"{"data":{"order":{"id":1,"photo":null}},"errors":[{"message":"no photo"}]}"#,
            r#"{"data":{"a":false,"b":null},"errors":[{"message":"no"}]}"#,
            r#"{"data":{"order":null}}"#,
            r#"{"data":null,"errors":[]}"#,
            r#"{"imported":1,"errors":[{"message":"line 2 is empty"}]}"#,
            r#"{"errors":["line 2 is empty"]}"#,
            r#"{"jsonrpc":"2.0","id":1,"result":null}"#,
            r#"{"jsonrpc":"2.0","id":1,"result":7,"error":null}"#,
            r#"[{"jsonrpc":"2.0","id":1,"result":7},{"jsonrpc":"2.0","id":2,"error":{}}]"#,
            r#"{"id":1,"error":"the text of a stored log line"}"#,
            r#"{"id":1,"result":null,"error":false}"#,
            r#"[["2.0",null,1]]"#,
            "[]",
            "<html>",
        ] {
            assert_eq!(failed_protocol(body.as_bytes()), None, "{body}");
        }
    }
}
