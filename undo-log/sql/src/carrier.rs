//! Reads the xid that a statement carries: in a comment, in a MySQL query attribute, or in a transaction-local
//! PostgreSQL setting.
//!
//! Comments are found with the dialect's lexer, so text inside a string literal is never taken for a tag. The values
//! are returned as text, and the caller validates them.
//!
//! A *tag* is an xid in a comment, such as `/*atone_xid='…'*/`. It may also be a member of the `tracestate` or `baggage` that a
//! tracing library writes there, in the format of *sqlcommenter*: `key='value'` pairs with URL-encoded values. A *carrier* is any
//! of the places that can hold an xid.
//!
//! A statement's *template* is its text with a *marker* in place of each value. A `Cursor` is a run of tokens, which its methods
//! count from 0. A list of words, as in `is(0, "NULL DEFAULT")`, means any one of those words.

use crate::{
    control::Argument,
    mysql::{self, sql::SqlMode},
    postgres::{self, MarkerValue, Values},
    template::Lexed,
    text::lossy_text,
    token::{Cursor, Kind, LexError, Token, parameter_index},
};
use smallvec::SmallVec;
use std::{borrow::Cow, ops::Range};

/// The key whose value is the xid itself.
const XID: &[u8] = b"atone_xid";
/// The keys whose value is a W3C list, each with the list member that holds the xid.
const LISTS: [(&[u8], &str); 2] = [(b"tracestate", "atone"), (b"baggage", "atone.xid")];
/// What may precede a key, besides whitespace.
const SEPARATORS: &[u8] = b"*-#,;:|([{'\"";
/// The longest list without quotes. W3C Baggage has the same limit.
const MAX_BARE_LIST: usize = 8192;
/// The PostgreSQL setting.
const SETTING: &str = "atone.xid";

/// What one SQL text carries.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Carried {
    /// The xids in its comments.
    pub tags: SmallVec<[String; 1]>,
    /// One of them is given as `atone_xid`. Any other tag comes with a trace, which background work may inherit from a request.
    /// If the transaction of such a tag has already committed, the write runs outside it and does not fail.
    pub explicit: bool,
    /// Its assignments that may be to `atone.xid`.
    pub settings: Vec<Setting>,
    /// The word `atone` occurs outside comments, as in a call of `atone_commit()`, so the statement may concern the proxy itself.
    /// This is also set for a text that cannot be lexed.
    pub names_atone: bool,
    /// MySQL: its [`traceparent`], the W3C id of its trace. It is saved here, because a prepared statement is kept without its
    /// comments.
    pub traceparent: Option<Vec<u8>>,
}

/// `SET LOCAL atone.xid = value`, or `set_config(name, value, local)`. An `Argument` is a literal or a parameter, and `None`
/// stands for any other expression.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Setting {
    name: Argument,
    value: Option<Argument>,
    local: Option<Argument>,
}

impl Setting {
    /// Fills the values of one statement into this assignment, which was read from its template. `None` if it then
    /// names another setting.
    pub fn with_values(&self, values: Values<'_>) -> Option<Self> {
        let filled = |argument: &Argument| {
            // In a template, each value is a `Param` with the index of its marker. The statement has a literal there, or a
            // parameter of the client.
            let Argument::Param(marker) = argument else { return Some(argument.clone()) };
            match values.get(*marker)? {
                MarkerValue::String(written) => {
                    Some(Argument::Text(written.strip_prefix('\'')?.strip_suffix('\'')?.to_owned()))
                }
                MarkerValue::Parameter(index) => Some(Argument::Param(index)),
                MarkerValue::Null => Some(Argument::Null),
                MarkerValue::Number(_) => None,
            }
        };
        Some(Self {
            name: filled(&self.name).filter(may_name_xid)?,
            value: self.value.as_ref().and_then(filled),
            local: self.local.as_ref().and_then(filled),
        })
    }

    /// The index of the parameter that has its value, if one does.
    pub fn parameter(&self) -> Option<usize> {
        if let Some(Argument::Param(index)) = self.value { Some(index) } else { None }
    }

    /// The xid that it assigns. `None` if it is another setting, or clears the xid. `Err` has the message for an assignment that
    /// is refused. `parameter` returns the statement's parameters as text.
    pub fn xid(&self, parameter: impl Fn(usize) -> Option<String>) -> Result<Option<String>, &'static str> {
        let text = |argument: &Argument| match argument {
            Argument::Text(text) => Some(text.clone()),
            Argument::Null | Argument::Bytes(_) | Argument::ByteaParam(_) => None,
            Argument::Param(at) => parameter(*at),
        };
        if !text(&self.name).is_some_and(|name| name.eq_ignore_ascii_case(SETTING)) {
            return Ok(None);
        }

        // `\u{1}` is `true` in PostgreSQL's binary format.
        let is_true =
            |text: String| ["true", "t", "on", "yes", "1", "\u{1}"].contains(&&*text.to_ascii_lowercase());
        if !self.local.as_ref().and_then(text).is_some_and(is_true) {
            return Err(
                "set_config('atone.xid', …) needs true as its third argument; to bind the session, use \
                 SELECT atone_join('…')",
            );
        }
        let value = self.value.as_ref().ok_or("the value of atone.xid must be a literal or a parameter")?;
        Ok(text(value).filter(|value| !value.is_empty()))
    }
}

/// Reads a MySQL or MariaDB text.
pub fn in_mysql(sql: &[u8], mode: SqlMode) -> Carried {
    let traceparent = traceparent(sql).map(<[u8]>::to_vec);
    Carried { traceparent, ..in_comments(sql, mysql::sql::stream(sql, mode)) }
}

/// The `traceparent` that sqlcommenter has put before or after a statement. It is only shown to operators, so a
/// search near both ends is enough.
pub fn traceparent(sql: &[u8]) -> Option<&[u8]> {
    const REACH: usize = 1024;
    const KEY: &[u8] = b"traceparent=";
    let tail = &sql[sql.len().saturating_sub(REACH)..];
    let head = if sql.len() > REACH { &sql[..REACH] } else { &[] };
    [tail, head].into_iter().find_map(|end| {
        let at = memchr::memrchr_iter(b'=', end).find(|at| end[..=*at].ends_with(KEY))?;
        Some(value(&end[at + 1..]))
    })
}

/// Reads a PostgreSQL text. `standard` is `standard_conforming_strings`.
pub fn in_postgres(sql: &[u8], standard: bool) -> Carried {
    let mut carried = in_comments(sql, postgres::stream(sql, standard));
    if (carried.names_atone || find(sql, b"set_config").is_some())
        && let Ok(list) = postgres::token_list(sql, standard)
    {
        for statement in list.cursor().statements() {
            let calls = statement.indexes().filter_map(|at| set_config(statement.skip(at)));
            carried.settings.extend(set_local(statement).into_iter().chain(calls));
        }
    }
    carried
}

/// The tags in the comments of a text that has been lexed already. It does not look outside the comments, because the statement's
/// plan has those facts. So [`Carried::settings`] stays empty, and [`Carried::names_atone`] is set only if the lexer has failed.
pub fn tags_of(sql: &[u8], lexed: &Lexed) -> Carried {
    let mut carried = Carried::default();
    for comment in &lexed.comments {
        let comment = &sql[comment.source.clone()];
        if let Some(xid) = plain_tag(comment) {
            carried.tags.push(lossy_text(xid).into_owned());
            carried.explicit = true;
        } else {
            read_pairs(comment, &mut carried);
        }
    }
    if lexed.error.is_some() && find(sql, b"atone").is_some() {
        read_last_comment(sql, &mut carried);
        carried.names_atone = true;
    }
    carried
}

/// The xid of a comment in the form that the client packages write. [`read_pairs`] finds the same, but takes longer.
fn plain_tag(comment: &[u8]) -> Option<&[u8]> {
    let xid = comment.trim_ascii().strip_prefix(b"/*atone_xid='")?.strip_suffix(b"'*/")?;
    (!xid.is_empty() && xid.iter().all(u8::is_ascii_alphanumeric)).then_some(xid)
}

/// Reads the comment at the end of a text that the lexer rejects. The server may accept that text, so its tag must not be missed.
fn read_last_comment(sql: &[u8], carried: &mut Carried) {
    read_pairs(&sql[last_comment(sql)], carried);
}

/// The bytes of what looks like a comment at the end of a text, without its closing mark.
pub(crate) fn last_comment(sql: &[u8]) -> Range<usize> {
    let rest = sql.trim_ascii_end();
    let rest = rest.strip_suffix(b";").unwrap_or(rest).strip_suffix(b"*/").unwrap_or_default();
    rest.windows(2).rposition(|two| two == b"/*").unwrap_or(rest.len())..rest.len()
}

/// Whether a key or attribute is `atone_xid`.
pub fn is_explicit(name: &[u8]) -> bool {
    // The exact comparison is the faster one, and nearly always decides.
    name == XID || name.eq_ignore_ascii_case(XID)
}

/// The xids in one MySQL query attribute.
pub fn in_attribute(name: &[u8], value: &[u8]) -> Vec<String> {
    let mut xids = Vec::new();
    push_xids(name, value, &mut xids);
    xids
}

/// Appends the xids in the value of a key or attribute.
fn push_xids(name: &[u8], value: &[u8], xids: &mut impl Extend<String>) {
    let value = lossy_text(value);
    if is_explicit(name) {
        return xids.extend([value.into_owned()]);
    }
    let Some((_, wanted)) = LISTS.iter().find(|(key, _)| name.eq_ignore_ascii_case(key)) else { return };
    let member = |member: &str| {
        let (key, value) = member.split_once('=')?;
        // A baggage value may be followed by properties.
        let value = value.split(';').next().unwrap_or_default();
        (key.trim() == *wanted).then(|| value.trim().to_owned())
    };
    xids.extend(value.split(',').filter_map(member));
}

/// Reads the tags in the gaps between the tokens, where only whitespace and comments can lie.
fn in_comments(sql: &[u8], tokens: impl Iterator<Item = Result<Token, LexError>>) -> Carried {
    let mut carried = Carried::default();

    // The end of the previous token.
    let mut end = 0;

    // No token after the last `atone` in the text needs to be searched for that word.
    let last = places(sql, b"atone").last().unwrap_or_default();
    for token in tokens {
        let Ok(token) = token else {
            read_last_comment(sql, &mut carried);
            return Carried { names_atone: true, ..carried };
        };

        // A gap of one byte cannot hold a comment.
        if token.start > end + 1 {
            read_pairs(&sql[end..token.start], &mut carried);
        }
        if !carried.names_atone && token.start <= last {
            carried.names_atone = find(token.text(sql), b"atone").is_some();
        }
        end = token.end;
    }
    read_pairs(&sql[end..], &mut carried);
    carried
}

/// Reads sqlcommenter's `key='value'` pairs, wherever they stand in a comment. If a key should carry an xid and none can be read,
/// the key's own name is recorded as a tag. That is no valid xid, so the statement fails. Ignoring the key would let the write
/// escape its transaction.
fn read_pairs(comments: &[u8], carried: &mut Carried) {
    if find(comments, b"atone").is_none() {
        return;
    }
    let mut at = 0;
    while at < comments.len() {
        // Take the next word as a key, and find what is assigned to it.
        let Some(start) = comments[at..].iter().position(in_key) else { break };
        at += start;
        let length = comments[at..].iter().position(|byte| !in_key(byte)).unwrap_or(comments.len() - at);
        let (key, rest) = comments[at..].split_at(length);

        // A key counts only at the start, or after whitespace or a separator.
        let separated =
            comments[..at].last().is_none_or(|byte| byte.is_ascii_whitespace() || SEPARATORS.contains(byte));
        at += length;

        // `assigned` is all that follows `key=`, `key:`, or `"key":` as in JSON.
        let assigned = match rest.strip_prefix(b"\"").unwrap_or(rest).trim_ascii_start() {
            [b'=' | b':', assigned @ ..] => Some(assigned.trim_ascii_start()),
            _ => None,
        };
        let quoted = assigned.and_then(quoted);

        // `found` is the value to search for xids.
        let names_xid = is_explicit(key);
        let mut found = None;
        let mut is_meant_to_carry_xid = false;
        if names_xid {
            found = assigned.map(value);

            // `atone_xid()` is the SQL function.
            is_meant_to_carry_xid = !rest.starts_with(b"(");
        } else if let Some((_, member)) = LISTS.iter().find(|(list, _)| key.eq_ignore_ascii_case(list)) {
            // The key is `tracestate` or `baggage`.
            let list = quoted.unwrap_or_else(|| bare_list(assigned.unwrap_or(rest)));
            if assigned.is_some() {
                found = Some(list);
            }
            is_meant_to_carry_xid = names_member(list, member);
        }

        // Record the xids, or the key itself if none could be read.
        let earlier_tags = carried.tags.len();
        if separated && let Some(text) = found {
            push_xids(key, &percent_decoded(text), &mut carried.tags);
        }
        if carried.tags.len() > earlier_tags {
            carried.explicit |= names_xid;
        } else if is_meant_to_carry_xid {
            carried.tags.push(lossy_text(key).into_owned());
        }

        // Skip a quoted value and its two quotes. It may be a user's text, such as a URL, which must not be searched for keys.
        if let Some((assigned, quoted)) = assigned.zip(quoted) {
            at = comments.len() - assigned.len() + quoted.len() + 2;
        }
    }
}

/// The list at the start of `text`, if it has no quotes. It ends at whitespace, or at the `*` that closes the comment.
fn bare_list(text: &[u8]) -> &[u8] {
    let text = text.trim_ascii_start();
    let text = &text[..text.len().min(MAX_BARE_LIST)];
    text.split(|byte| *byte == b'*' || byte.is_ascii_whitespace()).next().unwrap_or_default()
}

/// Whether a byte can be a part of a key.
fn in_key(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'@')
}

/// Whether a list seems to have this member, even with the wrong separators or encoded twice.
fn names_member(list: &[u8], member: &str) -> bool {
    let decoded_once = percent_decoded(list);
    let list = percent_decoded(&decoded_once);
    let mut members = list.split(|byte| b",;&|'\" ".contains(byte));
    members.any(|text| {
        text.split(|byte| b"=:".contains(byte))
            .next()
            .is_some_and(|key| key.eq_ignore_ascii_case(member.as_bytes()))
    })
}

/// The contents of the quotes at the start of `text`, if they close within their comment and line. A quote that a word follows
/// directly does not count as closing, since it more likely opens another value.
fn quoted(text: &[u8]) -> Option<&[u8]> {
    let [quote @ (b'\'' | b'"'), rest @ ..] = text else { return None };
    let mut at = 0;
    loop {
        at += memchr::memchr3(*quote, b'\\', b'*', &rest[at..])?;
        match &rest[at..] {
            [b'*', b'/', ..] => return None,
            [b'\\', b'\'' | b'"' | b'\\', ..] => at += 2,
            [byte, ..] if byte == quote => {
                let is_closed =
                    !rest.get(at + 1).is_some_and(in_key) && memchr::memchr(b'\n', &rest[..at]).is_none();
                return is_closed.then(|| &rest[..at]);
            }
            _ => at += 1,
        }
    }
}

/// The value at the start of `text`, without its quotes.
fn value(text: &[u8]) -> &[u8] {
    let ends_bare = |byte: &u8| b",*;|)]}".contains(byte) || byte.is_ascii_whitespace();
    let first = match text {
        [quote @ (b'\'' | b'"'), rest @ ..] => rest.get(..memchr::memchr(*quote, rest).unwrap_or(rest.len())),
        _ => text.split(ends_bare).next(),
    };
    first.unwrap_or_default()
}

/// Decodes URL encoding. `%%` counts as `%`: Python's commenter doubles each, and its drivers undo that only if the statement has
/// parameters.
fn percent_decoded(mut text: &[u8]) -> Cow<'_, [u8]> {
    if memchr::memchr2(b'%', b'+', text).is_none() {
        return Cow::Borrowed(text);
    }
    let digit = |byte: u8| char::from(byte).to_digit(16);
    let mut decoded = Vec::with_capacity(text.len());
    loop {
        text = match text {
            [] => return Cow::Owned(decoded),
            [b'%', b'%', ..] => &text[1..],
            [b'%', high, low, rest @ ..] if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() => {
                decoded.extend(digit(*high).zip(digit(*low)).map(|(high, low)| (high << 4 | low) as u8));
                rest
            }
            [byte, rest @ ..] => {
                // Form encoding, as Java's URLEncoder writes it.
                decoded.push(if *byte == b'+' { b' ' } else { *byte });
                rest
            }
        };
    }
}

fn find(text: &[u8], word: &[u8]) -> Option<usize> {
    places(text, word).next()
}

/// Where a lowercase word occurs, in any case.
fn places(text: &[u8], word: &[u8]) -> impl Iterator<Item = usize> {
    let starts = memchr::memchr2_iter(word[0], word[0].to_ascii_uppercase(), text);
    starts
        .filter(move |at| text.get(*at..at + word.len()).is_some_and(|here| here.eq_ignore_ascii_case(word)))
}

/// The tokens of `value` in the statement `SET LOCAL atone.xid = value`. `None` for any other statement.
fn value_of_set_local(statement: Cursor<'_>) -> Option<Cursor<'_>> {
    let sign = statement.indexes().find(|at| statement.is_punct(*at, b'=') || statement.is(*at, "TO"))?;

    // The name is all tokens between `SET LOCAL` and the sign, joined and without double quotes.
    let name = (2..sign).flat_map(|at| statement.spelling(at)).filter(|byte| **byte != b'"');
    let is_ours = statement.is_phrase(0, "SET LOCAL") && name.map(u8::to_ascii_lowercase).eq(SETTING.bytes());
    is_ours.then(|| statement.skip(sign + 1))
}

fn set_local(statement: Cursor<'_>) -> Option<Setting> {
    Some(Setting {
        name: Argument::Text(SETTING.into()),
        value: argument(value_of_set_local(statement)?),
        local: Some(Argument::Text("true".into())),
    })
}

/// The arguments of a call of `set_config` at the start of `tokens`.
fn arguments_of_set_config(tokens: Cursor<'_>) -> Option<Vec<Cursor<'_>>> {
    Some(tokens.inside(1).filter(|_| tokens.is(0, "set_config"))?.items())
}

/// The assignment of a call of `set_config` at the start of `tokens`, unless it certainly names another setting.
fn set_config(tokens: Cursor<'_>) -> Option<Setting> {
    let mut arguments = arguments_of_set_config(tokens)?.into_iter();
    let mut next = || argument(arguments.next()?);
    Some(Setting { name: next().filter(may_name_xid)?, value: next(), local: next() })
}

/// The bytes of each string that one PostgreSQL statement certainly assigns to `atone.xid`, with its quotes. The caller masks the
/// secret part of the xid there, because whoever knows an xid can decide its transaction.
pub(crate) fn assigned_literals(sql: &[u8], standard: bool) -> Vec<Range<usize>> {
    // The server rejects a text that cannot be lexed, and nothing is assigned.
    let Ok(list) = postgres::token_list(sql, standard) else { return Vec::new() };
    let statement = list.cursor().first_statement();
    let of_call = |at: usize| {
        let arguments = arguments_of_set_config(statement.skip(at))?;
        let name = argument(*arguments.first()?)?;
        let is_ours = matches!(name, Argument::Text(name) if name.eq_ignore_ascii_case(SETTING));
        arguments.get(1).copied().filter(|_| is_ours)
    };
    let values = value_of_set_local(statement).into_iter().chain(statement.indexes().filter_map(of_call));
    let literals = values.filter(|value| matches!(argument(*value), Some(Argument::Text(_))));
    literals.map(|literal| literal.unwrapped().one(0).bytes()).collect()
}

/// Whether the first argument of `set_config` may be `atone.xid`. A parameter may, because its value comes later.
fn may_name_xid(name: &Argument) -> bool {
    match name {
        Argument::Text(name) => name.eq_ignore_ascii_case(SETTING),
        Argument::Param(_) => true,
        Argument::Null | Argument::Bytes(_) | Argument::ByteaParam(_) => false,
    }
}

/// A literal or parameter, optionally in parentheses or with a cast.
fn argument(tokens: Cursor<'_>) -> Option<Argument> {
    let tokens = tokens.unwrapped();
    let in_cast = |at: usize| tokens.kind(at) == Some(Kind::Word) || tokens.is_any_punct(at, b":.");
    let text = tokens.one(0).text();
    match tokens.kind(0)? {
        // Only a cast, such as `::text`, may follow the value.
        _ if tokens.len() > 1 && !(tokens.is_punct(1, b':') && (2..tokens.len()).all(in_cast)) => None,
        Kind::String => Some(Argument::Text(text.strip_prefix('\'')?.strip_suffix('\'')?.to_owned())),
        Kind::Param => parameter_index(text.as_bytes()).map(Argument::Param),
        _ if tokens.is(0, "NULL DEFAULT") => Some(Argument::Null),
        _ => tokens.is(0, "TRUE FALSE").then(|| Argument::Text(text.into())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tags(sql: &str) -> Vec<String> {
        let (mysql, postgres) =
            (in_mysql(sql.as_bytes(), SqlMode::default()), in_postgres(sql.as_bytes(), true));
        assert_eq!(Carried { traceparent: None, ..mysql.clone() }, postgres, "{sql}");
        mysql.tags.into_vec()
    }

    #[test]
    fn every_comment_form_is_read() {
        for sql in [
            "/*atone_xid='X1'*/ UPDATE t SET a = 1",
            "UPDATE t SET a = 1 /* ATONE_XID = 'X1' */;",
            "UPDATE t SET a = 1; -- atone_xid=X1",
            "BEGIN; /* name: x */ /*app='a',atone_xid=\"X1\"*/ UPDATE t SET a = 1; COMMIT",
            "SELECT 1 /*application:shop,atone_xid:X1*/",
            "SELECT 1 /*db_driver='psycopg2%3A2.9',traceparent='00-ab-cd-01',tracestate='atone%3DX1'*/",
            "SELECT 1 /*traceparent='00-ab-cd-01', tracestate='dd%3Ds%3A1%2C%20atone%3DX1%2Cx%3Dy'*/",
            "SELECT 1 /*route='/a/b',tracestate='rojo%%3D1%%2Catone%%3DX1'*/",
            "SELECT 1 /*baggage='user%3D7%2Catone.xid%3DX1%3Bp%3Dq'*/",
            "/* service='shop' atone_xid='X1' */ SELECT 1",
            "SELECT 1 /* it's order 7: atone_xid=X1; retry */",
            "SELECT 1 /* a='open atone_xid='X1' */",
            "SELECT 1 /*{\"app\": \"shop\", \"atone_xid\": \"X1\"}*/",
            "SELECT 1 /* shop tracestate='v%3D1%2C+atone%3DX1' */",
            "SELECT 1 /*tracestate=v=1,atone=X1*/",
            "SELECT 'it is not closed /*tracestate='atone=X1'*/",
        ] {
            assert_eq!(tags(sql), ["X1"], "{sql}");
        }
        assert_eq!(tags("/*atone_xid=''*/ SELECT 1 /*tracestate='atone%3DB'*/"), ["", "B"]);
    }

    #[test]
    fn a_carrier_that_cannot_be_read_is_not_ignored() {
        for (comment, carrier) in [
            ("atone_xid 'X1'", "atone_xid"),
            ("atone_xid%3DX1", "atone_xid"),
            ("a=1&atone_xid=X1", "atone_xid"),
            ("tracestate='v%253D1%252Catone%253DX1'", "tracestate"),
            ("tracestate='v=1;atone=X1'", "tracestate"),
            ("baggage 'atone.xid=X1'", "baggage"),
        ] {
            assert_eq!(tags(&format!("SELECT 1 /*{comment}*/")), [carrier], "{comment}");
        }
    }

    #[test]
    fn other_text_is_no_tag() {
        for sql in [
            "INSERT INTO t VALUES ('/*atone_xid=''X1''*/')",
            "SELECT \"/*atone_xid='X1'*/\"",
            "SELECT 1 /* see atone_xid() and @atone_xid about lost baggage */",
            "SELECT 1 /*route='/a?b=1,atone_xid=X1',note='it\\'s atone_xid=X1'*/",
            "SELECT 1 /*route='/a%3Fatone_xid%3DX1'*/",
            "SELECT 1 /*traceparent='00-atone-cd-01',tracestate='xatone%3DX1',baggage='atone%3DX1'*/",
        ] {
            assert_eq!(tags(sql), [""; 0], "{sql}");
        }
        let escaped = b"SELECT 'a\\' /*atone_xid=X1*/ '";
        assert!(in_mysql(escaped, SqlMode::default()).tags.is_empty());
        assert!(in_postgres(b"SELECT $a$ /*atone_xid=X1*/ $a$", true).tags.is_empty());
    }

    #[test]
    fn a_tag_does_not_count_as_a_mention() {
        let names = |sql: &str| in_mysql(sql.as_bytes(), SqlMode::default()).names_atone;
        assert!(!names("SELECT 1 /*atone_xid='X1'*/") && names("SELECT Atone_xid() /*atone_xid='X1'*/"));
    }

    #[test]
    fn attributes_are_not_percent_decoded() {
        assert_eq!(in_attribute(b"atone_xid", b"X%31"), ["X%31"]);
        assert_eq!(in_attribute(b"tracestate", b"a=b, atone=X1"), ["X1"]);
        assert_eq!(in_attribute(b"baggage", b"atone.xid = X1;p"), ["X1"]);
        assert_eq!(in_attribute(b"traceparent", b"atone=X1"), [""; 0]);
    }

    #[test]
    fn settings_are_read_with_their_parameters() {
        let xids = |sql: &str| -> Vec<_> {
            let parameter = |at: usize| ["atone.xid", "X1", "\u{1}"].get(at).map(|text| (*text).to_owned());
            let settings = in_postgres(sql.as_bytes(), true).settings;
            settings.iter().filter_map(|setting| setting.xid(parameter).transpose()).collect()
        };
        for sql in [
            "SET LOCAL atone.xid = 'X1'",
            "BEGIN; set local \"atone.xid\" TO 'X1'; SELECT 1",
            "SELECT set_config('a.b', f(1, 2), true), pg_catalog.set_config('atone.xid', $2::text, TRUE)",
            "SELECT set_config($1, ($2), $3)",
        ] {
            assert_eq!(xids(sql), [Ok("X1".to_owned())], "{sql}");
        }
        for sql in ["SET LOCAL atone.xid = ''", "SET atone.xid = 'X1'", "SELECT set_config($2, $1, true)"] {
            assert_eq!(xids(sql), [], "{sql}");
        }
        for sql in [
            "SELECT set_config('atone.xid', 'X1', false)",
            "SELECT set_config('atone.xid', 'X' || '1', true)",
            "SET LOCAL atone.xid = x1",
        ] {
            assert!(matches!(xids(sql)[..], [Err(_)]), "{sql}");
        }
    }
}
