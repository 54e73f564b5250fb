//! Checks a `[[gateway.success]]` rule against the JSON body of a response. The *gateway* is the proxy's HTTP listener, which
//! runs each request in a global transaction. Such a rule tells it whether the request has succeeded.
//!
//! Only the value at the rule's pointer is built, and all others are skipped. So a long list costs no memory, and a
//! string elsewhere need not be valid Unicode.
//!
//! A rule has a JSON pointer, such as `/code`. It holds if the value there is one of the rule's `values`. A rule with `absent`
//! holds if there is no value.

use atone_proxy_config::Success;
use serde::{
    Deserialize, Deserializer,
    de::{DeserializeSeed, Error, IgnoredAny, MapAccess, SeqAccess, Visitor},
};
use serde_json::Value;
use std::fmt;

/// Whether the rule holds. `None` if the body is not a JSON object or array.
///
/// An array is a batch of responses, as in GraphQL or JSON-RPC, unless the pointer starts with an index. The rule must
/// then hold for each of them.
pub(crate) fn holds(rule: &Success, body: &[u8]) -> Option<bool> {
    // Skip a UTF-8 byte order mark.
    let body = body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(body).trim_ascii_start();
    if !body.starts_with(b"{") && !body.starts_with(b"[") {
        return None;
    }
    let unescape = |token: &str| token.replace("~1", "/").replace("~0", "~");
    let path: Vec<String> = rule.pointer.split('/').skip(1).map(unescape).collect();
    let mut parser = serde_json::Deserializer::from_slice(body);
    // The parser's message is dropped, because it could quote the body.
    let holds = Check { rule, path: &path, is_root: true }.deserialize(&mut parser).ok()?;
    parser.end().ok().map(|()| holds)
}

/// Visits a value, and tells whether the rule holds for what is at `path` within it.
///
/// An empty `path` means that this is the value at the rule's pointer. A rule with `values` compares it in `deserialize`. For a
/// rule with `absent`, null and an empty array count as no value, and anything else fails the rule. If the rest of `path` leads
/// nowhere, the value is missing, so only a rule with `absent` holds.
#[derive(Clone, Copy)]
struct Check<'a> {
    rule: &'a Success,
    path: &'a [String],
    /// The value is the whole body. Only there can an array be a batch of responses.
    is_root: bool,
}

impl Check<'_> {
    /// The check of the member or element that the path names next.
    fn inner(self) -> Self {
        Self { path: &self.path[1..], is_root: false, ..self }
    }

    /// The result for a value that is neither an object nor an array, and not null.
    fn scalar<E>(self) -> Result<bool, E> {
        Ok(self.rule.absent && !self.path.is_empty())
    }
}

impl<'de> DeserializeSeed<'de> for Check<'_> {
    type Value = bool;

    fn deserialize<D: Deserializer<'de>>(self, parser: D) -> Result<bool, D::Error> {
        if self.path.is_empty() && !self.rule.absent {
            return Ok(self.rule.values.contains(&Value::deserialize(parser)?));
        }
        parser.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Check<'_> {
    type Value = bool;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<bool, A::Error> {
        let wanted = self.path.first();

        // This is the result if the wanted member is missing. If none is wanted, this object is the value at the pointer, and so
        // not absent.
        let mut holds = self.rule.absent && wanted.is_some();
        while let Some(is_wanted) = members.next_key_seed(KeyIs(wanted))? {
            if is_wanted {
                holds = members.next_value_seed(self.inner())?;
            } else {
                members.next_value::<IgnoredAny>()?;
            }
        }
        Ok(holds)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<bool, A::Error> {
        let wanted = self.path.first().and_then(|token| token.parse::<usize>().ok());
        let is_batch = self.is_root && wanted.is_none();
        // This is the result for an empty array. Some servers send one for no errors.
        let mut holds = self.rule.absent;

        // `after` is the result including this element, or `None` at the end of the array.
        for index in 0.. {
            let after = if is_batch {
                let one = elements.next_element_seed(Self { is_root: false, ..self })?;

                // The rule must hold for every response. The first one replaces the result for an empty array.
                one.map(|one| one && (index == 0 || holds))
            } else if wanted == Some(index) {
                elements.next_element_seed(self.inner())?
            } else {
                // An element is skipped. If this array is the value at the pointer, it is not empty, and so not absent.
                elements.next_element::<IgnoredAny>()?.map(|_| holds && !self.path.is_empty())
            };
            let Some(after) = after else { break };
            holds = after;
        }
        Ok(holds)
    }

    fn visit_unit<E: Error>(self) -> Result<bool, E> {
        Ok(self.rule.absent)
    }

    fn visit_bool<E: Error>(self, _: bool) -> Result<bool, E> {
        self.scalar()
    }

    fn visit_i64<E: Error>(self, _: i64) -> Result<bool, E> {
        self.scalar()
    }

    fn visit_u64<E: Error>(self, _: u64) -> Result<bool, E> {
        self.scalar()
    }

    fn visit_f64<E: Error>(self, _: f64) -> Result<bool, E> {
        self.scalar()
    }

    fn visit_str<E: Error>(self, _: &str) -> Result<bool, E> {
        self.scalar()
    }
}

/// Compares an object's key as bytes, which need not be UTF-8.
struct KeyIs<'a>(Option<&'a String>);

impl<'de> DeserializeSeed<'de> for KeyIs<'_> {
    type Value = bool;

    fn deserialize<D: Deserializer<'de>>(self, parser: D) -> Result<bool, D::Error> {
        parser.deserialize_bytes(self)
    }
}

impl Visitor<'_> for KeyIs<'_> {
    type Value = bool;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a key")
    }

    fn visit_bytes<E: Error>(self, key: &[u8]) -> Result<bool, E> {
        Ok(self.0.is_some_and(|wanted| wanted.as_bytes() == key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(keys: &str) -> Success {
        toml::from_str(keys).unwrap()
    }

    #[test]
    fn a_rule_wants_one_of_its_values_or_none() {
        let code = rule("pointer = '/a/code'\nvalues = [0, 'ok']");
        let errors = rule("pointer = '/errors'\nabsent = true");
        let second = rule("pointer = '/1/a~1b'\nvalues = [true]");
        for (rule, body, expected) in [
            (&code, r#"{"a":{"code":0}}"#, true),
            (&code, r#"{"a":{"code":"ok"}}"#, true),
            (&code, r#"{"a":{"code":"0"}}"#, false),
            (&code, r#"{"a":0}"#, false),
            (&code, "{}", false),
            (&code, "[]", false),
            (&code, r#"[{"a":{"code":0}},{"a":{"code":0}}]"#, true),
            (&code, r#"[{"a":{"code":1}},{"a":{"code":0}}]"#, false),
            (&errors, r#"{"data":1}"#, true),
            (&errors, r#"{"errors":[]}"#, true),
            (&errors, r#"{"errors":null}"#, true),
            (&errors, r#"{"errors":[{}]}"#, false),
            (&errors, r#"{"errors":{}}"#, false),
            (&errors, r#"{"errors":"no stock"}"#, false),
            (&errors, r#"[{"data":1},2]"#, true),
            (&errors, r#"[{"data":1},{"errors":[{}]},{"data":2}]"#, false),
            (&second, r#"[{},{"a/b":true},3]"#, true),
            (&second, r#"[{"a/b":true}]"#, false),
        ] {
            assert_eq!(holds(rule, body.as_bytes()), Some(expected), "{body}");
        }
    }

    #[test]
    fn other_strings_need_not_be_unicode_but_the_body_must_be_json() {
        let code = rule("pointer = '/code'\nvalues = [0]");
        assert_eq!(holds(&code, b"{\"\xb3\xc9\":\"\xb9\xa6\",\"code\":0}"), Some(true));
        assert_eq!(holds(&code, br#"{"name":"\ud83d","code":0}"#), Some(true));
        for body in ["<html>", "0", r#"{"code":0"#, r#"{"code":0} {}"#] {
            assert_eq!(holds(&code, body.as_bytes()), None, "{body}");
        }
    }
}
