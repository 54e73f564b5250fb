//! Reads the first word of SQL text, without the lexer.
//!
//! It is used to build plans, and to look ahead at a client's message that has not been handled yet.

/// The first word after whitespace and comments; empty if something else comes first.
pub(crate) fn first_word(text: &[u8]) -> &[u8] {
    let text = skip_comments(text);
    &text[..text.iter().take_while(|b| b.is_ascii_alphabetic()).count()]
}

/// Whether the first word is among these, which are separated by spaces.
pub(crate) fn starts_with(text: &[u8], words: &str) -> bool {
    let first = first_word(text);
    !first.is_empty() && words.as_bytes().split(|b| *b == b' ').any(|word| first.eq_ignore_ascii_case(word))
}

/// Skips leading whitespace, semicolons and nested comments. Empty if a comment is not closed.
pub(crate) fn skip_comments(text: &[u8]) -> &[u8] {
    let mut rest = text.trim_ascii_start();
    loop {
        if let Some(behind) = rest.strip_prefix(b";") {
            rest = behind.trim_ascii_start();
        } else if rest.starts_with(b"--") {
            let end = rest.iter().position(|b| matches!(b, b'\n' | b'\r')).unwrap_or(rest.len());
            rest = rest[end..].trim_ascii_start();
        } else if rest.starts_with(b"/*") {
            let Some(after_comment) = skip_block_comment(rest) else { return b"" };
            rest = after_comment.trim_ascii_start();
        } else {
            return rest;
        }
    }
}

/// What follows the `/* … */` with which `text` starts. Such comments nest. `None` if it is not closed.
fn skip_block_comment(text: &[u8]) -> Option<&[u8]> {
    let mut at = 2;
    let mut depth = 1_usize;
    while depth > 0 {
        match text.get(at..at + 2)? {
            b"/*" => {
                depth += 1;
                at += 2;
            }
            b"*/" => {
                depth -= 1;
                at += 2;
            }
            _ => at += 1,
        }
    }
    Some(&text[at..])
}

/// Whether the statement begins or ends a transaction block. In a pipeline the server reports that only at the Sync.
pub(crate) fn moves_block(text: &[u8]) -> bool {
    starts_with(text, "BEGIN START COMMIT END ROLLBACK ABORT")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_hide_no_word() {
        for text in [
            "-- name: x :exec\nUPDATE t",
            "--\r\n/* a /* b */ -- */ update t",
            "  /**/UPDATE t",
            "; ;UPDATE t",
        ] {
            assert!(starts_with(text.as_bytes(), "UPDATE"), "{text}");
        }
        for text in ["-- UPDATE", "/* x", "/*/ UPDATE", "(UPDATE", "", "-"] {
            assert_eq!(first_word(text.as_bytes()), b"", "{text}");
        }
    }
}
