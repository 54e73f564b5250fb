//! Byte searches in SQL text, for both protocols. Nothing here parses.

/// The offsets of a substring, in any case. Matches inside words, strings and comments count too.
pub fn places(text: &[u8], word: &[u8]) -> impl Iterator<Item = usize> {
    let first = word.first().copied().unwrap_or_default();
    let begins = memchr::memchr2_iter(first.to_ascii_lowercase(), first.to_ascii_uppercase(), text);
    begins.filter(move |at| text[*at..].get(..word.len()).is_some_and(|here| here.eq_ignore_ascii_case(word)))
}

/// Whether the substring occurs, in any case.
pub fn mentions(text: &[u8], word: &[u8]) -> bool {
    places(text, word).next().is_some()
}

/// The zero-separated parts of a PostgreSQL message.
pub fn fields(body: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut from = 0;
    let ends = memchr::memchr_iter(0, body).chain([body.len()]);
    ends.map(move |end| &body[std::mem::replace(&mut from, end + 1)..end])
}

/// Whether the text contains `atone`. Only then is it worth tokenizing.
pub fn mentions_atone(text: &[u8]) -> bool {
    mentions(text, b"atone")
}

/// A quick test for an xid tag in any of its forms, with false positives. It looks for `atone_xid`, `atone.xid`, `atone=`, and
/// `atone` before a percent-encoded character.
pub fn may_carry_xid(text: &[u8]) -> bool {
    places(text, b"atone").any(|at| {
        let follows = |word: &&[u8]| {
            text[at + 5..].get(..word.len()).is_some_and(|here| here.eq_ignore_ascii_case(word))
        };
        [&b"_xid"[..], b".xid", b"=", b"%"].iter().any(follows)
    })
}
