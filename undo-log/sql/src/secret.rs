//! Finds the secret part of the xid in a statement's tags, so that the proxy can overwrite it.
//!
//! Whoever has a whole xid can join or roll back its transaction. The server shows statements in its logs and its process list, so
//! it gets `/*atone_xid='01MBKTVZFNZZY5xxxxxxxxxxxx'*/`. The text keeps its length, and thus its tokens and its error positions.
//! An xid anywhere else in the statement is data, and stays.
//!
//! A *tag* is a comment or setting that gives a statement its xid. An xid has 26 characters, of which the last 12 are the secret.

use crate::{carrier, template::Lexed};
use smallvec::SmallVec;
use std::ops::Range;

/// What each byte of a secret is overwritten with.
pub const MASK: u8 = b'x';
const XID_LENGTH: usize = 26;
const SECRET_LENGTH: usize = 12;

/// The byte ranges of secrets in a text.
pub type Secrets = SmallVec<[Range<usize>; 1]>;

/// Splits a value into its public part and its secret. The secret is empty unless the value has the form of an xid.
pub fn split(value: &str) -> (&str, &str) {
    let is_xid = value.len() == XID_LENGTH && value.bytes().all(|byte| byte.is_ascii_alphanumeric());
    value.split_at(value.len() - if is_xid { SECRET_LENGTH } else { 0 })
}

/// The secret of each occurrence of an `xid` within this part of a text.
pub fn within<'t>(
    text: &'t [u8],
    part: Range<usize>,
    xid: &'t str,
) -> impl Iterator<Item = Range<usize>> + 't {
    // A comment is short, so preparing a search for the whole xid would cost more than it saves.
    let searched = if xid.len() == XID_LENGTH { &text[part.clone()] } else { &[] };
    let first_byte = xid.bytes().next().unwrap_or_default();
    let starts =
        memchr::memchr_iter(first_byte, searched).filter(|at| searched[*at..].starts_with(xid.as_bytes()));
    starts.map(move |at| part.start + at + XID_LENGTH).map(|end| end - SECRET_LENGTH..end)
}

/// The secrets in a text's comments. `tags` are the xids that the text is tagged with.
pub fn in_comments(sql: &[u8], lexed: &Lexed, tags: &[String]) -> Secrets {
    // If the lexer has stopped at an error, it has not seen a comment at the end of the text.
    let last = lexed.error.as_ref().map(|_| carrier::last_comment(sql));
    let mut secrets = Secrets::new();
    for comment in lexed.comments.iter().map(|comment| comment.source.clone()).chain(last) {
        for xid in tags {
            within(sql, comment.clone(), xid).for_each(|secret| secrets.push(secret));
        }
    }
    secrets
}

/// PostgreSQL: the secrets in the literals that a statement assigns to `atone.xid` for its transaction.
pub fn in_settings(sql: &[u8], standard_strings: bool) -> Secrets {
    let literals = carrier::assigned_literals(sql, standard_strings).into_iter();
    let xids = literals.filter(|literal| literal.len() == XID_LENGTH + "''".len());
    xids.map(|literal| literal.end - 1 - SECRET_LENGTH..literal.end - 1).collect()
}

/// A copy of the text with these secrets overwritten.
pub fn masked(text: &[u8], secrets: &[Range<usize>]) -> Vec<u8> {
    let mut masked = text.to_vec();
    for secret in secrets {
        masked[secret.clone()].fill(MASK);
    }
    masked
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{postgres::stream, template::Dialect};

    const XID: &str = "01MBKTVZFNZZY5ABCDEFGHJKMN";
    const HIDDEN: &str = "01MBKTVZFNZZY5xxxxxxxxxxxx";

    #[test]
    fn only_the_carriers_are_masked() {
        // `TAG` stands for an xid that must be masked, and `DATA` for one that must stay.
        for pattern in [
            "UPDATE t SET a = 'DATA' /*atone_xid='TAG'*/",
            "/*atone_xid=TAG*/ SELECT $$ /*atone_xid='DATA'*/ $$ -- baggage='atone.xid%3DTAG'",
            "SELECT \"DATA\" /*traceparent='00-ab-cd-01',tracestate='a%3Db%2Catone%3DTAG'*/ FROM t",
            "SELECT 'it is not closed /*atone_xid=TAG*/",
            "SET LOCAL atone.xid = 'TAG'",
            "SELECT f('DATA'), set_config('a.b', 'DATA', true), set_config('atone.xid', ('TAG'::text), true)",
        ] {
            let sql = pattern.replace("TAG", XID).replace("DATA", XID).into_bytes();
            let lexed = Lexed::of(&sql, stream(&sql, true), Dialect::POSTGRES);
            let mut secrets = in_comments(&sql, &lexed, &carrier::tags_of(&sql, &lexed).tags);
            secrets.extend(in_settings(&sql, true));
            let expected = pattern.replace("TAG", HIDDEN).replace("DATA", XID);
            assert_eq!(String::from_utf8(masked(&sql, &secrets)).unwrap(), expected);
        }
    }
}
