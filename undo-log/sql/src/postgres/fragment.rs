//! SQL that is cut from a template once, and filled with the values of each statement that runs.
//!
//! The analysis sees only a statement's [template](crate::template), in which `$1`, `$2` and so on mark the values. A query that it
//! derives, such as the one for the rows that an UPDATE will match, is a [`Fragment`] with some of those markers in it. For one run,
//! a marker of a literal is replaced by that literal as the client wrote it. A marker of a parameter becomes a parameter of the query.
//!
//! For example, `UPDATE t SET a = $1 WHERE b = 7 AND c = $2` has the template `UPDATE t SET a = $1 WHERE b = $2 AND c =
//! $3`. The fragment `b = $2 AND c = $3` is filled as `b = 7 AND c = $1`, and that `$1` gets the client's second parameter.

use crate::{
    template::{Lexed, ValueKind},
    token::{Kind, Token, parameter_index},
};
use std::{fmt::Write as _, ops::Range};

/// The values that one statement has for the markers of its template.
///
/// If it has no template, the analysis has seen its own text, and each marker is the parameter of that number.
#[derive(Clone, Copy)]
pub struct Values<'a> {
    /// The statement's text.
    pub text: &'a str,
    /// What the lexer has found in that text: its template, and the place and kind of each value.
    pub lexed: &'a Lexed,
}

/// The value for one marker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MarkerValue<'a> {
    /// A number as written, with its sign.
    Number(&'a str),
    /// A string as written, with its quotes.
    String(&'a str),
    /// The keyword NULL.
    Null,
    /// The client's parameter with this index, from 0.
    Parameter(usize),
}

impl<'a> Values<'a> {
    /// The value for the marker with this index, from 0.
    pub fn get(&self, marker: usize) -> Option<MarkerValue<'a>> {
        if self.lexed.template.is_none() {
            return Some(MarkerValue::Parameter(marker));
        }
        let value = self.lexed.values.get(marker)?;
        let written = self.text.get(value.source.clone())?;
        Some(match value.kind {
            ValueKind::Number => MarkerValue::Number(written),
            ValueKind::String => MarkerValue::String(written),
            ValueKind::Null => MarkerValue::Null,
            ValueKind::Parameter(index) => MarkerValue::Parameter(index),
        })
    }

    /// Whether the marker stands for a parameter that the statement has used before the marker `first`.
    ///
    /// The first use of a parameter decides its type, and so how the client encodes it. A query that has only a later use might
    /// read the value as another type.
    pub(super) fn repeats_parameter(&self, marker: usize, first: usize) -> bool {
        let all = &self.lexed.values;
        let Some((earlier, value)) = all.get(..first).zip(all.get(marker)) else { return false };
        matches!(value.kind, ValueKind::Parameter(_)) && earlier.iter().any(|other| other.kind == value.kind)
    }
}

/// A piece of SQL with markers in it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fragment {
    text: String,
    markers: Vec<Marker>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Marker {
    /// Its bytes in the fragment.
    span: Range<usize>,
    /// Which value of the statement it stands for, from 0.
    index: usize,
}

/// A query for one run of a statement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Filled {
    /// The text.
    pub sql: String,
    /// For each of its parameters, the index among the client's.
    pub params: Vec<usize>,
}

impl Fragment {
    /// The part of `sql` from the first of these tokens to the last.
    pub fn of(sql: &str, tokens: &[Token]) -> Option<Self> {
        let start = tokens.first()?.start;
        let end = tokens.last()?.end;
        let mut markers = Vec::new();
        for token in tokens.iter().filter(|token| token.kind == Kind::Param) {
            let index = parameter_index(token.text(sql.as_bytes()))?;
            markers.push(Marker { span: token.start - start..token.end - start, index });
        }
        Some(Self { text: sql[start..end].to_owned(), markers })
    }

    /// The fragment as a query of its own. `None` if it has a marker that the statement has not.
    pub fn filled(&self, values: Values<'_>) -> Option<Filled> {
        let mut params = Vec::new();
        let sql = self.fill(values, &mut params)?;
        Some(Filled { sql, params })
    }

    /// The text with these values, as a part of a query. Its parameters are added to the query's `params`, and numbered accordingly.
    pub fn fill(&self, values: Values<'_>, params: &mut Vec<usize>) -> Option<String> {
        let mut text = String::with_capacity(self.text.len() + 8 * self.markers.len());
        let mut copied = 0;
        for marker in &self.markers {
            text.push_str(&self.text[copied..marker.span.start]);
            match values.get(marker.index)? {
                MarkerValue::Number(written) | MarkerValue::String(written) => text.push_str(written),
                MarkerValue::Null => text.push_str("NULL"),
                MarkerValue::Parameter(index) => {
                    params.push(index);
                    write!(text, "${}", params.len()).ok()?;
                }
            }
            copied = marker.span.end;
        }
        text.push_str(&self.text[copied..]);
        Some(text)
    }

    /// Whether it has a parameter that the statement also uses before this fragment. See [`Values::repeats_parameter`].
    pub fn repeats_parameter(&self, values: Values<'_>) -> bool {
        let Some(first) = self.markers.first() else { return false };
        self.markers.iter().any(|marker| values.repeats_parameter(marker.index, first.index))
    }
}

/// The changes that make a write or locking read return the proxy's extra columns.
///
/// They are made in the client's own text, so that its comments stay and the positions in the server's errors are right.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rewrite {
    /// Ranges of the template in order, each with the text that replaces it.
    pub edits: Vec<(Range<usize>, String)>,
    /// The statement ends with the last edit. The semicolons and comments after it are dropped.
    pub ends_with_edit: bool,
}

impl Rewrite {
    /// The rewritten text of one statement.
    pub fn apply(&self, values: Values<'_>) -> String {
        self.apply_within(values, 0..values.text.len())
    }

    /// Like [`Self::apply`], without the comments before and after the statement.
    pub fn apply_to_body(&self, values: Values<'_>) -> String {
        self.apply_within(values, values.lexed.body.clone())
    }

    /// Maps an offset in the result of [`Self::apply_to_body`] back to an offset in the statement's own text. `None` if an edit
    /// has added that byte.
    pub fn source_of_body_offset(&self, values: Values<'_>, offset: usize) -> Option<usize> {
        // Walk the edits. `remaining` counts the rewritten bytes that are left, from the point that `copied` marks in the
        // original.
        let mut copied = values.lexed.body.start;
        let mut remaining = offset;
        for (range, replacement) in &self.edits {
            let replaced = values.lexed.source_of(range.clone());
            let unchanged = replaced.start - copied;
            if remaining < unchanged {
                break;
            }
            remaining = (remaining - unchanged).checked_sub(replacement.len())?;
            copied = replaced.end;
        }
        Some(copied + remaining)
    }

    /// The rewritten form of the text that was analysed.
    pub fn apply_to_template(&self, template: &str) -> String {
        self.apply(Values { text: template, lexed: &Lexed::default() })
    }

    /// Applies the edits to the `kept` part of the statement's text.
    fn apply_within(&self, values: Values<'_>, kept: Range<usize>) -> String {
        let added: usize = self.edits.iter().map(|(_, text)| text.len()).sum();
        let mut rewritten = String::with_capacity(kept.len() + added);
        let mut copied = kept.start;
        for (range, replacement) in &self.edits {
            let replaced = values.lexed.source_of(range.clone());
            rewritten.push_str(&values.text[copied..replaced.start]);
            rewritten.push_str(replacement);
            copied = replaced.end;
        }
        if !self.ends_with_edit {
            rewritten.push_str(&values.text[copied..kept.end]);
        }
        rewritten
    }
}
