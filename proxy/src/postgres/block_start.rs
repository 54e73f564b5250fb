//! Follows whether a statement is the first of its transaction block. Only then can the block begin anew unnoticed.

use super::scan::first_word;
use crate::wire::text::mentions;

/// Where the session's latest statement stands in its block.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum BlockStart {
    /// It has begun the block, or set its characteristics.
    Opened,
    /// It follows those directly.
    First,
    #[default]
    Other,
}

impl BlockStart {
    /// Records the text of a statement or Query. `is_idle`: no transaction is open before it.
    pub fn observe(&mut self, text: &[u8], is_idle: bool) {
        if *self != Self::Opened && !is_idle {
            *self = Self::Other;
            return;
        }
        let is = |word: &[u8]| first_word(text).eq_ignore_ascii_case(word);
        let is_single = || !text.trim_ascii_end().split_last().is_some_and(|(_, rest)| rest.contains(&b';'));
        let sets_level = || is(b"SET") && text.len() < 256 && mentions(text, b"SET TRANSACTION ISOLATION");
        *self = match self {
            Self::Opened if !is_single() => Self::Other,
            Self::Opened if sets_level() => Self::Opened,
            Self::Opened => Self::First,
            Self::First | Self::Other if (is(b"BEGIN") || is(b"START")) && is_single() => Self::Opened,
            Self::First | Self::Other => Self::Other,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_statement_after_begin_is_the_first() {
        for (texts, expected) in [
            (&["BEGIN", "SELECT 1"][..], BlockStart::First),
            (
                &["START TRANSACTION;", "set transaction isolation level repeatable read", "SELECT 1;"],
                BlockStart::First,
            ),
            (&["BEGIN", "SELECT 1", "SELECT 2"], BlockStart::Other),
            (&["BEGIN", "SET LOCAL a.b = 1", "SELECT 2"], BlockStart::Other),
            (&["BEGIN", "SET TRANSACTION SNAPSHOT '1'", "SELECT 2"], BlockStart::Other),
            (&["BEGIN; SELECT 1", "SELECT 2"], BlockStart::Other),
            (&["BEGIN", "SELECT 1; SELECT 2"], BlockStart::Other),
            (&["BEGIN", "SELECT 1", "BEGIN", "SELECT 2"], BlockStart::Other),
        ] {
            let mut start = BlockStart::default();
            texts.iter().enumerate().for_each(|(at, text)| start.observe(text.as_bytes(), at == 0));
            assert_eq!(start, expected, "{texts:?}");
        }
    }
}
