//! Collects a statement's tokens in bounded memory.
//!
//! Large statements are large because of one list: the rows of an INSERT, or the values after IN. Such a list is
//! abridged. After its first [`LISTED`] elements, one is omitted if it differs from an earlier one only in its
//! literals. Every name, keyword and parameter of the statement still appears, and so do both ends of the list.
//! Code that needs every literal reads the lexer's stream instead.
//!
//! The *shape* of an element is its text without its literals. For example, the rows `(1, 'a')` and `(2, 'b')` have one shape,
//! and `(3, NOW())` has another.

use super::{Kind, LexError, Token};
use std::collections::HashSet;

/// The most tokens in a statement, after abridging.
pub const MAX_TOKENS: usize = 1_000_000;
/// The most levels of parentheses and brackets.
pub const MAX_DEPTH: usize = 10_000;
/// The number of elements of a list that are always kept. No server allows this many columns, so a list of columns is never
/// abridged.
pub const LISTED: usize = 5_000;

/// Keywords that count as literals.
const VALUES: [&str; 4] = ["NULL", "DEFAULT", "TRUE", "FALSE"];

/// An open comma-separated list.
#[derive(Default)]
struct List {
    /// The index of the current element's first token.
    element: usize,
    /// The number of elements before it.
    count: usize,
    /// The shapes of the elements after the first [`LISTED`].
    shapes: HashSet<Vec<u8>>,
}

/// Collects the tokens of `sql`, and abridges long lists.
pub(crate) fn collect(
    sql: &[u8],
    stream: impl Iterator<Item = Result<Token, LexError>>,
) -> Result<Vec<Token>, LexError> {
    let mut all = Vec::with_capacity(sql.len().min(MAX_DEPTH) / 4 + 4);
    // A shorter text can have neither a list to abridge nor too many parentheses.
    let may_exceed = sql.len() > LISTED;
    // The innermost open list, the lists around it, and a buffer for one element's shape.
    let mut list = List::default();
    let mut enclosing = Vec::new();
    let mut shape = Vec::new();
    for token in stream {
        let token = token?;
        if all.len() == MAX_TOKENS {
            return Err(LexError::TooLong);
        }
        all.push(token);
        if !may_exceed || token.kind != Kind::Punct {
            continue;
        }

        // Follow the nesting of lists. At each comma of a long one, drop the element before it if its shape is known.
        let fresh = || List { element: all.len(), ..List::default() };
        match sql[token.start] {
            b'(' | b'[' if enclosing.len() == MAX_DEPTH => return Err(LexError::TooDeep),
            b'(' | b'[' => enclosing.push(std::mem::replace(&mut list, fresh())),
            b')' | b']' => list = enclosing.pop().unwrap_or_else(fresh),
            b';' => list = fresh(),
            b',' => {
                if list.count >= LISTED && shape_of(sql, &all[list.element..], &mut shape) {
                    match list.shapes.contains(&shape) {
                        true => all.truncate(list.element),
                        false => drop(list.shapes.insert(shape.clone())),
                    }
                }
                list.element = all.len();
                list.count += 1;
            }
            _ => {}
        }
    }
    Ok(all)
}

/// Writes an element's shape into `shape`. Each literal becomes a 0 byte, and any other token gets a byte before its text: 2 if
/// an opening parenthesis follows without a space, and otherwise 1. Returns false if the element must be kept in any case,
/// because it has a parameter or a version comment.
///
/// A minus before a number is left out, so that `-1` has the shape of `1`.
fn shape_of(sql: &[u8], element: &[Token], shape: &mut Vec<u8>) -> bool {
    shape.clear();
    for (at, token) in element.iter().enumerate() {
        let next = element.get(at + 1);
        match token.kind {
            _ if token.conditional => return false,
            Kind::Param => return false,
            Kind::Punct
                if token.is_punct(sql, b'-') && next.is_some_and(|next| next.kind == Kind::Number) => {}
            Kind::String | Kind::Number => shape.push(0),
            Kind::Word if VALUES.iter().any(|value| token.is_word(sql, value)) => shape.push(0),
            Kind::Word | Kind::Quoted | Kind::Variable | Kind::Punct => {
                // Whitespace before a parenthesis decides whether MySQL calls a built-in or a stored function.
                shape.push(
                    1 + u8::from(
                        next.is_some_and(|next| next.start == token.end && next.is_punct(sql, b'(')),
                    ),
                );
                shape.extend(token.text(sql));
            }
        }
    }
    true
}
