//! Byte searches in SQL text, for both protocols. Nothing here parses.

/// Where these letters stand, in any case; also within other words, strings and comments.
pub fn places(text: &[u8], word: &[u8]) -> impl Iterator<Item = usize> {
    let first = word.first().copied().unwrap_or_default();
    let begins = memchr::memchr2_iter(first.to_ascii_lowercase(), first.to_ascii_uppercase(), text);
    begins.filter(move |at| text[*at..].get(..word.len()).is_some_and(|here| here.eq_ignore_ascii_case(word)))
}

/// Do they stand anywhere?
pub fn mentions(text: &[u8], word: &[u8]) -> bool {
    places(text, word).next().is_some()
}

/// The parts of a PostgreSQL message between its zeros.
pub fn fields(body: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut from = 0;
    let ends = memchr::memchr_iter(0, body).chain([body.len()]);
    ends.map(move |end| &body[std::mem::replace(&mut from, end + 1)..end])
}

/// Does the text name us anywhere? Only then is it worth cutting into tokens.
pub fn mentions_atone(text: &[u8]) -> bool {
    mentions(text, b"atone")
}
