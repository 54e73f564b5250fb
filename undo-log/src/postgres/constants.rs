//! Lists, and the expressions that have the same value in a second query: literals and parameters, with casts.

use super::{analyze::Tokens, fragment::Fragment, lexer::tokens};
use crate::token::Kind;
use std::ops::Range;

impl Tokens<'_> {
    /// The positions in `range` that are outside parentheses, and those of the outermost parentheses. They end before a
    /// parenthesis that closes an earlier one.
    pub(super) fn top_level(&self, range: Range<usize>) -> impl Iterator<Item = usize> {
        let depths = range.scan(0_usize, |depth, at| {
            let before = *depth;
            match self.tokens.get(at)?.text(self.sql) {
                b"(" | b"[" => *depth += 1,
                b")" | b"]" => *depth = depth.checked_sub(1)?,
                _ => {}
            }
            Some((at, before.min(*depth)))
        });
        depths.filter_map(|(at, depth)| (depth == 0).then_some(at))
    }

    /// The tokens inside the parenthesis that opens at `at`.
    pub(super) fn enclosed(&self, at: usize) -> Option<Range<usize>> {
        self.is_punct(at, b'(').then(|| Some(at + 1..self.top_level(at..self.tokens.len()).nth(1)?))?
    }

    /// Splits a range at its top-level separators.
    pub(super) fn separated(
        &self,
        range: Range<usize>,
        separates: impl Fn(usize) -> bool,
    ) -> Vec<Range<usize>> {
        let mut start = range.start;
        let ends = self.top_level(range.clone()).filter(|at| separates(*at)).chain([range.end]);
        ends.map(|end| std::mem::replace(&mut start, end + 1)..end).collect()
    }

    /// The elements of a range that is one list in parentheses.
    pub(super) fn tuple(&self, range: Range<usize>) -> Option<Vec<Range<usize>>> {
        let inside = self.enclosed(range.start).filter(|inside| inside.end + 1 == range.end)?;
        Some(self.separated(inside, |at| self.is_punct(at, b',')))
    }

    /// An expression of constants, the current date and the built-in functions from which keys are usually made. Each function gets
    /// its schema, so that no user's function of the same name runs.
    pub(super) fn built_in_value(&self, sql: &str, range: Range<usize>) -> Option<Fragment> {
        const FUNCTIONS: &str =
            "btrim concat date_trunc decode encode lower md5 now replace sha256 to_char upper";
        const TYPES: &str = "bigint bytea date int integer text timestamp timestamptz uuid varchar";
        let mut text = String::new();
        let mut copied = self.tokens.get(range.start)?.start;
        for at in range {
            let token = &self.tokens[at];
            let is = |words: &str| words.split(' ').any(|word| self.is(at, word));
            text += &sql[copied..token.start];
            match token.kind {
                Kind::Number | Kind::Param => {}
                Kind::String if !token.text(self.sql).contains(&b'\\') => {}
                Kind::Punct if b"(),:".contains(&self.sql[token.start]) => {}
                Kind::Word if self.is_punct(at - 1, b':') && is(TYPES) => {}
                Kind::Word if is("CURRENT_DATE CURRENT_TIMESTAMP") => {}
                Kind::Word if self.is_punct(at + 1, b'(') && is(FUNCTIONS) => text += "pg_catalog.",
                Kind::String | Kind::Punct | Kind::Word | Kind::Quoted | Kind::Variable => return None,
            }
            text += &sql[token.span()];
            copied = token.end;
        }
        Fragment::of(&text, &tokens(text.as_bytes(), true).ok()?)
    }

    pub(super) fn is_constant(&self, range: Range<usize>) -> bool {
        const WORDS: [&str; 6] = ["NULL", "TRUE", "FALSE", "ARRAY", "CAST", "AS"];
        const TYPE_WORDS: [&str; 6] = ["VARYING", "PRECISION", "WITH", "WITHOUT", "TIME", "ZONE"];
        let mut in_type = false;
        !range.is_empty()
            && range.into_iter().all(|at| match self.tokens[at].kind {
                Kind::String | Kind::Number | Kind::Param => true,
                Kind::Punct => {
                    in_type &= self.is_punct(at, b'.');
                    b"()[],:.-".contains(&self.sql[self.tokens[at].start])
                }
                Kind::Word | Kind::Quoted => {
                    let is = |words: &[&str]| words.iter().any(|word| self.is(at, word));
                    in_type = self.is_punct(at - 1, b':')
                        || self.is(at - 1, "AS")
                        || in_type && (self.is_punct(at - 1, b'.') || is(&TYPE_WORDS));
                    in_type || is(&WORDS)
                }
                Kind::Variable => false,
            })
    }
}
